"""The runtime never chooses among replies: the app gets them all, or the job fails and names the site."""

from __future__ import annotations

import csv
import io
import json
import logging
import re
import unittest
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from checkpoint_store.flower import RoundFailed, compat
from checkpoint_store.flower.loopback import Loopback
from checkpoint_store.flower.packing import MODEL, Files, Json
from checkpoint_store.flower.server import Undeliverable
from flower_hosts import SITES_APP, Hosts, client, config, get, server
from launcher import wait_until


def with_odd_node(change: Callable[[Any], object]) -> Loopback:
    """Return three nodes with equal replies, except that node 2 applies `change` to its own."""

    def reply(message: Message, context: Context) -> Message:
        content = RecordDict({"a": ArrayRecord([np.ones(6)]), "m": MetricRecord({"num-examples": 1})})
        if context.node_config["partition-id"] == 1:
            change(content)
        return Message(content, reply_to=message)

    return Loopback(reply, 3, {})


def ask_all(grid: Grid, _: Context, content: RecordDict | None = None) -> None:
    with suppress(Exception):
        grid.send_and_receive([Message(content or RecordDict(), node, "query") for node in grid.get_node_ids()])


class LoopbackTest(unittest.TestCase):
    def setUp(self) -> None:
        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        self.enterContext(redirect_stdout(io.StringIO()))

    def test_a_difference_names_the_sites_on_both_sides(self) -> None:
        cases = [
            ("a", {"0": Array(np.ones(7))}, "a/0 is float64[7] from node 2, but float64[6]"),
            ("a", {"0": Array(np.full(6, np.nan))}, "NaN in a/0 is present from node 2, but absent"),
            ("m", {"auc": 0.7}, "m/auc is a number from node 2, but absent"),
            ("m", {"num-examples": 0}, "m/num-examples is zero from node 2, but a number"),
        ]
        for record, values, expected in cases:
            hosts = with_odd_node(lambda content, record=record, values=values: content[record].update(values))
            hosts.run(ask_all)
            self.assertEqual(list(hosts.server.differences()), [f"round 0 (query): {expected} from node 1, node 3"])

    def test_a_malformed_reply_fails_every_kind_of_app(self) -> None:
        replies = [("[", {}), ('{"content":1}', {}), (json.dumps({"content": {"path": "/"}}), {MODEL: b"x"})]
        for kind in ("message-api", "legacy-api", "legacy-workflow", "secagg-plus", "own-loop"):
            for reply in replies:
                hosts = Loopback(client.app, 3, config(kind=kind))
                with self.subTest(kind), patch.object(hosts.clients[2], "answer", return_value=reply):
                    self.assertRaisesRegex(Undeliverable, "reply of node 2", hosts.run, server.app)
                    self.assertEqual(hosts.checkpoints, {})
                    self.assertTrue(hosts.server.is_failure_final)

    def test_a_name_cannot_forge_a_line_of_the_log(self) -> None:
        hosts = with_odd_node(lambda content: content["m"].update({"a\nMARKER": 1}))
        self.assertRaisesRegex(Undeliverable, "^the reply of node 2 .* a control character.$", hosts.run, ask_all)

    def test_a_name_may_have_any_space_or_joiner(self) -> None:
        with_odd_node(lambda content: content["m"].update({"a\u00a0b\u200cc": 1})).run(ask_all)

    def test_a_legacy_result_with_an_error_status_is_no_answer(self) -> None:
        status = ConfigRecord({"code": 3, "message": "no fit"})
        hosts = with_odd_node(lambda content: content.update({"fitres.status": status}))
        with patch.object(hosts, "send", wraps=hosts.send) as send:
            hosts.run(ask_all)
        self.assertEqual(send.call_args.args[0]["machines"], {"answered": [1, 3], "failed": [2]})

    def test_records_that_the_daemon_cannot_carry_fail_the_job_in_both_directions(self) -> None:
        large = RecordDict({"c": ConfigRecord({"text": '"' * 9_000_000})})
        hosts = with_odd_node(lambda content: content.update(large))
        self.assertRaisesRegex(Undeliverable, "reply of node 2 .* 32 MB", hosts.run, ask_all)
        self.assertRaisesRegex(Undeliverable, "message to node 1", hosts.run, lambda *given: ask_all(*given, large))

    def test_a_client_cannot_pass_its_error_off_as_an_outage(self) -> None:
        hosts = Loopback(lambda message, _: Message(Error(compat.NODE_UNAVAILABLE), reply_to=message), 3, config())
        with self.assertRaises(RoundFailed) as raised:
            hosts.run(server.app)
        self.assertTrue(raised.exception.is_app_fault)
        self.assertTrue(hosts.server.is_failure_final)

    def test_an_app_may_be_restarted_before_any_reply_and_after_the_loss_of_a_machine(self) -> None:
        class Losing(Loopback):
            def send(self, message: Json, files: Files) -> None:
                if message["type"] == "send":
                    lost = message["messages"].pop()["id"]
                    self.server.receive({"type": "no_reply", "id": lost, "reason": "gone", "cause": "unreachable"}, {})
                super().send(message, files)

        hosts = Losing(client.app, 3, config(fault="server"))
        for app in (lambda *_: {}["data"], server.app):
            self.assertRaises(KeyError, hosts.run, app)
            self.assertFalse(hosts.server.is_failure_final)

    def test_every_kind_of_app_reports_its_attendance_again_after_a_failover(self) -> None:
        class Observed(Loopback):
            def send(self, message: Json, files: Files) -> None:
                if message.get("step") == "train":
                    reported.append((message["round"], message["machines"]))
                super().send(message, files)

        for kind in ("message-api", "legacy-api", "secagg-plus", "own-loop"):
            hosts = Observed(client.app, 3, config(kind=kind))
            for run in ("first", "replayed"):
                reported: list[Any] = []
                hosts.run(server.app)
                self.assertEqual(reported, [(at, {"answered": [1, 2, 3]}) for at in range(1, 5)], (kind, run))


class TrainerTest(unittest.TestCase):
    def start(self, run_config: str, *options: str, size: int = 1) -> Hosts:
        hosts = self.enterContext(Hosts(size, 3, SITES_APP, f"nodes=2 first-faulty-round=2 {run_config}", start=False))
        for number in (1, 2, 3):
            hosts.start_trainer(number)
        hosts.start(*hosts.nodes, options=[*hosts.options, *options])
        return hosts

    def failure(self, hosts: Hosts) -> str:
        """Check that the job fails in round 2 without a restart, and return its error."""
        hosts.wait_for("has finished|giving up")
        status = hosts.status("sites")
        self.assertEqual((status["state"], status["round"], status["restarts"]), ("failed", 1, 0), hosts.log())
        return str(status["last_error"])

    def aggregated(self, hosts: Hosts) -> list[str]:
        hosts.wait_for("job sites has finished")
        return re.findall(r"aggregated \[(.*)\] at", hosts.command(1, "logs", "--job", "sites"))

    def test_a_reply_that_the_strategy_refuses_fails_the_job_until_its_site_is_repaired(self) -> None:
        hosts = self.start("faults='metric'", size=2)
        self.assertRegex(self.failure(hosts), "same keys.*extra is a number from trainer 1, but absent .* resume")

        (hosts.work / "repaired").touch()
        hosts.command(1, "resume", "--job", "sites")
        self.assertEqual(self.aggregated(hosts), ["0, 1, 2"] * 3)
        self.assertNotIn("lacked", hosts.command(1, "jobs"))

    def test_a_reply_beyond_the_limit_fails_the_job_until_its_site_is_removed(self) -> None:
        for fault in ("large", "records"):
            hosts = self.start(f"faults='{fault}' large=600000", "--max-reply=2MB")
            self.assertRegex(self.failure(hosts), "the reply of trainer 1 .* --max-reply is 2.00 MB")

            hosts.command(1, "trainer", "remove", "1")
            hosts.command(1, "resume", "--job", "sites")
            self.assertEqual(self.aggregated(hosts), ["0, 1, 2", "1, 2", "1, 2"])

    def test_a_reply_that_is_far_larger_than_the_others_reaches_the_strategy(self) -> None:
        hosts = self.start("faults='large' large=2000000")
        self.assertRegex(self.failure(hosts), r"ValueError.* arrays/0 is float32\[2000000\] from trainer 1")

    def test_a_site_without_a_result_shows_everywhere(self) -> None:
        hosts = self.start("faults='text'")
        self.assertEqual(self.aggregated(hosts), ["0, 1, 2", "1, 2", "1, 2"])
        self.assertIn(r"no data\nMARKER", hosts.log(1))
        self.assertLess(max(map(len, hosts.log(1).splitlines())), 1200)
        self.assertRegex(hosts.command(1, "jobs"), r"train +2-3 +3 +trainer 2-3 +trainer 1 \(error\)")

        hosts.kill("trainer-1")
        wait_until(lambda: "offline" in hosts.command(1, "trainer", "list"), "the trainer to be missed")
        hosts.command(1, "rollback", "--job", "sites", "2")
        hosts.wait_for("job sites has finished", count=2)

        for shown in (hosts.command(1, "jobs"), re.sub("<[^>]*>", " ", get(hosts.url()))):
            self.assertRegex(shown, r"train +1 +3 +trainer 1-3 +-")
            self.assertRegex(shown, r"train +3 +2 +trainer 2-3 +trainer 1 \(offline\)")
            self.assertIn("job sites lacked machines, first in round 2", shown)

        scraped = get(f"{hosts.url()}/metrics")
        self.assertIn('job_first_incomplete_round{name="sites"} 2', scraped)
        self.assertIn('job_step_asked{name="sites",step="train",machine="trainer 1"} 0', scraped)
        self.assertIn('job_step_answered{name="sites",step="train",machine="trainer 2"} 1', scraped)

        hosts.command(1, "get", "--job", "sites", "model")
        rows = list(csv.DictReader((hosts.folder / "model/metrics.csv").read_text().splitlines()))
        for source, expected in (("train_asked", "110"), ("train_answered", "100")):
            values = [row["value"] for row in rows if (row["source"], row["metric"]) == (source, "trainer 1")]
            self.assertEqual(values, list(expected))
