"""Reads and assigns the variables around a training loop, and finds those that a resumed job would lose."""

from __future__ import annotations

import ast
import ctypes
import enum
import inspect
import itertools
import linecache
import logging
import numbers
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

from .plain import attributes_of, generator_accessors, has_state_dict, is_instance

_log = logging.getLogger(__name__)

# Changes are found by sampling, so that a data set in a variable does not slow down every save.
_MAX_OBJECTS = 1000
_MAX_ITEMS = 200
_SAMPLED_ELEMENTS = 64
# A number this close to the current time is taken for a timestamp, which a resumed job should not get back.
_TIMESTAMP_RANGE_S = 30 * 86_400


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

    def frame(self) -> FrameType | None:
        """Return the call's frame, unless it has returned."""
        for frame in _stack(sys._current_frames().get(self._thread)):
            if id(frame) == self._frame_id and frame.f_code is self._code:
                return frame
        return None

    def read(self) -> dict[str, Any]:
        """Return the variables by name. Only the global ones are left once the call has returned."""
        local_names = {*self._code.co_varnames, *self._code.co_cellvars, *self._code.co_freevars}
        is_function = self._code.co_flags & inspect.CO_OPTIMIZED
        variables = dict(self._globals)
        for name in local_names if is_function else ():
            variables.pop(name, None)

        if frame := self.frame():
            with _locals_of(frame) as own:
                variables.update(own)
        return variables

    def assign(self, name: str, value: object) -> None:
        """Assign a variable that `read()` has returned, as a debugger does."""
        if frame := self.frame():
            with _locals_of(frame) as own:
                if name in own:
                    own[name] = value
                    if sys.version_info < (3, 13):
                        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
                    return
        self._globals[name] = value


class UnsavedVariables:
    """Warns about variables that carry a change into later iterations of a loop, and are not saved.

    Create it in the generator that the loop iterates over. `names` are the saved variables of `caller`, and `saved`
    are all saved objects.
    """

    def __init__(self, caller: Scope, names: Collection[str], saved: dict[str, Any]) -> None:
        frame = caller.frame()
        if frame is None or _find_loop(frame) is None:
            # A helper has made the generator. Wrappers such as tqdm are generators too.
            frame = next(it for it in _stack(sys._getframe(1)) if not it.f_code.co_flags & inspect.CO_GENERATOR)
        self._scope = Scope(frame)
        self._place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"

        variables = self._scope.read()
        is_same_scope = frame is caller.frame() or not frame.f_code.co_flags & inspect.CO_OPTIMIZED
        found = _find_loop(frame)
        # Objects with `state_dict()` are saved themselves, whatever their variables refer to later.
        self._objects = {name: it for name, it in saved.items() if name not in names and variables.get(name) is it}
        ignored = {*(_temporaries(*found) if found else ()), *(names if is_same_scope else ()), *self._objects}
        # A resumed job lacks these variables, because only an earlier iteration has created them.
        self._created = _created(found[0]) - variables.keys() if found else set()
        covered = _ids_within(saved.values())
        # The loop may replace a saved value while another variable still refers to it, which is no change.
        self._first_saved = list(saved.values())
        self._attributes = dict(_numeric_attributes(saved))
        self._samples = {
            name: _sample(name, value, covered)
            for name, value in variables.items()
            if name not in ignored and not name.startswith("__")
        }

        if found and (iterators := _iterators(found[0], saved)):
            _log.warning(
                "the loop at %s advances %s, which a resumed job would start from the beginning. "
                "If the position matters, derive it from the step that resumable() yields",
                self._place,
                ", ".join(iterators),
            )

    def check(self, saved: dict[str, Any]) -> None:
        """Warn once about each variable that has changed since the loop began."""
        self._check_variables(saved)
        self._check_attributes(saved)
        self._check_assignments()

    def _check_assignments(self) -> None:
        variables = self._scope.read()
        for name in [name for name, value in self._objects.items() if variables.get(name, value) is not value]:
            del self._objects[name]
            _log.warning(
                "the loop at %s replaces %s, but only the first object is saved. "
                "Change that in place, as with load_state_dict(), or create and pass both before the loop",
                self._place,
                name,
            )

        for name in sorted(self._created & variables.keys()):
            self._created.remove(name)
            _log.warning(
                "the loop at %s creates %s, which a resumed job would lack. "
                "If later iterations need it, assign it before the loop and pass it to resumable()",
                self._place,
                name,
            )

    def _check_variables(self, saved: dict[str, Any]) -> None:
        variables = self._scope.read()
        covered = _ids_within([*self._first_saved, *saved.values()])
        changes = {}
        for name in sorted(self._samples.keys() & variables.keys()):
            before = self._samples[name]
            now = _sample(name, variables[name], covered)
            if path := next((path for path in now if now[path] != before.get(path)), None):
                changes[name] = path
                del self._samples[name]

        if changes:
            _log.warning(
                "the loop at %s changes %s, which a resumed job would lose. Pass %s to resumable()",
                self._place,
                ", ".join(changes.values()),
                ", ".join(f"{name}={name}" for name in changes),
            )

    def _check_attributes(self, saved: dict[str, Any]) -> None:
        changed = [path for path, value in _numeric_attributes(saved) if self._attributes.get(path, value) != value]
        for path in changed:
            del self._attributes[path]

        if changed:
            _log.warning(
                "the loop at %s changes %s, which state_dict() omits. If later steps depend on that, "
                "use register_buffer()",
                self._place,
                ", ".join(changed),
            )


def _numeric_attributes(saved: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each plain number or tensor in the saved models, such as a dropout rate."""
    for name, model in saved.items():
        for path, module in model.named_modules(prefix=name) if is_instance(model, "torch.nn", "Module") else ():
            for key, value in vars(module).items():
                if isinstance(value, (int, float)) and not isinstance(value, bool) and not key.startswith("_"):
                    yield f"{path}.{key}", repr(value)
                # Pruning and weight normalization compute a plain tensor anew in a hook.
                elif is_instance(value, "torch", "Tensor") and not (key.startswith("_") or module._forward_pre_hooks):
                    yield f"{path}.{key}", repr(_sample(key, value, ()))


def _parts(value: Any) -> Iterable[tuple[str, Any]]:
    """Return the objects in `value`, each with the text that selects it. Objects of libraries are mostly opaque."""
    kind = type(value)
    if issubclass(kind, dict):
        return (
            (f"[{key!r}]" if isinstance(key, (str, int)) else f"[{index}]", item)
            for index, (key, item) in enumerate(value.items())
        )
    if issubclass(kind, (list, tuple, deque)):
        return ((f"[{index}]", item) for index, item in enumerate(value))
    if is_instance(value, "torch.nn", "Module"):
        return ((f".{name}", item) for name, item in itertools.chain(value.named_parameters(), value.named_buffers()))
    attributes = vars(value) if has_state_dict(kind) else attributes_of(value) or {}
    return ((f".{name}", item) for name, item in attributes.items())


def _identity(value: Any) -> int:
    """Like `id()`, but the same for tensors that share their memory, as a model and its `state_dict()` do."""
    if is_instance(value, "torch", "Tensor"):
        with suppress(Exception):
            return int(value.untyped_storage().data_ptr()) or id(value)
    return id(value)


def _walk(name: str, value: object, skipped: Collection[int] = ()) -> Iterator[tuple[str, Any]]:
    """Yield `value` and a bounded number of the objects in it, with their paths, least nested first."""
    queue = [(name, value)]
    for path, item in queue:
        if _identity(item) in skipped:
            continue
        yield path, item
        # Looking at the program's objects must never end its training.
        with suppress(Exception):
            parts = itertools.islice(_parts(item), min(_MAX_ITEMS, _MAX_OBJECTS - len(queue)))
            queue += [(path + selector, part) for selector, part in parts]


def _is_scalar(value: object) -> bool:
    return issubclass(type(value), (numbers.Number, str, bytes, os.PathLike, enum.Enum, type(None))) or is_instance(
        value, "numpy", "generic"
    )


def _ids_within(saved: Iterable[object]) -> set[int]:
    """Return the ids of the mutable objects that are saved along with `saved`."""
    ids = set()
    queue: list[Any] = list(saved)
    for value in queue:
        if _is_scalar(value) or _identity(value) in ids:
            continue
        ids.add(_identity(value))
        if is_instance(value, "torch.optim", "Optimizer"):
            # An optimizer refers to the parameters, but does not save them.
            ids.update(map(id, [value.state, value.param_groups, *value.param_groups]))
            continue

        with suppress(Exception):
            # Nor does a scheduler save its optimizer.
            is_scheduler = is_instance(value, "torch.optim.lr_scheduler", "LRScheduler")
            queue += [part for selector, part in _parts(value) if not (is_scheduler and selector == ".optimizer")]
    return ids


def _sample(name: str, value: object, covered: Collection[int]) -> dict[str, object]:
    """Return a summary of each object in `value` whose id is not `covered`, by path."""
    summaries = {}
    for path, item in _walk(name, value, covered):
        with suppress(Exception):
            summaries[path] = _summary(item)
    return summaries


def _summary(value: Any) -> object:
    """Return a small value that changes with `value` itself, whatever happens to the objects in it."""
    kind = type(value)
    if kind is float and abs(value - time.time()) < _TIMESTAMP_RANGE_S:
        return None
    if _is_scalar(value):
        return hash(value) if issubclass(kind, (str, bytes)) else repr(value)
    if issubclass(kind, (dict, list, tuple, deque, set, frozenset)):
        return len(value)
    if is_instance(value, "torch", "Tensor"):
        elements = value.detach().view(-1) if value.is_contiguous() else value.new_empty(0)
        version = None if value.is_inference() else value._version
        return version, repr(elements[:: len(elements) // _SAMPLED_ELEMENTS + 1].tolist())
    if is_instance(value, "numpy", "ndarray"):
        return value.shape, hash(value.flat[:: value.size // _SAMPLED_ELEMENTS**2 + 1].tobytes())
    if accessors := generator_accessors(value):
        state = accessors.get()
        return hash(repr(state.tolist() if is_instance(state, "torch", "Tensor") else state))
    return kind


def _find_loop(frame: FrameType) -> tuple[ast.For, ast.AST] | None:
    """Return the `for` statement whose header `frame` is executing, and the function or module around it."""
    try:
        module = ast.parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
    except (SyntaxError, ValueError):
        return None

    around: ast.AST = module
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef) and node.lineno <= frame.f_lineno <= (node.end_lineno or 0):
            around = node
        elif isinstance(node, ast.For) and node.lineno <= frame.f_lineno <= (node.iter.end_lineno or 0):
            return node, around
    return None


def _inherited(loop: ast.For) -> set[str]:
    """Return the variables that an iteration may read before it assigns them."""
    carried = set[str]()
    _follow([loop.target, *loop.body], set(), carried)
    return carried


def _created(loop: ast.For) -> set[str]:
    """Return the variables that only certain steps assign, such as the first, and that others may read."""
    step = _names(ast.walk(loop.target), ast.Store)
    assigned = set()
    for node in ast.walk(loop):
        if isinstance(node, ast.If) and step & _names(ast.walk(node.test), ast.Load):
            assigned |= _names(ast.walk(node), ast.Store)
    return assigned & _inherited(loop)


def _iterators(loop: ast.For, saved: Collection[str]) -> list[str]:
    """Return the iterators that advance along with `loop`. Sampling cannot see their positions."""
    found = set()
    for node in ast.walk(loop.iter):
        match node:
            case ast.Call(func=ast.Name(id="zip" | "enumerate" as name)) if "resumable(" in ast.unparse(node):
                found.add(f"{name}()")

    unsaved = _inherited(loop) - set(saved)
    for node in ast.walk(loop):
        match node:
            case ast.Call(func=ast.Name(id="next"), args=[ast.Name() | ast.Attribute() as iterator, *_]):
                if _names(ast.walk(iterator), ast.Load) & unsaved:
                    found.add(ast.unparse(iterator))
    return sorted(found)


def _temporaries(loop: ast.For, around: ast.AST) -> set[str]:
    """Return the variables that `loop` assigns, and whose values no later iteration needs."""
    carried = set[str]()
    always_assigned = _follow([loop.target, *loop.body], set(), carried)
    if any(isinstance(node, ast.Continue) for part in loop.body if isinstance(part, ast.If) for node in ast.walk(part)):
        always_assigned = _names(ast.walk(loop.target), ast.Store)

    # What only some iterations assign, such as the best epoch, may be read after the loop.
    later = [node for node in ast.walk(around) if getattr(node, "lineno", 0) > (loop.end_lineno or 0)]
    carried |= _names(later, ast.Load) - always_assigned

    # A function may read a variable of the loop at any time.
    for function in ast.walk(around):
        if isinstance(function, (ast.FunctionDef, ast.Lambda)) and function is not around:
            nodes = list(ast.walk(function))
            own = _names(nodes, ast.Store) | {node.arg for node in nodes if isinstance(node, ast.arg)}
            carried |= _names(nodes, ast.Load) - own - _names(ast.walk(loop.target), ast.Store)
    return _names(ast.walk(loop), ast.Store) - carried


def _names(nodes: Iterable[ast.AST], use: type[ast.expr_context]) -> set[str]:
    return {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, use)}


def _follow_branches(branches: list[list[ast.stmt]], assigned: set[str], carried: set[str]) -> set[str]:
    """Like `_follow()`, for code that runs one of `branches`."""
    outcomes = []
    for branch in branches:
        outcome = _follow(branch, assigned, carried)
        if not (branch and isinstance(branch[-1], (ast.Raise, ast.Return, ast.Continue, ast.Break))):
            outcomes.append(outcome)
    return set.intersection(*outcomes) if outcomes else assigned


def _follow(nodes: Iterable[ast.AST], assigned: set[str], carried: set[str]) -> set[str]:
    """Return the names that are certainly assigned after `nodes`, assuming that inner loops run at least once.

    Adds the names that may be read before they are assigned to `carried`.
    """
    for node in nodes:
        match node:
            case ast.Name(ctx=ast.Store()):
                assigned = assigned | {node.id}
            case ast.Name(ctx=ast.Load()):
                carried |= {node.id} - assigned
            case ast.AugAssign(target=ast.Name(id=name)):
                assigned = _follow([ast.Name(name, ast.Load()), node.value], assigned, carried)
            case ast.Assign():
                assigned = _follow([node.value, *node.targets], assigned, carried)
            case ast.AnnAssign(value=ast.expr() as value) | ast.NamedExpr(value=value):
                assigned = _follow([value, node.target], assigned, carried)
            case ast.If():
                assigned = _follow([node.test], assigned, carried)
                assigned = _follow_branches([node.body, node.orelse], assigned, carried)
            case ast.Try():
                branches = [node.body + node.orelse, *(handler.body for handler in node.handlers)]
                assigned = _follow(node.finalbody, _follow_branches(branches, assigned, carried), carried)
            case ast.ExceptHandler() | ast.match_case() | ast.FunctionDef():
                _follow(ast.iter_child_nodes(node), assigned, carried)
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                _follow([*node.generators, *ast.iter_child_nodes(node)], assigned, carried)
            case _:
                assigned = _follow(ast.iter_child_nodes(node), assigned, carried)
    return assigned
