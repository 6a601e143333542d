"""Answers the app's calls in the stored rounds, from the journal and the kept checkpoints."""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any

import flwr
from flwr.app import ArrayRecord

from ..errors import Refused
from . import effects, fidelity
from .calls import Call, Fit, checksum_of, copy_of
from .checkpoints import Checkpoints, Entry, Key
from .effects import is_mentioned
from .fidelity import Fidelity
from .packing import Json
from .rebuilt import Rebuilt
from .replies import FAILED, rebuild_replies
from .state import StateUnpacker, Tracker, unpack_error

# Two evaluations agree within this relative error, which allows for the rounding of another processor.
_TOLERANCE = 1e-4
# A loop may poll for a fixed time in each step. One that polls for longer waits for replies that will never come.
_MAX_POLLING_S = 60


@dataclass(frozen=True)
class Options:
    """How rounds are replayed, and the names under which the user knows these options."""

    budget_bytes: int
    is_fast: bool
    # Whether a person has accepted a harmful cause of an unfaithful replay.
    is_accepted: Callable[[str], bool]
    budget_name: str = "--replay-budget"
    faithful_name: str = "--replay faithful"


class Replay:
    """The replay of the rounds up to the newest of `checkpoints`, whose run.json is `run`.

    `shared` tracks the state outside the strategies. `execute` runs a call of the app, and `on_result` gets each call's
    result.
    """

    def __init__(
        self,
        run: Json,
        checkpoints: Checkpoints,
        options: Options,
        report: Fidelity,
        shared: Tracker,
        execute: Callable[[Call], Any],
        on_result: Callable[[int, str, Any], None],
    ) -> None:
        self.run = run
        self.entries = checkpoints.resume(run["round"])
        # Whether the last stored aggregation has been replayed.
        self.is_over = False
        self._checkpoints = checkpoints
        self._options = options
        self._fidelity = report
        self._shared = shared
        self._execute = execute
        self._on_result = on_result
        # The model that stands in for rounds that were not kept, and the call that returned it.
        self._substitute: tuple[Key, Any] | None = None
        rounds = (entry for key, entry in self.entries.items() if key[2] == "configure_train")
        # The checkpoint of each round that was not kept.
        self._missing = {at: entry.checkpoint for at, entry in enumerate(rounds, 1) if not self._is_kept(entry)}
        self._last_missing = max(self._missing.values(), default=0)
        self._has_evaluations = any(key[2] == "evaluate" for key in self.entries)
        self._needs_missing = False
        # When the app has first pulled for replies since the last skipped call.
        self._polling_since: float | None = None
        self.rebuilt = Rebuilt(run.get("rebuilt"))
        if "rebuilt" not in run and self._has_evaluations:
            self.rebuilt.note_unstored(["the evaluation, which an earlier version has not watched"])

    def begin(self) -> None:
        """Call this when the app's first fit begins. Reports what is known not to be faithful, and stops for harm."""
        self._fidelity.begin_replay()
        if self._options.is_fast and self._has_evaluations:
            unstored = sorted(self.rebuilt.variables)
            cause = (fidelity.NEEDS_EVALUATIONS if unstored else fidelity.FAST).format(
                option=self._options.faithful_name
            )
            self._fidelity.report(cause, range(self._checkpoints.round), unstored, is_harmful=bool(unstored))
        self.check_missing_rounds()
        if not self._needs_missing:
            self._fidelity.report(fidelity.NOT_KEPT.format(option=self._options.budget_name), self._missing)
        self._fidelity.stop_if_harmed()
        # Flower would report every replayed round as having no clients.
        logging.getLogger("flwr").addFilter(_is_not_progress)

    def check_missing_rounds(self) -> None:
        """Stop the job if the app depends on a round that was not kept."""
        if self._needs_missing or not self._missing:
            return
        needs = sorted(self.rebuilt.loops | self.rebuilt.variables)
        last = {key[0]: entry for key, entry in self.entries.items() if key[2] == "aggregate_train"}
        if not all(map(self._is_kept, last.values())):
            needs.append("the result of an earlier start()")
        if self.run.get("changes_aggregate"):
            needs.append("the model that its loop computes")
        if needs:
            self._needs_missing = True
            cause = fidelity.NEEDS_ROUNDS.format(option=self._options.budget_name)
            self._fidelity.report(cause, self._missing, needs, is_harmful=True)
            self._fidelity.stop_if_harmed()

    def check_polling(self, job_round: int) -> None:
        """Call this when the app pulls for replies. Stops the job if it would do so for ever."""
        now = monotonic()
        if self._polling_since is None:
            self._polling_since = now
        elif now - self._polling_since > _MAX_POLLING_S:
            self._fidelity.error = Refused(
                f"the app waits for replies in round {job_round}, which is replayed without messages. "
                "Let it wait only for as many replies as the strategy has returned messages"
            )
            self._fidelity.raise_if_stopped()

    def is_last_round(self, fit: Fit) -> bool:
        """Return whether the checkpoints have no later round of `fit`."""
        return bool(fit.round >= self.run["fits"][fit.index]["round"])

    def close(self) -> None:
        """Undo what the replay has changed in this process."""
        logging.getLogger("flwr").removeFilter(_is_not_progress)
        self._checkpoints.release()
        self._fidelity.end_replay()

    def skip(self, fit: Fit, name: str) -> Entry:
        """Repeat the changes and the exception of the next call of the method `name`, and return its journal entry."""
        self._polling_since = None
        key = fit.take_key(name)
        if (entry := self.entries.get(key)) is None:
            self._fidelity.find(
                fidelity.OTHER_CALLS.format(method=name), fit.job_round, is_harmful=name.endswith("train")
            )
            return Entry({})
        if self._is_kept(entry):
            about, unpacker = self._checkpoints.read(entry.checkpoint)
            changes, file = unpacker.unpack(about.get(f"changes of {key}", ["[]", None]))
            for restore, packed in zip((fit.restore, self._shared.restore), json.loads(changes), strict=False):
                restore(packed, StateUnpacker(*[file] if file else []))
        if raised := entry.get("raised"):
            raise unpack_error(raised, is_mentioned)
        self._on_result(fit.job_round, fit.reported_as(name), entry.get("result"))
        return entry

    def correct_initial_model(self, fit: Fit, key: Key, model: Any) -> None:
        """Put the stored initial model into `model`, which the app may have drawn at random."""
        if (entry := self.entries.get(key)) and entry.get("checksum") != checksum_of(model):
            fit.is_exact = self._is_kept(entry)
            if fit.is_exact and isinstance(model, ArrayRecord):
                model.clear()
                model.update(self.model(fit, key))

    def configure_train(self, fit: Fit, model: Any) -> None:
        """Skip the configuration of a round in which the app wants to train `model`."""
        if self.skip(fit, "configure_train").get("checksum") != checksum_of(model) and fit.is_exact:
            self._fidelity.find(fidelity.OTHER_MODEL, fit.job_round, is_harmful=True)

    def aggregate_train(self, fit: Fit, is_in_workflow: bool) -> tuple[Any, ...]:
        """Return the round's aggregate and metrics, and restore the state after its aggregation.

        If it `is_in_workflow`, its checkpoint is from when that workflow returned.
        """
        key = fit.key("aggregate_train")
        entry = self.skip(fit, "aggregate_train")
        aggregate = self.model(fit, key), *(entry.get("result") or [None])
        fit.checkpoint = entry.checkpoint
        self.is_over = list(key) == self.run["last"]
        if entry.get("is_empty"):
            # Its checkpoint has the state of a later round.
            return aggregate
        if not is_in_workflow:
            self.restore_state(fit)
        return aggregate

    def model_after_workflow(self, key: Key) -> Any:
        """Return the model that the app's workflow has left after the aggregation `key`, if that round was kept."""
        if not self._is_kept(entry := self.entries[key]):
            return None
        about, unpacker = self._checkpoints.read(entry.checkpoint)
        return unpacker.unpack(about.get(f"model after {key}"))

    def restore_state(self, fit: Fit) -> None:
        """Restore the state of the checkpoint after the last aggregation of `fit`."""
        saved = self.run["fits"][fit.index]
        if fit.is_exact:
            about, unpacker = self._checkpoints.read(fit.checkpoint)
            for part in ("state", "optimizer"):
                fit.restore(about.get(f"{part} of {fit.index}", {}), unpacker)
            self._shared.restore(about["shared"], unpacker)
        elif fit.round == saved["round"]:
            # The app may read a flag to decide that the fit is over.
            fit.restore(saved["flags"], StateUnpacker())

    def aggregate_evaluate(self, fit: Fit, call: Call) -> Any:
        """Return the call's recorded result. If it has written files, first run it again on its stored replies."""
        entry = self.entries.get(fit.key(call.name))
        if entry is not None and (failures := entry.get("failures")) is not None:
            if self._runs_again(fit, entry):
                lost = [[ConnectionError(FAILED)] * failures] if fit.is_legacy else []
                # The call fails if it needs the real clients. The job can continue without its files.
                with suppress(Exception):
                    self._execute(
                        Call(
                            call.name,
                            call.method,
                            [fit.round, rebuild_replies(entry.get("replies"), fit.is_legacy), *lost],
                            {},
                        )
                    )
                    fit.take_key(call.name)
                    self._on_result(fit.job_round, call.name, entry.get("result"))
                    return entry.get("result")
            self._fidelity.find(fidelity.WRITES_FILES.format(method=call.name), fit.job_round)
        return self.skip(fit, call.name).get("result")

    def evaluate(self, fit: Fit, call: Call) -> Any:
        """Run the app's evaluation again if possible.

        Its recorded outcome counts, so that the app takes the same course.
        """
        if not self._runs_again(fit, self.entries.get(fit.key("evaluate"))):
            return self.skip(fit, "evaluate").get("result")
        entry = self.entries.get(fit.take_key("evaluate"))
        with effects.watching_files() as files:
            result = self._execute(call)
        if entry is None or entry.get("is_unstorable"):
            return result
        recorded = entry.get("result")
        raised = entry.get("raised")
        if differences := ["an exception"] if raised else list(_differences(recorded, result, "the result")):
            is_harmful = bool(self.rebuilt.variables) or effects.count_saved(files) != (entry.get("saved") or 0)
            cause = fidelity.OTHER_CHOICE if is_harmful else fidelity.OTHER_EVALUATION
            self._fidelity.find(cause, fit.job_round, differences, is_harmful)
        if raised:
            raise unpack_error(raised, is_mentioned)
        self._on_result(fit.job_round, fit.reported_as("evaluate"), recorded)
        return recorded

    def model(self, fit: Fit, key: Key) -> Any:
        """Return the model of the call `key`. If it was not kept, return the next one that was."""
        fit.is_exact = key in self.entries and self._is_kept(self.entries[key])
        if fit.is_exact:
            self._substitute = None
            return self._read_model(key)
        if self._substitute is None or key[0] != self._substitute[0][0] or key[1] > self._substitute[0][1]:
            kept = [
                other for other, entry in self.entries.items() if other[2] == "aggregate_train" and self._is_kept(entry)
            ]
            later = min(kept, key=lambda other: (other[:2] < key[:2], other))
            self._substitute = later, self._read_model(later)
        return copy_of(self._substitute[1])

    def _runs_again(self, fit: Fit, evaluation: Entry | None) -> bool:
        """Before a round that was not kept, an evaluation could replace that round's files with worse ones."""
        is_before_missing = evaluation is not None and 0 < evaluation.checkpoint <= self._last_missing
        return fit.is_exact and not self._options.is_fast and not is_before_missing

    def _read_model(self, key: Key) -> Any:
        about, unpacker = self._checkpoints.read(self.entries[key].checkpoint)
        return unpacker.unpack(about.get(repr(key)))

    def _is_kept(self, entry: Entry) -> bool:
        return self._checkpoints.has(entry.checkpoint)


def _differences(old: Any, new: Any, name: str) -> Iterator[str]:
    """Yield the names of the numbers and texts in which two results of an evaluation differ."""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for key in {**old, **new}:
            yield from _differences(old.get(key), new.get(key), repr(key))
    elif isinstance(old, (list, tuple)) and isinstance(new, (list, tuple)) and len(old) == len(new):
        for pair in zip(old, new, strict=True):
            yield from _differences(*pair, name)
    else:
        try:
            is_same = math.isclose(old, new, rel_tol=_TOLERANCE) or (math.isnan(old) and math.isnan(new))
        except (TypeError, ValueError, RuntimeError):
            is_same = repr(old) == repr(new)
        if not is_same:
            yield name


def _is_not_progress(record: logging.LogRecord) -> bool:
    """Return whether `record` is anything but Flower's own report of progress. Apps log through Flower's logger too."""
    return record.levelno >= logging.WARNING or not record.pathname.startswith(os.path.dirname(flwr.__file__) + os.sep)
