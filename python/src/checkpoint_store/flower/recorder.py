"""Checkpoints an unmodified ServerApp by intercepting the public methods of its strategies.

A checkpoint is written when a round has been aggregated, before any client sees the result. In the app's own legacy
workflow, it waits until that returns.

After a failover, the app starts again from its first line, and the stored rounds are *replayed*. The `configure_*` and
`aggregate_*` methods are *skipped*: the former return no messages, unless the app looks at them, and the latter
return what they did before. The state that they changed is restored. The app's own loop and its evaluation run again,
with each round's own model.

A *fit* is one call of a strategy's `start()`, or one run of Flower's legacy API.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import json
import operator
import random
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType, SimpleNamespace
from typing import Any, TypeVar

from flwr.app import ArrayRecord, Context, Message
from flwr.common import Parameters
from flwr.server.strategy import Strategy as LegacyStrategy

from ..errors import Refused, StoreError
from . import compat, effects, fidelity, loops, metrics, workflows, wrappers
from .calls import Call, Fit, checksum_of, copy_of, receiver_of, sort_replies
from .checkpoints import FORMAT, OPTIMIZER, RUN, STATE, Checkpoints, Key, Storage
from .empty_rounds import EmptyRounds, Errors, main_error
from .exchanges import Exchanges, Step, Ticket
from .fidelity import Fidelity
from .fidelity import log as log
from .packing import MODEL, Files, Json
from .rebuilt import Rebuilt
from .replay import Options, Replay
from .replies import SortedClients, describe_replies, replay_workflow, stand_ins
from .state import (
    OPTIMIZER_ATTRIBUTES,
    Generators,
    StatePacker,
    Tracker,
    is_app_code,
    pack_error,
    unpack_error,
)

_T = TypeVar("_T")

METHODS = frozenset(
    [
        "start",
        "initialize_parameters",
        "evaluate",
        "configure_train",
        "configure_fit",
        "configure_evaluate",
        "aggregate_train",
        "aggregate_fit",
        "aggregate_evaluate",
    ]
)
# The entries of `Context.state` in which Flower's legacy workflows keep the model and the round number. They
# are not saved with the rest of that state, because the replay rebuilds them.
_WORKFLOW_RECORDS = ("parameters", "config")
# A failover repeats the rounds that one call of the app's legacy workflow has trained, up to this many.
_MAX_WORKFLOW_ROUNDS = 4
_WORKFLOW = "a workflow's __call__"
_UNCONFIGURED = (
    "the app aggregates a round that it has not configured; "
    "call a second strategy from the first one's aggregate_train(), or use restore() and save()"
)
_PARALLEL_THREADS = (
    "the app runs strategies in parallel threads, whose rounds cannot be told apart in a checkpoint. "
    "Run them one after the other, or as separate jobs"
)

# The recorder of the ServerApp that is running in this process under `checkpoint-store serve --flower`, or
# None.
active: Recorder | None = None


class OtherJob(Refused):
    """The job's checkpoints belong to a different model, strategy or sequence of rounds."""


class Recorder:
    """Writes the checkpoints of one job to `storage`, and resumes the job from there.

    Round numbers keep increasing across the app's `start()` calls. The caller may put its own data in the attribute
    `notes`, which is stored with each checkpoint.
    """

    def __init__(self, job: str, storage: Storage, options: Options) -> None:
        self.job = job
        self.notes: Json = {}
        self.ignore: set[str] = set()
        # The `LegacyContext` of a legacy workflow, if the caller has set it. Replayed results are written to it.
        self.workflow: Any = None
        # The `Grid` of the legacy API, if the caller has set it.
        self.legacy_grid: Any = None
        # Those of this round. The caller may add entries.
        self.errors: Errors = {}
        self.empty_rounds = EmptyRounds()
        # Receives the job's round, the method and the result of each call. Replayed calls count too, because the
        # previous server may have died before it stored their metrics.
        self.on_result: Callable[[int, str, Any], None] = lambda *_: None
        # Called before each checkpoint is written. If it raises, nothing is stored.
        self.before_checkpoint: Callable[[], None] = lambda: None
        self._options = options
        self.checkpoints = Checkpoints(storage, options.budget_bytes)
        self._context: Context | None = None
        self._variables = effects.Variables()
        self._unrestored: dict[str, str] = {}
        self._shared = Tracker(self._warn, self._unrestored)
        self._shared.add_mapping("variable", self._variables)
        self._wrappers = wrappers.Wrappers(self._shared, self._variables)
        self._workflows = workflows.Workflows(self._wrappers, self._on_workflow_changes)
        # The state after the last `configure_*` or `aggregate_*` call, if a wrapper may have been at work since.
        self._before_wrapper: wrappers.State | None = None
        # Whether the app's loop may look at a wrapper's state before the aggregation, which restores it in a replay.
        self._has_gap = False
        # What has changed in replayed steps without messages. A loop that looks up a wrapper's method before it calls
        # `configure_*`, as in a nested call, runs that method.
        self._disturbed: set[str] = set()
        self._generators: Generators | None = None
        self._fits: list[Fit] = []
        self._current: Fit | None = None
        self._round = 0
        self._origin: Json = None
        self._deferred: set[int] = set()
        # The fits whose state is in the newest checkpoint.
        self._last_trained: set[int] = set()
        # The thread that is in a strategy's `start()`.
        self._in_start: threading.Thread | None = None
        self._in_call = self._in_skipped_call = self._is_manual = False
        self._last_node_ids: tuple[Key, list[int]] | None = None
        self._sampling_seed: bytes | None = None
        self._warned: set[str] = set()
        # The values that skipped calls have changed since the last checkpoint, and that could not be packed then.
        self._lost: list[tuple[Tracker, str, str]] = []
        # What the next checkpoint stores besides the state: models, and the changes that calls have made.
        self._unstored: dict[str, Any] = {}
        run = self._read_run(storage)
        self.fidelity = Fidelity(run["foreseen"] if run else {}, options.is_accepted)
        self.exchanges = Exchanges(self.checkpoints, self.fidelity)
        self._rebuilt = Rebuilt()
        # The files that calls in the stored rounds have written, and that a replay does not write again.
        self.unrepeated_files: set[str] = set()
        # Whether the app's loop has trained another model than the last aggregate.
        self._changes_aggregate = bool(run and run.get("changes_aggregate"))
        # None once the stored rounds have been replayed.
        self._replay: Replay | None = None
        self._stop_watching_appends: Callable[[], None] = lambda: None
        if run:
            self.notes = run["notes"]
            # This outlasts the replay, because the calls between the newest checkpoint and the next may have run before
            # too.
            self._stop_watching_appends = effects.on_repeated_appends(self._report_append, lambda: bool(self._fits))
            self._replay = Replay(
                run,
                self.checkpoints,
                options,
                self.fidelity,
                self._shared,
                self._run,
                lambda *given: self.on_result(*given),
            )
            self._rebuilt = self._replay.rebuilt
            for entry in self._replay.entries.values():
                self.unrepeated_files.update(entry.get("files") or ())

    @property
    def stored_round(self) -> int:
        """The round of the newest checkpoint, or 0."""
        return self.checkpoints.round

    @property
    def round(self) -> int:
        """The round that is running, or 0 before the first. In a custom loop, the one after its last `save()`."""
        return self.stored_round + 1 if self._is_manual else self._round

    @property
    def is_recording(self) -> bool:
        """Whether checkpoints are being written, which is so once the app has used a strategy or called `restore()`."""
        return bool(self._fits) or self._is_manual

    @property
    def is_replaying(self) -> bool:
        """Whether the app has yet to reach the newest checkpoint."""
        return self._replay is not None

    def track(self, context: Context) -> None:
        """Include the ServerApp's `Context.state` in every checkpoint."""
        self._context = context

    def close(self) -> None:
        """Call this when the app has returned. Raises `OtherJob` if it returned before the checkpoint's round."""
        self.fidelity.stop_if_harmed()
        self.store_postponed()
        self._check_previous_round()
        if self._replay is not None:
            raise self._other_job(f"the app ends after round {self._round}")
        self.empty_rounds.close()

    def store_postponed(self) -> None:
        """Write the checkpoint that has waited for a workflow. Call this if the app exits with success."""
        self._workflows.settle()

    def explain(self, error: Exception) -> None:
        """Call this if the app has raised `error`. The job then fails with the cause, if the replay is to blame."""
        step = self.exchanges.unrecorded_step
        if step is not None and self._replay is not None and not isinstance(error, StoreError):
            self.fidelity.error = self.fidelity.error or Refused(
                f"{step.place} gets no messages in the replay of round {step.job_round}, and the app fails with "
                f"{error!r}. Let it pass over an empty list of messages"
            )

    def abandon(self) -> None:
        """Undo what a replay has changed in this process. Call this when the app has exited, even if it failed."""
        self._stop_watching_appends()
        if self._replay is not None:
            self._replay.close()

    def take_ticket(self, message: Message) -> Ticket | None:
        """Call this from the `Grid` for each message of the app. In a replay, one with a ticket must not be sent."""
        return None if self._in_call else self.exchanges.take_ticket(message)

    def on_message(self, trains: bool) -> None:
        """Call this from the `Grid` for each message that it sends. Raises if it must not be sent."""
        self.fidelity.raise_if_stopped()
        if self._replay is not None and self._round:
            cause = fidelity.TRAINS_AGAIN if trains else fidelity.SENDS_MESSAGES
            self.fidelity.find(cause, self._round, is_harmful=trains)
            if trains:
                self.fidelity.stop_if_harmed()

    def on_pull(self) -> None:
        """Call this from the `Grid` when the app pulls for replies in vain, and none is on its way."""
        if self._replay is not None:
            self._replay.check_polling(self._round)

    def on_node_ids(self, node_ids: list[int]) -> list[int]:
        """Return what `Grid.get_node_ids()` should return if `node_ids` are available.

        A replayed round has its former nodes.
        """
        fit = self._current
        if fit is None or fit.has_ended or self._is_manual or self._in_skipped_call:
            return node_ids
        key = fit.index, fit.round, "get_node_ids", 0
        if self._replay is not None:
            return entry.get("result") if (entry := self._replay.entries.get(key)) else node_ids
        # The last answer of a round counts, because the app may be waiting for nodes.
        if self._last_node_ids != (key, node_ids):
            self._last_node_ids = key, list(node_ids)
            self.checkpoints.add(key, result=node_ids)
        return node_ids

    def wrap(self, strategy: Any, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper that records or replays calls of `method`, the attribute `name` of `strategy`.

        Calls made from inside another intercepted call, as by a nested strategy, are not recorded.
        """

        @functools.wraps(method)
        def intercepted(*args: Any, **kwargs: Any) -> Any:
            is_unrelated = name in ("start", "initialize_parameters", "evaluate") and isinstance(
                strategy, LegacyStrategy
            ) == (name == "start")
            if name == "start" and self._in_start not in (None, threading.current_thread()) and not self._is_manual:
                self.fidelity.error = Refused(_PARALLEL_THREADS)
            self.fidelity.raise_if_stopped()
            if self._in_call or self._is_manual or is_unrelated:
                return method(*args, **kwargs)
            results = self._workflows.results
            self._workflows.results = {}
            if name in results:
                return results[name]
            if not self._workflows.is_running:
                self._workflows.settle()
            call = Call(name, method, list(args), kwargs)
            if name == "start":
                return self._start(strategy, call)
            if name == "initialize_parameters":
                return self._initialize(self._begin(strategy), call)
            # A loop may configure an evaluation before it aggregates the training.
            if name == "configure_train" or (isinstance(strategy, LegacyStrategy) and name != "aggregate_fit"):
                self._check_previous_round()
            if name == "evaluate":
                return self._evaluate(self._fit_of(strategy), call)

            phase = "evaluate" if name.endswith("evaluate") else "train"
            if name.startswith("aggregate"):
                sort_replies(
                    call,
                    isinstance(strategy, LegacyStrategy),
                    functools.partial(self._is_in_apps_order, sys._getframe(1)),
                )
            with self._between_exchanges(strategy, phase):
                if name in ("configure_train", "configure_fit"):
                    return self._configure_train(strategy, call, sys._getframe(1))
                fit = self._fit_of(strategy)
                if name == "configure_evaluate":
                    return self._configure_evaluate(fit, call, sys._getframe(1))
                if phase == "train":
                    return self._aggregate_train(fit, call)
                if self._replay is not None:
                    return self._replay.aggregate_evaluate(fit, call)
                return self._record(fit, name, call, replies=call.get(1, "replies", "results"))

        return intercepted

    def wrap_workflow(self, phase: str, workflow: Any) -> Any:
        """Return what a `DefaultWorkflow` should call for each step of `phase`, instead of `workflow`."""

        def intercepted(*args: Any) -> None:
            self._wrappers.track_workflow(len(self._fits), phase, workflow)
            history = workflows.HistoryTail(args[1].history)
            with effects.watching_saves(lambda: not self._in_call) as saved:
                conclude = functools.partial(self._conclude_workflow, phase, history, saved, self._replay)
                self._workflows.run(functools.partial(workflow, *args), conclude)

        return intercepted if workflows.is_own(workflow) and not self._is_manual else workflow

    # Custom loops.

    def restore(self, value: _T) -> tuple[int, _T]:
        """Implement the module-level `restore()`: return the last saved round and its value."""
        self._is_manual = True
        self._generators = self._generators or Generators()
        if self._replay is not None:
            if "fits" in self._replay.run:
                raise self._other_job("it was not written by save()")
            about, unpacker = self.checkpoints.read(self.stored_round)
            value = unpacker.unpack(about["value"], value)
            self._resume(self._replay)
            self._stop_watching_appends()
        return self.stored_round, value

    def save(self, server_round: int, value: Any) -> None:
        """Implement the module-level `save()`: store `value` as the checkpoint of `server_round`."""
        if not self._is_manual or server_round <= self.stored_round:
            raise Refused(
                f"save({server_round}, ...): call restore() first, and continue after the round that it returns"
            )
        packer = StatePacker()
        try:
            packed = packer.pack(value, "")
        except TypeError as error:
            raise Refused(
                f"save({server_round}, ...): the value contains {error}; "
                "implement state_dict() and load_state_dict() on it"
            ) from None
        # Such a loop is not replayed, so it needs no earlier rounds.
        self.checkpoints.budget_bytes = 0
        self._store(server_round, {}, {MODEL: packer.take_file(), STATE: packer.take_file({"value": packed})})

    # The intercepted methods.

    def _start(self, strategy: Any, call: Call) -> Any:
        with suppress(TypeError):
            bound = inspect.signature(call.method).bind(*call.args, **call.kwargs)
            for arguments in (bound.arguments, bound.arguments.get("kwargs", {})):
                if callable(arguments.get("evaluate_fn")):
                    self._variables.add_closures(arguments["evaluate_fn"])
                    arguments["evaluate_fn"] = self._wrap_evaluation(arguments["evaluate_fn"])
                if callable(arguments.get("should_stop")):
                    arguments["should_stop"] = self._wrap_should_stop(arguments["should_stop"])
            call = Call(call.name, call.method, list(bound.args), bound.kwargs)
        if self._in_start:
            return call.method(*call.args, **call.kwargs)
        fit = self._begin(strategy)
        self._note_initial_model(
            fit, next((value for value in (*call.args, *call.kwargs.values()) if isinstance(value, ArrayRecord)), None)
        )
        self._in_start = threading.current_thread()
        try:
            return call.method(*call.args, **call.kwargs)
        finally:
            self._in_start = None
            for own in self._fits[fit.index :]:
                own.has_ended = True

    def _wrap_evaluation(self, evaluate_fn: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(evaluate_fn)
        def intercepted(*args: Any, **kwargs: Any) -> Any:
            if self._in_call or self._is_manual or self._current is None:
                return evaluate_fn(*args, **kwargs)
            self.fidelity.raise_if_stopped()
            self._track(self._current)
            return self._evaluate(self._current, Call("evaluate_fn", evaluate_fn, list(args), kwargs))

        return intercepted

    def _wrap_should_stop(self, should_stop: Callable[..., Any]) -> Callable[..., Any]:
        """A replay calls it for what it remembers, but keeps the recorded course, whatever a clock says now."""

        @functools.wraps(should_stop)
        def intercepted(*args: Any, **kwargs: Any) -> Any:
            answer = should_stop(*args, **kwargs)
            if self._replay is None or self._current is None or self._is_manual:
                return answer
            return self._replay.is_last_round(self._current)

        return intercepted

    def _initialize(self, fit: Fit, call: Call) -> Any:
        self._track(fit)
        if self._replay is None:
            model = self._run(call)
            self._note_initial_model(fit, model)
            fit.random_state = random.getstate() if model is None else None
            return model
        # Return the model even if a client has provided it, because a replay has no clients.
        fit.has_initial_model = True
        return self._replay.model(fit, fit.take_key("initial"))

    def _note_initial_model(self, fit: Fit, model: Any) -> None:
        """Store or replay the model from which a fit starts."""
        if fit.has_initial_model or not isinstance(model, (ArrayRecord, Parameters)):
            return
        fit.has_initial_model = True
        key = fit.take_key("initial")
        if fit.random_state is not None:
            # Undo the sampling of a client, which a replay does not repeat.
            random.setstate(fit.random_state)
        if not fit.index and isinstance(model, ArrayRecord):
            self._check_origin(model)
        if self._replay is None:
            self.checkpoints.add(key, checksum=checksum_of(model))
            self._unstored[repr(key)] = copy_of(model)
        else:
            self._replay.correct_initial_model(fit, key, model)

    def _configure_train(self, strategy: Any, call: Call, caller: FrameType) -> list[Any]:
        fit = self._fit_of(strategy)
        server_round = call.get(0, "server_round")
        model = call.get(1, "arrays", "parameters")
        if fit.round and server_round <= fit.round:
            fit = self._begin(strategy)
        tracker = self._track(fit)
        if not fit.is_legacy:
            tracker.add_mapping("train_config", call.get(2, "config"))
        self._note_initial_model(fit, model)
        self._round += 1
        fit.round = server_round
        fit.job_round = self._round
        fit.calls = Counter()
        fit.is_replayed = self._replay is not None
        if loop := _loop_of(fit, caller):
            self._rebuilt.loops.add(loop)
        step = self._step_of(fit, call, caller, "train")
        if self._replay is None:
            self.errors.clear()
            fit.model = copy_of(model)
            checksum = checksum_of(model)
            self._changes_aggregate |= fit.checksum not in (None, checksum)
            messages = self._sample(fit, call, step, "train", checksum=checksum)
            fit.awaited = set(map(receiver_of, messages))
            return messages
        last_round = self._replay.run["fits"][fit.index]["round"]
        if fit.round > last_round or self._round > self.stored_round:
            raise self._other_job(
                f"its {fit.name} ended after round {last_round}, but the app's ends after a different round"
            )
        self._replay.check_missing_rounds()
        self._replay.configure_train(fit, model)
        return self._replay_messages(fit, self._replay, "train", model, step)

    def _configure_evaluate(self, fit: Fit, call: Call, caller: FrameType) -> list[Any]:
        if not fit.is_legacy:
            self._track(fit).add_mapping("evaluate_config", call.get(2, "config"))
        step = self._step_of(fit, call, caller, "evaluate")
        if self._replay is None:
            return self._sample(fit, call, step, "evaluate")
        self._replay.skip(fit, "configure_evaluate")
        return self._replay_messages(fit, self._replay, "evaluate", call.get(1, "arrays", "parameters"), step)

    def _step_of(self, fit: Fit, call: Call, caller: FrameType, phase: str) -> Step | None:
        """Return the step that `call` begins, if the app's own code looks at its messages or replies."""
        code = caller.f_code
        grid = self.legacy_grid if fit.is_legacy else _grid_of(call)
        is_in_loop = is_app_code(code.co_filename)
        relay = loops.relay_at(code.co_filename, caller.f_lineno) if is_in_loop else None
        if fit.is_legacy:
            fit.has_own_server |= _loop_of(fit, caller) is not None
            # A `Server` gets stand-ins for the clients, and a step of a `DefaultWorkflow` gets its state back.
            is_in_loop &= self._has_workflow(fit) and not self._workflows.is_running
        elif relay and (sender := _value_of(relay.sender, caller)) is not None:
            grid = sender
            is_in_loop = False
        self._has_gap = relay is not None and relay.has_gap
        self._wrappers.track(fit.index, phase, grid)

        place = (_loop_of(fit, caller) if is_in_loop or fit.is_legacy else None) or wrappers.place_in(grid)
        return Step(fit.take_key(f"messages_{phase}"), fit.job_round, place, is_in_loop) if place else None

    def _is_in_apps_order(self, caller: FrameType, replies: list[Any]) -> bool:
        file = caller.f_code.co_filename
        return (is_app_code(file) and loops.sorts(file, caller.f_lineno)) or self.exchanges.is_reordered(replies)

    def _has_workflow(self, fit: Fit) -> bool:
        return self.workflow is not None and self.workflow.strategy is fit.strategy()

    def _replay_messages(self, fit: Fit, replay: Replay, phase: str, model: Any, step: Step | None) -> list[Any]:
        """Return the result of a skipped `configure_*` method, such that the app gets that of the aggregation."""
        if not fit.is_legacy:
            return self.exchanges.replay(step, replay.entries.get(step.key), model) if step else []
        if (entry := replay.entries.get(fit.key(f"aggregate_{phase}"))) is None:
            return []
        if not self._has_workflow(fit):
            job_round = fit.job_round
            return stand_ins(
                entry, model, phase == "train", lambda: self.fidelity.stop_for(fidelity.READS_ARRAYS, job_round)
            )
        results = replay_workflow(self.workflow, fit.round, trains=phase == "train")
        if self._workflows.is_running:
            self._workflows.results = results
        return []

    @contextmanager
    def _between_exchanges(self, strategy: Any, phase: str) -> Iterator[None]:
        """Run a `configure_*` or `aggregate_*` method of `strategy` in this."""
        self._wrappers.skip(False)
        if (step := self.exchanges.unrecorded_step) is None or self._before_wrapper is None:
            self._before_wrapper = None
        elif self._replay is not None:
            self._disturbed |= self._wrappers.changes(self._before_wrapper)
        elif self._has_gap and self._wrappers.changes(self._before_wrapper):
            self._foresee(fidelity.STATE_TOO_EARLY, [step.place])
        fit = self._last_fit(strategy)
        self.exchanges.before_call(fit.index if fit else len(self._fits), phase)
        try:
            yield
        finally:
            if self._current is not None:
                key = self._current.take_key("replies")
                self.exchanges.after_call(key, self._replay.entries.get(key) if self._replay else None)
        is_watched = self._wrappers.is_used and self.exchanges.has_open_step
        self._before_wrapper = self._wrappers.state() if is_watched else None
        self._wrappers.skip(self._replay is not None and self.exchanges.unrecorded_step is not None)

    def _sample(self, fit: Fit, call: Call, step: Step | None, phase: str, **details: Any) -> list[Any]:
        """Call the strategy's `configure_*` method with `random` seeded from the round number.

        An app that sets its own seed then samples the same clients after a failover as it would have without one.
        """
        if fit.is_legacy and type(getattr(manager := call.get(2, "client_manager"), "clients", None)) is dict:
            manager.clients = SortedClients(manager.clients)
        with _seeded(repr((self._sampling_seed, self._round, phase))):
            messages = list(self._record(fit, f"configure_{phase}", call, **details) or ())
        if step is not None:
            # Only the runtime's own Grid can answer messages in a replay.
            self.exchanges.record(step, messages, call.get(1, "arrays", "parameters") if self is active else None)
        return messages

    def _aggregate_train(self, fit: Fit, call: Call) -> Any:
        key = fit.key("aggregate_train")
        if (replay := self._replay) is not None:
            if not fit.is_replayed:
                raise self._other_job(_UNCONFIGURED)
            is_in_workflow = self._workflows.is_running and fit.key("workflow") in replay.entries
            aggregate = replay.aggregate_train(fit, is_in_workflow)
            self._workflows.is_stored = is_in_workflow
            restore = functools.partial(self._restore_workflow, fit, replay, key)
            self._workflows.postponed = restore if is_in_workflow else None
            if replay.is_over:
                fit.checksum = checksum_of(aggregate[0]) if aggregate[0] else None
                self._resume(replay)
            return aggregate
        if fit.is_replayed:
            self.fidelity.stop_for(fidelity.OTHER_CALLS.format(method=call.name), fit.job_round)
            return None, None
        if self._round and not fit.round:
            self._warn(f"After a failover, the job could not resume: {_UNCONFIGURED}")
        replies = call.get(1, "replies", "results")
        if not fit.is_legacy:
            for reply in filter(lambda reply: reply.has_error(), replies):
                self.errors.setdefault(reply.metadata.src_node_id, (reply.error.reason, True))
        is_empty = bool(fit.awaited) and not any(fit.is_legacy or reply.has_content() for reply in replies)
        if is_empty:
            self.empty_rounds.add(self._round, fit.awaited, self.errors)
        elif fit.awaited:
            self.empty_rounds.clear()
        fit.awaited = set()
        aggregate = self._record(fit, "aggregate_train", call, replies=replies, is_empty=is_empty or None)
        if aggregate[0] is None and self.errors:
            log.warning(
                "The model stays the same, because round %s has too few results: %s",
                self._round,
                main_error(self.errors)[0],
            )
        model = aggregate[0] or fit.model
        fit.model = None
        fit.checksum = checksum_of(model)
        # Rounds that no strategy has configured are not counted, and so never stored.
        if self._round:
            fit.checkpoint = 0
            self._unstored[repr(key)] = copy_of(aggregate[0])
        # The next checkpoint has this round. If none follows, `resume` trains it again.
        if is_empty:
            return aggregate
        # If another strategy is in the middle of a round, postpone the checkpoint. Postpone it only once per
        # fit, because the other strategy may never finish its round.
        if fit.index not in self._deferred and any(other.awaited and not other.has_ended for other in self._fits):
            self._deferred.add(fit.index)
        elif self._round > self.stored_round:
            self._deferred.clear()
            if self._may_postpone(fit):
                # The rest of the workflow needs the state of this moment, to write the same files in a replay.
                packer = StatePacker()
                states = [self._track(fit).pack(packer, "fit"), self._shared.pack(packer, "shared")]
                self._keep_changes(key, states, packer)
                self.checkpoints.add(fit.key("workflow"))
                self._workflows.postponed = functools.partial(self._store_workflow, fit, key)
            else:
                self._checkpoint(key, model)
        return aggregate

    def _may_postpone(self, fit: Fit) -> bool:
        """Return whether the checkpoint waits for the app's workflow. One that trains many rounds is a loop."""
        if not (self._workflows.is_running and self._has_workflow(fit)):
            return False
        cause = fidelity.READS_MESSAGES.format(place="the app's workflow")
        if cause not in self.fidelity.foreseen and self._round - self.stored_round <= _MAX_WORKFLOW_ROUNDS:
            return True
        self._workflows.postponed = None
        self._foresee(cause)
        return False

    def _conclude_workflow(
        self,
        phase: str,
        history: workflows.HistoryTail,
        saved: set[str],
        replay: Replay | None,
        error: Exception | None,
    ) -> Exception | None:
        """Record or restore the outcome of a workflow that has ended with `error`. It has begun in `replay`."""
        self.fidelity.raise_if_stopped()
        if self._current is None or isinstance(error, StoreError):
            return error
        key = self._current.take_key(f"{phase} workflow")
        if replay is not None and (entry := replay.entries.get(key)):
            self._workflows.is_stored = True
            history.replace(entry.get("history"))
            if self._workflows.saves_otherwise(len(saved), entry.get("saved") or 0):
                self.fidelity.stop_for(fidelity.OTHER_SAVES, self._round)
            return unpack_error(raised, effects.is_mentioned) if (raised := entry.get("raised")) else None
        if self._replay is None:
            try:
                self.checkpoints.add(
                    key, history=history.read(), saved=len(saved) or None, raised=error and pack_error(error)
                )
            except TypeError:
                self._foresee(fidelity.UNSTORABLE.format(method=_WORKFLOW, name="its history"))
        return error

    def _on_workflow_changes(self, before: wrappers.State) -> None:
        changes = self._wrappers.changes(before)
        if self._workflows.is_stored:
            self._disturbed |= self._shared.undo(changes)
        else:
            self._variables.store(self._variables.changes(before.variables))
            self._lost += ((self._shared, name, _WORKFLOW) for name in changes)

    def _store_workflow(self, fit: Fit, key: Key) -> None:
        model = compat.workflow_model(self.workflow)
        fit.checksum = checksum_of(model)
        self._unstored[f"model after {key}"] = model
        if self._workflows.has_raised:
            # A replay raises the exception again, so store it only if the app catches it, as after an early stop.
            self._workflows.postponed = functools.partial(self._checkpoint, key, model)
        else:
            self._checkpoint(key, model)

    def _restore_workflow(self, fit: Fit, replay: Replay, key: Key) -> None:
        replay.restore_state(fit)
        if (model := replay.model_after_workflow(key)) is not None:
            compat.set_workflow_model(self.workflow, model)
            fit.checksum = checksum_of(model)
        if replay.is_over:
            self.checkpoints.release()
            self._stop_if_unrestored()

    def _evaluate(self, fit: Fit, call: Call) -> Any:
        if fit.is_legacy and not fit.round:
            self._note_initial_model(fit, call.get(1, "parameters"))
        return self._record(fit, "evaluate", call) if self._replay is None else self._replay.evaluate(fit, call)

    def _run(self, call: Call) -> Any:
        self._in_call = True
        self._in_skipped_call = not call.name.startswith("evaluate")
        try:
            result = call.method(*call.args, **call.kwargs)
            return list(result) if isinstance(result, Iterator) else result
        finally:
            self._in_call = self._in_skipped_call = False

    # Fits.

    def _begin(self, strategy: Any) -> Fit:
        fit = Fit(
            len(self._fits),
            type(strategy).__name__,
            weakref.ref(strategy),
            isinstance(strategy, LegacyStrategy),
            job_round=self._round,
        )
        if (previous := self._last_fit(strategy)) is not None:
            fit.tracker = previous.tracker
            previous.has_ended = True
        # Free the state of the strategies that cannot train again in their fit.
        for other in self._fits:
            if other.tracker is not None and (other is previous or other.strategy() is None):
                other.flags = other.pack_flags()
                other.tracker = None
                other.has_ended = True
        if self._replay is not None:
            saved = self._replay.run.get("fits", [])[fit.index : fit.index + 1]
            if not saved or saved[0]["name"] != fit.name:
                raise self._other_job(
                    f"it has {saved[0]['name'] if saved else 'no strategy'} where the app has {fit.name}"
                )
            if not self._fits:
                self._replay.begin()
        self._fits.append(fit)
        self._current = fit
        return fit

    def _last_fit(self, strategy: Any) -> Fit | None:
        return next((fit for fit in reversed(self._fits) if fit.strategy() is strategy), None)

    def _fit_of(self, strategy: Any) -> Fit:
        fit = self._last_fit(strategy) or self._begin(strategy)
        if self._current is not None and self._current.thread is not fit.thread:
            self.fidelity.error = Refused(_PARALLEL_THREADS)
            self.fidelity.raise_if_stopped()
        self._current = fit
        self._track(fit)
        return fit

    def _track(self, fit: Fit) -> Tracker:
        """Return the tracker of the strategy's attributes, creating it on first use.

        Tracking starts with the first round, because attributes that a custom `start()` sets before then are
        specific to this host.
        """
        if self._sampling_seed is None:
            self._sampling_seed = hashlib.sha256(repr(random.getstate()).encode()).digest()
            self._generators = Generators()
            if self._context is not None:
                self._shared.add_mapping(
                    "context.state", self._context.state, _WORKFLOW_RECORDS if fit.is_legacy else ()
                )
        if fit.tracker is None:
            fit.tracker = Tracker(self._warn, self._unrestored)
            fit.tracker.add_object(fit.name, fit.strategy(), self.ignore)
            self._variables.add_closures(fit.strategy())
        return fit.tracker

    def _check_origin(self, model: ArrayRecord) -> None:
        """Raise `OtherJob` if the initial arrays differ in names or shapes from the checkpointed job's.

        The arrays of later rounds are not compared: averaging changes dtypes, and tree models grow.
        """
        self._origin = hashlib.sha256(
            repr([(name, tuple(array.shape)) for name, array in model.items()]).encode()
        ).hexdigest()[:16]
        if self._replay is not None and self._replay.run["origin"] != self._origin:
            raise self._other_job("its initial arrays had other names or shapes")

    def _check_previous_round(self) -> None:
        fit = self._current
        if (
            fit
            and self._replay is not None
            and self._replay.run["last"][:2] == [fit.index, fit.round]
            and len(self._replay.run["fits"]) == 1
        ):
            raise self._other_job("the app does not aggregate a round without messages; use restore() and save()")
        # Flower's secure aggregation (SecAgg+) silently skips the aggregation if too many clients fail.
        if fit and fit.is_legacy and fit.awaited and self.errors:
            self.empty_rounds.add(self._round, fit.awaited, self.errors)
            fit.awaited = set()

    def _other_job(self, reason: str) -> OtherJob:
        hint = ". The cause may be that the replay is not faithful, as the warnings above explain" * (
            self._round > 0 and self.fidelity.has_warned
        )
        return OtherJob(
            f"job {self.job} cannot resume from round {self.stored_round}: {reason}{hint}. "
            f"Use another job name, or delete its checkpoints with `checkpoint-store rm --job {self.job}`"
        )

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s", text)

    def _foresee(self, cause: str, examples: Iterable[str] = ()) -> None:
        self.fidelity.foresee(cause, self._round, examples)

    # Recording.

    def _record(self, fit: Fit, name: str, call: Call, replies: list[Any] | None = None, **details: Any) -> Any:
        """Run `call`, and add its outcome and `details` to the journal, under the method `name`."""
        key = fit.take_key(name)
        described = describe_replies(replies or [], fit) if fit.has_own_server or name == "aggregate_evaluate" else None
        try:
            with self._watching(fit, key, call.name) as files:
                result = self._run(call)
        except Exception as error:
            # The exception reaches a checkpoint only if the app catches it and continues, as after an early stop.
            self.checkpoints.add(key, raised=pack_error(error), **details)
            raise
        if name == "evaluate":
            details["saved"] = effects.count_saved(files) or None
        elif files and name == "aggregate_evaluate" and described is not None:
            # These replies are small, so a replay can run the call again, and it writes its files on the new host.
            details["failures"] = len(call.get(2, "failures")) if fit.is_legacy else 0
        elif files:
            self._foresee(fidelity.WRITES_FILES.format(method=call.name), files)
            details["files"] = sorted(set(files))
        if replies is not None and (fit.has_own_server or "failures" in details):
            details["replies"] = described
        if replies is not None and fit.has_own_server:
            details["failed_clients"] = len(call.get(2, "failures")) or None
        stored = None if name.startswith("configure") else list(result[1:]) if name == "aggregate_train" else result
        self.on_result(fit.job_round, fit.reported_as(name), stored)
        if report := metrics.report(fit.job_round, fit.reported_as(name), stored):
            self.checkpoints.add_report(report)
        try:
            self.checkpoints.add(key, result=stored, **details)
        except TypeError:
            self.checkpoints.add(key, is_unstorable=True)
            if name != "evaluate":
                self._foresee(fidelity.UNSTORABLE_RESULT.format(method=call.name))
        return result

    @contextmanager
    def _watching(self, fit: Fit, key: Key, method: str) -> Iterator[list[str]]:
        """Store what the call `key` changes, for a replay that skips it.

        Yields a list that afterwards has the files that it wrote.
        """
        name = key[2]
        trackers = (self._track(fit), self._shared)
        is_skipped = name != "evaluate"
        packer = StatePacker()
        changes = []
        # Taking a fingerprint flushes open files, so do that just before their sizes are read, both times.
        before = [tracker.fingerprints() for tracker in trackers]
        variables = self._variables.fingerprints()
        if is_skipped and self._before_wrapper is not None:
            # A replay skips the wrapper, so what it has done is restored with this call.
            before[1] = self._before_wrapper.tracked
            variables = self._before_wrapper.variables
            method = f"a wrapper of the Grid or {method}"
        with effects.watching_files() as files:
            try:
                yield files
            finally:
                if is_skipped:
                    self._variables.store(self._variables.changes(variables))
                else:
                    self._rebuilt.note_evaluation(self._variables, variables)
                for tracker, old in zip(trackers, before, strict=True):
                    # Only here can the app use arrays long before the next checkpoint has them.
                    packed, lost = tracker.pack_changes(old, packer, with_arrays=name == "aggregate_evaluate")
                    changes.append(packed)
                    if is_skipped:
                        self._lost += ((tracker, place, method) for place in lost)
                    else:
                        self._rebuilt.note_unstored(lost)
                if any(changes) and name != "aggregate_train" and self._round:
                    self._keep_changes(key, changes, packer)

    def _keep_changes(self, key: Key, changes: list[Json], packer: StatePacker) -> None:
        # Copy the arrays now, because later calls may change them in place.
        self._unstored[f"changes of {key}"] = [
            json.dumps(changes),
            bytes(packer.take_file()) if packer.sources else None,
        ]

    def _checkpoint(self, key: Key, model: Any) -> None:
        # What a strategy holds only during a round, as Flower's privacy wrappers do, is not needed afterwards.
        for tracker, place, method in self._lost:
            if tracker.is_unstorable(place):
                self._foresee(fidelity.UNSTORABLE.format(method=method, name=place))
        self._lost = []

        packer = StatePacker()
        packer.pack(model, "")
        files: Files = {MODEL: packer.take_file()}
        about = {name: packer.pack(value, name) for name, value in self._unstored.items()}
        trained = [fit for fit in self._fits if fit.round and not fit.checkpoint]
        trackers = {fit.index: fit.tracker for fit in trained if fit.tracker}
        # A replay can do without the earlier states of Flower's optimizers, unless the app refers to them.
        hidden = {name for name in OPTIMIZER_ATTRIBUTES if not effects.is_mentioned(name)}
        about |= {
            f"state of {at}": tracker.pack(packer, f"fit-{at}", lambda key: key not in hidden)
            for at, tracker in trackers.items()
        }
        files[STATE] = packer.take_file(about | {"shared": self._shared.pack(packer, "shared")})
        about = {
            f"optimizer of {at}": tracker.pack(packer, f"fit-{at}", hidden.__contains__)
            for at, tracker in trackers.items()
        }
        if any(about.values()):
            files[OPTIMIZER] = packer.take_file(about)
        if self._last_trained <= trackers.keys():
            self.checkpoints.supersede_optimizer()
        self._last_trained = set(trackers)
        for fit in trained:
            fit.checkpoint = self._round
        self._unstored = {}
        fits = [{"name": fit.name, "round": fit.round, "flags": fit.pack_flags()} for fit in self._fits]
        if dropped := self._store(self._round, {"fits": fits, "last": key, "origin": self._origin}, files):
            room = self.checkpoints.room_bytes
            is_full = room is not None and room < self._options.budget_bytes
            limit = "the disks have too little free space" if is_full else f"{self._options.budget_name} is too small"
            if limit not in self._warned and self._options.budget_bytes:
                self._warned.add(limit)
                log.warning(
                    "From now on, the oldest models are dropped, because %s. A replay of %s would not be faithful",
                    limit,
                    fidelity.describe_rounds(dropped),
                )

    def _store(self, server_round: int, run: dict[str, Json], files: Files) -> list[int]:
        self.fidelity.stop_if_harmed()
        self.before_checkpoint()
        run |= {
            "foreseen": self.fidelity.foreseen,
            "rebuilt": self._rebuilt.pack(),
            "changes_aggregate": self._changes_aggregate,
            "generators": self._generators.describe() if self._generators else [],
        }
        # A fit that may train again cannot resume without its last round. An app often uses the result of a finished
        # one.
        needed = {fit.checkpoint for fit in self._fits if not fit.has_ended and fit.strategy() is not None}
        dropped = self.checkpoints.write(
            server_round, lambda: {"notes": self.notes, **run}, files, needed, {fit.checkpoint for fit in self._fits}
        )
        self._stop_watching_appends()
        return dropped

    # Resuming.

    def _read_run(self, storage: Storage) -> Json:
        if not storage.sizes:
            return None
        try:
            run = json.loads(bytes(storage.texts[RUN]))
            is_readable = run["format"] == FORMAT
        except (KeyError, ValueError, TypeError):
            is_readable = False
        if not is_readable:
            writer = "another version of this program" if STATE in storage.sizes else "another program"
            raise OtherJob(f"job {self.job} has checkpoints that {writer} has written; use a different job name")
        return run

    def _report_append(self, path: str) -> None:
        rounds = [self._round] if self._replay is None else range(1, self.stored_round + 1)
        self.fidelity.report(fidelity.APPENDS.format(path=path), rounds)

    def _resume(self, replay: Replay) -> None:
        """End the replay. It stops for what it has found only now, so that the app's files are up to date."""
        if self._generators is not None and self._generators.reseed(replay.run["generators"]):
            self.fidelity.report(fidelity.RESEEDED, range(1, self.stored_round + 1))
        self._last_trained = {fit.index for fit in self._fits if fit.checkpoint == self.stored_round}
        for fit in self._fits:
            fit.pack_flags()
        self._replay = None
        replay.close()
        self._stop_if_unrestored()

    def _stop_if_unrestored(self) -> None:
        for name, reason in self._unrestored.items():
            cause = fidelity.NOT_RESTORED.format(name=name, reason=reason)
            self.fidelity.report(cause, [self.stored_round], is_harmful=True)
        self._unrestored.clear()
        if names := sorted(self._disturbed - self._shared.restored):
            self.fidelity.report(fidelity.RUNS_IDLE, range(1, self.stored_round + 1), names, is_harmful=True)
        self._disturbed.clear()
        self.fidelity.stop_if_harmed()


def restore(value: _T) -> tuple[int, _T]:
    """Resume a ServerApp that has its own training loop instead of a strategy.

    Returns the last round that `save()` stored and the value that it saved. If there is no checkpoint, returns `(0,
    value)`.

    Objects with `state_dict()` in `value` are restored in place. From this call on, strategies are no longer
    checkpointed automatically. Under `flwr run` it always returns `(0, value)`.

        done, arrays = restore(arrays)
        for server_round in range(done + 1, rounds + 1):
            arrays = ...
            save(server_round, arrays)
    """
    return (0, value) if active is None else active.restore(value)


def save(server_round: int, value: Any) -> None:
    """Store `value` as the checkpoint of `server_round`, and return once it is replicated.

    Rounds count from 1. Call `restore()` first; its documentation has an example.

    Raises `Refused` if `value` holds something that cannot be stored. Under `flwr run` it does nothing.
    """
    if active is not None:
        active.save(server_round, value)


def _grid_of(call: Call) -> Any:
    """Return the grid that a `configure_*` method gets, if it takes one."""
    return call.get(3, "grid") if len(call.args) + len(call.kwargs) > 3 else None


def _value_of(expression: str, frame: FrameType) -> Any:
    """Return the value of a variable or of its attribute, such as "self.grid". None for any other expression."""
    with suppress(AttributeError):
        return operator.attrgetter(expression)(SimpleNamespace(**{**frame.f_globals, **frame.f_locals}))
    return None


def _loop_of(fit: Fit, caller: FrameType) -> str | None:
    """Name the app's own function that runs the rounds of `fit`, if it has one. `caller` calls the strategy."""
    # `Server.fit()` receives the results from `Server.fit_round()`, which calls the strategy.
    codes = [frame.f_code for frame in (caller, fit.is_legacy and caller.f_back) if frame]
    return next((effects.place_of(code) for code in codes if is_app_code(code.co_filename)), None)


@contextmanager
def _seeded(seed: str) -> Iterator[None]:
    state = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(state)
