"""Each round adds 1 to the model, until it turns NaN in round 4."""

from __future__ import annotations

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    model = message.content.array_records["arrays"]["0"].numpy()
    model = np.where(model < 3, model + 1, np.nan)
    metrics = MetricRecord({"num-examples": 1})
    if context.run_config["reporter"] == "client":
        metrics["train_loss"] = float(model[0])
    return Message(RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    def evaluate(_: int, arrays: ArrayRecord) -> MetricRecord:
        return MetricRecord({"Loss": float(arrays["0"].numpy()[0])})

    strategy = FedAvg(fraction_evaluate=0, min_train_nodes=1, min_available_nodes=1)
    evaluate_fn = evaluate if context.run_config["reporter"] == "server" else None
    strategy.start(grid, ArrayRecord([np.zeros(1)]), 8, evaluate_fn=evaluate_fn)
