"""Follows the app's own workflows of Flower's legacy API, which get no clients in a replay.

Such a workflow goes on after the aggregation. Its round is therefore stored only when it returns, with the state and
the model that it has left. A replay lets it run, and then restores both.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from .state import is_app_code, is_app_object
from .wrappers import State, Wrappers


def is_own(workflow: Any) -> bool:
    """Return whether `workflow` is an object, a function or a method of the app."""
    function = workflow.func if isinstance(workflow, functools.partial) else workflow
    code = getattr(function, "__code__", None)
    return is_app_object(workflow) or (code is not None and is_app_code(code.co_filename))


class Workflows:
    """Calls `on_changes` with the state from before a workflow's changes, and then the `postponed` action."""

    def __init__(self, wrappers: Wrappers, on_changes: Callable[[State], None]) -> None:
        self.postponed: Callable[[], None] | None = None
        self._wrappers = wrappers
        self._on_changes = on_changes
        self._before: State | None = None

    @property
    def is_running(self) -> bool:
        """Whether the app is in a workflow of its own."""
        return self._before is not None

    def run(self, workflow: Callable[[], None]) -> None:
        """Run a workflow. The app may catch its exception, as after an early stop."""
        self._before = self._wrappers.state()
        try:
            workflow()
        except Exception:
            self.settle()
            raise
        else:
            self.settle()
        finally:
            self._before = None

    def settle(self) -> None:
        """Conclude what the running workflow has done so far."""
        if self._before is None:
            return
        self._on_changes(self._before)
        action = self.postponed
        self.postponed = None
        if action is not None:
            action()
        self._before = self._wrappers.state()
