"""What an operator sees of a Flower app, on real processes: `logs`, `jobs`, the metrics, and the page in Chromium."""

from __future__ import annotations

import io
import itertools
import json
import logging
import math
import os
import re
import shutil
import socket
import subprocess
import unittest
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import numpy as np
from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from checkpoint_store.flower import metrics
from checkpoint_store.flower.loopback import Loopback
from checkpoint_store.flower.packing import Files, Json
from daemon import BINARY
from flower_hosts import KINDS_APP, Hosts, client, config, get, server
from launcher import TIMEOUT_S, stop, wait_until
from test_flower_state import remember

END_OF_LOG = r"checkpoint-store: the ServerApp has finished\n--- [^\n]* UTC: finished on node \d ---\n$"


def browse(hosts: Hosts, url: str, *options: str) -> str:
    """Return the page as Chromium has understood it."""
    quiet = [
        "--disable-gpu",
        "--disable-background-networking",
        "--disable-component-update",
        "--no-first-run",
        "--no-proxy-server",
    ]
    command = [
        "chromium",
        "--headless",
        *["--no-sandbox"] * (os.geteuid() == 0),
        *quiet,
        *options,
        "--user-data-dir=profile",
        "--dump-dom",
        url,
    ]
    return subprocess.check_output(
        command, cwd=hosts.folder, stderr=subprocess.DEVNULL, text=True, timeout=5 * TIMEOUT_S
    )


class WatchTest(unittest.TestCase):
    def follow(self, hosts: Hosts, node: int) -> subprocess.Popen[bytes]:
        hosts.wait_for("runs the ServerApp", node)
        with (hosts.folder / "followed").open("wb") as output:
            follower = subprocess.Popen(
                [BINARY, "logs", "--job", "kinds", "--follow", "--url", hosts.url(node)], stdout=output, stderr=output
            )
        self.addCleanup(stop, follower)
        return follower

    def test_a_run_is_watched_through_the_loss_of_its_server(self) -> None:
        with Hosts(3, trainers=4, run_config="hold='hold' nodes=2", start=False) as hosts:
            edited = shutil.copytree(KINDS_APP, hosts.folder / "edited")
            (edited / "kinds/extra.py").write_text("RATE = 2\n")
            hosts.serve("trainer-4", "--flower", str(edited), *hosts.app[2:], "--trainer", "trainer-4.toml")
            for number in (1, 2, 3):
                hosts.start_trainer(number)
            hosts.start(*hosts.nodes, options=hosts.options)
            hosts.wait_for("call 3", count=3)
            first = hosts.server()
            others = [node for node in hosts.nodes if node != first]
            follower = self.follow(hosts, others[0])

            hosts.kill("trainer-3")
            states = ["training", "training", "unreachable", "rejected"]
            wait_until(
                lambda: [machine["state"] for machine in hosts.status("kinds", others[0])["machines"]] == states,
                f"{states}",
            )
            self.assertEqual(hosts.status("kinds", first)["standbys"], others)
            self.assertRegex(hosts.command(others[0], "jobs"), r"trainer 4 +rejected +its app code differs")
            self.assertIn('job_machines{name="kinds",state="training"} 2', get(f"{hosts.url(others[1])}/metrics"))

            wait_until(lambda: "[ROUND 3/4]" in (hosts.folder / "followed").read_text(), "the log to reach round 3")
            hosts.kill(first)
            hosts.wait_for("resumes after round 2")
            hosts.hold.unlink()
            self.assertEqual(follower.wait(TIMEOUT_S), 0)
            log = hosts.command(others[1], "logs", "--job", "kinds")
            warning = "warning: job kinds lacked machines, first in round 1; see `checkpoint-store jobs --job kinds`\n"
            self.assertEqual((hosts.folder / "followed").read_text(), log + warning)
            story = (
                rf"started on node {first}.*ROUND 1/4.*ROUND 3/4.*failover from node {first} to.*"
                r"resumes after round 2.*ROUND 4/4"
            )
            self.assertRegex(log, rf"(?s){story}.*{hosts.outcome()}\n{END_OF_LOG}")
            listed = ["online", "online", "offline", "online"]
            wait_until(
                lambda: re.findall(r"\w+line", hosts.command(others[0], "trainer", "list")) == listed, f"{listed}"
            )

            page = browse(hosts, hosts.url(others[0]))
            self.assertRegex(
                page, rf'<line class="failover"[^>]*><title>Failover from node {first} to node \d after round 2'
            )
            dots = re.findall(r'<path class="dots (\w+)" d="([^"]*)"', page)
            self.assertEqual(
                [(kind, path.count("M")) for kind, path in dots],
                [("train", 4), ("client_evaluation", 4), ("server_evaluation", 5)],
            )

            hosts.kill("trainer-1")
            hosts.kill("trainer-2")
            hosts.command(others[0], "rollback", "--job", "kinds", "3")
            self.assertEqual(max(re.findall(r" in round (\d)</li>", get(hosts.url(others[0])))), "3")

    def test_an_app_that_all_hosts_have_given_up_shows_its_error_everywhere(self) -> None:
        with Hosts(2, run_config="nodes=2 fault='start'") as hosts:
            follower = self.follow(hosts, 2)
            hosts.wait_for("giving up", 1)
            hosts.wait_for("giving up", 2)
            self.assertEqual(follower.wait(TIMEOUT_S), 1)
            followed = (hosts.folder / "followed").read_text()
            self.assertEqual((followed.count("Traceback"), followed.count("may be missing")), (6, 0))

            # The hosts take turns in any order, because one takes over if the other imports the app slowly.
            starts = re.findall(r"UTC: (\w+) .*node (\d) ---", followed)
            nodes = [node for _, node in starts]
            self.assertEqual(sorted(nodes), list("111222"))
            expected = ["restarted" if old == new else "failover" for old, new in itertools.pairwise(nodes)]
            self.assertEqual([event for event, _ in starts], ["started", *expected])
            self.assertRegex(followed, "error: job kinds has failed: .*KeyError: 'accuracy'.*resume --job kinds`\n$")
            self.assertRegex(hosts.command(1, "jobs"), "(?s)kinds +failed.*KeyError: 'accuracy'")
            self.assertRegex(get(hosts.url(1)), ">failed</td>.*KeyError")
            self.assertIn('state="failed"} 1', get(f"{hosts.url(2)}/metrics"))

    def test_awkward_output_and_metrics_do_no_harm(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            monitor = f"127.0.0.1:{probe.getsockname()[1]}"
        with Hosts(1, app=Path(__file__).with_name("noisy_app").absolute(), start=False) as hosts:
            hosts.serve(1, "--cluster", "cluster-1.toml", "--monitor", monitor, "--no-train", *hosts.options)
            terminal = hosts.folder / "1.log"
            wait_until(lambda: b"job noisy is finished" in terminal.read_bytes(), "the job to finish", 5 * TIMEOUT_S)
            self.assertEqual(terminal.read_bytes().count(b"chatter\n"), 100_000)
            log = hosts.command(1, "logs", "--job", "noisy")
            self.assertRegex(log, r"--- \d+ lines were dropped")
            self.assertRegex(log[-400:], f"chatter\nnot UTF-8: \ufffd\n100%\nno newline\n{END_OF_LOG}")
            with self.assertRaisesRegex(HTTPError, "404"):
                get(f"http://{monitor}/v1/jobs/noisy/log")

            page = browse(hosts, f"http://{monitor}/?job=noisy")
            self.assertEqual((page.count("<figure>"), page.count("not finite in round 10000</li>")), (100, 1))
            self.assertIn("<bdi>&lt;script&gt;document.title=", page)
            self.assertNotRegex(page, r'chatter|(?: d|[xy]\d?)="[^"]*(NaN|inf)')
            self.assertIn("-10000 in round 10000", page)
            self.assertLess(len(page), 1_000_000)


class MetricsTest(unittest.TestCase):
    def test_a_new_server_reports_the_metrics_of_replayed_rounds_again(self) -> None:
        class Observed(Loopback):
            def send(self, message: Json, files: Files) -> None:
                if message["type"] == "metrics":
                    reported[message["round"], message["source"]] = message["values"]
                super().send(message, files)

        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        for kind, count in (("message-api", 13), ("legacy-workflow", 8)):
            with self.subTest(kind), redirect_stdout(io.StringIO()):
                reported: dict[tuple[int, str], Any] = {}
                hosts = Observed(client.app, 3, config(kind=kind))
                hosts.run(server.app)
                first = reported
                reported = {}
                hosts.run(server.app)
                self.assertEqual((len(first), reported), (count, first))

    def test_a_second_start_leaves_the_last_evaluation_of_the_first(self) -> None:
        class Observed(Loopback):
            def send(self, message: Json, files: Files) -> None:
                if message["type"] == "metrics" and message["round"] == 2:
                    reported.update(message["values"])
                super().send(message, files)

        def app(grid: Grid, _: Context) -> None:
            for _fold in range(2):
                FedAvg().start(grid, ArrayRecord([np.zeros(1)]), 2, evaluate_fn=lambda at, _: MetricRecord({"at": at}))

        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        hosts = Observed(remember, 2, {})
        for run in ("first", "replayed"):
            reported: dict[str, float] = {}
            hosts.run(app)
            self.assertEqual(reported, {"at": 2, "at (next start)": 0}, run)

    def test_only_numbers_are_reported(self) -> None:
        values = {
            "a": np.float32(0.5),
            "b": np.arange(2),
            "c": b"1",
            "d": None,
            "e": 10**400,
            "f": np.ones((2, 2)),
            7: True,
        }
        sent = json.loads(json.dumps(metrics.report(1, "evaluate", (math.nan, values)), allow_nan=False))
        self.assertEqual(dict(sent["values"]), {"a": 0.5, "b[0]": 0, "b[1]": 1, "7": 1, "loss": None})


if __name__ == "__main__":
    unittest.main()
