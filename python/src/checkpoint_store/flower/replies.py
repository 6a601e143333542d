"""Stands in for the clients in a replayed round, where that needs no model of theirs."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from flwr.app import Error
from flwr.common import Code, EvaluateIns, EvaluateRes, FitIns, FitRes, Parameters, Status
from flwr.server.client_proxy import ClientProxy

from . import compat
from .calls import Fit
from .checkpoints import Entry
from .reads import OnRead, WatchedParameters

FAILED = "this client failed in the original round"


class StandIn(ClientProxy):
    """A legacy client that answers at once, with the numbers of a recorded result.

    Flower's legacy server does not aggregate a round that has no clients.
    """

    def __init__(
        self,
        cid: str = "replay",
        examples: int = 1,
        metrics: Any = None,
        loss: float = 0.0,
        sizes: list[int] | None = None,
    ) -> None:
        super().__init__(cid)
        self.node_id = int(cid) if cid.isdecimal() else 0
        self.has_failed = False
        # Called if the app reads the model of its result, which is not stored.
        self.on_read: OnRead = lambda: None
        self._examples = examples
        self._metrics = metrics or {}
        self._loss = loss
        # Those of the tensors of its result, unless they are the model's.
        self._sizes = sizes

    def fit(self, ins: FitIns, *_: Any, **__: Any) -> FitRes:
        model = ins.parameters
        if self._sizes is not None:
            model = Parameters(list(map(bytes, self._sizes)), model.tensor_type)
        return FitRes(self._status(), WatchedParameters(model, self.on_read), self._examples, self._metrics)

    def evaluate(self, *_: Any, **__: Any) -> EvaluateRes:
        return EvaluateRes(self._status(), self._loss, self._examples, self._metrics)

    def _status(self) -> Status:
        if self.has_failed:
            raise ConnectionError(FAILED)
        return Status(Code.OK, "")

    def _refuse(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError("a replayed round has no real clients")

    get_properties = get_parameters = reconnect = _refuse


def describe_replies(replies: list[Any], fit: Fit) -> list[Any] | None:
    """Return what is stored of the replies that a strategy aggregates. Returns None for messages with arrays."""
    if fit.is_legacy:
        return [
            [
                str(client.cid),
                result.num_examples,
                dict(result.metrics),
                getattr(result, "loss", 0.0),
                _other_sizes(result, fit.model),
            ]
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


def _other_sizes(result: Any, model: Parameters | None) -> list[int] | None:
    if not isinstance(result, FitRes):
        return None
    sizes = list(map(len, result.parameters.tensors))
    return None if model is not None and sizes == list(map(len, model.tensors)) else sizes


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


def stand_ins(aggregation: Entry, model: Parameters, trains: bool, on_read: OnRead) -> list[Any]:
    """Return what a legacy `configure_*` method returns in a replayed round, whose `aggregation` is in the journal."""
    answering = [StandIn(*arguments) for arguments in aggregation.get("replies") or []]
    failing = [StandIn() for _ in range(aggregation.get("failed_clients") or 0)]
    clients = answering + failing or [StandIn()]
    for client in clients:
        client.has_failed = client in failing
        client.on_read = on_read

    instruction = (FitIns if trains else EvaluateIns)(model, {})
    return [(client, instruction) for client in clients]


def replay_workflow(workflow: Any, server_round: int, trains: bool) -> dict[str, Any]:
    """Do the bookkeeping of a legacy workflow for a replayed round, and return the aggregation's result by its name.

    Stand-ins would not do, because SecAgg+ needs real clients.
    """
    if trains:
        model, metrics = workflow.strategy.aggregate_fit(server_round, [], [])
        if model:
            compat.set_workflow_model(workflow, model)
            workflow.history.add_metrics_distributed_fit(server_round=server_round, metrics=metrics)
        return {"aggregate_fit": (model, metrics)}

    loss, metrics = workflow.strategy.aggregate_evaluate(server_round, [], []) or (None, {})
    if loss is not None:
        workflow.history.add_loss_distributed(server_round=server_round, loss=loss)
        workflow.history.add_metrics_distributed(server_round=server_round, metrics=metrics)
    return {"aggregate_evaluate": (loss, metrics)}


class SortedClients(dict[str, Any]):
    """A dictionary of clients that iterates in sorted order.

    Flower's legacy API samples from the clients in the order in which they connected. A failover changes that order,
    and would therefore change the sample.
    """

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self.keys()))
