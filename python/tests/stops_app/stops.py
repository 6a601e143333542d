"""The strategy has state that cannot be stored, and writes files. The first attempt fails after round 2."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()


def print_proxies(role: str) -> None:
    names = " ".join(name for name in os.environ if name.lower().endswith("proxy"))
    print(f"proxies of the {role}: {names}\n", end="")


@client.train()
def train(message: Message, _: Context) -> Message:
    print_proxies("client")
    content = {"arrays": message.content["arrays"], "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


class Opaque(FedAvg):
    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        self.steps = itertools.count(server_round)
        Path(f"model-{server_round}").write_text("weights")
        return super().aggregate_train(server_round, replies)


def evaluate(server_round: int, _: ArrayRecord) -> MetricRecord:
    if server_round == 2 and not Path("failed").exists():
        Path("failed").touch()
        raise RuntimeError("the first attempt ends here")
    return MetricRecord({"classes": list(range(100))})


@server.main()
def main(grid: Grid, _: Context) -> None:
    print_proxies("server")
    strategy = Opaque(fraction_evaluate=0, min_train_nodes=1, min_available_nodes=1)
    strategy.start(grid, ArrayRecord([np.zeros(1)]), 4, evaluate_fn=evaluate)
