"""Saves and restores state that has no `state_dict()`: numbers, collections, arrays and simple objects."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import functools
import inspect
import io
import logging
import random
import sys
import sysconfig
import types
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple


def is_instance(value: object, module: str, name: str) -> bool:
    """Like `isinstance()`, for a class of a library that the program may not have imported."""
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def has_state_dict(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


@functools.cache
def is_own_module(name: str) -> bool:
    file = getattr(sys.modules.get(name), "__file__", None)
    if name == "__main__" or file is None:
        return name == "__main__"
    is_library = file.startswith(sysconfig.get_path("stdlib")) or "-packages/" in file
    return not is_library and name.partition(".")[0] != __package__


def is_fixture(value: object) -> bool:
    """Whether `value` is code, a constant or an output, which each process makes for itself."""
    kinds = (type, types.ModuleType, property, functools.partial, enum.Enum, logging.Logger, io.IOBase)
    is_writer = is_instance(value, "torch.utils.tensorboard", "SummaryWriter")
    return issubclass(type(value), kinds) or is_writer or (callable(value) and inspect.isroutine(value))


def attributes_of(value: Any) -> dict[str, Any] | None:
    """Return the attributes that are the state of `value`, or None if it is opaque, like most library objects."""
    kind = type(value)
    if kind in (type, types.ModuleType):
        return _settings_of(value)
    if is_instance(value, "torch.utils.data", "DataLoader") and not has_state_dict(kind):
        return {"generator": value.generator}

    is_known = issubclass(kind, (argparse.Namespace, types.SimpleNamespace)) or dataclasses.is_dataclass(kind)
    if not (is_known or is_own_module(kind.__module__)) or is_fixture(value):
        return None

    slots = {name: getattr(value, name) for name in _slots_of(kind) if hasattr(value, name)}
    return vars(value) | slots if hasattr(value, "__dict__") else slots or None


def _slots_of(kind: type) -> list[str]:
    members = (member for base in kind.__mro__ if "__slots__" in vars(base) for member in vars(base).values())
    return [member.__name__ for member in members if inspect.ismemberdescriptor(member)]


def _settings_of(holder: Any) -> dict[str, Any] | None:
    """Return the public variables of a class or a module, if it is the program's own."""
    if not is_own_module(holder.__module__ if isinstance(holder, type) else holder.__name__):
        return None
    return {
        name: value
        for name, value in vars(holder).items()
        if not (name.startswith("_") or is_fixture(value) or hasattr(type(value), "__get__"))
    }


def _set_attributes(value: Any, content: dict[str, Any]) -> None:
    # This bypasses the class's own __setattr__(), which a frozen dataclass uses to refuse.
    base: Any = type if isinstance(value, type) else object
    for name in (attributes_of(value) or {}).keys() - content.keys():
        base.__delattr__(value, name)
    for name, item in content.items():
        # The names come from a checkpoint, and attributes such as a module's `__path__` decide which code runs.
        if not name.startswith("__"):
            base.__setattr__(value, name, item)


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


def refill(collection: Any, content: Any) -> None:
    collection.clear()
    if isinstance(collection, (list, deque)):
        collection.extend(content.values())
    else:
        collection.update(content)


def leaf_accessors(value: Any) -> Accessors | None:
    """Return the accessors of a mutable object that is saved as a whole."""
    if has_state_dict(type(value)):
        return Accessors(value.state_dict, value.load_state_dict)
    if is_instance(value, "torch", "Tensor"):
        return Accessors(value.detach, lambda saved: value.detach().copy_(saved))
    if is_instance(value, "numpy", "ndarray") and value.flags.writeable:
        return Accessors(lambda: value, functools.partial(value.__setitem__, ...))
    if isinstance(value, set):
        return Accessors(lambda: list(value), functools.partial(refill, value))
    return generator_accessors(value)


def _container_accessors(value: Any) -> Accessors | None:
    """Return the accessors of an object that holds others. Its content is a dict, by key, index or attribute."""
    if isinstance(value, dict):
        return Accessors(lambda: dict(value), functools.partial(refill, value))
    if isinstance(value, (list, deque)):
        return Accessors(lambda: dict(enumerate(value)), functools.partial(refill, value))
    if isinstance(value, tuple):
        return Accessors(lambda: dict(enumerate(value)), lambda _: None)
    if attributes_of(value) is not None:
        return Accessors(functools.partial(attributes_of, value), functools.partial(_set_attributes, value))
    return None


class Original:
    """A value as the program has built it before its loop, with the objects inside it.

    An object that is still in its original place at a save is restored in place, because the program may have other
    references to it. One that the loop has replaced is replaced again, and the original stays untouched. A
    function, a logger or the like that is still in its place is not saved.
    """

    def __init__(self, value: Any, parents: tuple[int, ...] = ()) -> None:
        self.value = value
        self._leaf = leaf_accessors(value)
        is_cycle = id(value) in parents
        self._is_kept = is_cycle or is_fixture(value)
        self._container = None if self._leaf or is_cycle else _container_accessors(value)

        items = self._container.get() if self._container else {}
        items = {key: item for key, item in items.items() if type(item) not in (int, float, str)}
        parts = ((key, Original(item, (*parents, id(value)))) for key, item in items.items())
        self._parts: dict[Any, Original] = {key: part for key, part in parts if part.is_mutable or part._is_kept}

    @property
    def is_mutable(self) -> bool:
        """Whether there is anything to restore in place."""
        return bool(self._parts if isinstance(self.value, tuple) else self._leaf or self._container)

    def objects(self) -> Iterator[Any]:
        """Yield the value, and the objects in it that stay in place."""
        yield self.value
        for part in self._parts.values():
            yield from part.objects()

    def pack(self, current: Any) -> dict[str, Any]:
        """Return what to save, given the value that is now in this one's place."""
        if current is self.value and self._leaf:
            return {"content": self._leaf.get()}
        if current is self.value and self._container and self.is_mutable:
            items = self._container.get()
            packed = {key: part.pack(items[key]) for key, part in self._parts.items() if key in items}
            return {"items": items | packed, "packed": list(packed)}
        if current is self.value and self._is_kept:
            return {}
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
        elif saved:
            raise LookupError(type(self.value).__name__)
        return self.value
