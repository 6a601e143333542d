"""Converts the values that a loop creates to data that `torch.load(weights_only=True)` accepts, and back."""

from __future__ import annotations

import argparse
import datetime
import enum
import functools
import pathlib
import sys
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any

from .plain import attributes_of, generator_accessors, has_state_dict, is_fixture, is_instance, is_own_module

_SCALARS = (type(None), bool, int, float, complex, str)
# The types whose `str()` can be parsed again.
_PARSERS: dict[type, Callable[[str], object]] = {
    datetime.datetime: datetime.datetime.fromisoformat,
    datetime.date: datetime.date.fromisoformat,
    pathlib.PosixPath: pathlib.PosixPath,
    Decimal: Decimal,
    Fraction: Fraction,
}
_COLLECTIONS = (list, tuple, set, frozenset)
_FACTORIES = (*_COLLECTIONS, dict, int, float)
_BY_NAME: dict[str, Any] = {kind.__name__: kind for kind in (*_PARSERS, *_FACTORIES, Counter)}
_NAMESPACES = (argparse.Namespace, types.SimpleNamespace)
# Training computes with the objects of these libraries, unlike with a file, a figure or the client of a service.
_NUMERIC_LIBRARIES = ("torch", "numpy", "scipy", "sklearn")


class Unsavable(Exception):
    """Names the type of a value that cannot be saved."""

    def __init__(self, value: object) -> None:
        kind = type(value)
        super().__init__(f"an object of type {kind.__qualname__}")
        is_numeric = any(base.__module__.startswith(_NUMERIC_LIBRARIES) for base in kind.__mro__)
        is_output = is_fixture(value) or is_instance(value, "torch.profiler", "profile")
        self.affects_training = bool(
            callable(value) or has_state_dict(kind) or generator_accessors(value) or (is_numeric and not is_output)
        )


def encode(value: Any, paths: Mapping[int, str]) -> Any:
    """Return `value` as a scalar, or as a tuple that begins with a tag. Raises `Unsavable`.

    `paths` has the objects that a resumed program builds itself, by id. These are only referred to.
    """
    kind = type(value)
    inner = functools.partial(encode, paths=paths)
    if kind in _SCALARS:
        return value
    if id(value) in paths:
        return "path", paths[id(value)]

    if is_instance(value, "torch", "Tensor"):
        return "tensor", value if value.is_leaf else value.detach(), str(value.device)
    if is_instance(value, "numpy", "generic") or is_instance(value, "numpy", "ndarray"):
        if value.dtype.kind in "biufc":
            return "plain", value
        if value.dtype.kind == "U":
            return ("texts", value.tolist()) if value.shape else str(value)
    if any(is_instance(value, "torch", name) for name in ("Size", "dtype", "device")):
        return "plain", value
    if kind is bytes:
        return "bytes", value.hex()
    if kind is datetime.timedelta:
        return "timedelta", value.days, value.seconds, value.microseconds
    if kind in _PARSERS:
        return "text", kind.__name__, str(value)

    if kind in _COLLECTIONS:
        return "collection", kind.__name__, list(map(inner, value))
    if kind is deque:
        return "deque", list(map(inner, value)), value.maxlen
    if kind in (dict, Counter, OrderedDict, defaultdict):
        pairs = [(inner(key), inner(item)) for key, item in list(value.items())]
        if kind is OrderedDict:
            # A `state_dict()` keeps the versions of its layers in an attribute.
            return "ordered", pairs, inner(getattr(value, "_metadata", None))
        if kind is not defaultdict:
            return "mapping", kind.__name__, pairs
        if value.default_factory in _FACTORIES:
            return "defaults", value.default_factory.__name__, pairs

    name = kind.__module__, kind.__qualname__
    if _class_named(*name) is kind and not has_state_dict(kind):
        if isinstance(value, enum.Enum):
            return "member", name, value.name
        if isinstance(value, tuple):
            return "record", name, list(map(inner, value))
        if (attributes := attributes_of(value)) is not None and _has_only_attributes(kind):
            return "object", name, {key: inner(item) for key, item in attributes.items()}
    raise Unsavable(value)


def decode(data: Any, objects: Mapping[str, Any]) -> Any:
    """Return what `encode()` was given. Raises `LookupError` if the program lacks an object or a class."""
    inner = functools.partial(decode, objects=objects)
    match data:
        case ("path", path):
            return objects[path]
        case ("tensor", tensor, device):
            return tensor.to(device)
        case ("plain", value):
            return value
        case ("texts", texts):
            return sys.modules["numpy"].array(texts)
        case ("bytes", digits):
            return bytes.fromhex(digits)
        case ("timedelta", *parts):
            return datetime.timedelta(*parts)
        case ("text", kind, text):
            return _PARSERS[_BY_NAME[kind]](text)
        case ("collection", kind, items):
            return _BY_NAME[kind](map(inner, items))
        case ("deque", items, limit):
            return deque(map(inner, items), limit)
        case ("mapping", kind, pairs):
            return _BY_NAME[kind]({inner(key): inner(item) for key, item in pairs})
        case ("defaults", factory, pairs):
            return defaultdict(_BY_NAME[factory], {inner(key): inner(item) for key, item in pairs})
        case ("ordered", pairs, metadata):
            ordered = OrderedDict((inner(key), inner(item)) for key, item in pairs)
            if metadata is not None:
                vars(ordered)["_metadata"] = inner(metadata)
            return ordered
        case (tag, name, content):
            # No constructor is called, because a checkpoint must not choose code to run.
            if (kind := _class_named(*name)) is None:
                raise LookupError(".".join(name))
            if tag == "member":
                return kind.__members__[content]
            if tag == "record":
                return tuple.__new__(kind, map(inner, content))
            value = kind() if kind in _NAMESPACES else object.__new__(kind)
            for key, item in content.items():
                if not key.startswith("__"):
                    object.__setattr__(value, key, inner(item))
            return value
    return data


def _class_named(module: str, name: str) -> Any:
    """Return a namespace or one of the program's own classes, or None. This imports nothing."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) and (found in _NAMESPACES or is_own_module(found.__module__)) else None


def _has_only_attributes(kind: type) -> bool:
    """Whether `kind` has no base that keeps state elsewhere, as a list or a library's class may."""
    plain = ("abc", "collections.abc", "typing")
    bases = kind.__mro__[:-1]
    return kind in _NAMESPACES or all(base.__module__ in plain or is_own_module(base.__module__) for base in bases)
