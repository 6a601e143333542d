"""Checkpoints an unmodified ServerApp by intercepting the public methods of its strategies.

A checkpoint is written when a round has been aggregated, before any client sees the result.

After a failover, the app starts again from its first line, and the finished rounds are *replayed*. In a replayed round,
the `configure_*` methods return no messages, so no client trains. The other methods return their recorded results.

A *fit* is one call of a strategy's `start()`, or one run of Flower's legacy API. Normally only the last model of each
fit is stored, so a replayed round returns that model instead of its own.

A checkpoint is a folder:

    model.safetensors   the global model, under its own names
    state.safetensors   the state of the strategies, and the models of earlier fits
    results-N.jsonl     the return value of each finished call, without arrays
"""

from __future__ import annotations

import copy
import functools
import hashlib
import inspect
import json
import logging
import random
import weakref
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from flwr.app import ArrayRecord, Context
from flwr.common import Parameters
from flwr.server.strategy import Strategy as LegacyStrategy

from ..errors import Refused, StoreError
from .packing import MODEL, Files, Json, about_of
from .spool import File
from .state import StatePacker, StateUnpacker, Tracker, pack_error, reseed, unpack_error

_T = TypeVar("_T")

FORMAT = 2
STATE = "state.safetensors"
METHODS = frozenset(
    "start initialize_parameters evaluate configure_train configure_fit configure_evaluate "
    "aggregate_train aggregate_fit aggregate_evaluate".split()
)
# Number of finished fits (calls of a strategy's `start()`, or legacy runs) whose model and state are kept in
# the checkpoint.
KEPT_FITS = 8
# If the app modifies the aggregated model between rounds, each round's aggregate is kept for the replay after
# a failover. This limits the total size of those aggregates per fit.
KEPT_AGGREGATE_BYTES = 64 << 20
# A new results file is started when the current one reaches this size. The full file no longer changes, so
# the store does not send its chunks again with every checkpoint.
_RESULTS_FILE_BYTES = 32 * 1024
# The entries of `Context.state` in which Flower's legacy workflows keep the model and the round number. They
# are not saved with the rest of that state, because the replay rebuilds them.
_WORKFLOW_RECORDS = ("parameters", "config")

log = logging.getLogger("flwr.checkpoint_store")
# The recorder of the ServerApp that is running in this process under `checkpoint-store serve --flower`, or
# None.
active: Recorder | None = None


class OtherJob(Refused):
    """The job's checkpoints belong to a different model, strategy or sequence of rounds."""


class RoundFailed(StoreError):
    """No client returned a result, so the round is not stored. `is_app_fault` is false if the clients were only unreachable."""

    def __init__(self, reason: str, is_app_fault: bool, clients: int) -> None:
        super().__init__(reason)
        self.is_app_fault = is_app_fault
        self.clients = clients


@dataclass
class _Fit:
    """A series of consecutive rounds of one strategy: one `start()` call, or one run of the legacy API."""

    index: int
    name: str
    strategy: Callable[[], Any]
    is_legacy: bool
    tracker: Tracker | None = None
    round: int = 0
    model: Any = None
    # `previous` is the model before the last aggregation. `aggregates` has the aggregated model of each
    # round, and is filled only if the app modifies the model outside the strategy.
    previous: Any = None
    aggregates: dict[int, Any] = field(default_factory=dict)
    # Number of messages sent in a round that is not aggregated yet.
    awaited: int = 0
    has_ended: bool = False
    # The strategy's changed scalar attributes, such as an early-stop flag. They remain in the checkpoint
    # after the rest of a finished fit's state is dropped.
    flags: Json = None
    # `is_replayed`: the training of `round` was replayed from the checkpoint instead of being run.
    # `has_model`: the app has been given the checkpoint's model.
    is_replayed: bool = False
    has_model: bool = False


@dataclass
class _Call:
    """An intercepted call of a strategy's method.

    Arguments are looked up by position as well as by name, because a subclass may rename the parameters.
    """

    method: Callable[..., Any]
    args: list[Any]
    kwargs: dict[str, Any]

    def _key(self, position: int, names: tuple[str, ...]) -> str:
        return next((name for name in names if name in self.kwargs), None) or list(self.kwargs)[position - len(self.args)]

    def get(self, position: int, *names: str) -> Any:
        return self.args[position] if position < len(self.args) else self.kwargs[self._key(position, names)]

    def set(self, value: Any, position: int, *names: str) -> None:
        if position < len(self.args):
            self.args[position] = value
        else:
            self.kwargs[self._key(position, names)] = value


class Recorder:
    """Writes the checkpoints of one job, and resumes it from `checkpoint`.

    The callback `write(round, pack)` must durably store the files that `pack()` returns. Round numbers keep increasing
    across the app's `start()` calls. The caller may put its own data in the attribute `notes`, which is stored with
    each checkpoint.
    """

    def __init__(self, job: str, checkpoint: Files | None, write: Callable[[int, Callable[[], Files]], None]) -> None:
        self.job = job
        self.notes: Json = {}
        self.stored_round = 0
        self.ignore: set[str] = set()
        # The number of failed attempts at the next round. It is part of the sampling seed, so that each
        # attempt samples different clients.
        self.failures = 0
        # The `History` object in which Flower's legacy API collects metrics, if the caller has set it. The
        # metrics of replayed rounds are added to it.
        self.history: Any = None
        # For each client that failed in this round, by node id: the reason, and whether the app was at fault.
        # The caller may add entries.
        self.errors: dict[int, tuple[str, bool]] = {}
        self._write = write
        self._context: Context | None = None
        self._shared = Tracker(self._warn)
        self._fits: list[_Fit] = []
        self._current: _Fit | None = None
        self._round = 0
        self._origin: Json = None
        self._deferred: set[int] = set()
        self._in_start = self._in_call = self._is_manual = False
        self._sampling_seed: bytes | None = None
        self._warned: set[str] = set()
        self._result_files: list[bytes] = [b""]
        # The metadata of the checkpoint that is being replayed. None when no replay is in progress.
        self._saved: Json = None
        self._unpacker = StateUnpacker()
        self._results: dict[tuple[int, int, str], Json] = {}
        if checkpoint is not None:
            self._load(checkpoint)

    @property
    def is_recording(self) -> bool:
        """Whether checkpoints are being written, which is so once the app has used a strategy or called `restore()`."""
        return bool(self._fits) or self._is_manual

    def track(self, context: Context) -> None:
        """Include the ServerApp's `Context.state` in every checkpoint."""
        self._context = context

    def close(self) -> None:
        """Call this when the app has returned. Raises `OtherJob` if it returned before the checkpoint's round."""
        if self._saved is not None:
            raise self._other_job(f"the app ends after round {self._round}")
        self._check_previous_round()

    def abandon(self) -> None:
        """Unmute Flower's log, which a replay mutes. Call this when the app has exited, even if it failed."""
        _mute(False)

    def wrap(self, strategy: Any, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper that records or replays calls of `method`, the attribute `name` of `strategy`.

        Calls made from inside another intercepted call, as by a nested strategy, are not recorded.
        """

        @functools.wraps(method)
        def intercepted(*args: Any, **kwargs: Any) -> Any:
            is_unrelated = name in ("start", "initialize_parameters", "evaluate") and isinstance(strategy, LegacyStrategy) == (name == "start")
            if self._in_call or self._is_manual or is_unrelated:
                return method(*args, **kwargs)
            call = _Call(method, list(args), kwargs)
            if name == "start":
                return self._start(strategy, call)
            if name == "initialize_parameters":
                return self._initialize(strategy, call)
            server_round = call.get(0, "server_round")
            if name in ("aggregate_train", "aggregate_fit"):
                return self._aggregate_train(self._fit_of(strategy), server_round, call)
            self._check_previous_round()
            if name in ("configure_train", "configure_fit"):
                return self._configure_train(strategy, server_round, call)
            fit = self._fit_of(strategy)
            if name == "configure_evaluate":
                return self._configure_evaluate(fit, server_round, call)
            if name == "aggregate_evaluate":
                _sort_replies(fit, call)
            return self._record(fit, server_round, name, call)

        return intercepted

    # Custom loops.

    def restore(self, value: _T) -> tuple[int, _T]:
        """Implement the module-level `restore()`: return the last saved round and its value."""
        self._is_manual = True
        if self._saved is None:
            return self.stored_round, value
        if "value" not in self._saved:
            raise self._other_job("it was not written by save()")
        value = self._unpacker.unpack(self._saved["value"], value)
        self._resume()
        return self.stored_round, value

    def save(self, server_round: int, value: Any) -> None:
        """Implement the module-level `save()`: store `value` as the checkpoint of `server_round`."""
        if not self._is_manual or server_round <= self.stored_round:
            raise Refused(f"save({server_round}, ...): call restore() first, and continue after the round that it returns")
        packer = StatePacker()
        try:
            packed = packer.pack(value, "")
        except TypeError as error:
            raise Refused(f"save({server_round}, ...): the value contains {error}; implement state_dict() and load_state_dict() on it") from None
        self._store(server_round, packer, packer.take_file(), {"value": packed})

    # The intercepted methods.

    def _start(self, strategy: Any, call: _Call) -> Any:
        with suppress(TypeError):
            bound = inspect.signature(call.method).bind(*call.args, **call.kwargs)
            for arguments in (bound.arguments, bound.arguments.get("kwargs", {})):
                if callable(arguments.get("evaluate_fn")):
                    arguments["evaluate_fn"] = self._wrap_evaluation(arguments["evaluate_fn"])
            call = _Call(call.method, list(bound.args), bound.kwargs)
        if self._in_start:
            return call.method(*call.args, **call.kwargs)
        fit = self._begin(strategy)
        self._in_start = True
        try:
            return call.method(*call.args, **call.kwargs)
        finally:
            self._in_start = False
            for own in self._fits[fit.index :]:
                own.has_ended = True
            self._keep_context(fit)

    def _keep_context(self, fit: _Fit) -> None:
        """Save or replay `Context.state` at the end of a fit, because the app may read it before the next fit."""
        if self._context is None:
            return
        if self._saved is not None:
            self._context.state.update(self._result(fit, 0, "context") or {})
        else:
            self._add_result(fit, 0, "context", {**self._context.state.config_records, **self._context.state.metric_records} or None)

    def _wrap_evaluation(self, evaluate_fn: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(evaluate_fn)
        def intercepted(*args: Any, **kwargs: Any) -> Any:
            if self._in_call or self._is_manual or self._current is None:
                return evaluate_fn(*args, **kwargs)
            self._track(self._current)
            return self._record(self._current, self._current.round, "evaluate_fn", _Call(evaluate_fn, list(args), kwargs))

        return intercepted

    def _initialize(self, strategy: Any, call: _Call) -> Any:
        fit = self._begin(strategy)
        self._track(fit)
        # When resuming, return the checkpoint's model as the initial parameters. The model cannot be supplied
        # later: replayed rounds have no clients, and the legacy server does not aggregate such rounds.
        return self._run(call) if self._saved is None else self._saved_model(fit)

    def _configure_train(self, strategy: Any, server_round: int, call: _Call) -> list[Any]:
        fit = self._fit_of(strategy)
        if fit.round and server_round <= fit.round:
            fit = self._begin(strategy)
        tracker, model = self._track(fit), call.get(1, "arrays", "parameters")
        if not fit.is_legacy:
            tracker.add_mapping("train_config", call.get(2, "config"))
        self._round += 1
        last_round, fit.round, fit.is_replayed = fit.round, server_round, self._saved is not None
        if self._round == 1 and isinstance(model, ArrayRecord):
            self._check_origin(model)
        if fit.is_replayed:
            self._replay_round(fit)
            return []
        self.errors.clear()
        self._keep_aggregates(fit, model, last_round)
        fit.model = _copy_of(model)
        messages = self._sample(fit, call, "train")
        fit.awaited = len(messages)
        return messages

    def _keep_aggregates(self, fit: _Fit, model: Any, last_round: int) -> None:
        """Keep each round's aggregated model if the app modifies the model between rounds.

        Such an app computes the next model from the aggregate, so a replay must return the aggregate of every round.
        """
        if not last_round or not fit.aggregates and _bytes_of(model) == _bytes_of(fit.model):
            return
        if not fit.aggregates and fit.previous is not None:
            fit.aggregates[last_round - 1] = fit.previous
        fit.aggregates[last_round] = fit.model
        while len(fit.aggregates) > max(2, KEPT_AGGREGATE_BYTES // max(1, sum(map(len, _bytes_of(fit.model))))):
            del fit.aggregates[min(fit.aggregates)]
            self._warn(
                f"the app changes the model outside {fit.name}, and only the last aggregates are kept for a replay: "
                "if that depends on earlier rounds, the result will differ after a failover. Use restore() and save()"
            )

    def _replay_round(self, fit: _Fit) -> None:
        saved = self._saved["fits"][fit.index]
        is_last = self._round == self.stored_round
        if fit.round > saved["round"] or self._round > self.stored_round:
            raise self._other_job(f"its {fit.name} ended after round {saved['round']}, but the app's ends after a different round")
        if fit.is_legacy and self.history and (result := self._result(fit, fit.round, "aggregate_train")) is not None:
            self.history.add_metrics_distributed_fit(server_round=fit.round, metrics=result)
        if is_last and fit.is_legacy:
            self._resume()
        elif not is_last and fit.round == saved["round"] and fit.tracker:
            # Restore the strategy's state in the last round of this fit, because the app may read that state
            # (an early-stop flag, for example) to decide that the fit is over.
            fit.tracker.restore(saved["state"], self._unpacker)

    def _aggregate_train(self, fit: _Fit, server_round: int, call: _Call) -> Any:
        if fit.is_replayed:
            replayed = self._saved_model(fit), self._result(fit, server_round, "aggregate_train")
            if self._saved is not None and [fit.index, fit.round] == self._saved["last"]:
                self._resume()
            return replayed
        if self._saved is not None:
            raise self._other_job("the app aggregates a round that it has not configured")
        replies = _sort_replies(fit, call)
        if not fit.is_legacy:
            for reply in filter(lambda reply: reply.has_error(), replies):
                self.errors.setdefault(reply.metadata.src_node_id, (reply.error.reason, True))
        if fit.awaited and not any(fit.is_legacy or reply.has_content() for reply in replies):
            raise self._round_failed(fit)
        fit.awaited, fit.previous = 0, fit.model
        aggregate = self._run(call)
        model, metrics = aggregate
        if model:
            fit.model = _copy_of(model)
        self._add_result(fit, server_round, "aggregate_train", metrics)
        # If another strategy is in the middle of a round, postpone the checkpoint. Postpone it only once per
        # fit, because the other strategy may never finish its round.
        if fit.index not in self._deferred and any(other.awaited and not other.has_ended for other in self._fits):
            self._deferred.add(fit.index)
        elif self._round > self.stored_round:
            self._deferred.clear()
            self._checkpoint(fit)
        return aggregate

    def _configure_evaluate(self, fit: _Fit, server_round: int, call: _Call) -> list[Any]:
        if not fit.is_legacy:
            self._track(fit).add_mapping("evaluate_config", call.get(2, "config"))
        if self._saved is None:
            return self._sample(fit, call, "evaluate")
        if fit.is_legacy and self.history:
            loss, metrics = self._result(fit, server_round, "aggregate_evaluate") or (None, None)
            if loss is not None:
                self.history.add_loss_distributed(server_round=server_round, loss=loss)
                self.history.add_metrics_distributed(server_round=server_round, metrics=metrics)
        return []

    def _record(self, fit: _Fit, server_round: int, name: str, call: _Call) -> Any:
        if self._saved is not None:
            if raised := self._result(fit, server_round, f"{name} raised"):
                raise unpack_error(raised)
            return self._result(fit, server_round, name)
        try:
            result = self._run(call)
        except Exception as error:
            # Record the exception so that a replay raises it again. It reaches a checkpoint only if the app
            # catches it and continues, as after an early stop.
            self._add_result(fit, server_round, f"{name} raised", pack_error(error))
            raise
        self._add_result(fit, server_round, name, result)
        return result

    def _run(self, call: _Call) -> Any:
        self._in_call = True
        try:
            result = call.method(*call.args, **call.kwargs)
            return list(result) if isinstance(result, Iterator) else result
        finally:
            self._in_call = False

    def _sample(self, fit: _Fit, call: _Call, phase: str) -> list[Any]:
        """Call the strategy's `configure_*` method with `random` seeded from the round number.

        An app that sets its own seed then samples the same clients after a failover as it would have without one.
        """
        if fit.is_legacy and type(getattr(manager := call.get(2, "client_manager"), "clients", None)) is dict:
            manager.clients = _SortedClients(manager.clients)
        with _seeded(repr((self._sampling_seed, self._round, phase, self.failures if phase == "train" else 0))):
            return list(self._run(call) or ())

    # Fits.

    def _begin(self, strategy: Any) -> _Fit:
        fit = _Fit(len(self._fits), type(strategy).__name__, weakref.ref(strategy), isinstance(strategy, LegacyStrategy))
        if (previous := self._last_fit(strategy)) is not None:
            fit.tracker, previous.has_ended = previous.tracker, True
            _freeze(previous)
        if self._saved is not None:
            saved = self._saved.get("fits", [])[fit.index : fit.index + 1]
            if not saved or saved[0]["name"] != fit.name:
                raise self._other_job(f"it has {saved[0]['name'] if saved else 'no strategy'} where the app has {fit.name}")
        self._fits.append(fit)
        self._current = fit
        return fit

    def _last_fit(self, strategy: Any) -> _Fit | None:
        return next((fit for fit in reversed(self._fits) if fit.strategy() is strategy), None)

    def _fit_of(self, strategy: Any) -> _Fit:
        self._current = self._last_fit(strategy) or self._begin(strategy)
        self._track(self._current)
        return self._current

    def _track(self, fit: _Fit) -> Tracker:
        """Return the tracker of the strategy's attributes, creating it on first use.

        Tracking starts with the first round, because attributes that a custom `start()` sets before then are
        specific to this host.
        """
        if self._sampling_seed is None:
            self._sampling_seed = hashlib.sha256(repr(random.getstate()).encode()).digest()
            if self._context is not None:
                self._shared.add_mapping("context.state", self._context.state, _WORKFLOW_RECORDS if fit.is_legacy else ())
            _mute(self._saved is not None)
        if fit.tracker is None:
            fit.tracker = Tracker(self._warn)
            fit.tracker.add_object(fit.name, fit.strategy(), self.ignore)
        return fit.tracker

    def _check_origin(self, model: ArrayRecord) -> None:
        """Raise `OtherJob` if the initial arrays differ in names or shapes from the checkpointed job's.

        The arrays of later rounds are not compared: averaging changes dtypes, and tree models grow.
        """
        self._origin = hashlib.sha256(repr([(name, tuple(array.shape)) for name, array in model.items()]).encode()).hexdigest()[:16]
        if self._saved is not None and self._saved["origin"] != self._origin:
            raise self._other_job("its initial arrays had other names or shapes")

    def _check_previous_round(self) -> None:
        fit = self._current
        if fit and fit.is_replayed and not fit.has_model and self._round == self.stored_round and len(self._fits) == 1:
            raise self._other_job("the app does not aggregate a round without messages; use restore() and save()")
        # Fail if the previous round sent messages but was never aggregated. Flower's secure aggregation
        # (SecAgg+) silently skips the aggregation if too many clients fail.
        if fit and fit.is_legacy and fit.awaited and self.errors:
            raise self._round_failed(fit)

    def _round_failed(self, fit: _Fit) -> RoundFailed:
        errors = sorted(self.errors.items(), key=lambda entry: (not entry[1][1], entry[0]))
        reason, is_app_fault = errors[0][1] if errors else ("none has replied in time", True)
        return RoundFailed(f"round {self._round} has no result from its clients: {reason}", is_app_fault, fit.awaited)

    def _other_job(self, reason: str) -> OtherJob:
        return OtherJob(
            f"job {self.job} cannot resume from round {self.stored_round}: {reason}. "
            f"Use another job name, or delete its checkpoints with `checkpoint-store rm --job {self.job}`"
        )

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s", text)

    # Writing.

    def _add_result(self, fit: _Fit, server_round: int, name: str, result: Any) -> None:
        if result is None:
            return
        packer = StatePacker()
        try:
            entry = [fit.index, server_round, name, packer.pack(result, "")]
        except TypeError as error:
            return self._warn(f"the results of {name} will not survive a failover: they hold {error}")
        entry += [b64encode(bytes(packer.take_file())).decode()] if packer.sources else []
        if len(self._result_files[-1]) >= _RESULTS_FILE_BYTES:
            self._result_files.append(b"")
        self._result_files[-1] += json.dumps(entry, separators=(",", ":")).encode() + b"\n"

    def _checkpoint(self, current: _Fit) -> None:
        ended = [fit for fit in self._fits if fit is not current and fit.model is not None and (fit.has_ended or fit.strategy() is None)]
        for fit in ended[:-KEPT_FITS]:
            self._warn(f"only the models of the last {KEPT_FITS} finished start() calls survive a failover; earlier calls return a newer model")
            fit.model, fit.previous, fit.aggregates = None, None, {}
            _freeze(fit)
        packer = StatePacker()
        packer.pack(current.model, "")
        model = packer.take_file()
        fits = [
            {
                "name": fit.name,
                "round": fit.round,
                "model": packer.pack(fit.model, f"fit-{fit.index}/model"),
                "aggregates": {str(at): packer.pack(kept, f"fit-{fit.index}/round-{at}") for at, kept in fit.aggregates.items()},
                "state": fit.tracker.pack(packer, f"fit-{fit.index}") if fit.tracker else fit.flags or {},
            }
            for fit in self._fits
        ]
        about = {"fits": fits, "last": [current.index, current.round], "origin": self._origin, "shared": self._shared.pack(packer, "shared")}
        self._store(self._round, packer, model, about)

    def _store(self, server_round: int, packer: StatePacker, model: File, about: dict[str, Json]) -> None:
        def pack() -> Files:
            state = packer.take_file({"format": FORMAT, "round": server_round, "notes": self.notes, **about})
            results = {f"results-{index}.jsonl": file for index, file in enumerate(self._result_files) if file}
            return {MODEL: model, **results, STATE: state}

        self._write(server_round, pack)
        self.stored_round, self.failures = server_round, 0

    # Reading.

    def _load(self, checkpoint: Files) -> None:
        try:
            self._saved = about_of(checkpoint[STATE])
        except (KeyError, ValueError):
            raise OtherJob(f"job {self.job} has checkpoints that were not written by a Flower app; use a different job name") from None
        self.stored_round, self.notes = self._saved["round"], self._saved["notes"]
        if self._saved["format"] != FORMAT:
            raise self._other_job(f"it has format {self._saved['format']}, and this version reads {FORMAT}")
        self._unpacker = StateUnpacker(checkpoint[MODEL], checkpoint[STATE])
        self._result_files = [bytes(checkpoint[f"results-{index}.jsonl"]) for index in range(len(checkpoint) - 2)] or [b""]
        entries = (json.loads(line) for file in self._result_files for line in file.splitlines())
        self._results = {(index, server_round, name): result for index, server_round, name, *result in entries}

    def _result(self, fit: _Fit, server_round: int, name: str) -> Any:
        packed, *files = self._results.get((fit.index, server_round, name), [None])
        return StateUnpacker(*map(b64decode, files)).unpack(packed)

    def _saved_model(self, fit: _Fit) -> Any:
        if fit.model is None:
            # If this fit's model was dropped, use the next model that was kept.
            saved = next(saved for saved in self._saved["fits"][fit.index :] if saved["model"] is not None)
            fit.model = self._unpacker.unpack(saved["model"])
        fit.has_model = True
        kept = self._saved["fits"][fit.index]["aggregates"].get(str(fit.round)) if self._saved else None
        return _copy_of(fit.model) if kept is None else self._unpacker.unpack(kept)

    def _resume(self) -> None:
        """End the replay: restore the checkpoint's models and strategy state, and reseed random generators.
        """
        for fit, saved in zip(self._fits, self._saved.get("fits", []), strict=False):
            if saved["model"] is not None:
                fit.model = self._unpacker.unpack(saved["model"])
            fit.aggregates = {int(at): self._unpacker.unpack(kept) for at, kept in saved["aggregates"].items()}
            if fit.tracker:
                fit.tracker.restore(saved["state"], self._unpacker)
        self._shared.restore(self._saved.get("shared", {}), self._unpacker)
        self._saved, self._unpacker = None, StateUnpacker()
        reseed()
        _mute(False)


def restore(value: _T) -> tuple[int, _T]:
    """Resume a ServerApp that has its own training loop instead of a strategy.

    Returns the last round that `save()` stored and the value that it saved. If there is no checkpoint, returns `(0,
    value)`.

    Objects with `state_dict()` in `value` are restored in place. From this call on, strategies are no longer checkpointed
    automatically. Under `flwr run` it always returns `(0, value)`.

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


def _freeze(fit: _Fit) -> None:
    if fit.tracker is not None:
        fit.flags, fit.tracker = fit.tracker.pack_flags(fit.name), None


def _sort_replies(fit: _Fit, call: _Call) -> list[Any]:
    """Sort the replies by client, so that the rounding of the aggregate does not depend on their order of arrival."""
    replies: Iterable[Any] = call.get(1, "replies", "results")
    ordered = sorted(replies, key=lambda reply: str(reply[0].cid) if fit.is_legacy else reply.metadata.src_node_id)
    call.set(ordered, 1, "replies", "results")
    return ordered


class _SortedClients(dict[str, Any]):
    """A dictionary of clients that iterates in sorted order.

    Flower's legacy API samples from the clients in the order in which they connected. A failover changes that order,
    and would therefore change the sample.
    """

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self.keys()))


def _bytes_of(model: Any) -> list[bytes]:
    if isinstance(model, ArrayRecord):
        return [array.data for array in model.values()]
    return list(model.tensors) if isinstance(model, Parameters) else []


def _copy_of(model: Any) -> Any:
    """Return a shallow copy of a model, which shares the bytes of its arrays.

    The copy is needed because Flower empties records and `Parameters` when it converts them.
    """
    if isinstance(model, ArrayRecord):
        return ArrayRecord({name: copy.copy(array) for name, array in model.items()})
    return Parameters(list(model.tensors), model.tensor_type) if isinstance(model, Parameters) else model


@contextmanager
def _seeded(seed: str) -> Iterator[None]:
    state = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(state)


def _is_warning(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.WARNING


def _mute(is_muted: bool) -> None:
    """Mute or unmute Flower's log, which would report every replayed round as having no clients."""
    logger = logging.getLogger("flwr")
    logger.addFilter(_is_warning) if is_muted else logger.removeFilter(_is_warning)
