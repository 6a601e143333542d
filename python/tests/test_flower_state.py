"""What a Flower job has besides its checkpoints: the clients' state, the app's files, and the metrics."""

from __future__ import annotations

import csv
import logging
import os
import random
import shutil
import subprocess
import tempfile
import unittest
from collections.abc import Callable
from contextlib import chdir, closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from checkpoint_store.flower import Unfaithful
from checkpoint_store.flower.cleanup import JobFiles
from checkpoint_store.flower.client import Client
from checkpoint_store.flower.loopback import Loopback
from checkpoint_store.flower.packing import Files, Json
from flower_hosts import KINDS_APP, Hosts, files_in, uninterrupted
from launcher import wait_until

LOGGER = "flwr.checkpoint_store"


def remember(message: Message, context: Context) -> Message:
    """A ClientApp whose reply depends on all messages that it has had."""
    (model,) = message.content.array_records["arrays"].to_numpy_ndarrays()
    memory: Any = context.state.setdefault("memory", ConfigRecord({"sum": 1.0}))
    memory["sum"] += float(np.cos(model[0]))
    content = {"arrays": ArrayRecord([model + memory["sum"]]), "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


class Retaining(Loopback):
    """Retains the last three checkpoints and that of round 2."""

    def __init__(self, folder: Path | None = None) -> None:
        super().__init__(remember, 5, {}, folder)

    def send(self, message: Json, files: Files) -> None:
        super().send(message, files)
        for at in set(sorted(self.checkpoints)[:-3]) - {2}:
            del self.checkpoints[at]

    def train(self, rounds: int, fraction: float = 0.4) -> float:
        def app(grid: Grid, _: Context) -> None:
            random.seed(0)
            strategy = FedAvg(fraction_train=fraction, fraction_evaluate=fraction)
            results.append(strategy.start(grid, ArrayRecord([np.zeros(1)]), rounds))

        results: list[Any] = []
        self.run(app)
        return float(results[0].arrays["0"].numpy()[0])

    def roll_back(self, server_round: int) -> None:
        self.checkpoints = {at: files for at, files in self.checkpoints.items() if at <= server_round}


class InFolder(unittest.TestCase):
    def setUp(self) -> None:
        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(chdir(self.folder))


class ClientStateTest(InFolder):
    def test_any_sequence_of_rollbacks_and_restarts_gives_the_uninterrupted_result(self) -> None:
        hosts = Retaining(self.folder)
        choices = random.Random(1)
        with self.assertNoLogs(LOGGER, "WARNING"):
            for _ in range(15):
                rounds = max(hosts.checkpoints, default=0) + choices.randint(1, 6)
                self.assertEqual(hosts.train(rounds), Retaining().train(rounds))
                hosts.roll_back(choices.choice(list(hosts.checkpoints)))
                node = choices.randint(1, 5)
                hosts.clients[node] = Client(remember, {}, self.folder / f"{node}.states")

    def test_a_client_keeps_one_state_for_each_retained_round_and_the_current_one(self) -> None:
        Retaining(self.folder).train(12, fraction=1)
        self.assertEqual(len(os.listdir("1.states")), 5)

    def test_a_backup_that_is_older_than_the_kept_states_stops_the_job_until_that_is_accepted(self) -> None:
        hosts = Retaining()
        hosts.train(8, fraction=1)
        backup = dict(hosts.checkpoints)
        hosts.train(12, fraction=1)
        hosts.checkpoints = dict(backup)
        with self.assertLogs(LOGGER, "WARNING") as logs, self.assertRaises(Unfaithful):
            hosts.train(12, fraction=1)
        self.assertIn("Context.state of round 8, and continues with that of round 10", logs.output[0])
        with self.assertRaisesRegex(Unfaithful, "after round 8, a ClientApp no longer has") as raised:
            hosts.train(12, fraction=1)
        self.assertEqual(hosts.checkpoints, backup)

        hosts.accepted = raised.exception.causes
        with self.assertLogs(LOGGER, "WARNING") as logs:
            hosts.train(12, fraction=1)
        self.assertEqual(len(logs.output), 5)

    def test_a_damaged_state_is_reported(self) -> None:
        hosts = Retaining(self.folder)
        hosts.train(2, fraction=1)
        for file in Path("1.states").iterdir():
            file.write_bytes(file.read_bytes()[:-1])
        with self.assertLogs(LOGGER, "WARNING") as logs:
            hosts.train(4, fraction=1)
        self.assertRegex(str(logs.output), "is damaged.*node 1 has lost its Context.state")


class CleanupTest(InFolder):
    def setUp(self) -> None:
        super().setUp()
        self.files = JobFiles(self.folder / "job.files")
        self.out = Path("out")
        (self.out / "client").mkdir(parents=True)
        with self.files.client_at_work(run_id=1):
            subprocess.run("printf weights > out/client/head", shell=True, check=True)
        self.of_client = files_in(self.out)

    def test_only_the_clients_files_survive_each_kind_of_cleanup(self) -> None:
        cleanups: list[Callable[[], object]] = [
            lambda: shutil.rmtree("out"),
            lambda: [path.unlink() for path in self.out.rglob("*") if path.is_file()],
            lambda: os.rename("out", tempfile.mkdtemp(dir=self.folder)),
            lambda: os.system("rm -rf out/*; true"),
            lambda: subprocess.run(["rm", "-r", "out"], check=True),
        ]
        for index, cleanup in enumerate(cleanups):
            for can_link in (True, False):
                with self.subTest(index, can_link=can_link):
                    (self.out / "server.csv").write_text("1")
                    with (
                        patch("os.link", side_effect=os.link if can_link else OSError),
                        self.assertLogs(LOGGER, "WARNING"),
                        closing(self.files.guard_server(run_id=1)),
                    ):
                        cleanup()
                    self.assertEqual(files_in(self.out), self.of_client)
                    self.assertEqual(os.listdir("job.files"), ["1.log"])

    def test_a_copy_with_an_old_time_survives_repeated_cleanups(self) -> None:
        with self.files.client_at_work(run_id=1):
            shutil.copy2(__file__, self.out)
        expected = files_in(self.out)

        for guard in [lambda: self.files.guard_server(run_id=1), self.files.guard_import] * 2:
            with self.assertLogs(LOGGER, "WARNING"), closing(guard()):
                shutil.rmtree("out")
            self.assertEqual(files_in(self.out).keys(), expected.keys())

    def test_the_deleted_files_of_another_client_in_a_shared_folder_are_named(self) -> None:
        (self.out / "replayed").touch()
        other_host = JobFiles(self.folder / "other.files")
        with self.assertLogs(LOGGER, "WARNING") as logs, closing(other_host.guard_server(1, is_resumed=True)):
            shutil.rmtree("out")
            self.out.mkdir()
            (self.out / "replayed").touch()
        self.assertRegex(logs.output[0], "not put back.*client/head$")

    def test_a_new_run_deletes_the_files_of_an_earlier_one(self) -> None:
        with closing(self.files.guard_server(run_id=2)):
            shutil.rmtree("out")
        self.assertFalse(self.out.exists())

    def test_a_new_run_does_not_inherit_what_its_import_has_deleted(self) -> None:
        for run_id, expected in [(1, self.of_client), (2, {})]:
            with self.assertLogs(LOGGER, "WARNING"), closing(self.files.guard_import()):
                shutil.rmtree("out")
            with self.files.client_at_work(run_id):
                self.assertEqual(files_in(self.out), expected)

    def test_only_the_clients_empty_folders_are_put_back(self) -> None:
        with self.files.client_at_work(run_id=1):
            os.makedirs("out/plots/empty")
        os.mkdir("out/of-server")

        for cleanup in (lambda: shutil.rmtree("out"), lambda: os.removedirs("out/plots/empty")):
            with self.assertLogs(LOGGER, "WARNING"), closing(self.files.guard_server(run_id=1)):
                cleanup()
            self.assertCountEqual([path.name for path in self.out.rglob("*")], ["client", "head", "plots", "empty"])
            self.assertEqual(os.listdir("job.files"), ["1.log"])

    def test_the_earlier_content_of_an_overwritten_file_is_kept(self) -> None:
        with self.assertLogs(LOGGER, "WARNING") as logs, closing(self.files.guard_server(run_id=1)):
            (self.out / "client/head").write_text("")
        (kept,) = self.folder.glob("job.files/replaced-*")
        self.assertIn(str(kept), logs.output[0])
        self.assertEqual(list(files_in(kept).values()), [b"weights"])

    def test_another_import_deletes_no_results(self) -> None:
        (self.out / "final").write_text("1")
        results = files_in(self.out)
        with self.assertLogs(LOGGER, "WARNING"), closing(self.files.guard_import()):
            shutil.rmtree("out")
        self.assertEqual(files_in(self.out), results)

    def test_the_client_puts_back_what_a_killed_server_has_set_aside(self) -> None:
        if not (server := os.fork()):
            try:
                self.files.guard_server(run_id=1)
                shutil.rmtree("out")
            finally:
                os._exit(0)
        os.waitpid(server, 0)
        with self.assertLogs(LOGGER, "WARNING"), self.files.client_at_work(run_id=1):
            self.assertEqual(files_in(self.out), self.of_client)


class OwnFolders(Hosts):
    def workdir(self, name: int | str) -> Path:
        folder = self.folder / f"work-{name}"
        folder.mkdir(exist_ok=True)
        return folder


class ProcessTest(unittest.TestCase):
    def test_files_metrics_and_states_survive_a_failover_and_a_rollback(self) -> None:
        with OwnFolders(3, run_config="hold='../hold' output='out'") as hosts:
            hosts.wait_for("call 3", count=3)
            first = hosts.server()
            hosts.command(first, "pin", "--job", "kinds", "1")
            hosts.kill(first)
            hosts.wait_for("They were put back")
            second = hosts.status("kinds", first % 3 + 1)["host"]
            hosts.hold.unlink()
            hosts.start(first, options=hosts.options)
            self.assertEqual(hosts.outcome(), uninterrupted())
            self.assertCountEqual(os.listdir(hosts.workdir(second) / "out"), "1234")
            self.assertIn(
                f"files of kinds: on node {second}, in {hosts.workdir(second).resolve()} or {KINDS_APP.resolve()}",
                hosts.command(first, "jobs"),
            )

            hosts.command(first, "get", "--job", "kinds", "before")
            metrics = (hosts.folder / "before/metrics.csv").read_text()
            sources = ("train", "client_evaluation", "server_evaluation")
            self.assertEqual(
                [
                    (int(row["round"]), row["source"])
                    for row in csv.DictReader(metrics.splitlines())
                    if row["source"] in sources
                ],
                [(0, "server_evaluation"), *((at, source) for at in range(1, 5) for source in sources)],
            )

            hosts.command(first, "rollback", "--job", "kinds", "1")
            self.assertEqual(hosts.wait_for(r"outcome \w+ sum \S+", count=2), [uninterrupted()] * 2)
            wait_until(lambda: hosts.status("kinds")["state"] == "finished", "the job to finish again")
            hosts.command(first, "get", "--job", "kinds", "after")
            self.assertEqual((hosts.folder / "after/metrics.csv").read_text(), metrics)


if __name__ == "__main__":
    unittest.main()
