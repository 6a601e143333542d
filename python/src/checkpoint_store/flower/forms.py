"""Finds the replies that differ from the others.

The *form* of a reply is what an aggregation relies on besides its numbers: the names and types of its values, the
lengths of its lists, and the shapes of its arrays.
"""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Any, TypeAlias

from flwr.app import Array
from flwr.common import EvaluateRes, FitRes, Parameters

from .packing import Layout, join, layout_of

# A description of each value, by its path.
Form: TypeAlias = dict[str, str]

_MAX_TEXT_CHARS = 1000
_WEIGHTS = ("num-examples", "num_examples")
# Where the legacy workflows carry the status of a result.
_STATUS_CODE = join("res.status", "code")
_ABSENT = "absent"
ZERO_WEIGHT = "zero"
INVALID_WEIGHT = "negative or not finite"


def escape(text: str) -> str:
    """Make another machine's text safe to print: one short line, with escapes for unprintable characters."""
    line = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text[: _MAX_TEXT_CHARS + 1])
    return line if len(line) <= _MAX_TEXT_CHARS else f"{line[:_MAX_TEXT_CHARS]}..."


def form_of(content: Any) -> Form:
    """Return the form of a message's records, or of a result of the legacy API. Reads no spooled array."""
    return dict(_describe(content, ""))


def _describe(value: Any, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, (Array, bytes)):
        yield path, _describe_layout(layout_of(value))
    elif isinstance(value, (FitRes, EvaluateRes, Parameters)):
        yield from _describe(vars(value), path)
    elif isinstance(value, Mapping):
        yield path, type(value).__name__
        for key, item in value.items():
            yield from _describe(item, join(path, key))
    elif isinstance(value, list):
        yield path, f"a list of {len(value)} ({', '.join(sorted(set(map(_kind_of, value))))})"
        for at, item in enumerate(value):
            if isinstance(item, bytes):
                yield from _describe(item, join(path, at))
    elif path.endswith(_WEIGHTS) and isinstance(value, (int, float)) and not 0 < value < math.inf:
        yield path, ZERO_WEIGHT if value == 0 else INVALID_WEIGHT
    elif path.endswith(_STATUS_CODE) and isinstance(value, int):
        yield path, f"code {value}"
    else:
        yield path, _kind_of(value)


@functools.lru_cache(maxsize=1024)
def _describe_layout(layout: Layout | None) -> str:
    return f"{layout[0].name}{list(layout[1])}" if layout else "bytes"


def _kind_of(value: Any) -> str:
    if isinstance(value, (int, float)):
        return "a number" if abs(value) < 1 << 63 else "out of range"
    return type(value).__name__


def shapes_of(value: Any) -> list[tuple[int, ...] | None]:
    """Return the shapes of the arrays in a model or a reply. None stands for anything but real numbers."""
    if isinstance(value, (Array, bytes)):
        layout = layout_of(value)
        return [layout[1] if layout else None]
    if isinstance(value, FitRes):
        value = value.parameters

    parts = value.tensors if isinstance(value, Parameters) else value.values() if isinstance(value, Mapping) else ()
    return [shape for part in parts for shape in shapes_of(part)]


def consensus(forms: Collection[Form]) -> Form:
    """Return the descriptions on which more than half of `forms` agree, which may be that a path is absent."""
    votes = Counter(entry for form in forms for entry in form.items())
    for path, count in Counter(path for form in forms for path in form).items():
        votes[path, _ABSENT] = len(forms) - count
    return {path: description for (path, description), count in votes.items() if 2 * count > len(forms)}


def difference(form: Form, usual: Form) -> str | None:
    """Describe the first way in which `form` departs from the `consensus()` `usual`, if it does."""
    for path, expected in usual.items():
        if (actual := form.get(path, _ABSENT)) != expected:
            return escape(f"{path} is {actual}, but {expected} in the other replies")
    return None
