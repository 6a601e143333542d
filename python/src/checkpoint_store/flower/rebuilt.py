"""Finds the state of an app that is in no checkpoint, and that only a replay of every round rebuilds."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from .effects import Snapshot, Variables
from .packing import Json
from .state import is_model, is_small

# The fingerprints of a variable that is set on its first use.
_UNSET = ([None], [False])


class Rebuilt:
    """Names the app's own loops, and the variables of its evaluation that are not stored.

    `stored` is an earlier result of `pack()`.
    """

    def __init__(self, stored: Json = None) -> None:
        self.loops: set[str] = set(stored["loops"] if stored else ())
        self.variables: set[str] = set(stored["variables"] if stored else ())
        # The models that every evaluation has changed, as by loading the weights. None before the first evaluation.
        self._overwritten: set[str] | None = None

    def pack(self) -> Json:
        """Return what a checkpoint stores."""
        return {"loops": sorted(self.loops), "variables": sorted(self.variables)}

    def note_evaluation(self, variables: Variables, before: Snapshot) -> None:
        """Store from now on the small variables that an evaluation has changed, such as the best loss so far.

        Large ones would grow every checkpoint, and may be the test data.
        """
        changed: dict[str, Any] = {name: variables[name] for name in variables.changes(before)}
        models = {name for name, value in changed.items() if is_model(value)}
        others = changed.keys() - models - set(variables)

        if self._overwritten is None:
            # The first evaluation also fills caches, which a new process fills again.
            variables.store(name for name in others if before[1].get(name) not in _UNSET and is_small(changed[name]))
            self._overwritten = models
            return

        small = {name for name in others - self.variables if is_small(changed[name])}
        variables.store(small)
        self.note_unstored((others - small) | (models ^ self._overwritten))
        self._overwritten &= models

    def note_unstored(self, names: Iterable[str]) -> None:
        """Note values that an evaluation has changed, and that no checkpoint has."""
        self.variables.update(names)
