"""A replay is faithful, or says where it is not."""

from __future__ import annotations

import functools
import io
import itertools
import json
import logging
import os
import random
import re
import tempfile
import tracemalloc
import unittest
from collections.abc import Callable, Iterable, Iterator
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import flwr.client
import flwr.server
import numpy as np
import safetensors.numpy
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import log, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.server.workflow.default_workflows import default_evaluate_workflow, default_fit_workflow
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from checkpoint_store import Refused
from checkpoint_store.flower import Replicated, Unfaithful, effects, fidelity, loops, main, replicated
from checkpoint_store.flower.checkpoints import KEPT
from checkpoint_store.flower.loopback import Loopback
from compatibility import try_kind
from daemon import DaemonTest
from flower_hosts import SITES_APP, Hosts, client, config, files_in, selective, server, uninterrupted
from launcher import wait_until
from test_flower import FlowerTest, Killed, Mortal, Plain, answer, model
from test_flower_memory import COLLECT, MODEL_BYTES, BorrowingTest, add_one, large_model

App = Callable[[Grid, Context], Any]
# With the default strategy, a round takes three requests: training, the checkpoint and the evaluation.
AFTER_ROUND_4 = 12
# The model and the state of a small round each take one page.
ROUND_BYTES = 8192

SEEN: list[int] = []


@contextmanager
def new_host() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        yield Path(folder)


@contextmanager
def logged() -> Iterator[io.StringIO]:
    logger = logging.getLogger("flwr")
    handler = logging.StreamHandler(text := io.StringIO())
    level = logger.level
    logger.setLevel(logging.INFO)
    try:
        with patch.object(logger, "handlers", [handler]):
            yield text
    finally:
        logger.setLevel(level)


def unfaithful(text: io.StringIO) -> str:
    return "\n".join(re.findall("The replay of (.*)", text.getvalue()))


def unrecorded(function: str, file: str = "test_flower_replay.py") -> str:
    return fidelity.READS_MESSAGES.format(place=f"{function}() in {file}")


def small() -> ArrayRecord:
    return ArrayRecord([np.zeros(2)])


def with_long_config(message: Message, context: Context) -> Message:
    """A ClientApp whose replies are too large to be recorded."""
    reply = add_one(message, context)
    reply.content["notes"] = ConfigRecord({"text": "x" * 100_000})
    return reply


def count_replies(grid: Grid, _: Context) -> int:
    averaging = FedAvg()
    total = 0
    for at in range(1, 7):
        replies = list(grid.send_and_receive(averaging.configure_train(at, small(), ConfigRecord(), grid)))
        total += len(replies)
        averaging.aggregate_train(at, replies)
    return total


def watch_models(grid: Grid, _: Any = None, make: Callable[[], Any] = FedAvg) -> list[tuple[int, float]]:
    """An app that returns what its evaluation has seen in this process. A list would be restored."""
    see = Mock(return_value=None)
    make().start(grid, small(), 6, evaluate_fn=lambda at, arrays: see(at, float(arrays["0"].numpy()[0])))
    return [call.args for call in see.call_args_list]


class ReplayTest(FlowerTest):
    def fail_over(self, app: App, kill_at: int = AFTER_ROUND_4, hosts: Mortal | None = None, **settings: Any) -> Any:
        """Kill `app`, and return its result on another host. Sets `files` and `warnings` to those of that host."""
        self.hosts = hosts = hosts or Mortal(add_one, 2)
        hosts.kill_at = {kill_at}
        hosts.settings = hosts.settings | settings
        with new_host(), logged() as self.first_log, suppress(Exception, Killed):
            hosts.run(app)
        self.assertTrue(hosts.is_dead)
        with new_host() as folder, logged() as self.log:
            result = hosts.finish(app)
            self.files = files_in(folder)
            self.warnings = unfaithful(self.log)
        return result

    def kept(self) -> list[str]:
        return sorted(
            path.removeprefix(KEPT)
            for path in self.hosts.checkpoints[max(self.hosts.checkpoints)]
            if path.startswith(KEPT)
        )


class FaithfulTest(ReplayTest):
    def test_apps_that_depend_on_every_round_return_and_write_the_same(self) -> None:
        for kind, result, files in [
            ("early-stopping", {"best": 3, "stopped": 6}, []),
            ("best-model", {"best": 3}, []),
            ("best-model-files", [2, 1, 0, 1, 2, 3], ["best-1.npy", "best-2.npy", "best-3.npy", "losses.json"]),
            ("legacy-results", [12 * at**2 for at in range(1, 7)], ["central.csv", "clients.csv"]),
        ]:
            with new_host() as folder:
                expected = (whole := Mortal(client.app, 3, config(kind=kind))).finish(selective.KINDS[kind])
                expected_files = files_in(folder)
            self.assertEqual(
                (np.round(expected[1], 3).tolist() if files else expected[1], sorted(expected_files)), (result, files)
            )
            for kill_at in (whole.requests * 2 // 3, whole.requests * 5 // 6, whole.requests):
                with self.subTest(kind, kill_at=kill_at):
                    got = self.fail_over(selective.KINDS[kind], kill_at, Mortal(client.app, 3, config(kind=kind)))
                    self.assertEqual(
                        (server.summary(*got), self.files, self.warnings),
                        (server.summary(*expected), expected_files, ""),
                    )

    def test_a_replay_needs_no_clients_and_sees_the_former_nodes(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            def evaluate(server_round: int, arrays: ArrayRecord) -> None:
                seen.append((len(list(grid.get_node_ids())), arrays["0"].numpy()[0]))
                if server_round == 3 and not hosts.clients:
                    raise Killed

            FedAvg().start(grid, small(), 4, evaluate_fn=evaluate)

        seen: list[Any] = []
        (hosts := Mortal(add_one, 2)).finish(app)
        hosts.clients.clear()
        seen.clear()
        with suppress(Killed):
            hosts.run(app)
        self.assertEqual(seen, [(2, 0), (2, 1), (2, 2), (2, 3)])

    def test_an_unseeded_initial_model_is_replaced_by_the_original(self) -> None:
        def app(grid: Grid, _: Context) -> Any:
            FedAvg().start(
                grid,
                ArrayRecord([np.full(2, next(draws))]),
                5,
                evaluate_fn=lambda _, arrays: seen.append(arrays["0"].numpy()[0]),
            )

        draws = iter([10.0, 50.0])
        seen = list[float]()
        self.fail_over(app)
        self.assertEqual((seen[-6:], self.warnings), ([10, 11, 12, 13, 14, 15], ""))

    def test_the_loop_and_the_evaluation_see_each_rounds_state_and_change_it_once(self) -> None:
        class Diary(FedAvg):
            def __init__(self) -> None:
                super().__init__()
                self.events: list[str] = []
                self.latest: dict[str, Any] = {}

            def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                self.events.append(f"trained {server_round}")
                self.latest = {"round": server_round}
                return super().aggregate_train(server_round, replies)

            def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> Any:
                self.events.append(f"tested {server_round}")
                self.scores = np.full(2, server_round)

        def app(grid: Grid, _: Context) -> Any:
            def evaluate(server_round: int, _: ArrayRecord) -> None:
                diary.events.append(f"evaluated {server_round}")
                seen.append((list(diary.events), diary.latest, str(getattr(diary, "scores", None))))

            diary = Diary()
            seen = list[Any]()
            diary.start(grid, small(), 5, evaluate_fn=evaluate)
            return seen

        self.assertEqual((self.fail_over(app), self.warnings), (Mortal(add_one, 2).finish(app), ""))

    def test_globals_and_closures_that_a_skipped_call_changes_are_restored(self) -> None:
        def app(grid: Grid, _: Context) -> Any:
            def count(records: list[RecordDict], _: str) -> MetricRecord:
                nonlocal total
                total += sum(record["arrays"].count_bytes() for record in records)
                SEEN.append(total)
                return MetricRecord()

            total = 0
            SEEN.clear()
            FedAvg(train_metrics_aggr_fn=count).start(grid, small(), 5)
            return total, list(SEEN)

        self.assertEqual((self.fail_over(app), self.warnings), (Mortal(add_one, 2).finish(app), ""))
        self.assertEqual(len(set(SEEN)), 5)

    def test_an_aggregation_of_evaluations_writes_its_files_again(self) -> None:
        class Reports(FedAvg):
            def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> Any:
                with open("report", "a") as file:
                    print(
                        [(reply.metadata.src_node_id, reply.content["metrics"].pop("loss")) for reply in replies],
                        file=file,
                    )

        def app(grid: Grid, _: Context) -> Any:
            Reports().start(grid, model(), 5)
            return Path("report").read_text()

        with new_host():
            expected = Mortal(answer).finish(app)
        self.assertEqual((self.fail_over(app, hosts=Mortal(answer)), self.warnings), (expected, ""))
        self.fail_over(app, hosts=Mortal(answer), replay="fast")
        self.assertRegex(self.warnings, r"rounds 1 to 3 is not faithful: aggregate_evaluate\(\) writes files")

    def test_a_legacy_server_of_the_app_gets_each_rounds_numbers(self) -> None:
        class Damping(flwr.server.Server):
            def fit_round(self, server_round: int, timeout: Any) -> Any:
                result: Any = super().fit_round(server_round, timeout)
                share = sum(one.num_examples for _, one in result[2][0]) / 10
                old, new = (parameters_to_ndarrays(parameters)[0] for parameters in (self.parameters, result[0]))
                return ndarrays_to_parameters([old + share * (new - old)]), *result[1:]

        def app(grid: Grid, context: Context) -> Any:
            own = Damping(
                client_manager=flwr.server.SimpleClientManager(),
                strategy=flwr.server.strategy.FedAvg(**server.legacy_minimum(context)),
            )
            ServerApp(
                server_fn=lambda _: flwr.server.ServerAppComponents(server=own, config=flwr.server.ServerConfig(4))
            )(grid, context)
            return own.parameters.tensors

        hosts = [Mortal(client.app, 3, config(kind="legacy-api")) for _ in range(2)]
        self.assertEqual(self.fail_over(app, 19, hosts[0]), hosts[1].finish(app))
        self.assertRegex(
            self.warnings, r"^rounds 1 to 3 is not faithful: fit_round\(\) in test_flower_replay.py does not[^\n]*$"
        )

    def test_a_legacy_server_of_the_app_gets_each_rounds_sizes_and_failures(self) -> None:
        class Growing(flwr.client.NumPyClient):
            def __init__(self, node: int) -> None:
                self.node = node

            def fit(self, parameters: Any, config: Any) -> Any:
                if (self.node, len(parameters[0])) == (0, 2):
                    raise ValueError("no data")
                return [np.ones(len(parameters[0]) + 1)], 1, {}

        def app(grid: Grid, context: Context) -> list[tuple[int, int]]:
            class Counts(flwr.server.Server):
                def fit_round(self, server_round: int, timeout: Any) -> Any:
                    result: Any = super().fit_round(server_round, timeout)
                    results, failures = result[2]
                    seen.append(
                        (sum(len(data) for _, one in results for data in one.parameters.tensors), len(failures))
                    )
                    return result

            seen: list[tuple[int, int]] = []
            initial = ndarrays_to_parameters([np.ones(1)])
            strategy = flwr.server.strategy.FedAvg(fraction_evaluate=0, initial_parameters=initial)
            own = Counts(client_manager=flwr.server.SimpleClientManager(), strategy=strategy)
            components = flwr.server.ServerAppComponents(server=own, config=flwr.server.ServerConfig(4))
            ServerApp(server_fn=lambda _: components)(grid, context)
            return seen

        growing = ClientApp(client_fn=lambda context: Growing(context.node_config["partition-id"]).to_client())
        self.assertEqual(self.fail_over(app, 9, Mortal(growing, 2)), [(288, 0), (152, 1), (320, 0), (336, 0)])

    def test_a_seeded_generator_continues_if_the_replay_has_repeated_its_draws(self) -> None:
        def app(grid: Grid, _: Context) -> list[float]:
            own = random.Random(7)
            draws = []
            FedAvg().start(grid, small(), 6, evaluate_fn=lambda *_: draws.append(own.random()))
            return draws

        with patch("gc.collect", COLLECT):
            expected = Mortal(add_one, 2).finish(app)
            self.assertEqual(
                (self.fail_over(lambda *given: (COLLECT(), app(*given))[1]), self.warnings), (expected, "")
            )

    def test_asking_a_client_for_the_initial_model_does_not_use_up_seeded_draws(self) -> None:
        def app(grid: Grid, context: Context) -> list[float]:
            random.seed(7)
            draws: list[float] = []
            averaging = flwr.server.strategy.FedAvg(
                evaluate_fn=lambda *_: draws.append(random.random()), **server.legacy_minimum(context)
            )
            ServerApp(
                server_fn=lambda _: flwr.server.ServerAppComponents(
                    strategy=averaging, config=flwr.server.ServerConfig(4)
                )
            )(grid, context)
            return draws

        hosts = [Mortal(client.app, 3, config(kind="legacy-api")) for _ in range(2)]
        self.assertEqual((self.fail_over(app, 19, hosts[0]), self.warnings), (hosts[1].finish(app), ""))

    def test_a_loop_sees_the_messages_and_replies_of_each_stored_round(self) -> None:
        def moody(message: Message, context: Context) -> Message:
            if (context.node_config["partition-id"], message.content["config"]["server-round"]) == (0, 2):
                raise ValueError("no data")
            reply = answer(message, context)
            if arrays := reply.content.array_records.get("arrays"):
                arrays[f"further-{len(arrays)}"] = Array(np.ones(len(arrays), np.float32))
            return reply

        def seen_of(message: Message) -> tuple[Any, ...]:
            route = message.metadata.dst_node_id if not message.metadata.reply_to_message_id else "reply"
            if message.has_error():
                return route, message.error.code, message.error.reason
            content = message.content
            numbers = [dict(record) for record in (*content.metric_records.values(), *content.config_records.values())]
            return route, numbers, [record.count_bytes() for record in content.array_records.values()]

        def app(grid: Grid, _: Context) -> list[Any]:
            def one_step(configure: Callable[..., Any], aggregate: Callable[..., Any], at: int) -> Any:
                messages = configure(at, arrays, ConfigRecord({"lr": 1 / (1 + len(seen))}), grid)
                grid.push_messages(messages[at % 2 :])
                replies = list(grid.pull_messages())
                seen.extend(map(seen_of, (*messages, *replies)))
                seen.append([reply.metadata.src_node_id for reply in replies])
                return aggregate(at, replies)

            averaging = FedAvg()
            arrays = ArrayRecord([np.ones(3)])
            seen: list[Any] = []
            for at in range(1, 6):
                arrays = one_step(averaging.configure_train, averaging.aggregate_train, at)[0]
                one_step(averaging.configure_evaluate, averaging.aggregate_evaluate, at)
            return [*seen, arrays["0"].numpy().tolist()]

        expected = Mortal(moody, 3).finish(app)
        for kill_at in range(1, 15):
            self.assertEqual(self.fail_over(app, kill_at, Mortal(moody, 3)), expected)
            self.assertEqual(self.warnings, "")

    def test_a_loop_sees_the_replies_of_two_strategies_whose_steps_overlap(self) -> None:
        def app(grid: Grid, _: Context, order: tuple[int, int], sends_first: bool) -> list[Any]:
            strategies = [FedAvg(), FedAvg()]
            models = [small(), ArrayRecord([np.ones(2)])]
            losses: list[Any] = []
            for at in range(1, 4):
                made = [one.configure_train(at, models[n], ConfigRecord(), grid) for n, one in enumerate(strategies)]
                ids = [grid.push_messages(messages) for messages in made if sends_first]
                for n in order:
                    replies = list(grid.pull_messages(ids[n]) if sends_first else grid.send_and_receive(made[n]))
                    losses += (reply.content["metrics"]["loss"] for reply in replies)
                    models[n] = strategies[n].aggregate_train(at, replies)[0]
            return [*losses, *(model["0"].numpy().tolist() for model in models)]

        for order, sends_first in itertools.product([(0, 1), (1, 0)], [False, True]):
            self.assert_resumes_anywhere(functools.partial(app, order=order, sends_first=sends_first))

    def test_an_evaluation_that_is_unanswered_at_the_checkpoint_is_sent_again(self) -> None:
        def app(grid: Grid, _: Context) -> list[Any]:
            averaging = FedAvg()
            arrays = small()
            losses: list[Any] = []
            for at in range(1, 5):
                ids = list(grid.push_messages(averaging.configure_evaluate(at, arrays, ConfigRecord(), grid)))
                messages = averaging.configure_train(at, arrays, ConfigRecord(), grid)
                arrays = averaging.aggregate_train(at, grid.send_and_receive(messages))[0]
                for reply in grid.pull_messages(ids):
                    losses.append((ids.index(reply.metadata.reply_to_message_id), reply.content["metrics"]["loss"]))
            return losses

        expected = (hosts := Mortal(answer, 2)).finish(app)
        self.assertEqual(len(expected), 8)
        for kills in itertools.combinations(range(1, hosts.requests), 2):
            self.assertEqual(Mortal(answer, 2, kill_at=kills).finish(app), expected, kills)

    def test_a_loop_may_aggregate_an_evaluation_after_the_training_that_ran_beside_it(self) -> None:
        def app(grid: Grid, _: Context) -> list[Any]:
            averaging = FedAvg()
            arrays = small()
            losses = []
            for at in range(1, 4):
                training = averaging.configure_train(at, arrays, ConfigRecord(), grid)
                evaluated = grid.send_and_receive(averaging.configure_evaluate(at, arrays, ConfigRecord(), grid))
                arrays = averaging.aggregate_train(at, grid.send_and_receive(training))[0]
                losses.append(averaging.aggregate_evaluate(at, evaluated))
            return losses

        self.assert_resumes_anywhere(app)

    def test_a_loop_may_measure_copy_and_print_the_arrays_of_replies(self) -> None:
        def app(grid: Grid, _: Context) -> int:
            averaging = FedAvg()
            total_bytes = 0
            for at in range(1, 7):
                replies = list(grid.send_and_receive(averaging.configure_train(at, small(), ConfigRecord(), grid)))
                for reply in replies:
                    reply.content["arrays"] = copied = ArrayRecord(dict(reply.content.array_records["arrays"]))
                    total_bytes += copied.count_bytes() + sum(len(array.data) for array in copied.values())
                    log(logging.DEBUG, f"{reply.content}")
                averaging.aggregate_train(at, replies)
            return total_bytes

        self.assertEqual((self.fail_over(app, 8), self.warnings), (Mortal(add_one, 2).finish(app), ""))

    def test_a_wrapper_that_reads_values_keeps_its_state_wherever_that_is(self) -> None:
        class Layer(Plain):
            """Adds up the replies' values in an attribute, and passes each to `on_value`."""

            def __init__(self, grid: Grid, on_value: Callable[[float], None]) -> None:
                self.grid = grid
                self.on_value = on_value
                self.total = 0.0
                self.idle_calls = 0

            def get_node_ids(self) -> Iterable[int]:
                return self.grid.get_node_ids()

            def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
                self.idle_calls += not (messages := list(messages))
                return self.grid.push_messages(messages)

            def pull_messages(self, *ids: Any, **_: Any) -> Iterable[Message]:
                replies = list(self.grid.pull_messages(*ids))
                for record in (record for reply in replies for record in reply.content.array_records.values()):
                    self.total += float(record["0"].numpy()[0])
                    self.on_value(float(record["0"].numpy()[0]))
                return replies

            def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Any:
                return self.pull_messages(self.push_messages(messages))

        def app(grid: Grid, _: Context, has_loop: bool) -> tuple[Any, ...]:
            def add(value: float) -> None:
                nonlocal total
                total += value

            total = 0.0
            SEEN.clear()
            outer = Layer(inner := Layer(grid, add), lambda value: SEEN.append(round(100 * value)))
            averaging = FedAvg()
            arrays = small()
            if has_loop:
                for at in range(1, 4):
                    replies = outer.send_and_receive(averaging.configure_train(at, arrays, ConfigRecord(), grid))
                    arrays = averaging.aggregate_train(at, replies)[0]
            else:
                averaging.start(outer, arrays, 3)
            return total, inner.total, outer.total, outer.idle_calls, list(SEEN)

        for has_loop in (False, True):
            self.assert_resumes_anywhere(functools.partial(app, has_loop=has_loop))

    def test_a_legacy_workflow_keeps_what_it_has_made_of_the_replies(self) -> None:
        def count_replies_of(workflow: Any, grid: Grid, context: Context) -> int:
            watched = Mock(wraps=grid)
            workflow(watched, context)
            return sum(len(call.args[0]) for call in watched.send_and_receive.call_args_list)

        class Fit:
            replies = 0

            def __call__(self, grid: Grid, context: Context) -> None:
                count = sum(count_replies_of(default_fit_workflow, grid, context) for _ in range(2))
                self.replies += count
                arrays = context.state.array_records["parameters"]
                for name, array in list(arrays.items()):
                    scaled = np.load(io.BytesIO(array.data)) / (1 + count)
                    arrays[name] = Array(array.dtype, array.shape, array.stype, Array(scaled).data)

        def app(grid: Grid, context: Context) -> tuple[Any, ...]:
            def evaluate(*arguments: Any) -> None:
                evaluated.append(count_replies_of(default_evaluate_workflow, *arguments))

            evaluated: list[int] = []
            strategy = flwr.server.strategy.FedAvg(
                on_fit_config_fn=lambda _: {"replies": fit.replies}, **server.legacy_minimum(context)
            )
            legacy = flwr.server.LegacyContext(context, flwr.server.ServerConfig(3), strategy)
            DefaultWorkflow(fit := Fit(), evaluate)(grid, legacy)
            return fit.replies, evaluated, [array.data for array in legacy.state.array_records["parameters"].values()]

        expected = (hosts := Mortal(client.app, 3, config(kind="legacy-api"))).finish(app)
        self.assertEqual(expected[:2], (18, [3, 3, 3]))
        for kill_at in range(1, hosts.requests):
            self.assertEqual(Mortal(client.app, 3, config(kind="legacy-api"), [kill_at]).finish(app), expected, kill_at)

    def test_a_legacy_workflow_need_not_cope_without_clients(self) -> None:
        class Secure(SecAggPlusWorkflow):
            failed_setups: int

            def setup_stage(self, grid: Grid, context: Any, state: Any) -> bool:
                is_set_up = super().setup_stage(grid, context, state)
                self.failed_setups += not is_set_up
                self.first_node = min(state.active_node_ids)
                return is_set_up

        def evaluate(_: Grid, context: Any) -> None:
            at = context.state["config"]["current_round"]
            model = ndarrays_to_parameters([np.zeros(2)])
            chosen = context.strategy.configure_evaluate(at, model, context.client_manager)
            loss, _ = context.strategy.aggregate_evaluate(at, [], [])
            context.history.add_metrics_distributed(at, {"share": 1 / len(chosen), "has_loss": loss is not None})
            if at == 2 and len(chosen) == 3:
                raise LookupError("early stop")

        def app(grid: Grid, context: Context) -> list[Any]:
            outcomes = []
            for rounds in (3, 1):
                strategy = flwr.server.strategy.FedAvg(**server.legacy_minimum(context))
                legacy = flwr.server.LegacyContext(context, flwr.server.ServerConfig(rounds), strategy)
                (secure := Secure(3, 2)).failed_setups = 0
                with suppress(LookupError):
                    DefaultWorkflow(secure, evaluate)(grid, legacy)
                outcomes.append((secure.failed_setups, secure.first_node, legacy.history.metrics_distributed))
            return outcomes

        hosts = Mortal(client.app, 3, config(kind="secagg-plus"))
        expected = hosts.finish(app)
        self.assertEqual([len(metrics["share"]) for *_, metrics in expected], [2, 1])
        with logged() as text:
            self.assertEqual(hosts.finish(app), expected)
        self.assertNotIn("did not do before", text.getvalue())

    def test_the_round_of_a_legacy_workflow_that_raises_is_stored_only_if_the_app_goes_on(self) -> None:
        def app(grid: Grid, context: Context, failing_round: int = 2, caught: Any = ()) -> None:
            def fit(grid: Grid, context: Any) -> None:
                default_fit_workflow(grid, context)
                if context.state["config"]["current_round"] == failing_round:
                    raise ConnectionError("no tracking server")

            strategy = flwr.server.strategy.FedAvg(**server.legacy_minimum(context))
            with suppress(caught):
                DefaultWorkflow(fit)(grid, flwr.server.LegacyContext(context, flwr.server.ServerConfig(3), strategy))

        hosts = Mortal(client.app, 3, config(kind="legacy-api"))
        self.assertRaises(ConnectionError, hosts.finish, app)
        self.assertEqual(list(hosts.checkpoints), [1])
        hosts.finish(functools.partial(app, failing_round=3, caught=ConnectionError))
        self.assertEqual(list(hosts.checkpoints), [1, 2, 3])

    def test_the_round_in_which_a_legacy_workflow_exits_with_success_is_stored(self) -> None:
        def fit(grid: Grid, context: Any) -> None:
            default_fit_workflow(grid, context)
            raise SystemExit(0)

        def app(grid: Grid, context: Context) -> None:
            DefaultWorkflow(fit)(grid, flwr.server.LegacyContext(context, flwr.server.ServerConfig(3)))

        hosts = Mortal(client.app, 3, config(kind="legacy-api"))
        self.assertRaises(SystemExit, hosts.finish, app)
        self.assertEqual(list(hosts.checkpoints), [1])

    def test_a_legacy_workflow_writes_the_same_files_again(self) -> None:
        class Saves:
            best_round = 0

            def __call__(self, grid: Grid, context: Any) -> None:
                default_fit_workflow(grid, context)
                at = context.state["config"]["current_round"]
                arrays = context.state.array_records["parameters"]
                if at > self.best_round:
                    self.best_round = at
                    Path(f"{at}.npy").write_bytes(arrays["0"].data)
                arrays["0"].data = Array(np.load(io.BytesIO(arrays["0"].data)) / 2).data

        def app(grid: Grid, context: Context) -> dict[str, bytes]:
            strategy = flwr.server.strategy.FedAvg(**server.legacy_minimum(context))
            DefaultWorkflow(Saves())(grid, flwr.server.LegacyContext(context, flwr.server.ServerConfig(5), strategy))
            return {file.name: file.read_bytes() for file in Path().iterdir()}

        hosts = [Mortal(client.app, 3, config(kind="legacy-api")) for _ in range(2)]
        with new_host():
            expected = hosts[0].finish(app)
        self.assertEqual((self.fail_over(app, 11, hosts[1]), len(expected)), (expected, 5))

    def test_a_strategy_gets_the_replies_in_the_order_that_the_loop_has_chosen(self) -> None:
        class First(FedAvg):
            def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                return super().aggregate_train(server_round, list(replies)[:1])

        def app(grid: Grid, _: Context, reverses: bool) -> Any:
            first = First()
            messages = first.configure_train(1, small(), ConfigRecord(), grid)
            ids = {
                one.metadata.dst_node_id: key for key, one in zip(grid.push_messages(messages), messages, strict=True)
            }
            replies = [reply for node in (1002, 1001, 1003) for reply in grid.pull_messages([ids[node]])]
            return first.aggregate_train(1, replies[::-1] if reverses else replies)[1]["loss"]

        losses = [Mortal(answer, 3).finish(functools.partial(app, reverses=reverses)) for reverses in (False, True)]
        self.assertEqual(losses, [1, 3])

    def test_a_wrapper_of_the_legacy_api_keeps_its_state(self) -> None:
        class Meter:
            def __init__(self, grid: Grid) -> None:
                self.grid = grid
                self.run = grid.run
                self.get_node_ids = grid.get_node_ids
                self.groups: set[tuple[str, str]] = set()

            def send_and_receive(self, messages: list[Message], **_: Any) -> Any:
                self.groups.update((one.metadata.message_type, one.metadata.group_id) for one in messages)
                return self.grid.send_and_receive(messages)

        def app(grid: Grid, context: Context) -> Any:
            strategy = flwr.server.strategy.FedAvg(**server.legacy_minimum(context))
            components = flwr.server.ServerAppComponents(strategy=strategy, config=flwr.server.ServerConfig(4))
            meter: Any = Meter(grid)
            ServerApp(server_fn=lambda _: components)(meter, context)
            return meter.groups

        hosts = [Mortal(client.app, 3, config(kind="legacy-api")) for _ in range(2)]
        self.assertEqual(self.fail_over(app, 19, hosts[0]), hosts[1].finish(app))

    def test_a_wrapper_of_the_grid_keeps_its_attributes(self) -> None:
        class Budget:
            def __init__(self, grid: Grid) -> None:
                self.grid = grid
                self.get_node_ids = grid.get_node_ids
                self.push_messages = grid.push_messages
                self.replies = 0

            def pull_messages(self, ids: Iterable[str]) -> list[Message]:
                replies = list(self.grid.pull_messages(ids))
                self.replies += len(replies)
                return replies

        def app(grid: Grid, _: Context) -> tuple[list[int], int]:
            budget: Any = Budget(grid)
            result = FedAvg().start(budget, small(), 20, should_stop=lambda *_: budget.replies >= 24)
            return list(result.train_metrics_clientapp), budget.replies

        for kill_at in range(AFTER_ROUND_4 - 2, AFTER_ROUND_4 + 1):
            hosts = Mortal(with_long_config, 2)
            self.assertEqual(self.fail_over(app, kill_at, hosts), ([1, 2, 3, 4, 5, 6], 24))

    def test_should_stop_cannot_change_where_the_stored_rounds_have_ended(self) -> None:
        def app(grid: Grid, _: Context) -> list[int]:
            # The first server ends the first fit after round 2. A later one wants to end only the second, at once.
            is_first = not self.hosts.checkpoints
            first = FedAvg().start(grid, small(), 9, should_stop=lambda at, _: is_first and at == 2)
            second = FedAvg().start(grid, first.arrays, 9, should_stop=lambda *_: not is_first)
            return [len(result.train_metrics_clientapp) for result in (first, second)]

        self.assertEqual(self.fail_over(app), [2, 2])

    def test_slow_work_between_two_steps_of_a_round_is_not_taken_for_polling(self) -> None:
        def app(grid: Grid, _: Context) -> int:
            averaging = FedAvg()
            for at in range(1, 7):
                averaging.aggregate_train(
                    at, grid.send_and_receive(averaging.configure_train(at, small(), ConfigRecord(), grid))
                )
                averaging.aggregate_evaluate(
                    at, grid.send_and_receive(averaging.configure_evaluate(at, small(), ConfigRecord(), grid))
                )
            return at

        with patch("checkpoint_store.flower.replay.monotonic", itertools.count(step=3600).__next__):
            self.assertEqual(self.fail_over(app), 6)

    def test_the_apps_own_log_is_not_muted(self) -> None:
        self.fail_over(
            lambda grid, _: FedAvg().start(
                grid, small(), 5, evaluate_fn=lambda at, _: log(logging.INFO, "own line %s", at)
            )
        )
        self.assertEqual(
            (re.findall(r"own line (\d)", self.log.getvalue()), re.findall(r"ROUND (\d)", self.log.getvalue())),
            (list("012345"), ["5"]),
        )


class WarningTest(ReplayTest):
    def test_an_app_whose_replies_are_not_recorded_is_warned_before_and_at_the_replay(self) -> None:
        (hosts := Mortal(with_long_config, 2)).accepted = [unrecorded("count_replies")]
        self.fail_over(count_replies, 8, hosts)
        self.assertRegex(self.first_log.getvalue(), r"After a failover, the job would stop: count_replies")
        self.assertRegex(
            self.warnings,
            r"^rounds 1 to 4 is not faithful: count_replies\(\) in test_flower_replay.py .* result in an attribute$",
        )

    def test_a_wrapper_of_the_grid(self) -> None:
        class Meter:
            def __init__(self, grid: Grid) -> None:
                self.grid = grid
                self.get_node_ids = grid.get_node_ids
                self.push_messages = grid.push_messages
                self.pull_messages = grid.pull_messages

            def send_and_receive(self, messages: Iterable[Message], timeout: Any = None) -> Any:
                return self.grid.send_and_receive(messages)

        def only_for_sending(grid: Any, _: Context) -> None:
            averaging = FedAvg()
            meter = Meter(grid)
            for at in range(1, 8):
                averaging.aggregate_train(
                    at, meter.send_and_receive(averaging.configure_train(at, small(), ConfigRecord(), grid))
                )

        for app in (lambda grid, _: watch_models(Meter(grid)), only_for_sending):  # type: ignore[arg-type]
            self.fail_over(app, hosts=Mortal(with_long_config, 2))
            self.assertRegex(
                self.warnings, r"^rounds 1 to \d is not faithful: send_and_receive\(\) in test_flower_replay.py[^\n]*$"
            )

    def test_a_loop_that_waits_for_replies_in_a_replay_fails_instead_of_hanging(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            averaging = FedAvg()
            for at in range(1, 8):
                ids = list(grid.push_messages(averaging.configure_train(at, small(), ConfigRecord(), grid)))
                pulls = (list(grid.pull_messages(ids)) for _ in range(1000))
                averaging.aggregate_train(at, next(replies for replies in pulls if len(replies) == 2))

        (hosts := Mortal(with_long_config, 2)).accepted = [unrecorded("app")]
        with (
            patch("checkpoint_store.flower.replay.monotonic", itertools.count().__next__),
            self.assertRaisesRegex(Refused, "waits for replies in round 1, .* as many replies as"),
        ):
            self.fail_over(app, 6, hosts)

    def test_any_use_of_the_messages_or_replies_is_noticed(self) -> None:
        clean = (
            "def start(self):\n m = self.configure_train(1)\n r: list = list(grid.send_and_receive(messages=m))\n"
            " self.aggregate_train(1, r)\n "
        )
        with new_host() as folder:
            for at, use in enumerate(
                ["pass", "print(len(r))", "if m: pass", "self.last = r", "n = r; meter(n)", "return r[0]"]
            ):
                (file := folder / f"{at}.py").write_text(clean + use)
                self.assertEqual(loops.relay_at(str(file), 2) is None, use != "pass", use)

    def test_files_that_a_skipped_call_writes_are_named(self) -> None:
        def writing(write: Callable[[int, Any], Any]) -> App:
            class Writes(FedAvg):
                def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                    write(server_round, self.file)
                    return super().aggregate_train(server_round, replies)

                file: Any

            def app(grid: Grid, _: Context) -> None:
                with open("open.csv", "w") as (writes := Writes()).file:
                    writes.start(grid, small(), 5)

            return app

        for write, files in [
            (
                lambda at, _: at > 1 and Path(f"model-{at}").write_text("1"),
                r"rounds 2 to 4 .*/model-2, \S*/model-3, \S*/model-4$",
            ),
            (lambda at, file: file.write("row"), r"rounds 1 to 4 .*/open.csv$"),
            (
                lambda at, _: (
                    Path("plain").write_text("1"),
                    safetensors.numpy.save_file({"a": np.zeros(500)}, "native"),
                ),
                r"rounds 1 to 4 .*/plain, .*/native",
            ),
        ]:
            self.fail_over(writing(write))
            self.assertRegex(self.warnings, files)
            self.assertIn("aggregate_train() writes files", self.warnings)

    def test_files_of_compiled_code_outside_the_working_directory(self) -> None:
        with (
            new_host() as app,
            new_host() as elsewhere,
            new_host() as folder,
            patch.object(effects, "searched_folders", [os.curdir, str(app)]),
        ):
            for place, name in [(app, f"{app}/native"), (elsewhere, effects.UNKNOWN_FILE)]:
                with effects.watching_files() as files:
                    Path("plain").write_text("1")
                    safetensors.numpy.save_file({"a": np.zeros(10_000)}, place / "native")
                self.assertEqual(files, [f"{folder}/plain", name])

    def test_a_file_of_the_previous_call_is_not_attributed_to_the_next(self) -> None:
        with new_host(), open(os.devnull, "wb", buffering=0) as output:
            with effects.watching_files():
                Path("results").write_bytes(bytes(1000))
                # As if the clock of files had not ticked between the calls.
                os.utime("results", (1 << 32, 1 << 32))
            with effects.watching_files() as files:
                output.write(bytes(2000))
        self.assertEqual(files, [])

    def test_the_runtimes_own_list_of_outputs_is_not_attributed_to_the_app(self) -> None:
        with new_host() as folder:
            Path("results").touch()
            main._list_outputs(folder, folder / "job.outputs")
            with effects.watching_files() as files:
                Path("results").write_text("1")
            self.assertEqual((files, Path("job.outputs").read_text()), ([f"{folder}/results"], "results\n"))

    def test_an_append_that_is_repeated_on_the_same_host(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            def evaluate(server_round: int, _: ArrayRecord) -> None:
                for name in ("kept.csv", "emptied.csv"):
                    with open(name, "a") as file:
                        print(server_round, file=file)
                Path("rewritten").write_text(
                    Path("rewritten").read_text() + "row" if os.path.exists("rewritten") else "row"
                )

            Path("emptied.csv").write_text("round\n")
            Path("settings").write_text(Path("settings").read_text() if os.path.exists("settings") else "1")
            FedAvg().start(grid, small(), 5, evaluate_fn=evaluate)

        with new_host(), logged() as text:
            Mortal(add_one, 2, kill_at=[AFTER_ROUND_4]).finish(app)
        self.assertEqual(
            re.findall(r"rounds 1 to 4 is not faithful: the app adds to \S*/(\S+),", unfaithful(text)),
            ["kept.csv", "rewritten"],
        )

    def test_an_append_that_is_repeated_after_the_replay(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            def evaluate(server_round: int, _: ArrayRecord) -> None:
                if name := {4: "doubled.csv", 5: "of-another-run.csv"}.get(server_round):
                    with open(name, "a") as file:
                        print(server_round, file=file)

            FedAvg().start(grid, small(), 5, evaluate_fn=evaluate)

        with new_host(), logged() as text:
            Path("of-another-run.csv").write_text("5\n")
            Mortal(add_one, 2, kill_at=[AFTER_ROUND_4 + 1]).finish(app)
            self.assertEqual(Path("doubled.csv").read_text(), "4\n4\n")
        self.assertRegex(unfaithful(text), r"^round 4 is not faithful: the app adds to \S*/doubled.csv,[^\n]*$")

    def test_an_evaluation_with_other_results_returns_the_recorded_ones(self) -> None:
        def app(grid: Grid, _: Context) -> Any:
            host = next(hosts)
            metrics = FedAvg().start(
                grid,
                small(),
                5,
                evaluate_fn=lambda at, _: MetricRecord({"same": 1 + host / 1e9, "loss": host * (at > 1)}),
            )
            return [record["loss"] for record in metrics.evaluate_metrics_serverapp.values()]

        hosts = iter([1, 2])
        self.assertEqual(self.fail_over(app), [0, 0, 1, 1, 2, 2])
        self.assertRegex(
            self.warnings, r"^round 2 is not faithful: the app's evaluation .* concerns 'loss'\nrounds 2 to 3 is not"
        )

    def test_a_loop_that_computes_another_model_or_asks_the_clients(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            averaging = FedAvg()
            arrays = small()
            host = next(hosts)
            for at in range(1, 6):
                average: Any = averaging.aggregate_train(
                    at, grid.send_and_receive(averaging.configure_train(at, arrays, ConfigRecord(), grid))
                )[0]
                arrays = ArrayRecord([average["0"].numpy() + host])
                grid.send_and_receive([Message(RecordDict({"arrays": arrays}), 1001, "query")])

        hosts = iter([1, 2])
        (accepting := Mortal(add_one, 2)).accepted = [fidelity.OTHER_MODEL]
        self.fail_over(app, hosts=accepting)
        self.assertIn("rounds 2 to 4 is not faithful: the app's loop computes another model", self.warnings)
        self.assertIn("rounds 1 to 3 is not faithful: the app sends messages of its own", self.warnings)

    def test_a_seeded_generator_that_is_reseeded(self) -> None:
        class Noisy(FedAvg):
            def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
                np.random.normal()
                return super().aggregate_train(server_round, replies)

        def app(grid: Grid, _: Context) -> None:
            np.random.seed(0)
            Noisy().start(grid, small(), 5)

        self.fail_over(app)
        self.assertIn("rounds 1 to 4 is not faithful: the app has drawn from a seeded random generator", self.warnings)

    def test_rounds_are_described_briefly(self) -> None:
        described = [fidelity.describe_rounds(rounds) for rounds in ([], [2], [3, 1, 2, 7], range(1, 100, 2))]
        self.assertEqual(described, ["", "round 2", "rounds 1 to 3, 7", "rounds 1, 3, 5, ..., 95, 97, 99"])


class BudgetTest(ReplayTest):
    def test_beyond_the_budget_the_oldest_rounds_are_dropped_and_named(self) -> None:
        seen = self.fail_over(watch_models, replay_budget_bytes=ROUND_BYTES * 3 // 2)
        self.assertEqual(seen, [(3, 3), (4, 4), (5, 5), (6, 6)])
        self.assertRegex(self.first_log.getvalue(), "because --replay-budget is too small. A replay of round 1 would")
        self.assertRegex(
            self.warnings, "^rounds 1 to 2 is not faithful: their models were not kept.* raise --replay-budget"
        )
        self.assertEqual(self.kept(), ["5.model.safetensors", "5.state.safetensors"])

    def test_the_kept_rounds_give_way_to_a_filling_disk(self) -> None:
        (hosts := Mortal(add_one, 2)).room_bytes = 0
        self.fail_over(watch_models, hosts=hosts)
        self.assertIn("the disks have too little free space", self.first_log.getvalue())
        self.assertEqual(self.kept(), [])

    def test_the_last_round_of_a_fit_is_dropped_last_and_never_if_it_continues(self) -> None:
        def two_fits(grid: Grid, _: Context) -> Any:
            return [FedAvg().start(grid, small(), rounds).arrays["0"].numpy()[0] for rounds in (2, 4)]

        def alternating(grid: Grid, _: Context) -> Any:
            strategies = [FedAdam(), FedAdam(eta=0.5)]
            models = [small(), small()]
            for at in range(1, 5):
                for index, one in enumerate(strategies):
                    models[index] = (
                        one.aggregate_train(
                            at, grid.send_and_receive(one.configure_train(at, models[index], ConfigRecord(), grid))
                        )[0]
                        or small()
                    )
            return [arrays["0"].numpy()[0] for arrays in models]

        self.assertEqual(self.fail_over(two_fits, 15, replay_budget_bytes=ROUND_BYTES), [2, 4])
        (accepting := Mortal(add_one, 2)).accepted = [fidelity.NEEDS_ROUNDS.format(option="--replay-budget")]
        self.assertEqual(
            self.fail_over(alternating, 10, accepting, replay_budget_bytes=0), Mortal(add_one, 2).finish(alternating)
        )

    def test_earlier_states_of_flowers_optimizers_are_kept_only_if_the_app_mentions_them(self) -> None:
        for is_mentioned, size in [(False, 1), (True, 3)]:
            with patch.object(effects, "is_mentioned", Mock(return_value=is_mentioned)):
                self.fail_over(lambda grid, _: FedAdam().start(grid, ArrayRecord([np.zeros(10_000)]), 5))
            files = self.hosts.checkpoints[5]
            self.assertEqual(
                sum(len(file) for path, file in files.items() if path.startswith(f"{KEPT}3.")) // 80_000, size
            )
        self.assertEqual([effects.is_mentioned(name) for name in ("ROUND_BYTES", "ROUND_" + "BYTE")], [True, False])

    def test_a_fast_replay_has_the_models_but_evaluates_nothing(self) -> None:
        self.assertEqual(self.fail_over(watch_models, replay="fast"), [(4, 4), (5, 5), (6, 6)])
        self.assertRegex(self.warnings, "^rounds 0 to 3 is not faithful: the replay is fast.* --replay faithful")
        self.assertEqual(
            self.fail_over(selective.best_model, 10, Mortal(client.app, 3, config(kind="best-model")), replay="fast")[
                1
            ],
            {"best": 3},
        )


class MemoryTest(BorrowingTest):
    def test_a_replay_takes_no_more_memory_than_a_round(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            def evaluate(server_round: int, arrays: ArrayRecord) -> None:
                # A list would get its stored items back after the replay.
                logging.getLogger("peaks").info(tracemalloc.get_traced_memory()[1])
                tracemalloc.reset_peak()

            FedAvg(fraction_evaluate=0).start(grid, large_model(), 6, evaluate_fn=evaluate)

        hosts = Loopback(add_one, 2, {}, self.folder)
        logs = self.enterContext(self.assertLogs("peaks"))
        self.enterContext(patch("gc.collect", COLLECT))
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(2):
            COLLECT()
            hosts.run(app)
        peaks = [record.msg for record in logs.records]
        self.assertLessEqual(max(peaks[8:]), min(peaks[2:7]), [peak / MODEL_BYTES for peak in peaks])


class ReplicatedTest(ReplayTest, DaemonTest):
    def test_it_is_faithful_within_its_budget_and_says_so_beyond(self) -> None:
        self.addCleanup(replicated._jobs.clear)
        expected = watch_models(Plain())
        for budget, seen in [(10 * ROUND_BYTES, expected), (0, expected[4:])]:

            def make(budget: int = budget) -> Replicated:
                return Replicated(FedAvg(), f"{self.job}-{budget}", self.proxy.url, replay_budget_bytes=budget)

            with suppress(Killed):
                watch_models(Plain(kill_at=9), make=make)
            with logged() as text:
                self.assertEqual(watch_models(Plain(), make=make), seen)
            self.assertEqual(
                bool(re.search("rounds 1 to 3 is not faithful: .* raise replay_budget_bytes", text.getvalue())),
                not budget,
            )

    def test_it_stops_for_a_harmful_cause_unless_that_is_accepted(self) -> None:
        def app(grid: Grid, **options: Any) -> None:
            models: list[ArrayRecord] = []
            wrapped = Replicated(FedAvg(), self.job, self.proxy.url, replay_budget_bytes=0, **options)
            wrapped.start(grid, small(), 6, evaluate_fn=lambda _, arrays: models.append(arrays))

        self.addCleanup(replicated._jobs.clear)
        self.assertRaises(Killed, app, Plain(kill_at=9))
        self.assertRaisesRegex(Unfaithful, "not kept.* pass accept_unfaithful=True$", app, Plain())
        app(Plain(), accept_unfaithful=True)
        self.assertEqual(self.cluster.rounds(self.job)[0], 6)


class FinishedTest(FlowerTest):
    def extend(self, app: Callable[[Grid, int], Any]) -> Any:
        """Run three rounds, free the kept ones as the daemon does, and return the result of five."""
        hosts = Mortal(answer)
        hosts.finish(lambda grid, _: app(grid, 3))
        newest = hosts.checkpoints[max(hosts.checkpoints)]
        needed = json.loads(bytes(newest["run.json"]))["needed_files"]
        for path in [path for path in newest if path.startswith(KEPT) and path not in needed]:
            del newest[path]
        return hosts.finish(lambda grid, _: app(grid, 5))

    def test_strategies_that_take_turns_continue_from_their_own_models(self) -> None:
        def app(grid: Grid, rounds: int) -> Any:
            strategies = [FedAvg(), FedAdam()]
            models = [small(), ArrayRecord([np.ones(2)])]
            for turn in [0, 1] * rounds:
                models[turn] = strategies[turn].start(grid, models[turn], 2).arrays
            return [each["0"].numpy().tolist() for each in models]

        self.assertEqual(self.extend(app), Mortal(answer).finish(lambda grid, _: app(grid, 5)))

    def test_a_loop_that_needs_the_freed_rounds_is_refused(self) -> None:
        def app(grid: Grid, rounds: int) -> None:
            averaging = FedAvg()
            smoothed = np.zeros(2)
            for at in range(1, rounds + 1):
                messages = averaging.configure_train(at, ArrayRecord([smoothed]), ConfigRecord(), grid)
                average, _ = averaging.aggregate_train(at, grid.send_and_receive(messages))
                smoothed = (smoothed + average["0"].numpy()) / 2

        self.assertRaisesRegex(Unfaithful, "freed when the job finished", self.extend, app)


class ProcessTest(unittest.TestCase):
    def test_another_host_returns_and_writes_the_same(self) -> None:
        self.assertEqual(try_kind("best-model-files"), "resumed after round 4, same bits, 4 identical files")

    def test_a_long_history_survives_a_restore_from_a_backup_and_is_not_downloaded(self) -> None:
        run_config = f"kind='long' nodes=1 hold='hold' hold-call={selective.LONG_ROUNDS}"
        with Hosts(1, run_config=run_config) as hosts:
            hosts.wait_for(f"call {selective.LONG_ROUNDS}")
            # The oldest checkpoint is the base of the others.
            self.assertEqual(len(hosts.rounds("kinds")), 3)
            hosts.command(1, "get", "--job", "kinds", "model")
            self.assertEqual(
                sorted(os.listdir(hosts.folder / "model")),
                ["metrics.csv", "model.safetensors", "results-0.jsonl", "run.json", "state.safetensors"],
            )
            hosts.command(1, "backup", "copy")
            with Hosts(1, run_config=run_config, start=False) as other:
                other.hold.unlink()
                other.start(1)
                other.command(1, "restore", str(hosts.folder / "copy"))
                # The restored rounds are cut into other chunks, but still belong to the same job.
                for command in ("restore", "backup"):
                    other.command(1, command, str(hosts.folder / "copy"))
                other.command(1, "rollback", "--job", "kinds", str(selective.LONG_ROUNDS - 2))
                other.command(1, "resume", "--job", "kinds")
                other.kill(1)
                other.start(1, options=other.options)
                self.assertEqual(other.outcome(), uninterrupted(kind="long", nodes=1))
                self.assertIn(f"resumes after round {selective.LONG_ROUNDS - 2}", other.log())
                self.assertNotIn("not faithful", other.log())

    def test_a_finished_job_frees_its_earlier_rounds_on_every_host_and_can_still_resume(self) -> None:
        def held_models(node: int) -> int:
            return int(json.loads(hosts.command(node, "ls", "--json"))[0]["held_bytes"] // 1e6)

        def model(folder: str) -> bytes:
            hosts.command(2, "get", "--job", "sites", folder)
            return (hosts.folder / folder / "model.safetensors").read_bytes()

        run_config = "nodes=2 size=250000 rounds=30 faults='shape' first-faulty-round=30"
        with Hosts(2, app=SITES_APP, run_config=run_config) as hosts:
            hosts.wait_for("giving up")
            wait_until(lambda: held_models(1) == 30, "the failed job to hold all models")
            hosts.command(1, "pin", "--job", "sites", "28")
            hosts.command(1, "retain", "--job", "sites", "--last", "1")
            hosts.command(1, "backup", "copy")

            (hosts.work / "repaired").touch()
            hosts.command(1, "resume", "--job", "sites")
            wait_until(lambda: held_models(1) == held_models(2) == 2, "the finished job to hold two models")
            wait_until(lambda: hosts.rounds("sites") == [30, 28], "the base to be dropped")
            hosts.command(1, "backup", "copy")

            before = model("before")
            hosts.command(1, "rollback", "--job", "sites", "28")
            hosts.wait_for("job sites has finished", count=2)
            self.assertEqual(model("after"), before)
            self.assertRegex(hosts.log(), "rounds 1 to 27 is not faithful: .* frees them when it finishes")


if __name__ == "__main__":
    unittest.main()
