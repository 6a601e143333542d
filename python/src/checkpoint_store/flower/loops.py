"""Reads from the source of an app's own loop what it does with the messages and replies that a replay lacks."""

from __future__ import annotations

import ast
import functools
import linecache
from collections.abc import Iterator

_CONFIGURE = ("configure_train", "configure_fit", "configure_evaluate")
_AGGREGATE = ("aggregate_train", "aggregate_fit", "aggregate_evaluate")
_MESSAGE_SOURCES = (*_CONFIGURE, "send_and_receive", "pull_messages")
_COLLECT = ("append", "extend", "add", "update")


@functools.cache
def uses_messages(file: str, line: int) -> bool:
    """Return whether the app's function that calls a `configure_*` method at `line` may read messages or replies.

    It does not if it only passes the messages to `send_and_receive()`, and the replies to an `aggregate_*` method.
    """
    nodes = _function_at(file, line)
    parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}

    values = [node for node in nodes if _callee(node) in _CONFIGURE]
    for value in values:
        user = parents[value]
        user = parents[user] if isinstance(user, ast.keyword) else user
        targets = (
            user.targets if isinstance(user, ast.Assign) else [user.target] if isinstance(user, ast.AnnAssign) else []
        )
        if _callee(user) in ("list", "tuple", "send_and_receive"):
            values.append(user)
        elif len(targets) == 1 and isinstance(target := targets[0], ast.Name):
            values += [
                node
                for node in nodes
                if isinstance(node, ast.Name)
                and node.id == target.id
                and isinstance(node.ctx, ast.Load)
                and node not in values
            ]
        elif _callee(user) not in _AGGREGATE:
            return True
    return not values


@functools.cache
def stopping_variables(file: str, line: int) -> list[str]:
    """Return the variables that can end the loop around `line`, and lack in a replay what it adds from messages."""
    nodes = _function_at(file, line)
    loop = next((node for node in nodes if isinstance(node, (ast.For, ast.While)) and _has_line(node, line)), None)
    if loop is None:
        return []

    assignments = [assignment for node in ast.walk(loop) for assignment in _assignments(node)]
    flows = [(target, _inputs(value)) for target, value in assignments]
    earlier = {target for node in nodes for target, value in _assignments(node) if _position(value) < _position(loop)}
    carried = {name for name in _reach(set(_MESSAGE_SOURCES), flows) if name in earlier or "." in name}

    # A checkpoint has the strategy's attributes as they are after the aggregation of the training.
    for node in ast.walk(loop):
        if isinstance(node, ast.Attribute) and node.attr == "aggregate_train":
            later = {target for target, value in assignments if _position(value) > _position(node)}
            lost = later & _reach({"configure_train"}, flows)
            carried -= {name for name in carried if name.startswith(f"{ast.unparse(node.value)}.")} - lost

    exits = [node for node in ast.walk(loop) if isinstance(node, ast.If) and _has_exit(node)]
    tests = [node.test for node in (loop, *exits) if not isinstance(node, ast.For)]
    tested = set().union(*map(_inputs, tests))
    return sorted(name for name in carried if tested & _reach({name}, flows))


def _function_at(file: str, line: int) -> list[ast.AST]:
    """Return the nodes of the innermost function around `line`, outermost first. Empty if there is no such source."""
    try:
        nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    except SyntaxError:
        return []
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and _has_line(node, line)]
    return list(ast.walk(functions[-1])) if functions else []


def _position(node: ast.stmt | ast.expr) -> tuple[int, int]:
    return node.lineno, node.col_offset


def _has_line(node: ast.stmt, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or 0)


def _has_exit(branch: ast.If) -> bool:
    return any(isinstance(node, (ast.Break, ast.Return)) for node in ast.walk(branch))


def _callee(node: ast.AST) -> str:
    return str(getattr(node.func, "attr", getattr(node.func, "id", ""))) if isinstance(node, ast.Call) else ""


def _assignments(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yield each variable or attribute that `node` sets or adds to, with the expression of the value."""
    match node:
        case ast.Assign(targets, value):
            pass
        case ast.AugAssign(target, _, value) | ast.AnnAssign(target, _, ast.expr() as value) | ast.For(target, value):
            targets = [target]
        case ast.Call(ast.Attribute(target, method), [value]) if method in _COLLECT:
            targets = [target]
        case _:
            return
    for target in targets:
        for part in target.elts if isinstance(target, ast.Tuple) else [target]:
            yield ast.unparse(part.value if isinstance(part, ast.Subscript) else part), value


def _inputs(node: ast.AST) -> set[str]:
    """Return the variables and the sources of messages that `node` reads. An aggregation has none: it is replayed."""
    if isinstance(node, ast.Name):
        return {node.id}
    if _callee(node) in _AGGREGATE:
        return set()
    own = {ast.unparse(node)} if isinstance(node, ast.Attribute) else {_callee(node)}.intersection(_MESSAGE_SOURCES)
    return own.union(*map(_inputs, ast.iter_child_nodes(node)))


def _reach(names: set[str], flows: list[tuple[str, set[str]]]) -> set[str]:
    """Return `names` and the variables that are computed from them."""
    more = {target for target, inputs in flows if inputs & names} - names
    return _reach(names | more, flows) if more else names
