"""`checkpoint-store serve --flower`, on real processes."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from safetensors.numpy import load_file

from daemon import BINARY
from flower_hosts import KINDS_APP, Hosts, uninterrupted
from launcher import wait_until

HELD = "hold='hold'"


def children(process: subprocess.Popen[bytes]) -> list[Path]:
    tasks = Path(f"/proc/{process.pid}/task").iterdir()
    return [Path("/proc", child) for task in tasks for child in (task / "children").read_text().split()]


def is_running(process: Path) -> bool:
    try:
        return "zombie" not in (process / "status").read_text()
    except OSError:
        return False


class FailoverTest(unittest.TestCase):
    def test_a_killed_host_returns_and_the_job_ends_with_the_same_bits(self) -> None:
        # Large enough for a swarm.
        with Hosts(3, run_config=f"{HELD} size=200000") as hosts:
            hosts.wait_for("call 3", count=3)
            first = hosts.server()
            survivors = [node for node in hosts.nodes if node != first]
            pythons = children(hosts.process(first))
            self.assertEqual(len(pythons), 2)
            hosts.kill(first)
            wait_until(lambda: not any(map(is_running, pythons)), "the Python processes to end with their daemon")
            hosts.wait_for("resumes after round 2", *survivors)
            hosts.hold.unlink()
            hosts.start(first, options=hosts.options)
            self.assertEqual(hosts.outcome(), uninterrupted(size=200000))
            # The survivors' third training is not repeated. The killed host has its Context.state from its disk.
            for node in hosts.nodes:
                self.assertEqual(
                    re.findall(rf"partition {node - 1} of 3 trains, call (\d)", hosts.log(node)),
                    list("34" if node == first else "1234"),
                )
            hosts.command(first, "get", "--job", "kinds", "model")
            self.assertEqual(load_file(hosts.folder / "model/model.safetensors")["0"].shape, (200000,))

            hosts.command(first, "rollback", "--job", "kinds", "3")
            hosts.wait_for("resumes after round 3")

    def test_trainers_outlast_their_server_and_can_be_replaced(self) -> None:
        with Hosts(3, trainers=2, run_config=f"{HELD} nodes=2") as hosts:
            hosts.wait_for("call 3", count=2)
            first = hosts.server()
            other = first % 3 + 1
            hosts.kill(first)
            hosts.wait_for("resumes after round 2")
            hosts.command(other, "trainer", "remove", "2")
            hosts.wait_for("this trainer was removed or renewed", "trainer-2")
            hosts.command(other, "trainer", "add")
            hosts.start_trainer(3)
            hosts.hold.unlink()
            hosts.outcome()
            self.assertIn("partition 1 of 2 trains, call 1", hosts.log("trainer-3"))
            self.assertEqual(re.findall(r"call (\d)", hosts.log("trainer-1")), list("1234"))

    def test_a_trainer_fetches_a_new_model_from_a_new_server(self) -> None:
        with Hosts(3, trainers=3, run_config=f"{HELD} kind='own-loop'") as hosts:
            hosts.wait_for("call 3", count=3)
            first = hosts.server()
            # The trainers have the model of round 2, which the next server has never sent.
            hosts.kill(first)
            hosts.command(first % 3 + 1, "rollback", "--job", "kinds", "1")
            hosts.hold.unlink()
            hosts.outcome()

    def test_all_nodes_train_in_the_first_round_and_a_dead_one_is_not_waited_for(self) -> None:
        with Hosts(1, trainers=4, run_config=f"{HELD} nodes=2", start=False) as hosts:
            for number in (1, 2, 3):
                hosts.start_trainer(number)
            hosts.start(1, options=hosts.options)
            hosts.wait_for("waiting up to .* trainer 4")
            hosts.start_trainer(4)
            hosts.wait_for("call 3", count=4)
            self.assertEqual(hosts.wait_for(r"configure_train: Sampled (\d)"), ["4"] * 3)
            hosts.kill("trainer-4")
            hosts.hold.unlink()
            killed = time.monotonic()
            hosts.outcome()
            # Stock Flower takes 60 s.
            self.assertLess(time.monotonic() - killed, 20)
            self.assertIn("Received 3 results and 1 failures", hosts.log(1))

    def test_a_host_with_other_code_is_refused_and_does_not_serve(self) -> None:
        with Hosts(3, run_config="nodes=2", start=False) as hosts:
            edited = shutil.copytree(KINDS_APP, hosts.folder / "edited")
            (edited / "kinds/extra.py").write_text("RATE = 2\n")
            # The lowest node is the first leader.
            hosts.start(1, wait=False, options=["--flower", str(edited), *hosts.options[2:]])
            hosts.start(2, 3, options=hosts.options)
            hosts.outcome()
            self.assertIn("this machine was rejected: its app code differs", hosts.log(1))
            self.assertNotRegex(hosts.log(1), "trains, call|ROUND")


class FailureTest(unittest.TestCase):
    def test_a_server_app_that_raises_is_logged_once_and_not_restarted(self) -> None:
        with Hosts(1, run_config="nodes=1 fault='server'") as hosts:
            hosts.wait_for("giving up .* kinds: KeyError: 'accuracy'")
            self.assertEqual(hosts.log().count("Traceback"), 1)
            self.assertIn("Aggregated MetricRecord", hosts.log())
            self.assertEqual(hosts.rounds("kinds"), [2, 1])
            hosts.process(1).send_signal(signal.SIGTERM)
            self.assertEqual(hosts.process(1).wait(60), 1)

    def test_rounds_in_which_every_client_keeps_raising_are_not_stored(self) -> None:
        with Hosts(1, run_config="nodes=1 fault='raise'") as hosts:
            hosts.wait_for("giving up .* no client has returned a result in rounds 2 to 4: node 1: ValueError: no data")
            self.assertEqual(hosts.log().count("Traceback"), 1)
            self.assertEqual(hosts.rounds("kinds"), [1])

    def test_a_client_that_crashes_once_loses_nothing(self) -> None:
        with Hosts(1, run_config="nodes=1 fault='crash'") as hosts:
            self.assertEqual(hosts.outcome(), uninterrupted(nodes=1))
            self.assertEqual(hosts.log().count("the ClientApp's process died (signal: 9"), 1)

    def test_a_client_gets_a_new_process_after_an_exception(self) -> None:
        with Hosts(1, trainers=2, run_config="nodes=2 fault='poison'") as hosts:
            hosts.outcome()
            self.assertEqual(hosts.wait_for(r"aggregate_train: Received (\d) results"), list("2122"))

    def test_a_client_that_hangs_is_named_and_restarted(self) -> None:
        with Hosts(2, run_config="nodes=2 fault='hang'") as hosts:
            hosts.outcome()
            self.assertIn("No reply in time from node 1", hosts.log())
            self.assertRegex(hosts.log(1), r"(?s)restarting the ClientApp.*trains, call 2")

    def test_an_app_that_cannot_run_starts_nothing(self) -> None:
        cases = [
            ("import absent_package", [], r"imports absent_package, which .* lacks; pyproject.toml does not list it"),
            ("from flwr.common import absent_name", [], r"needs another version of flwr than [\d.]+, .*absent_name"),
            ("1 / 0", [], r"cannot be imported: ZeroDivisionError.*\n(.*\n)+.*__init__.py\", line 1"),
            ("import os; os._exit(3)", [], "Python exited while importing the app"),
            ("", ["--run-config", "rouds=3"], "--run-config: .*rouds"),
            ("", ["--node-config", "a=b"], "--node-config: "),
            ("", ["--trainer", "absent.toml"], "--trainer absent.toml: .* trainer add"),
        ]
        for code, options, message in cases:
            with self.subTest(message), tempfile.TemporaryDirectory() as folder:
                app = shutil.copytree(KINDS_APP, Path(folder, "app"))
                (app / "kinds/__init__.py").write_text(code)
                command = [str(BINARY), "serve", "--flower", "app", "--python", sys.executable, *options]
                ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60)
                self.assertRegex(ended.stderr, f"^error: .*{message}")
                self.assertEqual((ended.returncode, ended.stdout, list(Path(folder).iterdir())), (2, "", [app]))


if __name__ == "__main__":
    unittest.main()
