"""Finds the replies that differ from the others.

The *form* of a reply is what an aggregation relies on besides its numbers: the names and types of its values, the
lengths of its lists, the shapes of its arrays, and whether those are finite.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, TypeAlias

import numpy as np
from flwr.app import Array
from flwr.common import EvaluateRes, FitRes, Parameters

from .packing import Layout, Numbers, join, numbers_of
from .spool import PART_BYTES, read_parts
from .tensors import Tensor

# A description of each value, by its path.
Form: TypeAlias = dict[str, str | Layout]

_MAX_TEXT_CHARS = 1000
_WEIGHTS = ("num-examples", "num_examples")
# Where the legacy workflows carry the status of a result.
_STATUS_CODE = join("res.status", "code")
_NOT_FINITE_KINDS: dict[str, Callable[[Any], Any]] = {
    "NaN": np.isnan,
    "infinity": np.isposinf,
    "-infinity": np.isneginf,
}
_ABSENT = "absent"
NOT_FINITE = "present"
NO_ARRAY = "bytes"
OUT_OF_RANGE = "out of range"
ZERO_WEIGHT = "zero"
INVALID_WEIGHT = "negative or not finite"


def escape(text: str) -> str:
    """Make another machine's text safe to print: one short line, with escapes for unprintable characters."""
    line = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text[: _MAX_TEXT_CHARS + 1])
    return line if len(line) <= _MAX_TEXT_CHARS else f"{line[:_MAX_TEXT_CHARS]}..."


def form_of(content: Any, reads_arrays: bool = False) -> Form:
    """Return the form of a message's records, or of a result of the legacy API.

    Only if it `reads_arrays`, an array gets an additional entry for each of its `not_finite_kinds()`.
    """
    return dict(_describe(content, "", reads_arrays))


def _describe(value: Any, path: str, reads_arrays: bool) -> Iterator[tuple[str, str | Layout]]:
    if isinstance(value, (Array, bytes)):
        numbers = numbers_of(value)
        yield path, NO_ARRAY if numbers is None else Layout(numbers.dtype, numbers.shape)
        if reads_arrays and numbers is not None:
            for kind in not_finite_kinds(numbers):
                yield f"{kind} in {path}", NOT_FINITE
    elif isinstance(value, (FitRes, EvaluateRes, Parameters)):
        yield from _describe(vars(value), path, reads_arrays)
    elif isinstance(value, Mapping):
        yield path, type(value).__name__
        for key, item in value.items():
            yield from _describe(item, join(path, key), reads_arrays)
    elif isinstance(value, list):
        yield path, f"a list of {len(value)} ({', '.join(sorted(set(map(_kind_of, value))))})"
        for at, item in enumerate(value):
            if isinstance(item, bytes):
                yield from _describe(item, join(path, at), reads_arrays)
    elif path.rpartition("/")[2] in _WEIGHTS and isinstance(value, (int, float)) and not 0 < value < math.inf:
        yield path, ZERO_WEIGHT if value == 0 else INVALID_WEIGHT
    elif path.endswith(_STATUS_CODE) and isinstance(value, int):
        yield path, f"code {value}"
    else:
        yield path, _kind_of(value)


def not_finite_kinds(numbers: Numbers) -> list[str]:
    """Return which of NaN, infinity and -infinity an array has. Needs little memory.

    They are told apart because a model may have one of them on purpose, such as -infinity in a mask.
    """
    if numbers.dtype.kind != "f":
        return []

    if isinstance(numbers, Tensor):
        stored = read_parts(numbers.file, numbers.offset, numbers.nbytes)
        parts = (np.frombuffer(part, numbers.dtype) for part in stored)
    else:
        flat = numbers.ravel("K")
        parts = (flat[at : at + PART_BYTES] for at in range(0, flat.size, PART_BYTES))

    kinds: set[str] = set()
    for part in parts:
        if not np.isfinite(part).all():
            kinds.update(kind for kind, finds in _NOT_FINITE_KINDS.items() if finds(part).any())
    return sorted(kinds)


def count_not_finite(form: Form) -> int:
    """Return the number of `not_finite_kinds()`, summed over all arrays."""
    return list(form.values()).count(NOT_FINITE)


def array_paths(form: Form) -> list[str]:
    """Return the paths of the arrays, in their order."""
    return [path for path, description in form.items() if isinstance(description, Layout)]


def _kind_of(value: Any) -> str:
    if isinstance(value, (int, float)):
        return "a number" if abs(value) < 1 << 63 else OUT_OF_RANGE
    return type(value).__name__


def shapes_of(value: Any) -> list[tuple[int, ...] | None]:
    """Return the shapes of the arrays in a model or a reply. None stands for anything but real numbers."""
    if isinstance(value, (Array, bytes)):
        numbers = numbers_of(value)
        return [None if numbers is None else numbers.shape]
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
