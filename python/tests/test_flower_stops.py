"""A job whose result may be wrong stops until a person accepts that. Other jobs go on unattended."""

from __future__ import annotations

import copy
import csv
import datetime
import functools
import importlib
import io
import itertools
import logging
import os
import pickle
import sys
import tempfile
import threading
import unittest
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import flwr.server
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.workflow import DefaultWorkflow
from flwr.server.workflow.default_workflows import default_fit_workflow
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from checkpoint_store import Refused
from checkpoint_store.flower import RoundFailed, Unfaithful
from checkpoint_store.flower.cleanup import JobFiles
from flower_hosts import Hosts, client, config, files_in, selective, server
from launcher import wait_until
from test_flower import Killed, Mortal
from test_flower_memory import add_one
from test_flower_replay import (
    AFTER_ROUND_4,
    ROUND_BYTES,
    App,
    ReplayTest,
    count_replies,
    logged,
    new_host,
    small,
    unrecorded,
    with_long_config,
)

STOPS_APP = Path(__file__).with_name("stops_app").absolute()
# Stands in for libraries that the gate does not install. compatibility.py has the real scikit-learn.
LIBRARY = """
import threading

class Thing:
    def __init__(self, total=0):
        self.total = total
        self.lock = threading.Lock()

    def add(self, amount):
        self.total += amount

DataLoader = type("DataLoader", (Thing,), {"__module__": "torch.utils.data.dataloader"})
Run = type("Run", (Thing,), {"__module__": "wandb.sdk.wandb_run"})
BaseEstimator = type("BaseEstimator", (), {"__module__": "sklearn.base"})
Scaler = type("Scaler", (BaseEstimator,), {"__module__": "sklearn.preprocessing"})
"""


def value_of(arrays: ArrayRecord) -> float:
    return float(arrays["0"].numpy()[0])


def first_value_of(replies: list[Message]) -> float:
    return value_of(replies[0].content.array_records["arrays"])


def with_hook(hook: Callable[[Any], float | None], **attributes: Callable[[], Any]) -> App:
    """Return an app whose strategy has `attributes`, and adds the result of `hook` to each aggregate."""

    class Hooked(FedAvg):
        def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
            arrays, metrics = super().aggregate_train(server_round, replies)
            return ArrayRecord([arrays["0"].numpy() + (hook(self) or 0)]), metrics

    def app(grid: Grid, _: Context) -> float:
        vars(hooked := Hooked()).update({name: make() for name, make in attributes.items()})
        return value_of(hooked.start(grid, small(), 6).arrays)

    return app


class Diary:
    """An object of the app that has both state and a handle."""

    def __init__(self) -> None:
        self.log = logging.getLogger("diary")
        self.count = 0

    def note(self) -> int:
        self.count += 1
        return self.count


class Best:
    """Keeps the best model, which is that of round 2, in a file."""

    def __init__(self) -> None:
        self.loss = 9.0

    def __call__(self, server_round: int, arrays: ArrayRecord) -> MetricRecord:
        if (loss := abs(value_of(arrays) - 2)) < self.loss:
            self.loss = loss
            Path("best").write_text(f"round {server_round}")
        return MetricRecord({"loss": loss})


class StopTest(ReplayTest):
    def assert_stops(
        self,
        app: App,
        reason: str,
        kill_at: int = AFTER_ROUND_4,
        client_app: Any = add_one,
        accepted: Iterable[str] = (),
        **settings: Any,
    ) -> None:
        """Check that `app` stores nothing after a failover, until the causes are accepted."""
        hosts = Mortal(client_app, 2, config(kind="legacy-api"), kill_at=[kill_at])
        hosts.accepted = list(accepted)
        hosts.settings = hosts.settings | settings
        with new_host():
            self.assertRaises(Killed, hosts.run, app)
            stored = list(hosts.checkpoints)
            for _ in range(2):
                with self.assertRaisesRegex(Unfaithful, reason) as raised:
                    hosts.finish(app)
                self.assertEqual((list(hosts.checkpoints), hosts.server.is_failure_final), (stored, True))

            hosts.accepted += raised.exception.causes
            hosts.finish(app)
            self.assertGreater(max(hosts.checkpoints), max(stored))


class StateTest(StopTest):
    def setUp(self) -> None:
        super().setUp()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()), "site-packages")
        folder.mkdir()
        (folder / "library.py").write_text(LIBRARY)
        self.enterContext(patch.object(sys, "path", [*sys.path, str(folder)]))
        self.library = importlib.import_module("library")
        sys.modules["sklearn.preprocessing"] = self.library
        self.addCleanup(sys.modules.pop, "library")
        self.addCleanup(sys.modules.pop, "sklearn.preprocessing")

    def assert_resumes(self, app: App) -> None:
        with new_host():
            expected = Mortal(add_one, 2).finish(app)
        self.assertEqual((self.fail_over(app), self.hosts.accepted), (expected, []))

    def test_a_librarys_object_that_is_replaced_or_whose_arrays_change_stops_the_job(self) -> None:
        thing = self.library.Thing
        for app in (
            with_hook(lambda own: setattr(own, "head", thing())),
            with_hook(lambda own: own.head.add(1), head=lambda: thing(np.zeros(1))),
        ):
            self.assert_stops(app, r"rounds 1 to 4, aggregate_train\(\) changes Hooked.head, which cannot be stored")

    def test_a_value_that_is_stored_but_cannot_be_restored_stops_the_job(self) -> None:
        app = with_hook(lambda own: vars(own).setdefault("diary", Diary()).note())
        self.assert_stops(app, "Hooked.diary was not restored")

    def test_an_app_cannot_catch_the_stop(self) -> None:
        def app(grid: Grid, context: Context) -> None:
            with suppress(Exception):
                with_hook(lambda own: setattr(own, "head", self.library.Thing()))(grid, context)

        self.assert_stops(app, "Hooked.head")

    def test_an_estimator_of_scikit_learn_is_restored(self) -> None:
        def fit(own: Any) -> float:
            scaler = vars(own).setdefault("scaler", self.library.Scaler())
            scaler.mean_ = getattr(scaler, "mean_", 0) + np.ones(1)
            return float(scaler.mean_[0])

        self.assert_resumes(with_hook(fit))
        self.assert_resumes(with_hook(fit, scaler=self.library.Scaler))

    def test_a_logger_a_data_loader_and_a_tracking_client_resume_unattended(self) -> None:
        def logger() -> logging.Logger:
            made = logging.Logger("own")
            made.addHandler(handler := logging.FileHandler("log"))
            self.addCleanup(handler.close)
            return made

        for name, make, use in [
            ("logger", logger, lambda it: it.error("trained")),
            ("data loader", lambda: self.library.DataLoader(np.zeros(1)), lambda it: it.add(1)),
            ("tracking client", self.library.Run, lambda it: it.add(1)),
            ("time", datetime.datetime.now, str),
        ]:

            def lazily(own: Any, make: Any = make, use: Any = use) -> None:
                own.held = getattr(own, "held", None) or make()
                use(own.held)

            with self.subTest(name):
                self.assert_resumes(with_hook(lazily))
                self.assert_resumes(with_hook(lazily, held=make))

    def test_an_unknown_client_that_exists_before_the_training_resumes_unattended(self) -> None:
        self.assert_resumes(with_hook(lambda own: own.client.add(1), client=self.library.Thing))

    def test_a_value_that_is_held_only_during_a_round_resumes_unattended(self) -> None:
        thing = self.library.Thing

        class Pending(FedAvg):
            def configure_train(self, *arguments: Any) -> Any:
                self.pending = [thing()]
                return super().configure_train(*arguments)

            def aggregate_train(self, *arguments: Any) -> Any:
                self.pending.clear()
                return super().aggregate_train(*arguments)

        self.assert_resumes(lambda grid, _: value_of(Pending().start(grid, small(), 6).arrays))

    def test_state_next_to_a_logger_is_restored(self) -> None:
        self.assert_resumes(with_hook(lambda own: own.diaries[0].note(), diaries=lambda: [Diary()]))


class MissingRoundsTest(StopTest):
    def test_the_best_model_in_a_file_survives_wherever_its_loss_is_kept(self) -> None:
        def closure() -> Any:
            best = Best()
            return lambda *given: best(*given)

        def app(grid: Grid, _: Context, make: Callable[[], Any]) -> None:
            FedAvg().start(grid, small(), 6, evaluate_fn=make())

        makers = [closure, Best, lambda: Best().__call__, lambda: functools.partial(Best.__call__, Best())]
        for index, make in enumerate(makers):
            for settings in ({"replay_budget_bytes": 0}, {"replay": "fast"}):
                with self.subTest(index, **settings), new_host():
                    hosts = Mortal(add_one, 2, kill_at=[AFTER_ROUND_4])
                    hosts.settings = hosts.settings | settings
                    hosts.finish(functools.partial(app, make=make))
                    self.assertEqual(Path("best").read_text(), "round 2")

    def test_a_best_model_in_memory_or_a_loop_of_the_app_needs_every_round(self) -> None:
        def in_memory(grid: Grid, _: Context) -> None:
            models: list[ArrayRecord] = []
            FedAvg().start(grid, small(), 6, evaluate_fn=lambda _, arrays: models.append(arrays))

        def in_loop(grid: Grid, context: Context) -> None:
            context.run_config["nodes"] = 2
            selective.best_model(grid, context)

        def in_starts(grid: Grid, _: Context) -> None:
            for _fold in range(6):
                FedAvg().start(grid, small(), 1)

        self.assert_stops(in_memory, "models were not kept.* concerns models in", replay_budget_bytes=ROUND_BYTES)
        self.assert_stops(in_memory, "the replay is fast.* concerns models in", replay="fast")
        self.assert_stops(in_loop, r"concerns start\(\) in selective.py", 8, replay_budget_bytes=0)
        self.assert_stops(in_starts, "concerns the result of an earlier start", replay_budget_bytes=0)

    def test_test_data_and_a_model_to_load_the_weights_into_are_neither_stored_nor_needed(self) -> None:
        class Net:
            state_dict = load_state_dict = dict

        def app(grid: Grid, _: Context) -> float:
            def evaluate(_: int, arrays: ArrayRecord) -> None:
                nonlocal data
                data = data or ["private"]
                net.weights = arrays["0"].numpy()

            data = None
            net: Any = Net()
            return value_of(FedAvg().start(grid, small(), 6, evaluate_fn=evaluate).arrays)

        self.assertEqual(self.fail_over(app, replay_budget_bytes=0), 6)
        self.assertNotIn(b"private", b"".join(self.hosts.checkpoints[6].values()))


class OtherCourseTest(StopTest):
    def loop(self, step: Callable[[Grid, ArrayRecord, list[Message]], ArrayRecord]) -> App:
        def app(grid: Grid, _: Context) -> None:
            averaging = FedAvg()
            arrays = small()
            for at in range(1, 7):
                replies = list(grid.send_and_receive(averaging.configure_train(at, arrays, ConfigRecord(), grid)))
                arrays = step(grid, averaging.aggregate_train(at, replies)[0], replies)

        return app

    def test_a_loop_that_computes_the_model_from_the_replies(self) -> None:
        app = self.loop(lambda _, arrays, replies: ArrayRecord([arrays["0"].numpy() + 1 + len(replies)]))
        accepted = [unrecorded("app", "test_flower_stops.py")]
        self.assert_stops(app, "computes another model from the aggregate", 8, with_long_config, accepted)
        self.assert_stops(app, "handles the messages or the single replies", 2, with_long_config)

    def test_a_loop_that_reads_the_values_of_single_replies(self) -> None:
        ways: list[Callable[[ArrayRecord], Any]] = [
            lambda record: record.to_numpy_ndarrays(),
            lambda record: np.load(io.BytesIO(record["0"].data)),
            lambda record: record["0"].data[-len(record["0"].data) // 2 :],
            lambda record: ArrayRecord(dict(record))["0"].numpy(),
            lambda record: copy.deepcopy(record)["0"].numpy(),
            pickle.dumps,
        ]
        for read, kill_at in itertools.product(ways, (2, 8)):

            def step(_: Grid, arrays: ArrayRecord, replies: list[Message], read: Any = read) -> ArrayRecord:
                read(replies[0].content["arrays"])
                return arrays

            self.assert_stops(self.loop(step), "reads the arrays of single messages or replies", kill_at)

    def test_a_loop_that_reads_values_before_the_aggregation_is_told_so_at_once(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            averaging = FedAvg()
            replies = list(grid.send_and_receive(averaging.configure_train(1, small(), ConfigRecord(), grid)))
            first_value_of(replies)
            averaging.aggregate_train(1, replies)

        with logged() as text:
            Mortal(add_one, 2).finish(app)
        self.assertIn("After a failover, the job would stop: the app reads the arrays", text.getvalue())

    def test_a_loop_that_aggregates_twice_is_told_so_at_once(self) -> None:
        app = self.loop(lambda _, arrays, replies: (FedAvg().aggregate_train(1, replies[:0]), arrays)[1])
        with self.assertRaisesRegex(Refused, "cannot resume from round 4: the app aggregates a round that it has not"):
            self.fail_over(app, 8)
        self.assertIn("After a failover, the job could not resume: the app aggregates", self.first_log.getvalue())

    def test_a_loop_that_sends_a_replayed_reply_to_a_client_after_the_replay(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            averaging = FedAvg()
            own: dict[int, Any] = {}
            for at in range(1, 7):
                messages = list(averaging.configure_train(at, small(), ConfigRecord(), grid))
                for message in messages:
                    arrays = own.get(message.metadata.dst_node_id, small())
                    message.content = RecordDict({**message.content, "arrays": arrays})
                replies = list(grid.send_and_receive(messages))
                averaging.aggregate_train(at, replies)
                own = {reply.metadata.src_node_id: reply.content["arrays"] for reply in replies}

        self.assert_stops(app, "reads the arrays of single messages or replies", 8)

    def test_a_loop_that_looks_at_replies_that_cannot_be_recorded(self) -> None:
        self.assert_stops(count_replies, "count_replies.* handles the messages", 8, with_long_config)

    def test_a_loop_that_may_read_a_wrappers_state_before_that_is_restored(self) -> None:
        class Latest:
            def __init__(self, grid: Grid) -> None:
                self.grid = grid
                self.value = 0.0

            def send_and_receive(self, messages: Iterable[Message]) -> list[Message]:
                replies = list(self.grid.send_and_receive(messages))
                self.value = first_value_of(replies) if replies else 0.0
                return replies

        def app(grid: Grid, _: Context) -> float:
            averaging = FedAvg()
            latest = Latest(grid)
            total = 0.0
            for at in range(1, 7):
                replies = latest.send_and_receive(averaging.configure_train(at, small(), ConfigRecord(), grid))
                total += latest.value
                averaging.aggregate_train(at, replies)
            return total

        self.assert_stops(app, r"next statement .* send_and_receive\(\) in test_flower_stops.py", 8)

    def test_a_wrapper_that_cannot_be_skipped_and_is_confused_without_messages(self) -> None:
        class Largest:
            def __init__(self, grid: Grid, is_guarded: bool) -> None:
                self.grid = grid
                self.is_guarded = is_guarded
                self.outages = 0

            def send_and_receive(self, messages: Iterable[Message]) -> list[Message]:
                replies = list(self.grid.send_and_receive(messages))
                self.outages += not replies
                if replies or not self.is_guarded:
                    first_value_of(replies)
                return replies

        def app(grid: Grid, _: Context, is_guarded: bool = True) -> None:
            averaging = FedAvg()
            largest = Largest(grid, is_guarded)
            for at in range(1, 7):
                replies = largest.send_and_receive(averaging.configure_train(at, small(), ConfigRecord(), grid))
                averaging.aggregate_train(at, replies)

        self.assert_stops(app, "did not change before.* This concerns grid.outages", 8)
        with self.assertRaisesRegex(Refused, "gets no messages in the replay of round 1, .* IndexError.* empty list"):
            self.fail_over(functools.partial(app, is_guarded=False), 8)

    def test_a_legacy_server_that_reads_the_models_of_its_clients(self) -> None:
        class Reads(flwr.server.Server):
            def fit_round(self, server_round: int, timeout: Any) -> Any:
                result: Any = super().fit_round(server_round, timeout)
                parameters_to_ndarrays(result[2][0][0][1].parameters)
                return result

        def app(grid: Grid, context: Context) -> None:
            own = Reads(client_manager=flwr.server.SimpleClientManager())
            components = flwr.server.ServerAppComponents(server=own, config=flwr.server.ServerConfig(4))
            ServerApp(server_fn=lambda _: components)(grid, context)

        self.assert_stops(app, "reads the arrays of single messages or replies", 8, client.app)

    def test_a_step_of_a_legacy_workflow_that_trains_many_rounds(self) -> None:
        def fit(grid: Grid, context: Any) -> None:
            for at in range(1, 8):
                context.state["config"]["current_round"] = at
                default_fit_workflow(grid, context)

        def app(grid: Grid, context: Context) -> None:
            DefaultWorkflow(fit)(grid, flwr.server.LegacyContext(context, flwr.server.ServerConfig(1)))

        self.assert_stops(app, "in rounds 5 to 6, the app's workflow handles the messages", 9, client.app)

    def test_a_legacy_workflow_that_saves_in_other_rounds_without_clients(self) -> None:
        def fit(grid: Grid, context: Any) -> None:
            default_fit_workflow(watched := Mock(wraps=grid), context)
            if watched.send_and_receive.called or context.state["config"]["current_round"] == 2:
                Path("best").write_text("model")

        def app(grid: Grid, context: Context) -> None:
            DefaultWorkflow(fit)(grid, flwr.server.LegacyContext(context, flwr.server.ServerConfig(5)))

        self.assert_stops(app, "in round 3, the app's workflow gets no clients, and saves files", 12, client.app)

    def test_a_legacy_workflow_with_its_own_loop(self) -> None:
        def own_fit(context: Any) -> None:
            for at in range(1, 5):
                chosen = context.strategy.configure_fit(
                    at, ndarrays_to_parameters([np.zeros(2)]), context.client_manager
                )
                if chosen:
                    context.strategy.aggregate_fit(at, [(one, one.fit(ins, None, at)) for one, ins in chosen], [])

        class Own(DefaultWorkflow):
            def __call__(self, grid: Grid, context: Context) -> None:
                super().__call__(grid, context)
                for node in grid.get_node_ids():
                    context.client_manager.register(GridClientProxy(node, grid, grid.run.run_id))
                own_fit(context)

        def app(grid: Grid, context: Context) -> None:
            Own()(grid, flwr.server.LegacyContext(context=context, config=flwr.server.ServerConfig(0)))

        self.assert_stops(app, r"own_fit\(\) in test_flower_stops.py handles the messages", 8, client.app)

    def test_a_loop_that_sends_training_messages_of_its_own(self) -> None:
        def step(grid: Grid, arrays: ArrayRecord, _: Any) -> ArrayRecord:
            grid.send_and_receive([Message(RecordDict({"arrays": arrays}), 1001, "train")])
            return arrays

        self.assert_stops(self.loop(step), "the clients would train twice")

    def test_an_evaluation_that_now_saves_another_model(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
                return best(server_round, ArrayRecord([arrays["0"].numpy() - shift]))

            best = Best()
            shift = next(shifts, 1)
            FedAvg().start(grid, small(), 6, evaluate_fn=evaluate)

        shifts = iter([0])
        self.assert_stops(app, "may have kept or saved another model")

    def test_the_files_of_a_skipped_call_survive_the_apps_cleanup(self) -> None:
        def app(grid: Grid, context: Context) -> None:
            unrepeated = hosts.server.unrepeated_files
            with closing(JobFiles(folder / "job.files").guard_server(1, hosts.server.is_resumed, unrepeated)):
                for path in folder.glob("model-*"):
                    path.unlink()
            with_hook(save, count=int)(grid, context)

        def save(own: Any) -> None:
            own.count += 1
            Path(f"model-{own.count}").write_text("weights")

        with new_host() as folder, logged():
            (hosts := Mortal(add_one, 2, kill_at=[AFTER_ROUND_4])).finish(app)
            self.assertEqual(len(list(folder.glob("model-*"))), 6, files_in(folder))


class ThreadTest(ReplayTest):
    def test_strategies_in_parallel_threads_fail_the_job(self) -> None:
        def in_thread(grid: Grid) -> None:
            def fit() -> None:
                with suppress(Refused):
                    FedAvg().start(grid, small(), 2)

            (thread := threading.Thread(target=fit)).start()
            thread.join()

        def during_start(grid: Grid, _: Context) -> None:
            with suppress(Refused):
                FedAvg().start(grid, small(), 2, evaluate_fn=lambda at, _: in_thread(grid) if at == 1 else None)

        def during_loop(grid: Grid, _: Context) -> None:
            averaging = FedAvg()
            replies = grid.send_and_receive(averaging.configure_train(1, small(), ConfigRecord(), grid))
            in_thread(grid)
            averaging.aggregate_train(1, replies)

        for app in (during_start, during_loop):
            hosts = Mortal(add_one, 2)
            self.assertRaisesRegex(Refused, "parallel threads", hosts.run, app)
            self.assertTrue(hosts.server.is_failure_final)

        (hosts := Mortal(add_one, 2)).run(lambda grid, _: [in_thread(grid), in_thread(grid)])
        self.assertEqual(list(hosts.checkpoints), [1, 2, 3, 4])


class ErrorReplyTest(ReplayTest):
    def failing(self, rounds: Iterable[int]) -> Callable[[Message, Context], Message]:
        def train(message: Message, context: Context) -> Message:
            if message.content["config"]["server-round"] in rounds:
                raise RuntimeError("out of memory")
            return add_one(message, context)

        return train

    def cyclic(self, grid: Grid, _: Context, rounds: int = 6) -> Any:
        class Cyclic(FedAvg):
            def configure_train(self, server_round: int, *others: Any) -> Any:
                self.turns = getattr(self, "turns", 0) + 1
                messages = sorted(
                    super().configure_train(server_round, *others), key=lambda it: it.metadata.dst_node_id
                )
                return [messages[server_round % len(messages)]]

        seen = []
        cyclic = Cyclic(fraction_evaluate=0)
        cyclic.start(
            grid,
            small(),
            rounds,
            evaluate_fn=lambda _, arrays: seen.append((cyclic.turns if _ else 0, value_of(arrays))),
        )
        return seen

    def test_a_round_with_only_errors_leaves_the_model_as_it_is_wherever_the_server_is_killed(self) -> None:
        for failed, models in [((1, 4), [0, 0, 1, 2, 2, 3, 4]), ((2, 3, 6), [0, 1, 1, 1, 2, 3, 3])]:
            for kill_at in range(10):
                with self.subTest(failed, kill_at=kill_at):
                    hosts = Mortal(self.failing(failed), 2, kill_at=[kill_at])
                    self.assertEqual(hosts.finish(self.cyclic), list(enumerate(models)))

    def test_the_job_goes_on_while_some_client_has_not_been_asked(self) -> None:
        self.assertEqual(Mortal(self.failing(range(1, 5)), 5).finish(self.cyclic)[-1], (6, 2))

    def test_a_job_without_any_result_does_not_finish(self) -> None:
        hosts = Mortal(self.failing([1, 2]), 2)
        with self.assertRaisesRegex(RoundFailed, "in rounds 1 to 2: .* out of memory"):
            hosts.finish(functools.partial(self.cyclic, rounds=2))
        self.assertEqual(hosts.checkpoints, {})

    def test_the_legacy_api_and_secure_aggregation_go_on_too(self) -> None:
        def app(message: Message, context: Context) -> Message:
            if message.metadata.group_id == "2" and message.metadata.message_type == "train":
                raise RuntimeError("out of memory")
            return client.app(message, context)

        for kind in ("legacy-api", "legacy-workflow", "secagg-plus"):
            with self.subTest(kind):
                hosts = Mortal(app, 3, config(kind=kind))
                (first,), _ = hosts.finish(server.KINDS[kind])
                (replayed,), _ = hosts.finish(server.KINDS[kind])
                self.assertEqual((list(hosts.checkpoints), replayed.tolist()), ([1, 3, 4], first.tolist()))


class ProcessTest(unittest.TestCase):
    def test_only_a_person_who_was_shown_the_cause_lets_the_job_go_on(self) -> None:
        def stops_after(*command: str) -> None:
            count = hosts.log().count("giving up")
            hosts.command(1, *command, "--job", "stops")
            hosts.wait_for("giving up", count=count + 1)
            status = hosts.status("stops")
            self.assertEqual((status["state"], status["round"]), ("failed", 2))
            self.assertRegex(status["last_error"], "Opaque.steps, which cannot be stored.* --accept-changes`$")

        proxies = {"https_proxy": "http://me:se#c@ret@127.0.0.1:1", "ALL_PROXY": "me:pw@x", "ftp_proxy": "http://x"}
        with patch.dict(os.environ, proxies):
            hosts = self.enterContext(Hosts(1, app=STOPS_APP))
        hosts.wait_for("giving up .* the first attempt ends here")
        for role in ("server", "client"):
            (names,) = set(hosts.wait_for(rf"proxies of the {role}: (.*)"))
            self.assertEqual(set(names.split()) & proxies.keys(), {"ftp_proxy"})

        stops_after("resume", "--accept-changes")
        stops_after("resume")
        hosts.command(1, "resume", "--accept-changes", "--job", "stops")
        wait_until(lambda: hosts.status("stops")["state"] == "finished", "the job to finish")
        self.assertRegex(
            hosts.command(1, "jobs"), r"warning of stops: .* rounds 1 to 2, aggregate_train\(\) writes files"
        )

        hosts.command(1, "get", "--job", "stops", "model")
        rows = csv.DictReader((hosts.folder / "model/metrics.csv").read_text().splitlines())
        values = [(int(row["round"]), float(row["value"])) for row in rows if row["metric"].startswith("classes[")]
        self.assertCountEqual(values, [(at, index) for at in range(5) for index in range(100)])

        hosts.command(1, "rollback", "--job", "stops", "3")
        hosts.wait_for("job stops has finished", count=2)


if __name__ == "__main__":
    unittest.main()
