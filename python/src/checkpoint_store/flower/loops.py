"""Reads from the source of an app's own loop whether it looks at messages or replies."""

from __future__ import annotations

import ast
import functools
import linecache

_CONFIGURE = ("configure_train", "configure_fit", "configure_evaluate")
_AGGREGATE = ("aggregate_train", "aggregate_fit", "aggregate_evaluate")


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


def _function_at(file: str, line: int) -> list[ast.AST]:
    """Return the nodes of the innermost function around `line`, outermost first. Empty if there is no such source."""
    try:
        nodes = ast.walk(ast.parse("".join(linecache.getlines(file))))
    except SyntaxError:
        return []
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and _has_line(node, line)]
    return list(ast.walk(functions[-1])) if functions else []


def _has_line(node: ast.stmt, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or 0)


def _callee(node: ast.AST) -> str:
    return str(getattr(node.func, "attr", getattr(node.func, "id", ""))) if isinstance(node, ast.Call) else ""
