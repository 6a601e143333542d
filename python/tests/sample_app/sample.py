"""The result depends on each part of a checkpoint: the model, the optimizer, the state and the kept rounds."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAdam

client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, _: Context) -> Message:
    model = message.content.array_records["arrays"]["0"].numpy()
    content = {"arrays": ArrayRecord([model / 2 + 1]), "metrics": MetricRecord({"num-examples": 1, "loss": 0.5})}
    return Message(RecordDict(content), reply_to=message)


class Decaying(FedAdam):
    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        self.eta /= 2
        return super().aggregate_train(server_round, replies)


@server.main()
def main(grid: Grid, context: Context) -> None:
    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        if server_round == context.run_config["fail-after"]:
            raise RuntimeError("the sample ends here")
        sums.append(float(arrays["0"].numpy().sum()))
        return MetricRecord({"sum": sums[-1]})

    sums: list[float] = []
    strategy = Decaying(eta=1.0, fraction_evaluate=0, min_train_nodes=1, min_available_nodes=1)
    strategy.start(grid, ArrayRecord([np.arange(4.0) / 4]), 5, evaluate_fn=evaluate)
    print("sums", *(f"{each:.9f}" for each in sums))
