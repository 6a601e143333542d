"""Reads from the source of an app what it does with messages, replies and their arrays."""

from __future__ import annotations

import ast
import functools
import linecache
from dataclasses import dataclass

_CONFIGURE = ("configure_train", "configure_fit", "configure_evaluate")
_AGGREGATE = ("aggregate_train", "aggregate_fit", "aggregate_evaluate")
_MEASURES = ("len", "getsizeof")


@dataclass(frozen=True)
class Relay:
    """A loop that only passes the messages to `send_and_receive()`, and the replies to an `aggregate_*` method."""

    # The expression whose `send_and_receive()` it calls, such as "self.grid".
    sender: str
    # Whether it does anything else between these two calls.
    has_gap: bool


@functools.cache
def relay_at(file: str, line: int) -> Relay | None:
    """Describe the function that calls a `configure_*` method at `line`. None if it needs messages or replies."""
    nodes = _function_at(file, line)
    parents = _parents(nodes)

    values: list[ast.AST] = [
        node for node in nodes if isinstance(node, ast.Call) and _callee(node) in _CONFIGURE and _has_line(node, line)
    ]
    # A checkpoint inside an evaluation needs its replies, because only the aggregation is then left to do.
    if (
        any(_callee(value) == "configure_evaluate" for value in values)
        and _next_aggregation(nodes, line) != "aggregate_evaluate"
    ):
        return None

    for value in values:
        user = parents[value]
        user = parents[user] if isinstance(user, ast.keyword) else user
        targets = (
            user.targets if isinstance(user, ast.Assign) else [user.target] if isinstance(user, ast.AnnAssign) else []
        )
        if _callee(user) in ("list", "tuple", "send_and_receive"):
            values.append(user)
        elif len(targets) == 1 and isinstance(targets[0], ast.Name):
            values += [node for node in _reads_of(targets[0], nodes) if node not in values]
        elif _callee(user) not in _AGGREGATE:
            return None

    sends = [node for node in values if isinstance(node, ast.Call) and _callee(node) == "send_and_receive"]
    senders = {ast.unparse(send.func).rpartition(".")[0] for send in sends}
    return Relay(senders.pop(), any(_has_gap(send, nodes) for send in sends)) if len(senders) == 1 else None


@functools.cache
def only_measures(file: str, line: int, attribute: str) -> bool:
    """Return whether the code at `line` takes only the size of `attribute`, or of its items."""
    nodes = _function_at(file, line)
    parents = _parents(nodes)

    values: list[ast.AST] = [
        node for node in nodes if isinstance(node, ast.Attribute) and node.attr == attribute and _has_line(node, line)
    ]
    for value in values:
        user = parents[value]
        function = (
            user.args[0] if isinstance(user, ast.Call) and _callee(user) == "map" else getattr(user, "func", user)
        )
        if isinstance(user, (ast.For, ast.comprehension)) and isinstance(user.target, ast.Name):
            values += [node for node in _reads_of(user.target, nodes) if node not in values]
        elif _name_of(function) not in _MEASURES:
            return False
    return bool(values)


@functools.cache
def sorts(file: str, line: int) -> bool:
    """Return whether the function around `line` sorts anything."""
    return any(_callee(node) in ("sort", "sorted") for node in _function_at(file, line))


def _next_aggregation(nodes: list[ast.AST], line: int) -> str:
    calls = [node for node in nodes if isinstance(node, ast.Call) and (node.end_lineno or 0) >= line]
    calls.sort(key=lambda call: call.lineno)
    return next((name for name in map(_callee, calls) if name in _AGGREGATE), "")


def _has_gap(send: ast.Call, nodes: list[ast.AST]) -> bool:
    """Return whether no aggregation is in the statement of `send` or in the next one."""
    statements = [node for node in nodes if isinstance(node, ast.stmt)]
    own = [node for node in statements if _has_line(node, send.lineno)][-1]
    later = sorted((node for node in statements if node.lineno > send.lineno), key=lambda node: node.lineno)
    simple = (node for node in (own, *later[:1]) if not hasattr(node, "body"))
    return not any(_callee(node) in _AGGREGATE for statement in simple for node in ast.walk(statement))


def _function_at(file: str, line: int) -> list[ast.AST]:
    """Return the nodes of the innermost function around `line`, outermost first. Empty if there is no such source."""
    try:
        nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    except SyntaxError:
        return []
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and _has_line(node, line)]
    return list(ast.walk(functions[-1])) if functions else []


def _parents(nodes: list[ast.AST]) -> dict[ast.AST, ast.AST]:
    return {child: node for node in nodes for child in ast.iter_child_nodes(node)}


def _reads_of(variable: ast.Name, nodes: list[ast.AST]) -> list[ast.Name]:
    names = (node for node in nodes if isinstance(node, ast.Name))
    return [name for name in names if name.id == variable.id and isinstance(name.ctx, ast.Load)]


def _has_line(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or 0)


def _callee(node: ast.AST) -> str:
    return _name_of(node.func) if isinstance(node, ast.Call) else ""


def _name_of(node: ast.AST) -> str:
    return str(getattr(node, "attr", getattr(node, "id", "")))
