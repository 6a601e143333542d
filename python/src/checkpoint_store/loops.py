"""Reads the source of a training loop, to tell which of its variables later iterations depend on."""

from __future__ import annotations

import ast
import linecache
from collections.abc import Iterable, Iterator
from types import FrameType

# A statement that calls one of these only shows its arguments.
_OUTPUTS = {"print", "write", "debug", "info", "warning", "log", "add_scalar", "set_description", "set_postfix"}


class Loop:
    """A `for` statement, and the function or module around it."""

    def __init__(self, loop: ast.For, around: ast.AST) -> None:
        self._loop = loop
        self._targets = _names(ast.walk(loop.target), ast.Store)
        self.assigned = _names(ast.walk(loop), ast.Store)
        # The variables that an iteration may read before it assigns them.
        self._inherited = set[str]()
        always_assigned = _follow([loop.target, *loop.body], set(), self._inherited)
        # The variables that each iteration assigns before it reads them.
        self.overwritten = always_assigned - self._inherited

        branches = (part for part in loop.body if isinstance(part, ast.If))
        if any(isinstance(node, ast.Continue) for part in branches for node in ast.walk(part)):
            always_assigned = self._targets
        # What only some iterations assign, such as the best epoch, may be read after the loop.
        later = [node for node in ast.walk(around) if getattr(node, "lineno", 0) > (loop.end_lineno or 0)]
        results = _names(later, ast.Load) - always_assigned

        # The variables whose values no later iteration needs.
        self.temporaries = self.assigned - self._inherited - results - (_read_by_functions(around) - self._targets)
        # The variables that a resumed job would certainly miss, if the loop has created them.
        self.needed = results | (self._assigned_at_certain_steps() & self._inherited)

    @classmethod
    def of(cls, frame: FrameType) -> Loop | None:
        """Return the loop whose header `frame` is executing."""
        try:
            module = ast.parse("".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals)))
        except (SyntaxError, ValueError):
            return None

        around: ast.AST = module
        for node in ast.walk(module):
            if isinstance(node, ast.FunctionDef) and node.lineno <= frame.f_lineno <= (node.end_lineno or 0):
                around = node
            elif isinstance(node, ast.For) and node.lineno <= frame.f_lineno <= (node.iter.end_lineno or 0):
                return cls(node, around)
        return None

    def _assigned_at_certain_steps(self) -> set[str]:
        assigned = set()
        for node in ast.walk(self._loop):
            if isinstance(node, ast.If) and self._targets & _names(ast.walk(node.test), ast.Load):
                assigned |= _names(ast.walk(node), ast.Store)
        return assigned

    def iterators(self) -> set[str]:
        """Return what the loop passes to `next()` and keeps between iterations, as in `batches` or `self.batches`."""
        found = set()
        for node in _computing(self._loop.body):
            match node:
                case ast.Call(func=ast.Name(id="next"), args=[ast.Name() | ast.Attribute() as iterator, *_]):
                    if _names(ast.walk(iterator), ast.Load) & self._inherited:
                        found.add(ast.unparse(iterator))
        return found

    def companions(self) -> set[str]:
        """Return the variables that `zip()` or `enumerate()` yields next to the steps, unless they are only shown."""
        target = self._loop.target
        for node in ast.walk(self._loop.iter):
            match node:
                case ast.Call(func=ast.Name(id="enumerate")) if self._may_wrap_steps(node):
                    is_step = [False, True]
                case ast.Call(func=ast.Name(id="zip")) if self._may_wrap_steps(node):
                    is_step = [_has_resumable(argument) for argument in node.args]
                case _:
                    continue
            others: list[ast.expr] = [target]
            if isinstance(target, ast.Tuple) and len(target.elts) == len(is_step):
                others = [part for part, is_own in zip(target.elts, is_step, strict=True) if not is_own]
            names = _names((inner for part in others for inner in ast.walk(part)), ast.Store)
            return names & _names(_computing(self._loop.body), ast.Load)
        return set()

    def _may_wrap_steps(self, call: ast.Call) -> bool:
        return _has_resumable(call) or not _has_resumable(self._loop.iter)


def _has_resumable(node: ast.AST) -> bool:
    return "resumable(" in ast.unparse(node)


def _computing(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Like `ast.walk()`, without the statements that only show something."""
    for node in nodes:
        match node:
            case ast.Expr(ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name))) if name in _OUTPUTS:
                continue
        yield node
        yield from _computing(ast.iter_child_nodes(node))


def _read_by_functions(around: ast.AST) -> set[str]:
    """Return the outer variables that the functions in `around` read, which they may do at any time."""
    read = set[str]()
    for function in ast.walk(around):
        if isinstance(function, (ast.FunctionDef, ast.Lambda)) and function is not around:
            nodes = list(ast.walk(function))
            own = _names(nodes, ast.Store) | {node.arg for node in nodes if isinstance(node, ast.arg)}
            read |= _names(nodes, ast.Load) - own
    return read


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
