"""Keeps the state of an app's wrappers of the `Grid`, because a replay skips them in steps that are not recorded."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from flwr.serverapp import Grid

from .effects import Snapshot, Variables, place_of
from .state import STRATEGIES, Tracker, is_app_code, is_app_object

_SENDING_METHODS = ("send_and_receive", "push_messages")
_GRID_METHODS = (*_SENDING_METHODS, "pull_messages")


@dataclass(frozen=True)
class State:
    """The fingerprints of all that a wrapper can change: the tracked values, and the app's variables."""

    tracked: dict[tuple[str, str], Any]
    variables: Snapshot


class Wrappers:
    """Adds the attributes of wrappers to `shared`, and the closures of their methods to `variables`."""

    def __init__(self, shared: Tracker, variables: Variables) -> None:
        self._shared = shared
        self._variables = variables
        # The latest wrapper of each fit and phase, unless an earlier one has the same.
        self._known: dict[tuple[int, str], Any] = {}
        # Removes what `skip()` has put in front of their methods.
        self._shadows = ExitStack()

    @property
    def is_used(self) -> bool:
        """Whether the app has a wrapper."""
        return bool(self._known)

    def track(self, fit_index: int, phase: str, grid: Any) -> None:
        """Call this for the `grid` of each step."""
        if is_app_object(grid) or place_in(grid):
            # The app may have replaced a method of the runtime's own `Grid`.
            methods = (getattr(grid, method, None) for method in _GRID_METHODS)
            self._add("grid", (fit_index, phase), grid, list(filter(inspect.isfunction, methods)))

    def track_workflow(self, fit_index: int, phase: str, workflow: Any) -> None:
        """Keep the state of a legacy workflow of the app in the same way."""
        self._add("workflow", (fit_index, f"{phase} workflow"), workflow, [workflow])

    def _add(self, noun: str, slot: tuple[int, str], owner: Any, callbacks: list[Any]) -> None:
        if any(owner is known for known in self._known.values()):
            return
        self._known[slot] = owner
        number = list(self._known).index(slot)
        name = f"{noun} {number + 1}" if number else noun

        layers = [(name, owner)]
        for path, layer in layers:
            if is_app_object(layer):
                attributes = vars(layer)
                self._shared.add_object(
                    path, layer, [key for key in attributes if isinstance(attributes[key], STRATEGIES)]
                )
                members = (value for base in type(layer).__mro__ for value in vars(base).values())
                callbacks += filter(inspect.isfunction, (*attributes.values(), *members))
                # A tracker takes every `Grid` for Flower's own.
                inner = {key: value for key, value in attributes.items() if isinstance(value, Grid)}
                layers += [(f"{path}.{key}", inner[key]) for key in inner if inner[key] not in dict(layers).values()]
        self._variables.add_closures(callbacks, f"{name}: ")

    def skip(self, is_skipped: bool) -> None:
        """Choose whether a wrapper that is given no messages runs. It could fail, or take that for lost clients."""
        self._shadows.close()
        for grid in self._known.values() if is_skipped else ():
            for name in _SENDING_METHODS:
                if hasattr(grid, name) and hasattr(grid, "__dict__"):
                    self._shadows.enter_context(_unless_empty(grid, name))

    def state(self) -> State:
        """Return the present state."""
        return State(self._shared.fingerprints(), self._variables.fingerprints())

    def changes(self, before: State) -> set[str]:
        """Return the names of the values that have changed since `before`."""
        tracked = (
            ".".join(place) for place, now in self._shared.fingerprints().items() if before.tracked.get(place) != now
        )
        variables = self._variables.changes(before.variables)
        # A variable that refers to a wrapper changes with that wrapper's attributes.
        return {
            *tracked,
            *(f"variable.{name}" for name in variables if not self._shared.is_namespace(self._variables[name])),
        }


@contextmanager
def _unless_empty(grid: Any, name: str) -> Iterator[None]:
    method = getattr(grid, name)
    own = vars(grid).get(name)

    @functools.wraps(method)
    def send(*args: Any, **kwargs: Any) -> Any:
        is_empty = any(type(value) is list and not value for value in (*args[:1], kwargs.get("messages")))
        return [] if is_empty else method(*args, **kwargs)

    vars(grid)[name] = send
    try:
        yield
    finally:
        del vars(grid)[name]
        if own is not None:
            vars(grid)[name] = own


def place_in(grid: Any) -> str | None:
    """Return the app's function through which the messages of `grid` pass, if there is one."""
    # The methods of a base class often only pass the messages on.
    names = sorted(_GRID_METHODS, key=lambda name: name not in vars(type(grid)))
    codes = (getattr(getattr(grid, name, None), "__code__", None) for name in names)
    return next((place_of(code) for code in codes if inspect.iscode(code) and is_app_code(code.co_filename)), None)
