"""An ordinary ServerApp. It contains no code specific to the store."""

from __future__ import annotations

import hashlib
from logging import INFO

from flwr.app import Array, ArrayRecord, Context
from flwr.common import log
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp import strategy as strategies

from .task import initial_model

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and log the digest of the final model."""
    config = context.run_config
    nodes = int(config["min-nodes"])
    strategy = getattr(strategies, str(config["strategy"]))(
        min_train_nodes=nodes, min_evaluate_nodes=nodes, min_available_nodes=nodes
    )
    model = initial_model(int(config["parameter-bytes"]))
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord({name: Array(values) for name, values in model.items()}),
        num_rounds=int(config["num-server-rounds"]),
    )
    digest = hashlib.sha256(b"".join(array.data for array in result.arrays.values()))
    log(INFO, "The model's digest: %s", digest.hexdigest()[:16])
