"""Lets Flower's legacy server replay a round. It would skip the aggregation of a round that has no clients."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from flwr.common import Code, EvaluateIns, EvaluateRes, FitIns, FitRes, Parameters, Status
from flwr.server.client_proxy import ClientProxy


class StandIn(ClientProxy):
    """A client that answers at once, with the numbers of a recorded result, and the model that it is given."""

    def __init__(self, cid: str = "replay", examples: int = 1, metrics: Any = None, loss: float = 0.0) -> None:
        super().__init__(cid)
        self._examples, self._metrics, self._loss = examples, metrics or {}, loss

    def fit(self, ins: FitIns, *_: Any, **__: Any) -> FitRes:
        return FitRes(Status(Code.OK, ""), ins.parameters, self._examples, self._metrics)

    def evaluate(self, *_: Any, **__: Any) -> EvaluateRes:
        return EvaluateRes(Status(Code.OK, ""), self._loss, self._examples, self._metrics)

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError("a replayed round has no real clients")

    get_properties = get_parameters = reconnect = _refuse


def describe(results: list[Any]) -> list[Any]:
    """Return the arguments of a `StandIn` for each of the `results` that a strategy aggregates."""
    return [[str(client.cid), result.num_examples, dict(result.metrics), getattr(result, "loss", 0.0)] for client, result in results]


def stand_ins(described: list[Any] | None, model: Parameters, trains: bool) -> list[Any]:
    """Return what a `configure_*` method returns in a replayed round. `described` comes from `describe()`."""
    instruction = (FitIns if trains else EvaluateIns)(model, {})
    return [(StandIn(*arguments), instruction) for arguments in described or [()]]


class SortedClients(dict[str, Any]):
    """A dictionary of clients that iterates in sorted order.

    Flower's legacy API samples from the clients in the order in which they connected. A failover changes that order,
    and would therefore change the sample.
    """

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self.keys()))
