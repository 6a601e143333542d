"""Stands in for the clients in a replayed round, where that needs no model of theirs."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from flwr.app import Error
from flwr.common import Code, EvaluateIns, EvaluateRes, FitIns, FitRes, Parameters, Status
from flwr.server.client_proxy import ClientProxy

from . import compat


class StandIn(ClientProxy):
    """A legacy client that answers at once, with the numbers of a recorded result and the model that it is given.

    Flower's legacy server does not aggregate a round that has no clients.
    """

    def __init__(self, cid: str = "replay", examples: int = 1, metrics: Any = None, loss: float = 0.0) -> None:
        super().__init__(cid)
        self.node_id = int(cid) if cid.isdecimal() else 0
        self._examples = examples
        self._metrics = metrics or {}
        self._loss = loss

    def fit(self, ins: FitIns, *_: Any, **__: Any) -> FitRes:
        return FitRes(Status(Code.OK, ""), ins.parameters, self._examples, self._metrics)

    def evaluate(self, *_: Any, **__: Any) -> EvaluateRes:
        return EvaluateRes(Status(Code.OK, ""), self._loss, self._examples, self._metrics)

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError("a replayed round has no real clients")

    get_properties = get_parameters = reconnect = _refuse


def describe_replies(replies: list[Any], is_legacy: bool) -> list[Any] | None:
    """Return what is stored of the replies that a strategy aggregates. Returns None for messages with arrays."""
    if is_legacy:
        return [
            [str(client.cid), result.num_examples, dict(result.metrics), getattr(result, "loss", 0.0)]
            for client, result in replies
        ]
    if any(reply.has_content() and reply.content.array_records for reply in replies):
        return None
    bodies = (
        [reply.error.code, reply.error.reason] if reply.has_error() else copy.deepcopy(reply.content)
        for reply in replies
    )
    metadata = (
        [data.run_id, data.src_node_id, data.message_type, data.group_id, data.ttl]
        for data in (reply.metadata for reply in replies)
    )
    return [[body, *data] for body, data in zip(bodies, metadata, strict=True)]


def rebuild_replies(described: list[Any], is_legacy: bool) -> list[Any]:
    """The inverse of `describe_replies()`, for an evaluation."""
    if is_legacy:
        return [(client, client.evaluate()) for client in (StandIn(*arguments) for arguments in described)]
    return [
        compat.make_message(
            Error(*body) if isinstance(body, list) else body,
            run_id,
            (node_id, compat.SERVER_NODE_ID),
            ("", "replay"),
            *rest,
        )
        for body, run_id, node_id, *rest in described
    ]


def stand_ins(described: list[Any] | None, model: Parameters, trains: bool) -> list[Any]:
    """Return what a legacy `configure_*` method returns in a replayed round.

    `described` comes from `describe_replies()`.
    """
    instruction = (FitIns if trains else EvaluateIns)(model, {})
    return [(StandIn(*arguments), instruction) for arguments in described or [()]]


def replay_workflow(workflow: Any, server_round: int, trains: bool) -> None:
    """Do the bookkeeping of a legacy workflow for a replayed round.

    Stand-ins would not do, because SecAgg+ needs real clients.
    """
    if trains:
        model, metrics = workflow.strategy.aggregate_fit(server_round, [], [])
        if model:
            compat.set_workflow_model(workflow, model)
            workflow.history.add_metrics_distributed_fit(server_round=server_round, metrics=metrics)
    else:
        loss, metrics = workflow.strategy.aggregate_evaluate(server_round, [], []) or (None, None)
        if loss is not None:
            workflow.history.add_loss_distributed(server_round=server_round, loss=loss)
            workflow.history.add_metrics_distributed(server_round=server_round, metrics=metrics)


class SortedClients(dict[str, Any]):
    """A dictionary of clients that iterates in sorted order.

    Flower's legacy API samples from the clients in the order in which they connected. A failover changes that order,
    and would therefore change the sample.
    """

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self.keys()))
