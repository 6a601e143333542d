"""Tells cheaply whether a large object has changed, so that a data set in a variable does not slow down every save."""

from __future__ import annotations

import enum
import itertools
import numbers
import os
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

from .plain import attributes_of, generator_accessors, has_state_dict, is_instance

# How many objects are looked at in one variable, and in one collection.
MAX_OBJECTS = 1000
MAX_ITEMS = 200
_SAMPLED_ELEMENTS = 64


def _parts(value: Any) -> Iterable[Any]:
    """Return the objects in `value`. Objects of libraries are mostly opaque."""
    kind = type(value)
    if issubclass(kind, dict):
        return list(value.values())
    if issubclass(kind, (list, tuple, deque)):
        return list(value)
    if is_instance(value, "torch.nn", "Module"):
        buffers = (
            buffer
            for layer in value.modules()
            for name, buffer in layer._buffers.items()
            if name not in layer._non_persistent_buffers_set
        )
        return itertools.chain(value.parameters(), buffers)
    # The `state_dict()` of a scheduler omits its optimizer.
    omitted = "optimizer" if is_instance(value, "torch.optim.lr_scheduler", "LRScheduler") else None
    attributes = vars(value) if has_state_dict(kind) else attributes_of(value) or {}
    return [item for name, item in attributes.items() if name != omitted]


def identity(value: Any) -> int:
    """Like `id()`, but the same for tensors that share their memory, as a model and its `state_dict()` do."""
    if is_instance(value, "torch", "Tensor"):
        with suppress(Exception):
            return int(value.untyped_storage().data_ptr()) or id(value)
    return id(value)


def is_scalar(value: object) -> bool:
    return issubclass(type(value), (numbers.Number, str, bytes, os.PathLike, enum.Enum, type(None))) or is_instance(
        value, "numpy", "generic"
    )


def ids_within(saved: Iterable[object]) -> set[int]:
    """Return the ids of the mutable objects that are saved along with `saved`."""
    ids = set()
    queue: list[Any] = list(saved)
    for value in queue:
        if is_scalar(value) or identity(value) in ids:
            continue
        ids.add(identity(value))
        if is_instance(value, "torch.optim", "Optimizer"):
            # An optimizer refers to the parameters, but does not save them.
            ids.update(map(id, [value.state, value.param_groups, *value.param_groups]))
            continue

        with suppress(Exception):
            queue += _parts(value)
    return ids


def sample(value: object, covered: Collection[int]) -> list[object]:
    """Return summaries of `value` and of a bounded number of the objects in it, unless their ids are `covered`."""
    summaries = []
    queue = [value]
    for item in queue:
        if identity(item) not in covered:
            # Looking at the program's objects must never end its training.
            with suppress(Exception):
                summaries.append(_summary(item))
                queue += itertools.islice(_parts(item), MAX_OBJECTS - len(queue))
    return summaries


def _summary(value: Any) -> object:
    """Return a small value that changes with `value` itself, whatever happens to the objects in it."""
    kind = type(value)
    if is_scalar(value):
        return hash(value) if issubclass(kind, (str, bytes)) else repr(value)
    if issubclass(kind, (dict, list, tuple, deque, set, frozenset)):
        return len(value)
    if is_instance(value, "torch", "Tensor"):
        elements = value.detach().view(-1) if value.is_contiguous() else value.new_empty(0)
        version = None if value.is_inference() else value._version
        return version, repr(elements[:: len(elements) // _SAMPLED_ELEMENTS + 1].tolist())
    if is_instance(value, "numpy", "ndarray"):
        return value.shape, hash(value.flat[:: value.size // _SAMPLED_ELEMENTS**2 + 1].tobytes())
    if accessors := generator_accessors(value):
        state = accessors.get()
        return hash(repr(state.tolist() if is_instance(state, "torch", "Tensor") else state))
    return kind
