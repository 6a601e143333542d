"""Follows the app's own steps of a legacy `DefaultWorkflow`, which get no clients in a replay.

Such a workflow goes on after the aggregation, so its round is stored only when it returns. A replay runs it for the
files that it writes. Whatever it then does, it leaves the state, the model, the history and the exception that it left
before.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any

from flwr.server import History

from .state import is_app_code, is_app_object
from .wrappers import State, Wrappers

# The attribute of a `History` that has a list of values, and the name of their metric, if any.
_Series = tuple[str, str | None]


def is_own(workflow: Any) -> bool:
    """Return whether `workflow` is an object, a function or a method of the app."""
    function = workflow.func if isinstance(workflow, functools.partial) else workflow
    code = getattr(function, "__code__", None)
    return is_app_object(workflow) or (code is not None and is_app_code(code.co_filename))


class Workflows:
    """When a workflow ends, this calls `on_changes` with the state from before it, and takes the `postponed` action."""

    def __init__(self, wrappers: Wrappers, on_changes: Callable[[State], None]) -> None:
        self.is_running = False
        self.postponed: Callable[[], None] | None = None
        # What the replay's own aggregation has returned, by method. The workflow may call that method too.
        self.results: dict[str, Any] = {}
        # Whether the running workflow has ended with an exception, and whether the journal has what it leaves.
        self.has_raised = self.is_stored = False
        self._wrappers = wrappers
        self._on_changes = on_changes
        self._has_saved = False

    def run(self, workflow: Callable[[], None], conclude: Callable[[Exception | None], Exception | None]) -> None:
        """Run a workflow. `conclude` gets its exception, and returns the one that the app gets."""
        before = self._wrappers.state()
        self.is_running = True
        raised = None
        try:
            try:
                workflow()
            except Exception as error:
                raised = error
            raised = conclude(raised)
            self.has_raised = raised is not None
            self._on_changes(before)
            self.settle()
        finally:
            self.results = {}
            self.is_running = self.has_raised = self.is_stored = False
        if raised is not None:
            raise raised

    def saves_otherwise(self, count: int, original_count: int) -> bool:
        """Note how many files a replayed workflow has saved, and return whether one may be the wrong one.

        A file that it leaves out is only missing, unless it has saved an earlier one, which then stays in its place.
        """
        is_stale = self._has_saved and count < original_count
        self._has_saved |= count > 0
        return is_stale or count > original_count

    def settle(self) -> None:
        """Take the `postponed` action, if there is one."""
        action = self.postponed
        self.postponed = None
        if action is not None:
            action()


class HistoryTail:
    """What is added to `history` from now on."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._lengths = {series: len(values) for series, values in self._lists()}

    def read(self) -> dict[_Series, list[Any]]:
        """Return the added values."""
        return {series: tail for series, values in self._lists() if (tail := values[self._lengths.get(series, 0) :])}

    def replace(self, tails: dict[_Series, list[Any]]) -> None:
        """Replace the added values by a result of `read()`."""
        for (attribute, metric), values in list(self._lists()):
            del values[self._lengths.get((attribute, metric), 0) :]
            if metric is not None and not values:
                del getattr(self._history, attribute)[metric]
        for (attribute, metric), tail in tails.items():
            held = getattr(self._history, attribute)
            (held if metric is None else held.setdefault(metric, [])).extend(tail)

    def _lists(self) -> Iterator[tuple[_Series, list[Any]]]:
        for attribute in vars(History()):
            held = getattr(self._history, attribute)
            for metric, values in held.items() if isinstance(held, dict) else [(None, held)]:
                yield (attribute, metric), values
