"""Reads and assigns the variables around a training loop, and saves those that the program has not passed."""

from __future__ import annotations

import ctypes
import functools
import inspect
import logging
import os
import sys
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from types import FrameType, GeneratorType
from typing import Any

from .changes import Holder, Snapshot
from .loops import Loop
from .plain import attributes_of, has_state_dict

_log = logging.getLogger(__name__)


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


@contextmanager
def _locals_of(frame: FrameType) -> Iterator[dict[str, Any]]:
    variables = frame.f_locals
    # Before Python 3.13, this is a copy that stays with the frame, where it would keep old tensors alive. More than
    # three references (the frame, this function, the argument) mean that the program uses it too, from locals().
    is_own_copy = sys.version_info < (3, 13) and sys.getrefcount(variables) <= 3
    yield variables
    if is_own_copy and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        variables.clear()


class Scope:
    """The local and global variables of one call of a function, or of a script's top level.

    It does not refer to the frame: that cycle would keep an abandoned loop, and so its lease, alive.
    """

    def __init__(self, frame: FrameType) -> None:
        self._frame_id = id(frame)
        self._code = frame.f_code
        self._globals = frame.f_globals
        self._thread = threading.get_ident()
        code = frame.f_code
        is_function = code.co_flags & inspect.CO_OPTIMIZED
        self._local_names = {*code.co_varnames, *code.co_cellvars, *code.co_freevars} if is_function else set()

    def frame(self) -> FrameType | None:
        """Return the call's frame, unless it has returned."""
        for frame in _stack(sys._current_frames().get(self._thread)):
            if id(frame) == self._frame_id and frame.f_code is self._code:
                return frame
        return None

    def read(self) -> dict[str, Any]:
        """Return the variables by name. Only the global ones are left once the call has returned."""
        variables = dict(self._globals)
        for name in self._local_names:
            variables.pop(name, None)

        if frame := self.frame():
            with _locals_of(frame) as own:
                variables.update(own)
        return variables

    def assign(self, name: str, value: object) -> None:
        """Assign a variable, as a debugger does."""
        if frame := self.frame():
            with _locals_of(frame) as own:
                if name in own or name in self._local_names:
                    own[name] = value
                    if sys.version_info < (3, 13):
                        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
                    return
        self._globals[name] = value


class LoopVariables:
    """Saves what a loop changes beside the objects that were passed, and names what cannot be saved.

    Create it in the generator that the loop iterates over, before anything is restored. `passed` are the saved
    objects, and `names` those of them that are saved as variables of `caller`. `ignored` are names and paths such as
    `self.cache`.
    """

    def __init__(self, caller: Scope, names: Collection[str], passed: dict[str, Any], ignored: Collection[str]) -> None:
        frame = caller.frame()
        if frame is None or Loop.of(frame) is None:
            # A helper has made the generator. Wrappers such as tqdm are generators too.
            frame = next(it for it in _stack(sys._getframe(1)) if not it.f_code.co_flags & inspect.CO_GENERATOR)
        scope = Scope(frame)
        loop = Loop.of(frame)
        self._place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
        self._logged: set[str] = set()

        variables = scope.read()
        is_same_scope = frame is caller.frame() or not frame.f_code.co_flags & inspect.CO_OPTIMIZED
        watched = {name for name, value in variables.items() if not (name.startswith("__") or _yields_steps(value))}
        self._doubtful: set[str] = set()
        if loop:
            created = loop.assigned - variables.keys()
            watched = (watched | (created - (loop.overwritten - loop.needed))) - loop.temporaries
            # The source does not tell whether a later iteration needs these.
            self._doubtful = (loop.overwritten | created) - loop.needed
        watched -= set(names if is_same_scope else ())

        def read() -> dict[str, Any]:
            return {name: value for name, value in scope.read().items() if name in watched}

        self.snapshot = Snapshot(Holder(read, scope.assign, names=watched), passed, ignored)

        # Comparing cannot see the position of an iterator.
        iterators = {name for name in loop.iterators() if not _shows_position(name, variables)} if loop else set()
        restarted = iterators | (loop.companions() if loop else set())
        # Why a resumed job would differ, by the name or path of what it would lack.
        self.lost = {
            name: f"the loop at {self._place} advances {name}, which a resumed job starts from the beginning "
            "(derive it from the step that resumable() yields, or iterate within one step)"
            for name in sorted(restarted)
            if not self.snapshot.is_ignored(name)
        }

    def trained(self) -> dict[str, Any]:
        """Return the models and optimizers that the variables lead to, under names that no argument can have."""
        return {f".{path}": value for path, value in self.snapshot.stateful().items()}

    def restore(self, changes: list[Any], lost: dict[str, str]) -> None:
        """Repeat what `pack()` has returned. `lost` is what the job had lost by then."""
        self.lost |= {path: cause for path, cause in lost.items() if not self.snapshot.is_ignored(path)}
        for path in self.snapshot.restore(changes):
            self.lost[path] = f"the checkpoint has {path}, which the loop at {self._place} lacks"

    def pack(self, passed: dict[str, Any]) -> list[Any]:
        """Return the changes to save, given the passed objects as they are now. Adds to `lost`."""
        changes, failures = self.snapshot.pack(passed)
        if paths := [change["path"] for change in changes if change["path"] not in self._logged]:
            self._logged.update(paths)
            _log.info("the loop at %s also changes %s, which is saved too", self._place, ", ".join(paths[:20]))

        for path, error in failures.items():
            cause = f"the loop at {self._place} puts {error} into {path}, which cannot be saved"
            if error.affects_training and path not in self._doubtful:
                self.lost.setdefault(
                    path, f"{cause} (create it before the loop and change it in place, or keep only its state_dict())"
                )
            elif path not in self._logged:
                self._logged.add(path)
                _log.warning("%s; a resumed job starts with the value from before the loop", cause)
        return changes


def _yields_steps(value: Any) -> bool:
    """Whether `value` is the loop's generator, or a wrapper such as tqdm.

    A reference from the generator to itself would keep an abandoned loop, and so its lease, alive.
    """
    near = [value]
    with suppress(Exception):
        near += () if attributes_of(value) is not None else vars(value).values()
    return type(value) in (enumerate, zip) or any(type(it) is GeneratorType and it.gi_running for it in near)


def _shows_position(path: str, variables: dict[str, Any]) -> bool:
    """Whether the iterator at `path` keeps its position in a `state_dict()` or in attributes, which are saved."""
    name, *attributes = path.split(".")
    with suppress(KeyError, AttributeError):
        iterator = functools.reduce(getattr, attributes, variables[name])
        return has_state_dict(type(iterator)) or attributes_of(iterator) is not None
    return False
