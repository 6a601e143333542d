"""Describes how the replies of a round differ, to explain why an app has failed.

The *form* of a reply is what an aggregation relies on besides its numbers: the names and types of its values, the
lengths of its lists, the shapes of its arrays, and whether those are finite.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeAlias

import numpy as np
from flwr.app import Array, RecordDict

from .nodes import names_of
from .packing import Layout, Numbers, join, numbers_of
from .streams import PART_BYTES, read_parts
from .tensors import Tensor

# A description of each value, by its path. A borrowed tensor stands for itself, and is read only to explain a failure.
Form: TypeAlias = dict[str, str | Layout | Tensor]

_MAX_TEXT_CHARS = 1000
_WEIGHTS = ("num-examples", "num_examples")
_NOT_FINITE_KINDS: dict[str, Callable[[Any], Any]] = {
    "NaN": np.isnan,
    "infinity": np.isposinf,
    "-infinity": np.isneginf,
}


def escape(text: str) -> str:
    """Make another machine's text safe to print: one short line, with escapes for unprintable characters."""
    line = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text[: _MAX_TEXT_CHARS + 1])
    return line if len(line) <= _MAX_TEXT_CHARS else f"{line[:_MAX_TEXT_CHARS]}..."


def form_of(content: RecordDict) -> Form:
    """Return the form of a message's records."""
    return dict(_describe(content, ""))


def differences(forms: Mapping[int, Form]) -> Iterator[str]:
    """Yield a line for each value in which `forms` differ. They are keyed by the node id of their sender."""
    described = {node_id: dict(_read(form)) for node_id, form in forms.items()}
    for path in dict.fromkeys(path for form in described.values() for path in form):
        senders: dict[str | Layout, list[int]] = {}
        for node_id, form in sorted(described.items()):
            senders.setdefault(form.get(path, "absent"), []).append(node_id)

        if len(senders) > 1:
            rarest_first = sorted(senders, key=lambda description: len(senders[description]))
            variants = (f"{description} from {names_of(senders[description])}" for description in rarest_first)
            yield escape(f"{path} is {', but '.join(variants)}")


def _read(form: Form) -> Iterator[tuple[str, str | Layout]]:
    for path, description in form.items():
        if isinstance(description, Tensor):
            yield from _describe_numbers(description, path)
        else:
            yield path, description


def _describe_numbers(numbers: Numbers, path: str) -> Iterator[tuple[str, str | Layout]]:
    yield path, Layout(numbers.dtype, numbers.shape)
    for kind in _not_finite_kinds(numbers):
        yield f"{kind} in {path}", "present"


def _describe(value: Any, path: str) -> Iterator[tuple[str, str | Layout | Tensor]]:
    if isinstance(value, (Array, bytes)):
        numbers = numbers_of(value)
        if isinstance(numbers, np.ndarray):
            yield from _describe_numbers(numbers, path)
        else:
            yield path, numbers or "bytes"
    elif isinstance(value, Mapping):
        yield path, type(value).__name__
        for key, item in value.items():
            yield from _describe(item, join(path, key))
    elif isinstance(value, list):
        yield path, f"a list of {len(value)} ({', '.join(sorted(set(map(_kind_of, value))))})"
        for at, item in enumerate(value):
            if isinstance(item, bytes):
                yield from _describe(item, join(path, at))
    elif path.rpartition("/")[2] in _WEIGHTS and isinstance(value, (int, float)) and value <= 0:
        yield path, "zero" if value == 0 else "negative"
    else:
        yield path, _kind_of(value)


def _not_finite_kinds(numbers: Numbers) -> list[str]:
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


def _kind_of(value: Any) -> str:
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return "a number" if isinstance(value, (int, float)) else type(value).__name__
