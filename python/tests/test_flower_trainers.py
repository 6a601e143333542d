"""A trainer's reply cannot stop the job."""

from __future__ import annotations

import io
import logging
import re
import tempfile
import unittest
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.common import ndarray_to_bytes, ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import Grid, strategy

from checkpoint_store.flower import compat, restore, save
from checkpoint_store.flower.loopback import Loopback
from checkpoint_store.flower.outliers import UnusualReplies
from checkpoint_store.flower.recorder import RoundFailed
from flower_hosts import Hosts, client, config, server

SITES_APP = Path(__file__).with_name("sites_app").absolute()
LOGGER = "flwr.checkpoint_store"

Fault = Callable[[Any], object]


def with_array(array: Any) -> Fault:
    return lambda content: content["arrays"].update({"0": array if isinstance(array, Array) else Array(array)})


def with_metrics(metrics: dict[str, Any]) -> Fault:
    return lambda content: content["metrics"].update(metrics)


def narrow(content: Any) -> None:
    with_array(content["arrays"]["0"].numpy().astype(np.float16))(content)


def fail(_: Any) -> None:
    raise ValueError("no data")


FAULTS = {
    "shape": with_array(np.ones(7)),
    "shape that broadcasts": with_array(np.ones((3, 6))),
    "shape that is repeated": with_array(np.zeros(1)),
    "NaN": with_array(np.full(6, np.nan)),
    "infinity": with_array(np.array([1, 1, 1, 1, 1, np.inf])),
    "complex numbers": with_array(np.ones(6, complex)),
    "false description": with_array(Array("float64", (6,), "numpy.ndarray", b"marker")),
    "no arrays": lambda content: content.pop("arrays"),
    "one more metric": with_metrics({"extra": 1}),
    "list for a number": with_metrics({"loss": [1.0]}),
    "negative weight": with_metrics({"num-examples": -1}),
    "weight that is no number": with_metrics({"num-examples": float("nan")}),
}


HETEROGENEOUS = {1: narrow, 2: FAULTS["NaN"], 3: FAULTS["shape that is repeated"]}


def padded_maximum(arrays: list[Any]) -> ArrayRecord:
    return ArrayRecord([np.nanmax([np.pad(array, (0, 6 - len(array))) for array in arrays], axis=0)])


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


class ReadOnly(type):
    @property
    def unit(cls) -> str:
        return "s"


class Duration(metaclass=ReadOnly):
    """A class of the app whose attribute cannot be assigned. Each failed aggregation here is undone despite it."""

    __slots__ = ("unit",)


class LoopbackTest(unittest.TestCase):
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
            self.assertEqual(model.dtype, float)

        return self.left_out(Loopback(faulty(add_one, faults), nodes, {}), app)


class OutlierTest(LoopbackTest):
    def test_a_reply_that_makes_the_strategy_fail_is_named_and_left_out(self) -> None:
        for name, fault in FAULTS.items():
            for node in (1, 5):
                with self.subTest(name, node=node):
                    self.assertEqual(self.train(strategy.FedAvg(), {node: fault}), {node})

    def test_a_reply_that_differs_harmlessly_is_kept(self) -> None:
        self.assertEqual(self.train(strategy.FedAvg(), {2: narrow}, nodes=4), set())
        self.assertEqual(self.train(strategy.FedAvg(), {2: narrow, 3: FAULTS["shape"]}), {3})

    def test_a_narrower_reply_takes_part_without_narrowing_the_model(self) -> None:
        for nodes in (2, 4):
            self.assertEqual(self.train(strategy.FedAvg(), {1: narrow}, nodes), set())

    def test_a_legacy_strategy_gets_no_spoiled_model(self) -> None:
        def check(array: Any, mean: float) -> set[int]:
            def app(grid: Grid, context: Context) -> None:
                np.testing.assert_allclose(run_workflow(grid, context), np.full(6, mean), strict=True)

            clients = faulty(client.app, {1: lambda content: content["fitres.parameters"].update({"0": Array(array)})})
            return self.left_out(Loopback(clients, 3, config(kind="legacy-workflow")), app)

        self.assertEqual(check(np.full(6, np.nan), 5 / 2), {1})
        for dtype in (np.float16, np.int8):
            self.assertEqual(check(np.zeros(6, dtype), 5 / 3), set())

    def test_the_end_of_a_large_array_is_checked_in_memory_and_on_disk(self) -> None:
        model = np.zeros(2_200_000)

        def app(grid: Grid, _: Context) -> None:
            strategy.FedAvg(fraction_evaluate=0).start(grid, ArrayRecord([model]), 1)

        clients = faulty(add_one, {2: with_array(np.append(model[1:], np.nan))})
        for folder in (None, Path(self.enterContext(tempfile.TemporaryDirectory()))):
            self.assertEqual(self.left_out(Loopback(clients, 2, {}, folder), app), {2})

    def test_a_strategy_may_handle_smaller_narrower_and_masked_arrays(self) -> None:
        class Padding(strategy.FedAvg):
            def aggregate_train(self, server_round: int, replies: Any) -> Any:
                return padded_maximum([reply.content["arrays"]["0"].numpy() for reply in replies]), None

        self.assertEqual(self.train(Padding(), HETEROGENEOUS, nodes=7), set())

    def test_a_model_may_have_infinity_and_most_clients_may_narrow_it(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            result = strategy.FedAvg().start(grid, ArrayRecord([np.array([0, -np.inf])]), 2)
            self.assertEqual(result.arrays["0"].numpy().tolist(), [2, -np.inf])

        faults = {1: narrow, 2: narrow, 3: narrow, 4: with_metrics({"loss": np.nan})}
        self.assertEqual(self.left_out(Loopback(faulty(add_one, faults), 4, {}), app), set())

    def test_infinity_in_the_model_does_not_hide_nan_in_a_reply(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            result = strategy.FedAvg().start(grid, ArrayRecord([np.array([0, -np.inf])]), 2)
            self.assertEqual(result.arrays["0"].numpy().tolist(), [2, -np.inf])

        for value in (np.nan, np.inf):
            hosts = Loopback(faulty(add_one, {2: with_array(np.array([value, -np.inf]))}), 5, {})
            self.assertEqual(self.left_out(hosts, app), {2})

    def test_a_reply_in_another_order_takes_part_without_reordering_the_model(self) -> None:
        def reverse(content: Any) -> None:
            content["arrays"] = ArrayRecord(dict(reversed(list(content["arrays"].items()))))

        def echo(message: Message, _: Context) -> Message:
            content = RecordDict({"arrays": message.content["arrays"], "metrics": MetricRecord({"num-examples": 1})})
            return Message(content, reply_to=message)

        def app(grid: Grid, _: Context) -> None:
            result = strategy.FedAvg(fraction_evaluate=0).start(grid, ArrayRecord([np.zeros(3), np.zeros(3)]), 1)
            self.assertEqual(list(result.arrays), ["0", "1"])

        self.assertEqual(self.left_out(Loopback(faulty(echo, {1: reverse}), 3, {}), app), set())

    def test_a_whole_sample_may_switch_to_another_precision(self) -> None:
        def clients(message: Message, context: Context) -> Message:
            reply = add_one(message, context)
            if message.content["config"]["server-round"] > 1:
                narrow(reply.content)
            return reply

        def app(grid: Grid, _: Context) -> None:
            result = strategy.FedAvg(0.2, fraction_evaluate=0).start(grid, ArrayRecord([np.zeros(6)]), 3)
            self.assertEqual(result.arrays["0"].numpy().tolist(), [3] * 6)

        self.assertEqual(self.left_out(Loopback(clients, 10, {}), app), set())

    def test_a_metric_that_resembles_the_weight_may_be_negative(self) -> None:
        faults = {node: with_metrics({"val_num_examples": node - 2}) for node in range(1, 6)}
        self.assertEqual(self.train(strategy.FedAvg(), faults), set())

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

        for fault in (
            FAULTS["shape"],
            FAULTS["shape that broadcasts"],
            FAULTS["NaN"],
            with_metrics({"num-examples": 0}),
        ):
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

    def test_a_client_cannot_pass_its_error_off_as_an_outage(self) -> None:
        hosts = Loopback(lambda message, _: Message(Error(compat.NODE_UNAVAILABLE), reply_to=message), 3, config())
        with self.assertRaises(RoundFailed) as raised:
            hosts.run(server.app)
        self.assertTrue(raised.exception.is_app_fault)

    def test_a_name_that_is_not_printable_makes_a_reply_malformed(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            content = RecordDict({"arrays": ArrayRecord([np.zeros(6)])})
            (reply,) = grid.send_and_receive([Message(content, 1001, "train")])
            self.assertEqual(reply.error.reason, "its reply is malformed")

        with self.assertLogs(LOGGER, "WARNING") as logs:
            Loopback(faulty(add_one, {1: with_metrics({"a\nMARKER": 1})}), 1, {}).run(app)
        self.assertRegex(logs.output[-1], "^[^\n]*reply of node 1 is malformed[^\n]* not printable[^\n]*$")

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
                if kind == "own-loop":
                    with self.assertRaisesRegex(UnusualReplies, "node 2") as raised:
                        hosts.run(server.app)
                    hosts.suspects = raised.exception.node_ids

                self.assertEqual(self.left_out(hosts, server.app), {2})
                self.assertEqual(list(hosts.checkpoints), [1, 2, 3, 4])
                hosts.run(server.app)
                first, replayed = re.findall("outcome .*", self.output.getvalue())[-2:]
                self.assertEqual(first, replayed)


class CustomLoopTest(LoopbackTest):
    def loop(self, combine: Callable[[list[Any]], ArrayRecord], restores_model: bool = True) -> Any:
        def app(grid: Grid, _: Context) -> None:
            initial = ArrayRecord([np.zeros(6)])
            done, restored = restore(initial if restores_model else None)
            arrays = restored or initial
            for server_round in range(done + 1, 3):
                messages = [Message(RecordDict({"arrays": arrays}), node, "train") for node in grid.get_node_ids()]
                arrays = combine([reply.content["arrays"]["0"].numpy() for reply in grid.send_and_receive(messages)])
                save(server_round, arrays)
            self.assertEqual((arrays["0"].dtype, arrays["0"].numpy().tolist()), ("float64", [2] * 6))

        return app

    def test_a_spoiled_model_is_not_stored_and_only_its_cause_is_left_out(self) -> None:
        def mean(arrays: list[Any]) -> ArrayRecord:
            return ArrayRecord([(sum(arrays) / len(arrays)).astype(arrays[0].dtype)])

        faults = {name: FAULTS[name] for name in ("shape that broadcasts", "NaN", "infinity", "complex numbers")}
        for name, fault in (faults | {"narrow": narrow}).items():
            for restores_model in (True, False):
                with self.subTest(name, restores_model=restores_model):
                    app = self.loop(mean, restores_model)
                    hosts = Loopback(faulty(add_one, {1: fault, 2: FAULTS["one more metric"]}), 5, {})
                    with self.assertRaisesRegex(UnusualReplies, "the new model .*node 1") as raised:
                        hosts.run(app)
                    self.assertEqual(hosts.checkpoints, {})

                    hosts.suspects = raised.exception.node_ids
                    self.assertEqual(self.left_out(hosts, app), {1})

    def test_a_difference_that_the_loop_has_accepted_is_blamed_only_if_the_error_recurs(self) -> None:
        def fail_in_round_two(arrays: list[Any]) -> ArrayRecord:
            if arrays[0][0] == 2:
                raise ConnectionError("the dashboard is down")
            return ArrayRecord(arrays[:1])

        hosts = Loopback(faulty(add_one, {2: FAULTS["one more metric"]}), 5, {})
        self.assertRaises(ConnectionError, hosts.run, self.loop(fail_in_round_two))
        self.assertRaisesRegex(UnusualReplies, "node 2", hosts.run, self.loop(fail_in_round_two))

    def test_a_loop_may_handle_smaller_narrower_and_masked_arrays(self) -> None:
        with self.assertLogs(LOGGER, "WARNING") as logs:
            Loopback(faulty(add_one, HETEROGENEOUS), 7, {}).run(self.loop(padded_maximum))
        (warning,) = logs.output
        self.assertIn("NumPy may repeat a smaller array of node 3", warning)


def run_workflow(grid: Grid, context: Context, wrap: Any = None, fit: Any = None) -> Any:
    """Return the model after one round of a legacy workflow."""
    averaging = legacy.FedAvg(fraction_evaluate=0, initial_parameters=ndarrays_to_parameters([np.zeros(6)]))
    own = LegacyContext(context, ServerConfig(1), wrap(averaging) if wrap else averaging)
    # Each client adds its own number, with the weight 1.
    with patch.object(client, "train", lambda arrays, its: ([arrays[0] + its.node_config["partition-id"] + 1], 1)):
        DefaultWorkflow(fit_workflow=fit)(grid, own)
    return own.state.array_records["parameters"].to_numpy_ndarrays()[0]


class PrivacyTest(LoopbackTest):
    def test_an_error_or_a_malformed_reply_does_not_skip_the_round(self) -> None:
        for fault in (fail, with_metrics({"a\nb": 1})):
            fixed = strategy.DifferentialPrivacyServerSideFixedClipping(strategy.FedAvg(), 0.0, 100.0, 5)
            adaptive = strategy.DifferentialPrivacyServerSideAdaptiveClipping(strategy.FedAvg(), 0.0, 5, 100.0)
            for private in (fixed, adaptive):
                self.assertEqual(self.train(private, {2: fault, 3: FAULTS["NaN"]}), {3})

    def test_a_legacy_wrapper_does_not_skip_the_round_either(self) -> None:
        def wrap(inner: Any) -> Any:
            return legacy.DifferentialPrivacyServerSideFixedClipping(inner, 0.0, 100.0, 3)

        hosts = Loopback(faulty(client.app, {1: fail}), 3, config(kind="legacy-workflow"))
        hosts.run(lambda *given: np.testing.assert_allclose(run_workflow(*given, wrap=wrap), 2.5))

    def test_fewer_results_get_more_noise(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            private = strategy.DifferentialPrivacyServerSideFixedClipping(strategy.FedAvg(), 1.0, 1.0, 4)
            model = private.start(grid, ArrayRecord([np.zeros(40_000)]), 1).arrays["0"].numpy()
            # The tolerance is eleven standard errors. All four results would get 0.25.
            self.assertAlmostEqual(model.std(), 0.5, delta=0.02)
            self.assertEqual(private.num_sampled_clients, 4)

        for fault in (fail, FAULTS["shape"]):
            with self.subTest(fault):
                Loopback(faulty(add_one, {1: fault, 2: fault}), 4, {}).run(app)

    def test_a_round_that_the_wrapper_refuses_is_not_counted(self) -> None:
        private = strategy.DifferentialPrivacyServerSideFixedClipping(strategy.FedAvg(), 0.0, 100.0, 3)
        with self.assertRaisesRegex(RoundFailed, "round 1 .* node 2: ValueError: no data"):
            self.train(private, {2: fail, 3: fail}, nodes=3)

    def test_a_wrapper_with_an_accountant_gets_the_whole_sample_or_fails(self) -> None:
        private = strategy.DifferentialPrivacyServerSideFixedClipping(strategy.FedAvg(), 1.0, 100.0, 3)
        private.accountant = Mock(config=Mock(population_size=3, max_epsilon=None))
        with self.assertRaisesRegex(RoundFailed, "round 1 .* node 2"):
            self.train(private, {2: fail}, nodes=3)


class SecureAggregationTest(LoopbackTest):
    def hosts(self, nodes: int, key: str, fault: Fault) -> Loopback:
        """Node 2 applies `fault` to its record in the stage whose replies have `key`."""

        def in_stage(content: Any) -> None:
            if key in content["secaggplus_configs"]:
                fault(content["secaggplus_configs"])

        return Loopback(faulty(client.app, {2: in_stage}), nodes, config(kind="secagg-plus"))

    def app(self, mean: float, threshold: float = 2) -> Any:
        workflow = SecAggPlusWorkflow(3, threshold, max_weight=1)
        return lambda *given: np.testing.assert_allclose(run_workflow(*given, fit=workflow), mean, atol=1e-3)

    def test_the_sender_of_an_unusable_reply_drops_out_in_any_stage(self) -> None:
        for key in ("pk2", "ctxts", "masked_params", "shares"):
            faults = {
                "empty": lambda record: record.clear(),
                "junk": lambda record, key=key: record.update({key: b"marker"}),
            }
            for name, fault in faults.items():
                with self.subTest(name, key=key):
                    # In the last stage, the update of node 2 is already in the sum.
                    app = self.app(10 / 4 if key == "shares" else 8 / 3)
                    self.assertEqual(self.left_out(self.hosts(4, key, fault), app), {2})

    def test_a_key_may_not_be_used_twice(self) -> None:
        hosts = self.hosts(3, "pk1", lambda record: record.update(pk2=record["pk1"]))
        self.assertEqual(self.left_out(hosts, self.app(2)), {2})

    def test_a_client_may_fail_before_it_has_shared_its_keys(self) -> None:
        self.hosts(4, "pk1", fail).run(self.app(8 / 3))

    def test_the_threshold_is_never_lowered(self) -> None:
        hosts = self.hosts(3, "pk1", lambda record: record.clear())
        self.assertRaisesRegex(RoundFailed, "node 2: it does not follow", hosts.run, self.app(0, threshold=1.0))
        self.assertEqual(hosts.checkpoints, {})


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
        log = self.run_job(3, "faults='nan' own-loop=true", [1, 2])
        self.assertIn("after an unusual reply (trainer 1: NaN", log)
        self.assertEqual(log.count("resuming the ServerApp"), 1, log)

    def test_replies_may_be_far_larger_than_the_model_if_most_are(self) -> None:
        for fault in ("large", "records"):
            self.run_job(2, f"faults='{fault},{fault}' large=600000", [0, 1])

    def test_the_user_can_allow_one_large_reply(self) -> None:
        self.run_job(2, "faults='records' own-loop=true", [0, 1], "--max-reply=20MB")
