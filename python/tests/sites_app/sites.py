"""Each honest site adds 1 to the model. The ServerApp prints which sites each round has aggregated."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    site = int(context.node_config["partition-id"])
    faults = dict(enumerate(str(context.run_config["faults"]).split(",")))
    model = message.content.array_records["arrays"]["0"].numpy() + 1
    metrics = MetricRecord({"num-examples": 1, "site": site})

    is_repaired = Path("repaired").exists()
    is_early = model[0] < int(context.run_config["first-faulty-round"])
    match None if is_repaired or is_early else faults.get(site):
        case "shape":
            model = model[1:]
        case "metric":
            metrics["extra"] = 1
        case "large":
            model = np.random.default_rng(site).random(int(context.run_config["large"]), np.float32)
        case "records":
            metrics["extra"] = [0.5] * 50_000
        case "text":
            return Message(Error(2, "no data\nMARKER" + "x" * 100_000), reply_to=message)
    return Message(RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics}), reply_to=message)


def report(results: list[Any], *_: Any) -> MetricRecord:
    print(f"aggregated {[result['metrics']['site'] for result in results]} at {time.monotonic()}")
    return MetricRecord()


@server.main()
def main(grid: Grid, context: Context) -> None:
    config = context.run_config
    while len(list(grid.get_node_ids())) < int(config["nodes"]):
        time.sleep(0.1)

    arrays = ArrayRecord([np.random.default_rng(0).random(int(config["size"]), np.float32)])
    FedAvg(fraction_evaluate=0, train_metrics_aggr_fn=report).start(grid, arrays, int(config["rounds"]))
