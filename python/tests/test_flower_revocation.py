"""Trainers take apps only from the current hosts, on real processes."""

from __future__ import annotations

import shutil
import subprocess
import unittest
from pathlib import Path

from daemon import BINARY
from launcher import TIMEOUT_S, wait_until
from test_flower_submit import Machines

UNCONFIRMED = "fewer than a majority of the hosts"


def submit_marker(machines: Machines, node: int, job: str) -> Path:
    """Submit an app whose ClientApp creates the returned file when a trainer imports it."""
    marker = machines.folder / f"{job}.marker"
    app = Path(shutil.copytree(machines.source, machines.folder / job))
    (app / "marked.py").write_text(f"open({str(marker)!r}, 'w').close()\nfrom kinds.client import app\n")
    project = app / "pyproject.toml"
    project.write_text(project.read_text().replace("kinds.client:app", "marked:app"))

    machines.command(node, "submit", job, "--job", job)
    return marker


def lists(machines: Machines, trainer: int, node: int) -> bool:
    return f"node = {node}\n" in (machines.folder / f"trainer-{trainer}.state/hosts.toml").read_text()


class RevocationTest(unittest.TestCase):
    def test_a_removed_host_gets_no_trainer_to_run_its_app(self) -> None:
        with Machines(3, trainers=2) as machines:
            machines.kill("trainer-2")
            machines.kill(3)
            machines.command(1, "member", "remove", "3")
            wait_until(lambda: not lists(machines, 1, 3), "the idle trainer to drop host 3")

            # Host 3 declares itself the only survivor, and no other host is there to contradict it.
            machines.kill(1)
            machines.kill(2)
            recover = [str(BINARY), "recover", "--accept-loss", "--cluster", "cluster-3.toml", "--store", "store-3"]
            subprocess.run(recover, cwd=machines.folder, check=True, stdout=subprocess.DEVNULL)
            machines.start(3, options=machines.options)
            machines.start_trainer(2)
            former = submit_marker(machines, 3, "former")

            machines.wait_for(UNCONFIRMED, "trainer-2")
            wait_until(lambda: UNCONFIRMED in str(machines.status("former", 3)), "the trainer to refuse the offer")
            self.assertFalse(former.exists())

            machines.kill("trainer-1")
            machines.start(1, 2, options=machines.options)
            wait_until(submit_marker(machines, 1, "current").exists, "trainer 2 to run the cluster's app")
            self.assertFalse(lists(machines, 2, 3))
            self.assertFalse(former.exists())

            # After a real recovery, the trainer's operator vouches for the survivor.
            files = [f"--trainer={machines.folder}/trainer-1.toml", f"--cluster={machines.folder}/cluster-3.toml"]
            machines.serve("trainer-1", *machines.app, *files)
            wait_until(former.exists, "trainer 1 to follow its operator")

    def test_a_trainer_follows_a_cluster_down_to_its_last_host(self) -> None:
        with Machines(3, trainers=1) as machines:
            machines.command(1, "member", "remove", "3")
            wait_until(lambda: not lists(machines, 1, 3), "the trainer to drop host 3")
            machines.command(1, "member", "remove", "2")

            wait_until(submit_marker(machines, 1, "last").exists, "the trainer to run the app")

    def test_a_trainer_follows_the_replacement_of_the_only_host(self) -> None:
        with Machines(1, trainers=1) as machines:
            wait_until(lambda: "online" in machines.command(1, "trainer", "list"), "the trainer to connect")
            machines.command(1, "member", "replace", "1", machines.next_address())
            shutil.copy(machines.folder / "cluster-1.toml", machines.folder / "cluster-2.toml")
            machines.start(2, options=machines.options)
            self.assertEqual(machines.process(1).wait(TIMEOUT_S), 0)

            wait_until(submit_marker(machines, 2, "next").exists, "the trainer to run the app")
