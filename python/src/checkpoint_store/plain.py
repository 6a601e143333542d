"""Saves and restores state that has no `state_dict()`: numbers, collections, arrays and simple objects."""

from __future__ import annotations

import argparse
import dataclasses
import functools
import random
import sys
import sysconfig
import types
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple


def is_instance(value: object, module: str, name: str) -> bool:
    """Like `isinstance()`, for a class of a library that the program may not have imported."""
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def has_state_dict(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


@functools.cache
def _is_own_module(name: str) -> bool:
    file = getattr(sys.modules.get(name), "__file__", None)
    if name == "__main__" or file is None:
        return name == "__main__"
    is_library = file.startswith(sysconfig.get_path("stdlib")) or "-packages/" in file
    return not is_library and name.partition(".")[0] != __package__


def is_record(value: object) -> bool:
    """Whether the state of `value` is its attributes: it is a namespace, a dataclass, or of the program's own class."""
    kind = type(value)
    is_known = issubclass(kind, (argparse.Namespace, types.SimpleNamespace)) or dataclasses.is_dataclass(kind)
    return (is_known or _is_own_module(kind.__module__)) and isinstance(getattr(value, "__dict__", None), dict)


class Accessors(NamedTuple):
    """Functions that read the content of a mutable object, and replace it in place."""

    get: Callable[[], Any]
    set: Callable[[Any], object]


def generator_accessors(value: Any) -> Accessors | None:
    """Return the accessors of `value`, if it is a random generator with a state."""
    if type(value) is random.Random:
        return Accessors(value.getstate, value.setstate)
    if is_instance(value, "torch", "Generator") or is_instance(value, "numpy.random", "RandomState"):
        return Accessors(value.get_state, value.set_state)
    if is_instance(value, "numpy.random", "Generator"):
        return Accessors(lambda: value.bit_generator.state, functools.partial(setattr, value.bit_generator, "state"))
    return None


def _refill(collection: Any, content: Any) -> None:
    collection.clear()
    if isinstance(collection, (list, deque)):
        collection.extend(content.values())
    else:
        collection.update(content)


def _leaf_accessors(value: Any) -> Accessors | None:
    """Return the accessors of a mutable object that is saved as a whole."""
    if has_state_dict(type(value)):
        return Accessors(value.state_dict, value.load_state_dict)
    if is_instance(value, "torch", "Tensor"):
        return Accessors(value.detach, lambda saved: value.detach().copy_(saved))
    if is_instance(value, "numpy", "ndarray") and value.flags.writeable:
        return Accessors(lambda: value, functools.partial(value.__setitem__, ...))
    if isinstance(value, set):
        return Accessors(lambda: list(value), functools.partial(_refill, value))
    return generator_accessors(value)


def _container_accessors(value: Any) -> Accessors | None:
    """Return the accessors of an object that holds others. Its content is a dict, by key, index or attribute."""
    if isinstance(value, dict):
        return Accessors(lambda: dict(value), functools.partial(_refill, value))
    if isinstance(value, (list, deque)):
        return Accessors(lambda: dict(enumerate(value)), functools.partial(_refill, value))
    if isinstance(value, tuple):
        return Accessors(lambda: dict(enumerate(value)), lambda _: None)
    return _container_accessors(vars(value)) if is_record(value) else None


class Original:
    """A value as the program has built it before its loop, with the objects inside it.

    An object that is still in its original place at a save is restored in place, because the program may have other
    references to it. One that the loop has replaced is replaced again, and the original stays untouched.
    """

    def __init__(self, value: Any, parents: tuple[int, ...] = ()) -> None:
        self.value = value
        self._leaf = _leaf_accessors(value)
        self._container = None if self._leaf or id(value) in parents else _container_accessors(value)

        items = self._container.get() if self._container else {}
        parts = ((key, Original(item, (*parents, id(value)))) for key, item in items.items())
        self._parts: dict[Any, Original] = {key: part for key, part in parts if part.is_mutable}

    @property
    def is_mutable(self) -> bool:
        """Whether there is anything to restore in place."""
        return bool(self._parts if isinstance(self.value, tuple) else self._leaf or self._container)

    def pack(self, current: Any) -> dict[str, Any]:
        """Return what to save, given the value that is now in this one's place."""
        if current is self.value and self._leaf:
            return {"content": self._leaf.get()}
        if current is self.value and self._container and self.is_mutable:
            items = self._container.get()
            packed = {key: part.pack(items[key]) for key, part in self._parts.items() if key in items}
            return {"items": items | packed, "packed": list(packed)}
        return {"value": current}

    def restore(self, saved: dict[str, Any]) -> Any:
        """Return the value that `pack()` was given. Raises `LookupError` if the original had another structure."""
        if "value" in saved:
            return saved["value"]

        if self._leaf:
            self._leaf.set(saved["content"])
        elif self._container:
            restored = {key: self._parts[key].restore(saved["items"][key]) for key in saved["packed"]}
            self._container.set(saved["items"] | restored)
        else:
            raise LookupError(type(self.value).__name__)
        return self.value
