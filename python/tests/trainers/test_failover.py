"""A trainer is killed or preempted. A standby on another host ends with the weights of an uninterrupted run."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
import unittest
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

import jobs
from daemon import BINARY, Cluster
from launcher import TIMEOUT_S, stop, wait_until

PAUSE_AT = 11
# This leaves out waiting for a core. Importing Lightning takes a process many seconds even on an idle machine, and
# Lightning starts its second process only after the first one has done so.
START_TIMEOUT_S = 180.0
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
DDP = {"devices": 2, "strategy": "ddp"}


def starved_s(pid: int) -> float:
    """Return how long the process `pid` has waited for a core, plus the longest such time among its children."""
    try:
        own_ns = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
        children = psutil.Process(pid).children()
    except (OSError, psutil.NoSuchProcess):
        return 0.0
    return own_ns / 1e9 + max((starved_s(child.pid) for child in children), default=0.0)


class Host:
    """One start of jobs.py, in a folder of its own. Node 0 trains without an adapter."""

    def __init__(
        self,
        test: FailoverTest,
        node: int,
        name: str,
        options: dict[str, Any],
        launcher: Sequence[str],
        run: bool,
        pause_at: int = 0,
    ) -> None:
        self.folder = test.cluster.folder / f"host-{node}"
        self.folder.mkdir()
        environment = {key: value for key, value in os.environ.items() if not key.startswith("CHECKPOINT_STORE_")}
        environment.update({"CHECKPOINT_STORE_URL": test.cluster.url(node)} if node else {}, TMPDIR=str(self.folder))
        command = [sys.executable, *launcher, jobs.__file__, name, json.dumps(options), str(pause_at)]
        with (self.folder / "log").open("wb") as log:
            supervisor = [str(BINARY), "run", "--job", name, "--dir", "ckpt", "--"] * run
            self.process = subprocess.Popen(
                supervisor + command, cwd=self.folder, env=environment, stdout=log, stderr=log
            )
        test.addCleanup(self.close)

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def await_text(self, text: str) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        allowance_s = 0.0
        while self.process.poll() is None and text not in self.log():
            if time.monotonic() > deadline + allowance_s:
                allowance_s = starved_s(self.process.pid)
                assert time.monotonic() < deadline + allowance_s, f"timed out waiting for {text!r}:\n{self.log()}"
            time.sleep(0.02)
        assert text in self.log(), f"exit code {self.process.returncode} before {text!r}:\n{self.log()}"

    def trainer(self) -> int:
        """Return the id of the first training process."""
        return int(re.findall(r"in process (\d+)", self.log())[-1])

    def result(self) -> tuple[list[int], str]:
        self.await_text("weights ")
        assert self.process.wait(TIMEOUT_S) == 0, self.log()
        return [int(step) for step in re.findall(r"step (\d+) in", self.log())], re.findall(
            r"weights (\w{64})", self.log()
        )[0]

    def close(self) -> None:
        # A launcher that is killed leaves its workers behind.
        (self.folder / "go").touch()
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(30)
        stop(self.process)


class FailoverTest(unittest.TestCase):
    def begin(
        self, name: str, options: dict[str, Any], launcher: Sequence[str] = (), run: bool = False
    ) -> tuple[Host, Host]:
        """Start a trainer that pauses before step 11, and a standby."""
        self.cluster = self.enterContext(Cluster(3))
        if launcher or "devices" in options:
            self.expected = Host(self, 0, name, options, launcher, run=False).result()[1]
        else:
            self.expected = getattr(jobs, name)(
                None, int, **{key: options[key] for key in options.keys() - {"enable_jit_checkpoint", "output_dir"}}
            )
        # The hardest case: the host that dies also leads the cluster.
        self.cluster.elect(1)
        victim = Host(self, 1, name, options, launcher, run, PAUSE_AT)
        victim.await_text(f"step {PAUSE_AT} in")
        standby = Host(self, 2, name, options, launcher, run)
        standby.await_text("waiting for the lease")
        return victim, standby

    def check_kill(
        self, name: str, saved_round: int, saved_step: int, options: dict[str, Any] | None = None, **how: Any
    ) -> None:
        victim, standby = self.begin(name, options or {}, **how)
        wait_until(lambda: saved_round in self.cluster.rounds(name), "the background save")
        self.cluster.kill(1)
        os.kill(victim.trainer(), signal.SIGKILL)
        killed = time.monotonic()
        standby.await_text(" in process")
        print(f"{self.id()}: training resumed {time.monotonic() - killed:.1f} s after the kill", file=sys.stderr)
        self.assertEqual(standby.result(), (list(range(saved_step + 1, jobs.STEPS + 1)), self.expected))

    def check_preemption(self, name: str, saved_step: int, options: dict[str, Any] | None = None, **how: Any) -> None:
        """Only the first training process gets SIGTERM, so that no supervisor knows of it."""
        victim, standby = self.begin(name, options or {}, **how)
        os.kill(victim.trainer(), signal.SIGTERM)
        (victim.folder / "go").touch()
        self.assertEqual(standby.result(), (list(range(saved_step + 1, jobs.STEPS + 1)), self.expected))
        self.assertEqual(self.cluster.status(name)["state"], "finished")
        if not how.get("run"):
            self.assertNotEqual(victim.process.wait(TIMEOUT_S), 0)
            self.assertNotIn("weights ", victim.log())

    def test_torch(self) -> None:
        # Forked data loader workers outlive their killed parent for some seconds.
        self.check_kill("plain", 2, 8, {"workers": 1})

    def test_lightning(self) -> None:
        self.check_kill("lightning", 8, 8)

    def test_huggingface(self) -> None:
        self.check_kill("huggingface", 10, 10)

    def test_huggingface_is_preempted_with_its_own_handler_enabled(self) -> None:
        self.check_preemption("huggingface", 11, {"enable_jit_checkpoint": True})

    def test_huggingface_is_preempted_under_run(self) -> None:
        self.check_preemption("huggingface", 11, {"enable_jit_checkpoint": True, "output_dir": "ckpt"}, run=True)

    def test_lightning_is_preempted_under_run(self) -> None:
        victim, standby = self.begin("lightning", {"stateful": True}, run=True)
        # The trainer stays in its step until `run` has passed the signal on.
        status = Path(f"/proc/{victim.trainer()}/status")
        os.kill(victim.trainer(), signal.SIGSTOP)
        wait_until(lambda: "(stopped)" in status.read_text(), "the trainer to be suspended")
        victim.process.terminate()
        wait_until(
            lambda: not re.search(r"ShdPnd:\s+0+\n", text := status.read_text()) or "(stopped)" not in text,
            "the signal",
        )
        (victim.folder / "go").touch()
        os.kill(victim.trainer(), signal.SIGCONT)
        self.assertEqual(standby.result(), (list(range(12, jobs.STEPS + 1)), self.expected))

    def test_torchrun(self) -> None:
        self.check_kill("plain", 2, 8, launcher=TORCHRUN)

    def test_torchrun_under_run(self) -> None:
        self.check_kill("plain", 2, 8, launcher=TORCHRUN, run=True)

    def test_torchrun_with_lightning_is_preempted(self) -> None:
        self.check_preemption(
            "lightning", 11, {**DDP, "stateful": True, "use_distributed_sampler": False}, launcher=TORCHRUN
        )

    def test_lightning_starts_its_own_processes(self) -> None:
        self.check_kill("lightning", 10, 10, {**DDP, "max_epochs": 8})

    def test_torchrun_with_huggingface_is_preempted(self) -> None:
        self.check_preemption("huggingface", 11, {"num_train_epochs": 8, "output_dir": "output"}, launcher=TORCHRUN)


if __name__ == "__main__":
    unittest.main()
