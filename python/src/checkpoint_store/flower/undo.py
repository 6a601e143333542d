"""Undoes what a failed call of a strategy has changed in memory."""

from __future__ import annotations

import copy
import sys
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.common import Parameters

from .effects import Variables
from .state import STRATEGIES, _has_state_dict, _is_plain_object

_MAPPINGS = (dict, ArrayRecord, ConfigRecord, MetricRecord, RecordDict)
# How much is recorded of a variable that no call has changed so far. A larger one is probably a data set.
_MAX_PARTS = 10_000
_MAX_ARRAY_BYTES = 1 << 20


class Undo:
    """Records the present content of objects, and restores it in place, so that references to them stay valid.

    It covers the types that a checkpoint can store. Random generators continue, so that no noise is used twice.
    """

    def __init__(self) -> None:
        self._steps: list[Callable[[], object]] = []
        self._seen: dict[int, Any] = {}

    def add(self, root: Any, is_state: bool = True) -> None:
        """Record `root` and what it contains. Unless it `is_state`, only its small parts are recorded."""
        parts = [root]
        for part in parts:
            if not is_state and len(parts) > _MAX_PARTS:
                return
            if not issubclass(type(part), (int, float, str, bytes)) and id(part) not in self._seen:
                self._seen[id(part)] = part
                parts += self._record(part, is_state)

    def add_variables(self, variables: Variables) -> None:
        """Record the app's global variables, class attributes and closures."""
        before = variables.everything()

        def rebind() -> None:
            # Reading an attribute by its name would run descriptors, and so find changes where there are none.
            now = variables.everything()
            variables.update({name: value for name, value in before.items() if now.get(name) is not value})

        self._steps.append(rebind)
        self.add(list(variables.values()))
        for value in before.values():
            self.add(value, is_state=False)

    def restore(self) -> None:
        """Bring back all that was recorded. This can be repeated."""
        for step in self._steps:
            step()

    def _record(self, value: Any, is_state: bool) -> Iterable[Any]:
        """Record the top level of `value`, and return its parts."""
        kind = type(value)
        torch = sys.modules.get("torch")
        if issubclass(kind, _MAPPINGS):
            items = dict(value.items())
            self._steps.append(partial(_restore_mapping, value, items))
            return items.values()
        if issubclass(kind, (list, deque, set)):
            parts = list(value)
            self._steps += value.clear, partial(value.update if issubclass(kind, set) else value.extend, parts)
            return parts
        if issubclass(kind, tuple):
            return list(value)
        if issubclass(kind, (*STRATEGIES, Array, Parameters)) or _is_plain_object(value):
            return [vars(value)]

        if kind is np.ndarray:
            if value.flags.writeable and (is_state or value.nbytes <= _MAX_ARRAY_BYTES):
                self._steps.append(partial(np.copyto, value, value.copy()))
        elif is_state and torch and issubclass(kind, torch.Tensor):
            if value.layout == torch.strided and value.is_contiguous():
                self._steps.append(partial(value.detach().copy_, value.detach().clone()))
        elif is_state and _has_state_dict(value):
            state = copy.deepcopy(value.state_dict())
            self._steps.append(lambda: value.load_state_dict(copy.deepcopy(state)))
        return ()


def _restore_mapping(mapping: Any, items: dict[Any, Any]) -> None:
    # Leave an unchanged one alone, because it may be read-only or in use by another thread.
    if list(mapping) != list(items):
        mapping.clear()
    for key, item in items.items():
        if key not in mapping or mapping[key] is not item:
            mapping[key] = item
