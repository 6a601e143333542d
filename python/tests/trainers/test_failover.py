"""The training host is killed, daemon and trainer. A standby on another host ends with the weights of an uninterrupted run."""

from __future__ import annotations

import subprocess
import sys
import time
import unittest
from pathlib import Path

import jobs
from daemon import TIMEOUT_S, Cluster, stop, wait_until

HANG_AT = 11


class FailoverTest(unittest.TestCase):
    def host(self, name: str, node: int, hang_at: int = 0) -> tuple[subprocess.Popen[bytes], Path]:
        log = self.cluster.folder / f"trainer-{node}.log"
        with log.open("wb") as file:
            command = [sys.executable, jobs.__file__, name, self.cluster.url(node), str(hang_at)]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, stderr=file)
        self.addCleanup(stop, process)
        return process, log

    def await_line(self, process: subprocess.Popen[bytes], log: Path, text: str) -> None:
        wait_until(lambda: process.poll() is not None or text in log.read_text(), repr(text))
        self.assertIn(text, log.read_text())

    def check(self, name: str, saved_round: int, saved_step: int) -> None:
        expected = getattr(jobs, name)(None, lambda _: None)
        self.cluster = self.enterContext(Cluster(3))
        # The hardest case: the host that dies also leads the cluster.
        self.cluster.elect(1)
        victim, victim_log = self.host(name, 1, HANG_AT)
        self.await_line(victim, victim_log, f"step {HANG_AT}\n")
        standby, log = self.host(name, 2)
        self.await_line(standby, log, "waiting for the lease")
        wait_until(lambda: saved_round in self.cluster.rounds(name), "the background save")
        self.cluster.kill(1)
        victim.kill()
        killed = time.monotonic()
        self.await_line(standby, log, "step ")
        print(f"{name}: training resumed {time.monotonic() - killed:.1f} s after the kill", file=sys.stderr)
        self.assertEqual(standby.wait(TIMEOUT_S), 0, log.read_text())
        lines = log.read_text().splitlines()
        self.assertEqual([line for line in lines if line.startswith("step ")], [f"step {n + 1}" for n in range(saved_step, jobs.STEPS)])
        self.assertIn(expected, lines)

    def test_torch(self) -> None:
        self.check("plain", saved_round=2, saved_step=8)

    def test_lightning(self) -> None:
        self.check("lightning", saved_round=8, saved_step=8)

    def test_huggingface(self) -> None:
        self.check("huggingface", saved_round=10, saved_step=10)


if __name__ == "__main__":
    unittest.main()
