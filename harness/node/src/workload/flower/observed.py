"""The built-in ServerApp for stock Flower.

It also puts each average into this host's in-memory store, to time the rounds.
"""

from __future__ import annotations

from collections.abc import Iterable

from flwr.app import ArrayRecord, Context, Message, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from checkpoint_store import Store

from . import server_app

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the app."""
    store = Store("flower-app")
    aggregate = FedAvg.aggregate_train
    store.wait_until_leading()
    store.latest()

    def observed(
        self: FedAvg, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        arrays, metrics = aggregate(self, server_round, replies)
        if arrays is not None:
            store.put(server_round, b"".join(array.data for array in arrays.values()))
        return arrays, metrics

    FedAvg.aggregate_train = observed
    server_app.app(grid, context)
