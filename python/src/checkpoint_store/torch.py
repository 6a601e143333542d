# mypy: disable-error-code="import-not-found"
"""Lets a PyTorch training loop resume on another host when its own host fails.

Usage: `for epoch in resumable(range(100), "plates", model=model, optimizer=optimizer):`
"""

from __future__ import annotations

import logging
import pickle
import sys
import weakref
from collections.abc import Collection, Iterator, Sequence
from typing import Any, TypeVar

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._pytree import tree_leaves, tree_map_only

from .errors import Refused
from .plain import Original, has_state_dict
from .state import Freezing, load, metric_of, random_state, set_gradients, set_random_state
from .store import Store
from .training import Turn
from .variables import LoopVariables, Scope

__all__ = ["resumable"]

_T = TypeVar("_T")

_log = logging.getLogger("checkpoint_store")


def resumable(
    steps: Sequence[_T],
    /,
    job: str | Store | None = None,
    *,
    every: int = 1,
    progress_timeout_s: float | None = None,
    lease_timeout_s: float | None = None,
    ignore: Collection[str] = (),
    exact: bool = True,
    **objects: Any,
) -> Iterator[_T]:
    """Wait for the job's lease, restore `objects` and the random generators, and yield the steps that are left.

    `objects` are saved every `every` steps, with the number of completed steps as the checkpoint's round.
    Objects with `state_dict()`, random generators, collections, arrays and simple objects are restored in place.
    Pass a number, or other plain data that the loop replaces, under the name of its variable, as in `lr=lr`: that
    variable is then saved, and assigned when the job resumes.

    What else the loop changes in its variables is saved too, except for the names and paths in `ignore`. Raises
    `Refused` if a resumed job is known to end with another model, unless `exact` is false.

    After the last step, they are saved once more and the job is marked as finished. After SIGTERM or
    `checkpoint-store stop`, they are saved at the end of the step, and `Stopped` is raised. Leaving the loop early
    saves nothing more and releases the lease, so that a standby process resumes the job.
    """
    if not isinstance(steps, Sequence):
        raise Refused(
            f"cannot resume within a {type(steps).__name__}: "
            "pass range(epochs) or range(steps), and load data inside the loop"
        )
    if every < 1:
        raise Refused(f"every={every!r}: use 1 or more steps between checkpoints")
    if not objects:
        raise Refused("nothing to save: pass model=model, optimizer=optimizer, and whatever else training changes")
    ignored = [ignore] if isinstance(ignore, str) else ignore
    if not isinstance(exact, bool) or not isinstance(ignored, Collection) or any(type(it) is not str for it in ignored):
        raise Refused("ignore= takes names of variables, and exact= True or False: pass objects under other names")
    saved = _Objects(objects, Scope(sys._getframe(1)))
    store = job if isinstance(job, Store) else Store(job)
    return _run(steps, Turn(store, progress_timeout_s, lease_timeout_s, exact), every, saved, ignored)


def _run(steps: Sequence[_T], turn: Turn, every: int, objects: _Objects, ignored: Collection[str]) -> Iterator[_T]:
    def save(step: int, early_stop: object = None) -> None:
        if step <= turn.step:
            return
        known = set(variables.lost)
        changes = variables.pack(objects.current())
        if not turn.step and step < len(steps) and early_stop is None:
            _require_nothing_lost(turn, variables.lost)
        else:
            # Failing now would throw away a run that is still right. The checkpoint makes a resumed job fail instead.
            for path in variables.lost.keys() - known:
                _log.warning("job %s cannot resume exactly from now on: %s", turn.store.job, variables.lost[path])

        own = {"step": step, "early_stop": early_stop, "changes": changes, "lost": variables.lost}
        turn.save(step, {**own, "random": random_state(), **objects.state(turn.ranks.rank)}, objects.metric())

    def finish_early() -> None:
        if turn.training:
            save(done + 1, turn.early_stop(len(steps)))
            turn.finish(early=True)

    objects.require_variables()
    with turn, register_optimizer_step_post_hook(torch.compiler.disable(objects.on_optimizer_step)):
        turn.catch_signals()
        variables = LoopVariables(objects.caller, objects.variables, objects.current(), ignored)
        objects.track(variables.trained())
        # A flag that tells the loop of a signal must not stop the resumed job too.
        turn.around_handler = lambda: variables.snapshot.not_saving(objects.current())

        done, early_stop = _restore(turn, objects, variables)
        turn.step = done
        if turn.has_stopped_early(early_stop, len(steps)):
            turn.finish()
        if turn.training and done < len(steps):
            _require_nothing_lost(turn, variables.lost)

        turn.store._finish_instead = finish_early
        try:
            while turn.training and done < len(steps):
                if reason := turn.stop_reason():
                    save(done)
                    turn.stop(reason)
                yield steps[done]
                done += 1
                if turn.training and (done % every == 0 or done == len(steps)):
                    save(done)
            turn.finish()
        finally:
            turn.store._finish_instead = None


def _require_nothing_lost(turn: Turn, lost: dict[str, str]) -> None:
    if lost := {path: cause for own in turn.ranks.gather(lost) for path, cause in own.items()}:
        turn.differs("; ".join(lost.values()), f"if training does not depend on that, pass ignore={list(lost)}")


def _restore(turn: Turn, objects: _Objects, variables: LoopVariables) -> tuple[int, object]:
    """Load the newest checkpoint.

    Returns its step, or 0 if there is none, and what it has recorded of `Turn.early_stop()`.
    """
    with turn.restored() as restored:
        if restored is None:
            return 0, None
        round, first, own = restored
        about = f"round {round} of job {turn.store.job!r}"
        remedy = f'use another job name, or delete its checkpoints with Store("{turn.store.job}").forget()'
        try:
            state = load(own)
            if own != first:
                state["objects"] = {**load(first)["objects"], **state["objects"]}
            names = sorted(state["objects"])
        except (pickle.UnpicklingError, FileNotFoundError, EOFError, RuntimeError, LookupError, TypeError) as error:
            raise Refused(
                f"{about} cannot be loaded: if resumable() wrote it, allow the types in it with "
                f"torch.serialization.add_safe_globals(); otherwise {remedy}"
            ) from error
    if names != sorted(objects.by_name):
        raise Refused(f"{about} has {names}, not {sorted(objects.by_name)}: pass the same objects, {remedy}")
    try:
        objects.prepare(state)
        variables.restore(state.get("changes", []), state.get("lost", {}))
        objects.load(state)
    except LookupError as error:
        raise Refused(f"{about} has another structure ({error}): pass the same objects, {remedy}") from error
    set_random_state(state["random"])
    return int(state.get("step", round)), state.get("early_stop")


def _parameters_of(optimizer: Any) -> list[Any]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _pack_plain(original: Original, current: object) -> dict[str, Any]:
    packed = original.pack(current)
    tensors = [leaf for leaf in tree_leaves(packed) if isinstance(leaf, torch.Tensor)]
    # A sum of losses would be loaded as a leaf that requires a gradient, to which the loop could not add.
    if not all(tensor.is_leaf for tensor in tensors):
        packed = tree_map_only(torch.Tensor, lambda tensor: tensor if tensor.is_leaf else tensor.detach(), packed)

    # Checkpoints are loaded on the CPU, and a tensor that the loop has made has no original to take its device from.
    devices = [str(tensor.device) for tensor in tensors]
    return {"plain": packed, "devices": devices}


def _restore_plain(original: Original, saved: dict[str, Any]) -> Any:
    packed = saved["plain"]
    if set(saved["devices"]) - {"cpu"}:
        devices = iter(saved["devices"])
        packed = tree_map_only(torch.Tensor, lambda tensor: tensor.to(next(devices)), packed)
    return original.restore(packed)


class _Objects:
    """What the loop trains, including the layers that it unfreezes and adds to an optimizer on the way."""

    def __init__(self, by_name: dict[str, Any], caller: Scope) -> None:
        self.by_name = by_name
        self.caller = caller
        self._plain = {
            name: Original(value)
            for name, value in by_name.items()
            if isinstance(value, dict) or not has_state_dict(value)
        }
        # The plain values that were passed under the names of their variables.
        self.variables = {
            name for name, value in caller.read().items() if name in self._plain and value is by_name[name]
        }
        self.require_variables()

        self._models: dict[str, Any] = {}
        self._optimizers: dict[str, Any] = {}
        self._freezing: dict[str, Freezing] = {}
        self._initial_groups: dict[str, int] = {}
        self.track(by_name | self._nested())
        # The gradient that an optimizer has last applied to each parameter, and its version. Most loops leave these in
        # place until their next step, and saving them would make every checkpoint larger.
        self._applied: dict[int, tuple[weakref.ref[Any], int]] = {}

    def track(self, found: dict[str, Any]) -> None:
        """Save what `state_dict()` omits of the models and optimizers among `found`."""
        known = {id(value) for value in (*self._models.values(), *self._optimizers.values())}
        for name, value in found.items():
            if isinstance(value, torch.nn.Module) and id(value) not in known:
                self._models[name] = value
                self._freezing[name] = Freezing(value)
            elif isinstance(value, torch.optim.Optimizer) and id(value) not in known:
                self._optimizers[name] = value
                self._initial_groups[name] = len(value.param_groups)

    def metric(self) -> float | None:
        return metric_of(self._models.values())

    def _nested(self) -> dict[str, Any]:
        """Return the models and optimizers inside the plain values, each under a name of its own."""
        nested: dict[str, Any] = {}
        for name, original in self._plain.items():
            found = (it for it in original.objects() if isinstance(it, (torch.nn.Module, torch.optim.Optimizer)))
            nested |= {f"{name}[{index}]": value for index, value in enumerate(found)}
        return nested

    def require_variables(self) -> None:
        """Raise `Refused` if a value can be restored neither in place nor by assigning its variable."""
        self.variables &= self.caller.read().keys()
        for name, original in self._plain.items():
            if not original.is_mutable and name not in self.variables:
                raise Refused(
                    f"{name}= cannot be restored: pass a variable of the function that has the loop under its own "
                    f"name, as in {name}={name}, or pass the dict or the object that holds the value"
                )

    def current(self) -> dict[str, Any]:
        """Return the objects by name, with the present values of the variables."""
        return self.by_name | {name: value for name, value in self.caller.read().items() if name in self.variables}

    def on_optimizer_step(self, optimizer: Any, *_: object) -> None:
        for parameter in _parameters_of(optimizer):
            if (gradient := parameter.grad) is not None:
                self._applied[id(parameter)] = weakref.ref(gradient), gradient._version

    def _accumulated(self, parameter: Any) -> Any:
        """Return the gradient of `parameter`, if the optimizer has yet to apply it."""
        gradient = parameter.grad
        applied = self._applied.get(id(parameter))
        if gradient is None or (applied and applied[1] == gradient._version and applied[0]() is gradient):
            return None
        return gradient if gradient.is_sparse or gradient.any() else None

    def state(self, rank: int) -> dict[str, Any]:
        own = {name: value for name, value in self.current().items() if rank == 0 or not self._is_replicated(value)}
        return {
            "objects": {
                name: _pack_plain(self._plain[name], value) if name in self._plain else value.state_dict()
                for name, value in own.items()
            },
            "freezing": {name: freezing.changes() for name, freezing in self._freezing.items()},
            "added_groups": {name: self._added_groups(name) for name in self._optimizers},
            "gradients": {
                name: list(map(self._accumulated, _parameters_of(optimizer)))
                for name, optimizer in self._optimizers.items()
            },
        }

    def prepare(self, state: dict[str, Any]) -> None:
        """Give the models and optimizers the structure that their saved state needs.

        The program may no longer have one that was not passed.
        """
        for name, freezing in self._freezing.items():
            freezing.apply(state.get("freezing", {}).get(name, {}))
        parameters = self._parameters()
        for name, optimizer in self._optimizers.items():
            for index, keys in state.get("added_groups", {}).get(name, {}).items():
                if index >= len(optimizer.param_groups):
                    optimizer.add_param_group({"params": [parameters[key] for key in keys]})

    def load(self, state: dict[str, Any]) -> None:
        for name, value in self.by_name.items():
            if name in self._plain:
                restored = _restore_plain(self._plain[name], state["objects"][name])
                if name in self.variables:
                    self.caller.assign(name, restored)
            else:
                value.load_state_dict(state["objects"][name])
        for name, optimizer in self._optimizers.items():
            set_gradients(_parameters_of(optimizer), state.get("gradients", {}).get(name, []))

    def _parameters(self) -> dict[tuple[str, str], Any]:
        return {
            (name, path): parameter
            for name, model in self._models.items()
            for path, parameter in model.named_parameters()
        }

    def _added_groups(self, name: str) -> dict[int, list[tuple[str, str]]]:
        """Return the names of the parameters in each group that `add_param_group()` has added to an optimizer."""
        added = list(enumerate(self._optimizers[name].param_groups))[self._initial_groups[name] :]
        keys = {id(parameter): key for key, parameter in self._parameters().items()} if added else {}
        if any(id(parameter) not in keys for _, group in added for parameter in group["params"]):
            raise Refused(f"{name}= has gained parameters that are not saved: pass their module to resumable() too")
        return {index: [keys[id(parameter)] for parameter in group["params"]] for index, group in added}

    def _is_replicated(self, value: object) -> bool:
        """Whether `value` is the same in all processes, so that only the first has to save it."""
        parallel = [
            model for model in self._models.values() if isinstance(model, torch.nn.parallel.DistributedDataParallel)
        ]
        if isinstance(value, torch.optim.Optimizer):
            shared = {id(parameter) for model in parallel for parameter in model.parameters()}
            return all(id(parameter) in shared for group in value.param_groups for parameter in group["params"])
        return any(value is model for model in parallel)
