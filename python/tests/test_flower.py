"""Flower jobs that are killed anywhere end as if they had not been."""

from __future__ import annotations

import importlib
import json
import logging
import threading
import unittest
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid, strategy
from flwr.serverapp.strategy import FedAvg, FedAvgM, Result, Strategy
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity
from safetensors.numpy import load

import checkpoint_store.flower
from checkpoint_store import NoDaemon, NotLeader, Store, Unavailable
from checkpoint_store.flower import CannotKeep, OtherJob, Replicated
from daemon import Cluster, DaemonTest, wait_until

NODES = 5
ROUNDS = 3


class Killed(Exception):
    """Stands for SIGKILL: nothing catches it."""


class Nodes(Grid):
    """Clients in this process, whose answers depend on all that they are told. Killed at the request `kill_at`."""

    def __init__(self, kill_at: int | None = None) -> None:
        self.requests = 0
        self.kill_at = kill_at
        self.rounds_trained: list[int] = []
        self.answers: dict[str, Message] = {}

    def set_run(self, run: Run) -> None: ...

    @property
    def run(self) -> Run:
        raise NotImplementedError

    def create_message(self, *_: Any, **__: Any) -> Message:
        raise NotImplementedError

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        self.requests += 1
        if self.requests == self.kill_at:
            raise Killed
        ids: list[str] = []
        for message in messages:
            ids.append(f"{self.requests}-{len(ids)}")
            message.metadata.__dict__["_message_id"] = ids[-1]
            self.answers[ids[-1]] = self._answer(message)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        return [self.answers.pop(message_id) for message_id in sorted(message_ids)]

    def get_node_ids(self) -> Iterable[int]:
        return range(1, NODES + 1)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        # In the order that `Replicated` gives replies, so that sums can be compared to the last bit.
        return sorted(self.pull_messages(self.push_messages(messages)), key=checkpoint_store.flower._by_content)

    def _answer(self, message: Message) -> Message:
        node = message.metadata.dst_node_id
        config = message.content.config_records["config"]
        arrays = message.content.array_records["arrays"]
        current_round, lr = config["server-round"], config.get("lr", 0.5)
        assert isinstance(current_round, int) and isinstance(lr, float)
        values = {name: array.numpy() for name, array in arrays.items()}
        loss = float(sum(np.sum(value**2) for value in values.values())) + node / current_round
        metrics = MetricRecord({"loss": loss, "train_loss": loss, "num-examples": node, "norm_bit": node % 2})
        if message.metadata.message_type == "evaluate":
            return Message(RecordDict({"metrics": metrics}), reply_to=message)
        if node == 1:
            self.rounds_trained.append(current_round)
        trained = {
            name: Array(np.asarray((value - lr * np.sin(value * node + current_round)).astype(value.dtype)))
            for name, value in values.items()
        }
        return Message(RecordDict({"arrays": ArrayRecord(trained), "metrics": metrics}), reply_to=message)


class XgbNodes(Nodes):
    """The same with trees, of which a model gets one more per node and round."""

    def _answer(self, message: Message) -> Message:
        node = message.metadata.dst_node_id
        metrics = MetricRecord({"loss": 1 / node, "num-examples": node})
        if message.metadata.message_type == "evaluate":
            return Message(RecordDict({"metrics": metrics}), reply_to=message)
        tree = {"id": 0, "leaf": node * int(str(message.content.config_records["config"]["server-round"]))}
        booster = {
            "gbtree_model_param": {"num_trees": "1", "num_parallel_tree": "1"},
            "iteration_indptr": [0, 1],
            "trees": [tree],
            "tree_info": [0],
        }
        model = json.dumps({"learner": {"gradient_booster": {"model": booster}}}).encode()
        arrays = ArrayRecord([np.frombuffer(model, dtype=np.uint8)])
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


class Inventive(FedAvg):
    """A strategy of somebody's own: state that changes in place, numpy scalars, a config that it adapts."""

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
    """Names out of order, integers that averaging turns into floats, no dimension, nothing in it, and columns first."""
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


def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    return MetricRecord({"sum": np.float64(sum(array.numpy().sum() for array in arrays.values())), "in": server_round})


def outcome(result: Result) -> tuple[Any, ...]:
    arrays = [(name, array.dtype, array.shape, array.numpy().tobytes()) for name, array in result.arrays.items()]
    return (arrays, *(repr(getattr(result, name)) for name in vars(result) if name != "arrays"))


class ReplicatedTest(DaemonTest):
    def setUp(self) -> None:
        super().setUp()
        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        # Messages carry these, and only Flower's own processes set them.
        TaskIdentity.run_id = TaskIdentity.task_id = TaskIdentity.node_id = 1
        self.cluster.elect(1)
        for job in ("job", "job.evaluated"):
            self.cluster.store(job).forget()
        for change in (
            patch.dict("os.environ", {"CHECKPOINT_STORE_URL": self.proxy.url}),
            # Flower shuffles the nodes, and sums of floats depend on their order.
            patch("random.sample", lambda nodes, count: sorted(nodes)[:count]),
            # Flower collects garbage after some messages, which would take half of the time.
            patch("gc.collect"),
            patch("checkpoint_store.flower.DISK_FULL_PAUSE_S", 0.01),
        ):
            change.start()
            self.addCleanup(change.stop)

    def newest(self, job: str) -> int:
        """The newest stored round, or 0."""
        return max((entry.round for entry in self.cluster.store(job).history()), default=0)

    def start(self, one: Strategy | Replicated, nodes: Grid, rounds: int = ROUNDS, arrays: Any = None) -> Result:
        """What an app does, the same with and without a store."""
        config = ConfigRecord({"lr": 0.4, "token": b"\xff"})
        return one.start(nodes, arrays or model(), rounds, train_config=config, evaluate_fn=evaluate)

    def test_a_job_that_is_killed_anywhere_ends_as_if_it_had_not_been(self) -> None:
        for name, make in STRATEGIES.items():
            arrays = model()
            if name == "QFedAvg":
                del arrays["batches"]  # It cannot average integers.
            expected = outcome(self.start(make(), Nodes(), arrays=arrays))
            # Every round asks twice: for training, and for evaluation once the round is saved.
            for kill_at in range(1, 2 * ROUNDS + 1):
                with self.subTest(strategy=name, kill_at=kill_at):
                    job = f"{name.replace(' ', '-')}-{kill_at}"
                    with self.assertRaises(Killed):
                        self.start(Replicated(make(), job), Nodes(kill_at), arrays=arrays)
                    successor = Nodes()
                    result = self.start(Replicated(make(), job), successor, arrays=arrays)
                    self.assertEqual(outcome(result), expected)
                    self.assertEqual(successor.rounds_trained, list(range(kill_at // 2 + 1, ROUNDS + 1)))
                    # What was done is done, but for the evaluation from which a strategy has learned.
                    learns_anew = name == "Inventive" and kill_at % 2 == 1 and kill_at > 1
                    self.assertEqual(successor.requests, 2 * ROUNDS + 1 - kill_at + learns_anew)

    def test_trees_grow_on(self) -> None:
        for make in (strategy.FedXgbBagging, strategy.FedXgbCyclic):
            empty = ArrayRecord([np.zeros(0, dtype=np.uint8)])
            expected = outcome(self.start(make(), XgbNodes(), arrays=empty))
            with self.assertRaises(Killed):
                self.start(Replicated(make(), make.__name__), XgbNodes(6), arrays=empty)
            self.assertEqual(outcome(self.start(Replicated(make(), make.__name__), XgbNodes(), arrays=empty)), expected)

    def test_a_checkpoint_is_a_model_and_no_larger_than_it_has_to_be(self) -> None:
        sizes = {}
        for name in ("FedAvg", "FedAvgM", "FedAdam"):
            large = ArrayRecord({"weight": Array(np.ones(20_000))})
            result = self.start(Replicated(STRATEGIES[name](), name), Nodes(), arrays=large)
            stored = Store(name).latest()
            assert stored is not None
            saved = load(stored.data)
            np.testing.assert_array_equal(saved.pop("weight"), result.arrays["weight"].numpy())
            self.assertTrue(all(key.startswith("strategy/") for key in saved), saved.keys())
            sizes[name] = round(len(stored.data) / large["weight"].numpy().nbytes)
        self.assertEqual(sizes, {"FedAvg": 1, "FedAvgM": 2, "FedAdam": 3})

    def test_a_job_that_is_done_returns_its_result_and_trains_on_if_told_to(self) -> None:
        first = outcome(self.start(Replicated(FedAvg(), "job"), Nodes()))
        nodes = Nodes()
        with self.assertLogs("flwr", logging.INFO) as logs:
            self.assertEqual(outcome(self.start(Replicated(FedAvg(), "job"), nodes)), first)
        self.assertIn('raise num_rounds; to train anew, Store("job").forget()', "".join(logs.output))
        self.assertEqual(nodes.rounds_trained, [])
        more = outcome(self.start(Replicated(FedAvg(), "job"), nodes, rounds=ROUNDS + 2))
        self.assertEqual(nodes.rounds_trained, [ROUNDS + 1, ROUNDS + 2])
        self.assertEqual(more, outcome(self.start(FedAvg(), Nodes(), rounds=ROUNDS + 2)))

    def test_what_the_app_sets_anew_is_as_it_says(self) -> None:
        with self.assertRaises(Killed):
            self.start(Replicated(FedAvg(min_train_nodes=NODES), "job"), Nodes(4))
        fewer = FedAvg(min_train_nodes=2)
        self.start(Replicated(fewer, "job"), Nodes())
        self.assertEqual(fewer.min_train_nodes, 2)

    def test_checkpoints_of_another_job_are_refused(self) -> None:
        self.start(Replicated(FedAvg(), "job"), Nodes())
        other = ArrayRecord({"weight": Array(np.zeros(3))})
        says = r"array weight is float32 \[3, 2\] there and float64 \[3\] here. Choose .*forget\(\)"
        with self.assertRaisesRegex(OtherJob, says):
            self.start(Replicated(FedAvg(), "job"), Nodes(), arrays=other)
        with self.assertRaisesRegex(OtherJob, "strategy is FedAvg there and FedAvgM here"):
            self.start(Replicated(FedAvgM(), "job"), Nodes())
        Store("job").put(9, b"of a plain loop")
        with self.assertRaisesRegex(OtherJob, "round 9 of job job cannot be continued: it was not written by a Flower"):
            self.start(Replicated(FedAvg(), "job"), Nodes())

    def test_what_cannot_be_kept_is_refused_before_anything_is_trained(self) -> None:
        class Careless(FedAvg):
            def __init__(self) -> None:
                super().__init__()
                self.folder = Path("/tmp")

        class Scheduled(FedAvg):
            def __init__(self) -> None:
                super().__init__()
                self.next_rate = iter([0.1, 0.01]).__next__

        class Headstrong(FedAvg):
            def start(self, *_: Any, **__: Any) -> Result:
                raise NotImplementedError

        nodes = Nodes()
        with self.assertRaisesRegex(CannotKeep, r'folder of Careless has pathlib.*ignore=\("folder",\)'):
            self.start(Replicated(Careless(), "job"), nodes)
        self.start(Replicated(Careless(), "job", ignore=("folder",)), Nodes())
        with self.assertRaisesRegex(CannotKeep, r'next_rate of Scheduled has .*ignore=\("next_rate",\)'):
            self.start(Replicated(Scheduled(), "job"), nodes)
        with self.assertRaisesRegex(CannotKeep, "Headstrong has a start"):
            Replicated(Headstrong(), "job")
        dates = ArrayRecord({"when": Array(np.array(["2026-01-01"], dtype="datetime64[D]"))})
        with self.assertRaisesRegex(CannotKeep, "datetime64"):
            self.start(Replicated(FedAvg(), "job"), nodes, arrays=dates)
        self.assertEqual(nodes.requests, 0)
        with self.assertRaisesRegex(ValueError, "longer than 54 characters; choose"):
            Replicated(FedAvg(), "j" * 55)

    def test_what_appears_in_the_first_round_and_cannot_be_kept_is_refused_at_its_end(self) -> None:
        class Late(FedAvg):
            def __init__(self, when: str, what: Any) -> None:
                super().__init__()
                self.when = when
                self.appear: Callable[[str], None] = lambda now: setattr(self, "late", what) if now == when else None

            def configure_train(self, *given: Any) -> Any:
                self.appear("configure_train")
                return super().configure_train(*given)

            def aggregate_train(self, *given: Any) -> Any:
                self.appear("aggregate_train")
                return super().aggregate_train(*given)

            def aggregate_evaluate(self, *given: Any) -> Any:
                self.appear("aggregate_evaluate")
                return super().aggregate_evaluate(*given)

        for when, requests, kept in [("configure_train", 1, 0), ("aggregate_train", 1, 0), ("aggregate_evaluate", 2, 1)]:
            # The state of a strategy that was not there at the start would be lost without a word.
            for what in (Path("/tmp"), FedAvgM()):
                with self.subTest(when=when, what=type(what).__name__):
                    job, nodes = f"{when}-{type(what).__name__}", Nodes()
                    with self.assertRaisesRegex(CannotKeep, r'late of Late has .*ignore=\("late",\)'):
                        self.start(Replicated(Late(when, what), job), nodes)
                    self.assertEqual((nodes.requests, self.newest(job)), (requests, kept))

    def test_another_version_of_flower_is_refused(self) -> None:
        with patch("flwr.__version__", "1.43.0"), self.assertRaisesRegex(ImportError, r"flwr 1.42 .* flwr 1.43.0: pip"):
            importlib.reload(checkpoint_store.flower)

    def test_without_a_daemon_nothing_is_trained(self) -> None:
        nodes = Nodes()
        with self.assertRaisesRegex(NoDaemon, "checkpoint-store serve"):
            self.start(Replicated(FedAvg(), "job", "http://127.0.0.1:1"), nodes)
        self.assertEqual(nodes.requests, 0)

    def test_a_round_that_a_successor_took_over_does_not_count(self) -> None:
        class Partition(FedAvg):
            def aggregate_train(partitioned, server_round: int, replies: Iterable[Message]) -> Any:
                if server_round == 3:
                    self.cluster.elect(2)
                return super().aggregate_train(server_round, replies)

        with self.assertRaisesRegex(NotLeader, "round 3 does not count, because this host no longer leads"):
            self.start(Replicated(Partition(), "job"), Nodes())
        self.assertEqual(self.cluster.rounds("job", node=2), [2, 1])

    def test_nobody_waits_for_nodes_that_have_gone_over_to_a_successor(self) -> None:
        class Gone(Nodes):
            def pull_messages(nodes, message_ids: Iterable[str]) -> Iterable[Message]:
                self.cluster.elect(2)
                return []

        with self.assertRaisesRegex(NotLeader, "node 2 leads now"):
            self.start(Replicated(FedAvg(), "job"), Gone())

    def test_nobody_waits_for_nodes_from_which_this_host_is_cut_off(self) -> None:
        cluster = self.enterContext(Cluster(3))

        class CutOff(Nodes):
            def pull_messages(nodes, message_ids: Iterable[str]) -> Iterable[Message]:
                cluster.kill(2)
                cluster.kill(3)
                return []

        with patch("checkpoint_store.store.LEADERLESS_S", 0.0), self.assertRaisesRegex(NotLeader, "cut off"):
            self.start(Replicated(FedAvg(), "job", cluster.url(1)), CutOff())

    def test_a_full_disk_is_waited_for_and_an_unknown_outcome_is_not_a_round(self) -> None:
        expected = outcome(self.start(FedAvg(), Nodes()))

        class Interrupted(Nodes):
            def push_messages(nodes, messages: Iterable[Message]) -> Iterable[str]:
                self.proxy.refusals = [failure] * times if nodes.requests == 2 else []
                return super().push_messages(messages)

        failure, times = (507, "disk_full"), 3
        self.assertEqual(outcome(self.start(Replicated(FedAvg(), "full"), Interrupted())), expected)
        failure, times = (503, "unavailable"), 1000
        with self.assertRaises(Unavailable):
            self.start(Replicated(FedAvg(), "cut-off", timeout_s=0.05), Interrupted())
        self.assertEqual(self.newest("cut-off"), 1)

    def test_a_standby_goes_on_once_its_host_leads(self) -> None:
        expected = outcome(self.start(FedAvg(), Nodes()))
        with self.assertRaises(Killed):
            self.start(Replicated(FedAvg(), "job"), Nodes(5))
        self.cluster.elect(2)
        results: list[Result] = []
        with patch.dict("os.environ", {"CHECKPOINT_STORE_STANDBY": "1"}):
            standby = threading.Thread(target=lambda: results.append(self.start(Replicated(FedAvg(), "job"), Nodes())))
            standby.start()
            wait_until(lambda: self.proxy.count("GET /v1/leader?follow"), "the standby to wait")
            self.cluster.elect(1)
            standby.join(60)
        self.assertEqual(outcome(results[0]), expected)


if __name__ == "__main__":
    unittest.main()
