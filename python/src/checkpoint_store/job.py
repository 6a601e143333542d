"""What the next round of a Flower job depends on, as the bytes of a checkpoint and back."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableMapping
from dataclasses import fields
from functools import partial
from inspect import isroutine
from types import ModuleType
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideAdaptiveClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedXgbBagging,
    Result,
    Strategy,
)
from flwr.serverapp.strategy.fedopt import FedOpt

from .errors import Refused
from .packing import Json, Packer, from_file, to_file, unpack

FORMAT = 1

# The model of the last round, which `configure_train` sets before anybody reads it. It would double a checkpoint.
_SET_ANEW: dict[str, tuple[type[Strategy], ...]] = {
    "current_arrays": (
        FedOpt,
        DifferentialPrivacyServerSideAdaptiveClipping,
        DifferentialPrivacyServerSideFixedClipping,
    ),
    "current_bst": (FedXgbBagging,),
}
_METRICS = [field.name for field in fields(Result) if field.name != "arrays"]
_EVALUATIONS = [name for name in _METRICS if name.startswith("evaluate_")]
_WAYS_TO_EVALUATE = ("configure_evaluate", "aggregate_evaluate")
_NOTHING = object()


class CannotKeep(Refused):
    """Something that a job needs cannot be part of a checkpoint."""


class OtherJob(Refused):
    """The checkpoints under this name are those of another model or strategy."""


class Job:
    """The state of a job: the model, the metrics so far, and what has changed in the strategy and in the configs.

    Only what has changed since the app set it is saved. So an app that is started again with, say, another
    `min_train_nodes` gets what it asks for, while a clipping norm that was adapted in every round continues.
    """

    def __init__(
        self,
        strategy: Strategy,
        initial_arrays: ArrayRecord,
        train_config: ConfigRecord,
        evaluate_config: ConfigRecord,
        ignore: Iterable[str],
    ) -> None:
        self.arrays = initial_arrays
        self.result = Result()
        self._strategies = _nested(strategy, "strategy")
        self._holders: dict[str, MutableMapping[str, Any]] = {
            **{name: vars(one) for name, one in self._strategies.items()},
            "train_config": train_config,
            "evaluate_config": evaluate_config,
        }
        self._ignore = frozenset(ignore)
        self._settings: dict[tuple[str, str], Json] = {}
        for holder, key, value in self._values():
            packer = Packer()
            packed = self._pack(packer, holder, key, value)
            # Arrays are always state: they may change in place, which their names do not show.
            if not packer.arrays:
                self._settings[holder, key] = packed
        model = Packer()
        try:
            model.pack(initial_arrays, "")
        except TypeError as error:
            raise CannotKeep(f"initial_arrays has {error}, which a checkpoint cannot hold: convert it") from None
        # The initial arrays tell jobs apart, not the current ones: averaging turns integers into floats, trees grow.
        self._origin = {
            "strategy": " of ".join(type(one).__name__ for one in self._strategies.values()),
            **{f"array {name}": f"{array.dtype} {list(array.shape)}" for name, array in model.arrays.items()},
        }

    def check(self) -> None:
        """Raise `CannotKeep` if something has appeared since the start that cannot be part of a checkpoint."""
        packer = Packer()
        for holder, key, value in self._values():
            self._pack(packer, holder, key, value)

    def to_bytes(self, num_rounds: int) -> bytes:
        """The state as a safetensors file, in which the model's arrays have the names they have in Flower."""
        packer = Packer()
        model = packer.pack(self.arrays, "")
        state: dict[str, dict[str, Json]] = {}
        for holder, key, value in self._values():
            packed = self._pack(packer, holder, key, value)
            if self._settings.get((holder, key), _NOTHING) != packed:
                state.setdefault(holder, {})[key] = packed
        about = {
            "format": FORMAT,
            "num_rounds": num_rounds,
            "origin": self._origin,
            "model": model,
            "state": state,
            "metrics": {name: packer.pack(getattr(self.result, name), name) for name in _METRICS},
        }
        return to_file(about, packer.arrays)

    def restore(self, data: bytes) -> None:
        """Continue from what `to_bytes` made, in this process or in another."""
        try:
            about, arrays = from_file(data)
        except (KeyError, ValueError):
            raise OtherJob("it was not written by a Flower job") from None
        if about["format"] != FORMAT:
            raise OtherJob(f"it has format {about['format']}, and this version of checkpoint_store reads {FORMAT}")
        theirs, ours = about["origin"], self._origin
        for name in theirs | ours:
            if theirs.get(name) != ours.get(name):
                raise OtherJob(f"{name} is {theirs.get(name, 'absent')} there and {ours.get(name, 'absent')} here")
        self.arrays = self.result.arrays = unpack(about["model"], arrays)
        for name, packed in about["metrics"].items():
            setattr(self.result, name, unpack(packed, arrays))
        for holder, values in about["state"].items():
            for key, packed in values.items():
                self._holders[holder][key] = unpack(packed, arrays)
                # It has changed once, so it is state for good, even if it does not change again.
                self._settings.pop((holder, key), None)

    @property
    def learns_from_evaluation(self) -> bool:
        """Whether a strategy may change when it evaluates. Those of flwr 1.42 do not."""
        ways = [getattr(type(one), name) for one in self._strategies.values() for name in _WAYS_TO_EVALUATE]
        return any(not way.__module__.startswith("flwr.") for way in ways)

    def evaluation_to_bytes(self, current_round: int) -> bytes | None:
        """The metrics of a round's evaluation, if there are any and nothing else follows from it."""
        packer = Packer()
        metrics = {name: getattr(self.result, name).get(current_round) for name in _EVALUATIONS}
        if self.learns_from_evaluation or all(record is None for record in metrics.values()):
            return None
        return to_file({name: packer.pack(record, name) for name, record in metrics.items()}, packer.arrays)

    def restore_evaluation(self, current_round: int, data: bytes) -> None:
        """Continue from what `evaluation_to_bytes` made."""
        about, arrays = from_file(data)
        for name in _EVALUATIONS:
            record = unpack(about[name], arrays)
            if record is not None:
                getattr(self.result, name)[current_round] = record

    def _values(self) -> Iterator[tuple[str, str, Any]]:
        """Whatever may be state: (holder, key, value)."""
        for holder, values in self._holders.items():
            strategy = self._strategies.get(holder)
            for key, value in values.items():
                # Only those that were there at the start are saved by themselves.
                is_holder = any(value is one for one in self._strategies.values())
                is_set_anew = isinstance(strategy, _SET_ANEW.get(key, ()))
                if not (_is_code(value) or is_set_anew or is_holder or key in self._ignore):
                    yield holder, key, value

    def _pack(self, packer: Packer, holder: str, key: str, value: Any) -> Json:
        try:
            return packer.pack(value, f"{holder}/{key}")
        except TypeError as error:
            raise CannotKeep(
                f"{key} of {type(self._strategies.get(holder)).__name__} has {error}, which a checkpoint cannot hold. "
                f'If training can continue without it, say so: Replicated(..., ignore=("{key}",))'
            ) from None


def _is_code(value: Any) -> bool:
    """Whether it has no state: a method has that of its object, unless that is a strategy, which is saved by itself."""
    if isinstance(value, partial):
        return _is_code(value.func)
    owner = getattr(value, "__self__", None)
    is_stateless = owner is None or isinstance(owner, (type, ModuleType, Strategy))
    return isinstance(value, type) or (isroutine(value) and is_stateless)


def _nested(strategy: Strategy, name: str) -> dict[str, Strategy]:
    """A strategy and those in it, outermost first, by names under which their arrays are saved."""
    found = {name: strategy}
    for key, value in vars(strategy).items():
        if isinstance(value, Strategy):
            found |= _nested(value, f"{name}/{key}")
    return found
