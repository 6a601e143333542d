"""Flower apps give the same result wherever they are killed.

The daemons are simulated, except in the `Replicated` tests.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import io
import itertools
import logging
import random
import unittest
from collections.abc import Callable, Iterable
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import flwr.server.strategy
import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.common import Parameters
from flwr.serverapp import Grid, strategy
from flwr.serverapp.strategy import FedAvg, FedAvgM, Result, Strategy
from flwr.supercore.privacy_accounting import NeighboringRelation, PrivacyConfig, SamplingMethod
from flwr.supercore.privacy_accounting.rdp_accountant import RdpAccountant
from safetensors.numpy import load

from checkpoint_store import LeaseLost, NoDaemon, Refused
from checkpoint_store.flower import OtherJob, Replicated, RoundFailed, compat, main, replicated, state
from checkpoint_store.flower.checkpoints import KEPT
from checkpoint_store.flower.client import Client
from checkpoint_store.flower.loopback import Loopback
from checkpoint_store.flower.packing import MODEL, Files, Json
from daemon import DaemonTest
from flower_hosts import agree, client, config, server, uninterrupted

NODES = 5
ROUNDS = 3


class Killed(BaseException):
    """Simulates SIGKILL: no app catches it."""


class Mortal(Loopback):
    """A loopback that kills the server after each request whose number is in `kill_at`.

    Only messages and checkpoints count.
    """

    def __init__(
        self,
        app: Any,
        nodes: int = NODES,
        run_config: dict[str, Any] | None = None,
        kill_at: Iterable[int] = (),
        folder: Path | None = None,
    ) -> None:
        super().__init__(app, nodes, run_config or {}, folder)
        self.requests = 0
        self.kill_at = set(kill_at)
        self.is_dead = False

    def send(self, message: Json, files: Files) -> None:
        # The legacy server's threads turn any exception into a failed client, and continue.
        if not self.is_dead:
            super().send(message, files)
            if message["type"] in ("send", "save"):
                self.requests += 1
                self.is_dead = self.requests in self.kill_at
        if self.is_dead:
            raise Killed

    def finish(self, app: Callable[[Grid, Context], Any]) -> Any:
        """Restart `app` until it returns, and return its result."""
        results: list[Any] = []
        while not results or self.is_dead:
            self.is_dead = False
            results.clear()
            try:
                self.run(lambda grid, context: results.append(app(grid, context)))
            except (Killed, RoundFailed):
                if not self.is_dead:
                    raise
        return results[0]


def answer(message: Message, context: Context) -> Message:
    """A ClientApp whose reply depends on every part of the message."""
    node = int(context.node_config["partition-id"]) + 1
    settings: Any = message.content.config_records["config"]
    current_round = settings["server-round"]
    lr = settings.get("lr", 0.5)
    values = {name: array.numpy() for name, array in message.content.array_records["arrays"].items()}
    loss = float(sum(np.sum(value**2) for value in values.values())) + node / current_round
    metrics = MetricRecord({"loss": loss, "train_loss": loss, "num-examples": node, "norm_bit": node % 2})
    if message.metadata.message_type == "evaluate":
        return Message(RecordDict({"metrics": metrics}), reply_to=message)
    trained = {
        name: Array(np.asarray((value - lr * np.sin(value * node + current_round)).astype(value.dtype)))
        for name, value in values.items()
    }
    return Message(RecordDict({"arrays": ArrayRecord(trained), "metrics": metrics}), reply_to=message)


def echo(message: Message, _: Context) -> Message:
    return Message(
        RecordDict({"arrays": message.content["arrays"], "metrics": MetricRecord({"num-examples": 1})}),
        reply_to=message,
    )


class Plain(Grid):
    """A Grid that calls clients directly, bypassing the runtime. Raises `Killed` at request number `kill_at`."""

    # It stands in for Flower's own Grid. Checkpoints would have its attributes, as those of an app's wrapper.
    __slots__ = ("kill_at", "replies", "requests")

    def __init__(self, kill_at: int | None = None) -> None:
        self.requests = 0
        self.kill_at = kill_at
        self.replies: Iterable[Message] = []
        compat.set_identity(1, 1)

    set_run = run = create_message = None  # type: ignore[assignment]

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        by_id = {str(number): message for number, message in enumerate(messages)}
        for message_id, message in by_id.items():
            compat.set_message_id(message, message_id)
        self.replies = self.send_and_receive(by_id.values())
        return list(by_id)

    def pull_messages(self, *_: Any, **__: Any) -> Iterable[Message]:
        return self.replies

    def get_node_ids(self) -> Iterable[int]:
        return range(NODES)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        by_node = {message.metadata.dst_node_id: message for message in messages}
        self.requests += bool(by_node)
        if self.requests == self.kill_at:
            raise Killed
        return [
            answer(by_node[node], Context(1, node, {"partition-id": node}, RecordDict(), {}))
            for node in sorted(by_node)
        ]


class Inventive(FedAvg):
    """A custom strategy with state that changes in place, numpy scalars and an adaptive config."""

    def __init__(self) -> None:
        super().__init__()
        self.control = np.zeros((3, 2), dtype=np.float32)
        self.best: tuple[int, np.float64] | None = None
        self.seen: dict[int, set[str]] = {}

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Any:
        lr = config["lr"]
        assert isinstance(lr, float)
        config["lr"] = lr * 0.5
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        arrays, metrics = super().aggregate_train(server_round, replies)
        assert arrays is not None
        self.control += arrays["weight"].numpy()
        self.seen[server_round] = {"weight"}
        scale = self.best[1] if self.best else np.float64(1)
        arrays["weight"] = Array(np.asarray(arrays["weight"].numpy() + self.control * scale))
        return arrays, metrics

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        metrics = super().aggregate_evaluate(server_round, replies)
        assert metrics is not None
        loss = np.float64(str(metrics["loss"]))
        if self.best is None or loss < self.best[1]:
            self.best = (server_round, loss)
        return metrics


def model() -> ArrayRecord:
    """Return a model of edge cases: unsorted names, and integer, zero-dimensional, empty and column-major arrays."""
    return ArrayRecord(
        {
            "weight": Array(np.asfortranarray(np.linspace(-1, 1, 6, dtype=np.float32).reshape(3, 2))),
            "bias": Array(np.array([0.1, 0.2])),
            "batches": Array(np.asarray(np.int64(7))),
            "absent": Array(np.zeros((0, 4), dtype=np.float16)),
        }
    )


STRATEGIES: dict[str, Callable[[], Strategy]] = {
    "FedAvg": FedAvg,
    "FedAvgM": lambda: FedAvgM(server_learning_rate=0.9, server_momentum=0.8),
    "FedAdam": strategy.FedAdam,
    "FedAdagrad": strategy.FedAdagrad,
    "FedYogi": strategy.FedYogi,
    "FedProx": lambda: strategy.FedProx(proximal_mu=0.1),
    "FedMedian": strategy.FedMedian,
    "FedTrimmedAvg": strategy.FedTrimmedAvg,
    "Krum": lambda: strategy.Krum(num_malicious_nodes=1),
    "MultiKrum": lambda: strategy.MultiKrum(num_malicious_nodes=1, num_nodes_to_select=3),
    "Bulyan": lambda: strategy.Bulyan(num_malicious_nodes=0),
    "QFedAvg": lambda: strategy.QFedAvg(client_learning_rate=0.5),
    "fixed clipping": lambda: strategy.DifferentialPrivacyServerSideFixedClipping(strategy.FedAdam(), 0.0, 0.5, NODES),
    "client-side fixed clipping": lambda: strategy.DifferentialPrivacyClientSideFixedClipping(
        FedAvg(), 0.0, 0.5, NODES
    ),
    "adaptive clipping": lambda: strategy.DifferentialPrivacyServerSideAdaptiveClipping(
        FedAvgM(server_momentum=0.8), 0.0, NODES
    ),
    "client-side adaptive clipping": lambda: strategy.DifferentialPrivacyClientSideAdaptiveClipping(
        FedAvg(), 0.0, NODES
    ),
    "Inventive": Inventive,
}


def arrays_for(strategy_name: str) -> dict[str, Array]:
    """Return the model's arrays. Stock Flower allows no integers in QFedAvg and with differential privacy."""
    allows_integers = strategy_name != "QFedAvg" and "clipping" not in strategy_name
    return {key: array for key, array in model().items() if allows_integers or key != "batches"}


def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    return MetricRecord({"sum": np.float64(sum(array.numpy().sum() for array in arrays.values())), "in": server_round})


def outcome(result: Result) -> tuple[Any, ...]:
    arrays = [(name, array.dtype, array.shape, array.numpy().tobytes()) for name, array in result.arrays.items()]
    return (arrays, *(repr(getattr(result, name)) for name in vars(result) if name != "arrays"))


def start(one: Strategy | Replicated, grid: Grid, rounds: int = ROUNDS, arrays: Any = None) -> Result:
    settings = ConfigRecord({"lr": 0.4, "token": b"\xff"})
    return one.start(grid, arrays or model(), rounds, train_config=settings, evaluate_fn=evaluate)


@dataclasses.dataclass
class Best:
    round: int
    path: Path


@dataclasses.dataclass
class Momentum:
    values: Any


class FlowerTest(unittest.TestCase):
    def assert_resumes_anywhere(self, app: Callable[[Grid, Context], Any]) -> None:
        expected = (hosts := Mortal(answer)).finish(app)
        for kill_at in range(1, hosts.requests):
            self.assertEqual(Mortal(answer, kill_at=[kill_at]).finish(app), expected, f"killed at {kill_at}")

    def setUp(self) -> None:
        super().setUp()
        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        # Flower collects garbage after some messages, which would take half of the time.
        self.enterContext(patch("gc.collect"))
        self.output = self.enterContext(redirect_stdout(io.StringIO()))


class RuntimeTest(FlowerTest):
    def test_every_strategy_matches_stock_flower_wherever_it_is_killed(self) -> None:
        for name, make in STRATEGIES.items():
            arrays = arrays_for(name)

            def app(grid: Grid, _: Any = None, make: Any = make, arrays: Any = arrays) -> Any:
                return outcome(start(make(), grid, arrays=ArrayRecord(arrays)))

            expected = app(Plain())
            for kill_at in [(), *zip(range(1, 3 * ROUNDS + 1)), (3, 5, 7, 9)]:
                with self.subTest(name, kill_at=kill_at):
                    self.assertEqual(Mortal(answer, kill_at=kill_at).finish(app), expected)

    def test_every_kind_of_app_ends_the_same_wherever_it_is_killed(self) -> None:
        # These libraries are not installed; compatibility.py runs them.
        for kind in server.KINDS.keys() - {"xgboost", "scikit-learn"}:
            expected = uninterrupted(kind=kind)
            for kill_at in itertools.count(1, 3 if kind == "secagg-plus" else 1):
                hosts = Mortal(client.app, 3, config(kind=kind), [kill_at])
                got = server.summary(*hosts.finish(server.KINDS[kind]))
                self.assertTrue(agree(kind, got, expected), f"{kind}, killed at {kill_at}: {got}, not {expected}")
                self.assertEqual(list(hosts.checkpoints), [1, 2, 3, 4])
                if hosts.requests < kill_at:
                    break

    def test_a_client_counts_each_round_once_whether_its_message_is_repeated_or_changed(self) -> None:
        def count(message: Message, context: Context) -> Message:
            calls: Any = context.state.metric_records.get("calls", {"count": 0})
            context.state["calls"] = MetricRecord({"count": calls["count"] + 1, "num-examples": 1})
            executed.append(calls["count"] + 1)
            return Message(
                RecordDict({"arrays": message.content["arrays"], "metrics": context.state["calls"]}), reply_to=message
            )

        def app(grid: Grid, _: Context) -> list[Any]:
            settings = ConfigRecord({"attempt": next(attempts)})
            result = FedAvg(min_train_nodes=1, min_available_nodes=1, fraction_evaluate=0).start(
                grid, model(), 4, train_config=settings
            )
            return [metrics["count"] for metrics in result.train_metrics_clientapp.values()]

        for sequence, calls in [(itertools.repeat(0), [1, 2, 3, 4]), (itertools.count(), [1, 2, 3, 3, 3, 4])]:
            attempts: Any = sequence
            executed: list[int] = []
            self.assertEqual((Mortal(count, 1, kill_at=[5, 6]).finish(app), executed), ([1, 2, 3, 4], calls))

    def test_seeded_noise_is_neither_reused_nor_stored(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            random.seed(0)
            np.random.seed(0)
            own = np.random.default_rng(0)

            class Noisy(FedAvg):
                def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                    draws.extend([np.random.normal(), random.random(), own.normal(), self.rng.normal()])
                    return super().aggregate_train(server_round, replies)

                rng: Any

            noisy = Noisy()
            noisy.rng = np.random.RandomState(1)
            strategy.DifferentialPrivacyServerSideFixedClipping(noisy, 1.0, 1.0, NODES).start(
                grid, ArrayRecord([np.zeros(3)]), 4
            )

        draws: list[float] = []
        hosts = Mortal(answer, kill_at=[6])
        hosts.finish(app)
        self.assertEqual(len(set(draws)), 16)
        # The state of one Mersenne Twister has 2,500 bytes.
        self.assertLess(len(hosts.checkpoints[4]["state.safetensors"]), 1000)

    def test_the_privacy_budget_counts_the_rounds_of_all_servers(self) -> None:
        def app(grid: Grid, _: Context) -> Any:
            budget = PrivacyConfig(1e-5, NODES, NeighboringRelation.ADD_OR_REMOVE_ONE, SamplingMethod.NO_AMPLIFICATION)
            private = strategy.DifferentialPrivacyServerSideFixedClipping(
                FedAvg(fraction_evaluate=0), 1.0, 1.0, NODES, accountant=RdpAccountant(budget)
            )
            private.start(grid, ArrayRecord([np.zeros(3)]), ROUNDS)
            return private.privacy_spent()

        with np.errstate(all="ignore"), patch("flwr.serverapp.strategy.dp_fixed_clipping.compute_clip_model_update"):
            self.assertEqual(Mortal(echo, kill_at=[5]).finish(app), Mortal(echo).finish(app))

    def test_changed_attributes_are_restored_and_unchanged_ones_keep_the_new_servers_values(self) -> None:
        class Keeper(FedAvg):
            def __init__(self, host: str, shared: list[int]) -> None:
                super().__init__()
                self.folder = Path(host)
                self.shared = shared
                self.steps = itertools.count()
                self.seen: dict[str, Any] = collections.defaultdict(lambda: collections.deque(maxlen=2))
                self.order: dict[int, Any] = collections.OrderedDict()

            def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                self.seen["rounds"].append(server_round)
                self.order[server_round] = Best(server_round, Path("best"))
                self.shared.append(server_round)
                return super().aggregate_train(server_round, replies)

        def app(grid: Grid, _: Context) -> Any:
            shared: list[int] = []
            start(keeper := Keeper(next(names), shared), grid)
            return keeper, shared

        names = iter("ab")
        with self.assertLogs("flwr.checkpoint_store", logging.WARNING) as logs:
            keeper, shared = Mortal(answer, kill_at=[6]).finish(app)
        self.assertEqual(
            (keeper.folder, shared, list(keeper.seen["rounds"]), list(keeper.seen["new"])),
            (Path("b"), [1, 2, 3], [2, 3], []),
        )
        self.assertEqual(keeper.order, collections.OrderedDict((at, Best(at, Path("best"))) for at in (1, 2, 3)))
        self.assertRegex(logs.output[0], "Keeper.steps, if any, will not survive a failover: it contains a count")

    def test_replaced_objects_shared_arrays_and_deleted_keys_are_restored(self) -> None:
        class Intricate(FedAvg):
            def __init__(self) -> None:
                super().__init__()
                self.momentum = Momentum(np.zeros(2))
                self.flat = np.zeros(4)
                self.layers = [self.flat[:2], self.flat[2:]]
                self.by_round = dict.fromkeys(range(1, ROUNDS + 1), np.zeros(2))

            def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Any:
                if server_round == 1:
                    del config["lr"]
                return super().configure_train(server_round, arrays, config, grid)

            def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                arrays: Any
                arrays, metrics = super().aggregate_train(server_round, replies)
                self.momentum = Momentum(self.momentum.values / 2 + arrays["bias"].numpy())
                self.layers[0] += 1
                self.by_round[server_round] = self.momentum.values
                arrays["bias"] = Array(sum(self.by_round.values()) + self.flat.sum())
                return arrays, metrics

        self.assert_resumes_anywhere(lambda grid, _: outcome(start(Intricate(), grid)))

    def test_a_fit_that_ends_by_an_exception_passes_its_context_on_to_the_next(self) -> None:
        def app(grid: Grid, context: Context) -> Any:
            class Stop(Exception):
                pass

            def watch(server_round: int, arrays: ArrayRecord) -> None:
                context.state["best"] = MetricRecord({"rate": 1 / (server_round + 1)})
                if server_round == 2:
                    raise Stop

            with suppress(Stop):
                FedAvg().start(grid, model(), 50, evaluate_fn=watch)
            best: Any = context.state["best"]
            return outcome(start(FedAvgM(server_learning_rate=best["rate"]), grid))

        self.assert_resumes_anywhere(app)

    def test_a_loop_may_run_two_strategies_at_once_and_change_their_aggregates(self) -> None:
        def app(grid: Grid, _: Context) -> Any:
            strategies = [FedAvg(), FedAvgM(server_momentum=0.5)]
            models = [np.ones(2), np.zeros(2)]
            for server_round in range(1, 5):
                sent = [
                    one.configure_train(server_round, ArrayRecord([own]), ConfigRecord(), grid)
                    for one, own in zip(strategies, models, strict=True)
                ]
                for at in (1, 0):
                    average: Any = strategies[at].aggregate_train(server_round, grid.send_and_receive(sent[at]))[0]
                    models[at] = (models[at] + average["0"].numpy()) / 2
            return np.array(models).tolist()

        self.assert_resumes_anywhere(app)

    def test_the_legacy_api_samples_the_same_clients_in_any_connection_order(self) -> None:
        def sample(order: Iterable[int]) -> list[str]:
            def app(*_: Any) -> Any:
                random.seed(0)
                manager = flwr.server.SimpleClientManager()
                for node in order:
                    manager.register(Mock(cid=str(node)))
                chosen = flwr.server.strategy.FedAvg(fraction_fit=0.5).configure_fit(1, Parameters([], ""), manager)
                return [proxy.cid for proxy, _ in chosen]

            cids: list[str] = Mortal(answer).finish(app)
            return cids

        self.assertEqual(sample(range(8)), sample(reversed(range(8))))

    def test_replies_are_pulled_by_either_name_of_the_filter_or_without_one(self) -> None:
        def app(grid: Grid, _: Context) -> list[list[int]]:
            content = RecordDict({"arrays": model()})
            nodes = sorted(grid.get_node_ids())
            ids = list(grid.push_messages([Message(content, node, "query") for node in nodes]))
            pulls = [
                grid.pull_messages([]),
                grid.pull_messages(message_ids=ids[:1]),
                grid.pull_messages(reply_to_message_ids=ids[1:2]),
                grid.pull_messages(),
            ]
            return [[nodes.index(reply.metadata.src_node_id) for reply in replies] for replies in pulls]

        self.assertEqual(Mortal(echo).finish(app), [[], [0], [1], [2, 3, 4]])

    def test_a_strategy_waits_for_slow_replies_without_polling(self) -> None:
        class Slow(Mortal):
            """Delivers messages only once the server waits for their replies."""

            def send(self, message: Json, files: Files) -> None:
                deliver = functools.partial(super().send, message, files)
                if message["type"] == "send":
                    waiting.append(deliver)
                    vars(self.server._changed)["wait"] = lambda _: waiting.pop(0)()
                else:
                    deliver()

        waiting: list[Callable[[], None]] = []
        with patch("flwr.serverapp.strategy.strategy_utils.sleep", side_effect=AssertionError("polled")):
            result = Slow(answer).finish(lambda grid, _: start(FedAvg(), grid))
        self.assertEqual(outcome(result), outcome(start(FedAvg(), Plain())))

    def test_should_stop_ends_a_job_in_the_same_round_wherever_it_is_killed(self) -> None:
        def app(grid: Grid, _: Any = None) -> tuple[Any, ...]:
            seen: list[bytes] = []

            def should_stop(_: int, result: Result) -> bool:
                seen.append(result.arrays["weight"].numpy().tobytes())
                return len(seen) == ROUNDS

            return outcome(FedAvg().start(grid, model(), 10, should_stop=should_stop)), seen

        expected = app(Plain())
        for kill_at in range(1, 3 * ROUNDS + 1):
            self.assertEqual(Mortal(answer, kill_at=[kill_at]).finish(app), expected)

    def test_a_client_that_has_lost_its_state_is_reported(self) -> None:
        hosts = Mortal(client.app, 3, config(), kill_at=[3])
        with suppress(Killed):
            hosts.run(server.app)
        hosts.clients[2] = Client(client.app, {}, None)
        with self.assertLogs("flwr.checkpoint_store", logging.WARNING) as logs:
            hosts.finish(server.app)
        self.assertEqual(
            [record.getMessage() for record in logs.records],
            ["The ClientApp on node 2 has lost its Context.state, and continues with an empty one"],
        )

    def test_objects_of_libraries_outside_this_environment_are_not_treated_as_app_objects(self) -> None:
        files = [
            "/home/pi/.local/lib/python3.11/site-packages/torch/_tensor.py",
            "/opt/torch/_C.so",
            "/home/pi/app/strategy.py",
        ]
        self.assertEqual(list(map(state.is_of_app, files)), [False, False, True])

    def test_a_fit_that_stopped_early_stops_there_again(self) -> None:
        class Impatient(FedAvg):
            is_done = False

            def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                self.is_done = server_round == 2
                return super().aggregate_train(server_round, replies)

        def app(grid: Grid, _: Context) -> Any:
            first = Impatient()
            arrays = model()
            rounds = itertools.count(1)
            while not first.is_done:
                server_round = next(rounds)
                arrays, _metrics = first.aggregate_train(
                    server_round,
                    grid.send_and_receive(first.configure_train(server_round, arrays, ConfigRecord(), grid)),
                )
            return outcome(start(FedAvg(), grid, arrays=arrays))

        self.assertEqual(Mortal(answer, kill_at=[7]).finish(app), Mortal(answer).finish(app))

    def test_a_checkpoint_is_the_model_plus_the_state_and_does_not_grow_with_the_calls_of_start(self) -> None:
        size = 400_000

        def sizes(make: Callable[[], Strategy], calls: int) -> tuple[int, str]:
            def app(grid: Grid, _: Context) -> None:
                arrays = ArrayRecord({"weight": Array(np.ones(size // 4, np.float32))})
                for _call in range(calls):
                    arrays = make().start(grid, arrays, 2).arrays

            (hosts := Mortal(answer, 2)).finish(app)
            files = {path: file for path, file in hosts.checkpoints[2 * calls].items() if not path.startswith(KEPT)}
            return round(sum(map(len, files.values())) / size), load(bytes(files[MODEL]))["weight"].dtype.name

        self.assertEqual(sizes(FedAvg, 1), (1, "float32"))
        # With NumPy 2, FedAdam multiplies by a float64 scalar, and its moments follow the model.
        self.assertEqual(sizes(strategy.FedAdam, 1), (6, "float64"))
        self.assertEqual(sizes(FedAvg, 12), (1, "float32"))

    def test_another_job_is_refused_before_anything_is_trained(self) -> None:
        hosts = Mortal(answer)
        hosts.finish(lambda grid, _: start(FedAvg(), grid))
        requests = hosts.requests
        apps: list[tuple[Callable[[Grid], Any], str]] = [
            (lambda grid: start(FedAvgM(), grid), "it has FedAvg where the app has FedAvgM"),
            (lambda grid: start(FedAvg(), grid, arrays=ArrayRecord([np.zeros(2)])), "other names or shapes"),
            (lambda grid: start(FedAvg(), grid, 2), "the app ends after round 2"),
        ]
        for app, reason in apps:
            with self.assertRaisesRegex(OtherJob, f"{reason}.*`checkpoint-store rm"):
                hosts.finish(lambda grid, _, app=app: app(grid))
        self.assertEqual(hosts.requests, requests)

    def test_clients_that_all_keep_failing_fail_the_job_at_its_last_good_round(self) -> None:
        for kind in ("message-api", "legacy-api", "secagg-plus"):
            hosts = Mortal(client.app, 3, config(kind=kind, fault="raise"))
            with self.subTest(kind), self.assertRaisesRegex(RoundFailed, "rounds 2 to 4: node 1: ValueError: no data"):
                hosts.finish(server.KINDS[kind])
            self.assertEqual(list(hosts.checkpoints), [1])

    def test_a_custom_loop_without_checkpoints_gets_a_warning(self) -> None:
        with self.assertLogs("flwr.checkpoint_store", logging.WARNING) as logs:
            Mortal(echo).finish(
                lambda grid, _: grid.send_and_receive([Message(RecordDict({"arrays": model()}), 1001, "train")] * 2)
            )
        self.assertRegex(
            "".join(logs.output), "^WARNING[^.]*.[^.]*nothing is stored, and a failover starts it again from round 1"
        )

    def test_a_newer_flwr_gets_a_warning_and_a_self_check(self) -> None:
        with patch.object(compat, "VERSION", (1, 99)):
            with self.assertLogs("flwr.checkpoint_store", logging.WARNING) as logs:
                main._check_version()
            self.assertIn("has passed a short self-check", logs.output[-1])
            with (
                patch.object(compat, "make_message", side_effect=TypeError),
                self.assertRaisesRegex(Refused, "fails the runtime's self-check"),
            ):
                main._check_version()


class ReplicatedTest(FlowerTest, DaemonTest):
    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(replicated._jobs.clear)

    def replicated(self, one: Any) -> Replicated:
        return Replicated(one, self.job, self.proxy.url)

    def test_several_calls_of_start_continue_after_a_kill(self) -> None:
        def app(one: Any, grid: Grid) -> Any:
            arrays = model()
            for _ in range(3):
                arrays = (result := start(one, grid, 2, arrays)).arrays
            return outcome(result)

        with suppress(Killed):
            app(self.replicated(Inventive()), Plain(kill_at=7))
        self.assertEqual(self.cluster.rounds(self.job)[0], 3)
        self.assertEqual(app(self.replicated(Inventive()), rest := Plain()), app(Inventive(), Plain()))
        self.assertEqual((self.cluster.rounds(self.job)[0], rest.requests), (6, 7))

    def test_a_server_that_has_lost_its_lease_stores_nothing(self) -> None:
        class Overtaken(FedAvg):
            def aggregate_train(overtaken, server_round: int, replies: Iterable[Message]) -> Any:
                if server_round == 3:
                    self.cluster.store(self.job).rollback(1)
                return super().aggregate_train(server_round, replies)

        with self.assertRaises(LeaseLost):
            start(self.replicated(Overtaken()), Plain())
        self.assertEqual(self.cluster.rounds(self.job), [1])

    def test_a_full_disk_is_waited_for(self) -> None:
        class Filling(FedAvg):
            def aggregate_train(filling, server_round: int, replies: Iterable[Message]) -> Any:
                self.proxy.refusals = [(507, "disk_full")] * 3
                return super().aggregate_train(server_round, replies)

        with patch.object(replicated, "DISK_FULL_PAUSE_S", 0.01):
            self.assertEqual(outcome(start(self.replicated(Filling()), Plain())), outcome(start(FedAvg(), Plain())))

    def test_without_a_daemon_nothing_is_trained(self) -> None:
        with self.assertRaisesRegex(NoDaemon, "checkpoint-store serve"):
            start(Replicated(FedAvg(), "job", "http://127.0.0.1:1"), nodes := Plain())
        self.assertEqual(nodes.requests, 0)

    def test_a_legacy_strategy_is_pointed_to_the_runtime(self) -> None:
        with self.assertRaisesRegex(Refused, "legacy API.* serve --flower"):
            self.replicated(flwr.server.strategy.FedAvg())


if __name__ == "__main__":
    unittest.main()
