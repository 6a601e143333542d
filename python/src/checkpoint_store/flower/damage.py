"""Decides whether an unusual reply has spoiled a model without raising an error.

NumPy broadcasts shapes, keeps the dtype of the first term of a sum in place, and spreads NaN. Such a model would be
stored, and make the honest clients fail in every later round.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from .forms import INVALID_WEIGHT, NO_ARRAY, NOT_FINITE, OUT_OF_RANGE, Form, count_not_finite, not_finite_kinds
from .packing import Layout, Numbers
from .state import StatePacker


def tensors_of(model: Any) -> dict[str, Numbers]:
    """Return the arrays that a checkpoint of `model` would have, by name."""
    packer = StatePacker()
    with suppress(TypeError):
        packer.pack(model, "")
    return packer.tensors


def layouts_of(tensors: Mapping[str, Numbers]) -> dict[str, Layout]:
    """Return what `find_damage()` needs to know of an earlier model."""
    return {name: Layout(tensor.dtype, tensor.shape) for name, tensor in tensors.items()}


def find_damage(before: Mapping[str, Layout], after: Mapping[str, Numbers], form: Form, usual: Form) -> str | None:
    """Describe what the model `after` has taken on from a reply whose `form` is not the `usual` one, if anything."""
    unusual = {description for path, description in form.items() if description != usual.get(path)}
    has_invalid_number = unusual & {NOT_FINITE, OUT_OF_RANGE, INVALID_WEIGHT}
    if has_invalid_number and sum(len(not_finite_kinds(each)) for each in after.values()) > count_not_finite(usual):
        return "the new model has NaN or infinity"

    # Without an earlier model, as after `restore(None)`, the usual replies show what it should be like.
    changes = {(before.get(name), new) for name, new in layouts_of(after).items() if name in before or not before}
    for odd, normal in set(_differing_arrays(form, usual)):
        for old, new in changes:
            old = old or normal
            is_converted = new.dtype == odd.dtype != normal.dtype and not np.can_cast(old.dtype, new.dtype)
            is_broadcast = old.shape == normal.shape != new.shape == _broadcast(odd, normal)
            if is_converted or is_broadcast:
                return f"the new model has {new} in place of {old}"
    return None


def can_broadcast(form: Form, usual: Form) -> bool:
    """Return whether NumPy would repeat an array of `form` to fill the `usual` shape. No model shows a sign of that."""
    return any(odd.shape != normal.shape == _broadcast(odd, normal) for odd, normal in _differing_arrays(form, usual))


def is_narrower(form: Form, usual: Form) -> bool:
    """Return whether an array of `form` has a dtype that cannot hold the `usual` numbers."""
    return any(not np.can_cast(normal.dtype, odd.dtype) for odd, normal in _differing_arrays(form, usual))


def differs_only_in_precision(form: Form, usual: Form) -> bool:
    """Return whether two forms are equal apart from the widths of their floating-point numbers."""

    def widened(description: str | Layout) -> str | Layout:
        if isinstance(description, Layout) and description.dtype.kind == "f":
            return Layout(np.dtype(float), description.shape)
        return description

    return list(form) == list(usual) and all(widened(form[path]) == widened(usual[path]) for path in form)


def _differing_arrays(form: Form, usual: Form) -> Iterator[tuple[Layout, Layout]]:
    for path, normal in usual.items():
        if isinstance(normal, Layout) and (odd := form.get(path)) != normal:
            if isinstance(odd, Layout):
                yield odd, normal
            elif odd == NO_ARRAY:
                # A checkpoint stores anything but real numbers as bytes.
                yield Layout(np.dtype(np.uint8), normal.shape), normal


def _broadcast(one: Layout, other: Layout) -> tuple[int, ...] | None:
    try:
        return np.broadcast_shapes(one.shape, other.shape)
    except (ValueError, RuntimeError):
        return None
