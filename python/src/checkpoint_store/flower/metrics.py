"""Turns the results of a strategy's methods into the metrics of the status page and of `metrics.csv`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from .packing import Json

_SOURCES = {
    "aggregate_train": "train",
    "aggregate_evaluate": "client_evaluation",
    "evaluate": "server_evaluation",
    "evaluate_initial": "server_evaluation",
}
# Each item of a list, such as the accuracy of a class, is a metric of its own. The page has room only for the first.
_LIST_ITEMS = 10
# One more than the daemon keeps, so that the page can say that some are missing.
_MAX_VALUES = 301


def summary(server_round: int, method: str, result: Any) -> Json:
    """Return the part of `report()` that the status page shows."""
    shown = report(server_round, method, result, _LIST_ITEMS)
    return shown and shown | {"values": shown["values"][:_MAX_VALUES]}


def report(server_round: int, method: str, result: Any, max_items: int | None = None) -> Json:
    """Return a report of the numbers in the `result` of `method`, or None if there are none."""
    if method not in _SOURCES:
        return None
    loss = None
    # The metrics come last. The legacy API's evaluations return the loss before them.
    if isinstance(result, list | tuple) and result:
        loss = result[0] if len(result) == 2 else None
        result = result[-1]
    metrics = {**_items(result), **({} if loss is None else {"loss": loss})}
    if method == "evaluate_initial":
        metrics = {f"{name} (next start)": value for name, value in metrics.items()}
    values = list(_numbers(metrics, max_items))
    return {"round": server_round, "source": _SOURCES[method], "values": values} if values else None


def _items(result: Any) -> dict[str, Any]:
    # The daemon refuses a message with a lone surrogate.
    return (
        {str(name).encode(errors="replace").decode(): value for name, value in result.items()}
        if isinstance(result, Mapping)
        else {}
    )


def _numbers(metrics: dict[str, Any], max_items: int | None) -> Iterator[tuple[str, float | None]]:
    for name, value in metrics.items():
        is_list = isinstance(value, list | tuple) or getattr(value, "ndim", 0) == 1
        for label, item in (
            [(f"{name}[{at}]", item) for at, item in enumerate(value[:max_items])] if is_list else [(name, value)]
        ):
            # Legacy metrics can be anything. What is not a number is left out, and must not stop the app.
            with suppress(Exception):
                if not isinstance(item, str | bytes):
                    number = float(item)
                    yield label, number if math.isfinite(number) else None
