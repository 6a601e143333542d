"""A trainer's reply cannot stop the job."""

from __future__ import annotations

import io
import logging
import re
import unittest
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.common import ndarray_to_bytes
from flwr.serverapp import Grid, strategy

from checkpoint_store.flower.loopback import Loopback
from checkpoint_store.flower.outliers import UnusualReplies
from flower_hosts import Hosts, client, config, server

SITES_APP = Path(__file__).with_name("sites_app").absolute()
LOGGER = "flwr.checkpoint_store"

Fault = Callable[[Any], object]


def with_array(array: Any) -> Fault:
    return lambda content: content["arrays"].update({"0": array if isinstance(array, Array) else Array(array)})


def with_metrics(metrics: dict[str, Any]) -> Fault:
    return lambda content: content["metrics"].update(metrics)


FAULTS = {
    "shape": with_array(np.ones(7)),
    "shape that broadcasts": with_array(np.ones((3, 6))),
    "complex numbers": with_array(np.ones(6, complex)),
    "false description": with_array(Array("float64", (6,), "numpy.ndarray", b"marker")),
    "no arrays": lambda content: content.pop("arrays"),
    "one more metric": with_metrics({"extra": 1}),
    "list for a number": with_metrics({"loss": [1.0]}),
    "negative weight": with_metrics({"num-examples": -1}),
    "weight that is no number": with_metrics({"num-examples": float("nan")}),
}


def add_one(message: Message, _: Context) -> Message:
    arrays = ArrayRecord([message.content.array_records["arrays"]["0"].numpy() + 1])
    metrics = MetricRecord({"num-examples": 1, "loss": 1.0})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


def faulty(app: Any, faults: dict[int, Fault]) -> Any:
    """Return a ClientApp that applies `faults` to the replies of `app`, by node."""

    def reply(message: Message, context: Context) -> Message:
        result: Message = app(message, context)
        faults.get(int(context.node_config["partition-id"]) + 1, id)(result.content)
        return result

    return reply


class OutlierTest(unittest.TestCase):
    def setUp(self) -> None:
        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        self.output = self.enterContext(redirect_stdout(io.StringIO()))

    def left_out(self, hosts: Loopback, app: Any) -> set[int]:
        """Run `app`, and return the nodes that the log names."""
        with self.assertLogs(LOGGER) as logs:
            hosts.run(app)
        return set(map(int, re.findall(r"without the reply of node (\d+)", "\n".join(logs.output))))

    def train(self, averaging: Any, faults: dict[int, Fault], nodes: int = 5) -> set[int]:
        def app(grid: Grid, _: Context) -> None:
            model = averaging.start(grid, ArrayRecord([np.zeros(6)]), 2).arrays["0"].numpy()
            self.assertEqual(model.round(5).tolist(), [2] * 6)

        return self.left_out(Loopback(faulty(add_one, faults), nodes, {}), app)

    def test_a_reply_that_makes_the_strategy_fail_is_named_and_left_out(self) -> None:
        for name, fault in FAULTS.items():
            for node in (1, 5):
                with self.subTest(name, node=node):
                    self.assertEqual(self.train(strategy.FedAvg(), {node: fault}), {node})

    def test_a_reply_that_differs_harmlessly_is_kept(self) -> None:
        def narrow(content: Any) -> None:
            with_array(content["arrays"]["0"].numpy().astype(np.float32))(content)

        self.assertEqual(self.train(strategy.FedAvg(), {2: narrow}), set())
        self.assertEqual(self.train(strategy.FedAvg(), {2: narrow, 3: FAULTS["shape"]}), {3})

    def test_a_strategy_may_grow_the_model_for_one_client(self) -> None:
        class Growing(strategy.FedAvg):
            def aggregate_train(self, server_round: int, replies: Any) -> Any:
                return max((reply.content["arrays"] for reply in replies), key=lambda arrays: arrays["0"].shape), None

        def app(grid: Grid, _: Context) -> None:
            self.assertEqual(Growing().start(grid, ArrayRecord([np.zeros(6)]), 1).arrays["0"].shape, (7,))

        self.assertEqual(self.left_out(Loopback(faulty(add_one, {2: FAULTS["shape"]}), 3, {}), app), set())

    def test_many_different_faults_are_left_out_together(self) -> None:
        faults = {node: with_array(np.ones(6 + node)) for node in range(1, 9)}
        self.assertEqual(self.train(strategy.FedAvg(), faults, nodes=17), set(faults))

    def test_of_two_replies_the_one_that_fits_the_model_is_kept(self) -> None:
        for node in (1, 2):
            self.assertEqual(self.train(strategy.FedAvg(), {node: FAULTS["shape"]}, nodes=2), {node})

    def test_a_few_nodes_are_left_out_even_if_they_are_most_of_a_sample(self) -> None:
        samples = [(1, 2, 4), (1, 2, 3), (4, 5, 6), (2, 3, 7)]

        class Sampling(strategy.FedAvg):
            def configure_train(self, server_round: int, *arguments: Any) -> Any:
                messages = super().configure_train(server_round, *arguments)
                return [each for each in messages if each.metadata.dst_node_id - 1000 in samples[server_round - 1]]

        def app(grid: Grid, _: Context) -> None:
            result = Sampling(fraction_evaluate=0).start(grid, ArrayRecord([np.zeros(6)]), len(samples))
            self.assertEqual(result.arrays["0"].numpy().round(5).tolist(), [3] * 6)

        for fault in (FAULTS["shape"], FAULTS["shape that broadcasts"], with_metrics({"num-examples": 0})):
            hosts = Loopback(faulty(add_one, dict.fromkeys([1, 2, 3], fault)), 12, {})
            self.assertEqual(self.left_out(hosts, app), {1, 2, 3})

    def test_an_unknown_status_in_a_legacy_workflow_is_blamed_on_its_sender(self) -> None:
        def unknown_status(content: Any) -> None:
            content.get("fitres.status", {}).update({"code": 99})

        hosts = Loopback(faulty(client.app, {2: unknown_status}), 3, config(kind="legacy-workflow"))
        self.assertRaisesRegex(UnusualReplies, "node 2", hosts.run, server.app)

    def test_a_failed_aggregation_leaves_no_trace_in_the_state_or_the_replies(self) -> None:
        calls = 0

        class Counting(strategy.FedMedian):
            def __init__(self) -> None:
                super().__init__()
                self.sizes: list[int] = []
                self.total = np.zeros(1)

            def aggregate_train(self, server_round: int, replies: Any) -> Any:
                nonlocal calls
                calls += 1
                self.sizes.append(len(replies))
                self.total += 1
                return super().aggregate_train(server_round, replies)

        counting = Counting()
        private = strategy.DifferentialPrivacyServerSideFixedClipping(counting, 0.0, 100.0, 5)
        self.assertEqual(self.train(private, {3: FAULTS["list for a number"]}), {3})
        self.assertEqual((calls, counting.sizes, counting.total[0]), (2, [4, 4], 2))

    def test_an_error_of_the_app_itself_still_ends_it(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            strategy.FedAvg(train_metrics_aggr_fn=lambda *_: {}["own"]).start(grid, ArrayRecord([np.zeros(6)]), 1)

        hosts = Loopback(faulty(add_one, {1: FAULTS["shape"]}), 3, {})
        hosts.suspects = [1001]
        self.assertRaisesRegex(KeyError, "own", hosts.run, app)

    def test_a_name_that_is_not_printable_makes_a_reply_malformed(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            content = RecordDict({"arrays": ArrayRecord([np.zeros(6)])})
            (reply,) = grid.send_and_receive([Message(content, 1001, "train")])
            self.assertEqual(reply.error.reason, "its reply is malformed")

        Loopback(faulty(add_one, {1: with_metrics({"a\nMARKER": 1})}), 1, {}).run(app)

    def test_every_kind_of_app_finishes_and_replays_without_the_reply(self) -> None:
        def reshape(content: Any) -> None:
            for name in {"arrays", "fitres.parameters"} & set(content):
                content[name].update({key: Array(np.ones(7)) for key in content[name]})
            for record in content.config_records.values():
                if "masked_params" in record:
                    record["masked_params"] = [record["masked_params"][0], ndarray_to_bytes(np.ones(7, int))]

        for kind in sorted(server.KINDS.keys() - {"xgboost"}):
            with self.subTest(kind):
                hosts = Loopback(faulty(client.app, {2: reshape}), 3, config(kind=kind))
                if kind in ("secagg-plus", "own-loop"):
                    with self.assertRaisesRegex(UnusualReplies, "node 2") as raised:
                        hosts.run(server.app)
                    hosts.suspects = raised.exception.node_ids

                self.assertEqual(self.left_out(hosts, server.app), {2})
                self.assertEqual(list(hosts.checkpoints), [1, 2, 3, 4])
                hosts.run(server.app)
                first, replayed = re.findall("outcome .*", self.output.getvalue())[-2:]
                self.assertEqual(first, replayed)


class TrainerTest(unittest.TestCase):
    def run_job(self, trainers: int, run_config: str, sites: list[int], *options: str) -> str:
        """Check that each round aggregates `sites`, and return the host's log."""
        with Hosts(1, trainers, SITES_APP, f"nodes={trainers} rounds=2 {run_config}", start=False) as hosts:
            hosts.start(1, wait=False, options=[*hosts.options, *options])
            for number in range(1, trainers + 1):
                hosts.start_trainer(number)
            hosts.wait_for("has finished|giving up", 1)
            log = hosts.log(1)
        self.assertEqual(re.findall(r"aggregated (.*) at", log), [str(sites)] * 2, log[-5000:])
        return log

    def test_rounds_finish_without_the_trainers_that_misbehave(self) -> None:
        log = self.run_job(6, "faults='shape,large,records,text' large=600000", [4, 5])
        self.assertIn("without the reply of trainer 1: arrays/0 is float32[1999], but float32[2000] in the other", log)
        self.assertRegex(log, "refused the reply of trainer 2: .* --max-reply")
        self.assertRegex(log, "refused the reply of trainer 3: .* --max-reply")
        self.assertIn(r"no data\nMARKER", log)
        self.assertLess(max(map(len, log.splitlines())), 1200)

    def test_a_custom_loop_resumes_once_without_the_unusual_reply(self) -> None:
        log = self.run_job(3, "faults='shape' own-loop=true", [1, 2])
        self.assertIn("after unusual replies (trainer 1: ", log)
        self.assertEqual(log.count("resuming the ServerApp"), 1, log)

    def test_replies_may_be_far_larger_than_the_model_if_most_are(self) -> None:
        for fault in ("large", "records"):
            self.run_job(2, f"faults='{fault},{fault}' large=600000", [0, 1])

    def test_the_user_can_allow_one_large_reply(self) -> None:
        self.run_job(2, "faults='records' own-loop=true", [0, 1], "--max-reply=20MB")
