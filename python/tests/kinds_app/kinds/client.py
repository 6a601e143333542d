"""Clients whose results depend on their partition, on the model, and on how often they have trained."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp

from . import selective

FAULTS = {
    "raise": "every client raises in its second training",
    "poison": "the second training of partition 0 raises, once, and so does everything else in that process",
    "crash": "the process of partition 0 is killed in its second training, once",
    "hang": "partition 0 hangs in its second training, once; the ServerApp has a timeout",
    "server": "the ServerApp raises in its second round",
    "start": "the ServerApp raises before its first round",
}


def count_training(context: Context) -> int:
    record = context.state.config_records.get("calls", ConfigRecord({"count": 0}))
    count = int(str(record["count"])) + 1
    config = context.run_config
    partition = context.node_config["partition-id"]
    context.state["calls"] = ConfigRecord({"count": count})
    if config["output"]:
        os.makedirs(str(config["output"]), exist_ok=True)
        Path(str(config["output"]), str(count)).write_text("trained")
    print(f"partition {partition} of {context.node_config['num-partitions']} trains, call {count}")
    if config["fault"] == "raise" and count == 2:
        raise ValueError("no data")
    if config["fault"] == "poison" and (count, partition) == (2, 0) and not Path("failed").exists():
        Path("failed").touch()
        os.environ["KINDS_POISONED"] = "1"
    if "KINDS_POISONED" in os.environ:
        raise RuntimeError("device-side assert triggered")
    if config["fault"] in ("crash", "hang") and (count, partition) == (2, 0) and not Path("failed").exists():
        Path("failed").touch()
        os.kill(os.getpid(), signal.SIGKILL if config["fault"] == "crash" else signal.SIGSTOP)
    while count == config["hold-call"] and config["hold"] and Path(str(config["hold"])).exists():
        time.sleep(0.02)
    return count


def train(arrays: list[Any], context: Context) -> tuple[list[Any], int]:
    """The new arrays, and the number of examples."""
    count = count_training(context)
    place = int(context.node_config["partition-id"]) + 1
    if context.run_config["kind"] in selective.KINDS:
        return [array + 1 for array in arrays], place
    return [(array - 0.1 * np.sin(array * place + count)).astype(array.dtype) for array in arrays], place


def boost(arrays: list[Any], context: Context) -> tuple[list[Any], int]:
    import xgboost

    rng = np.random.default_rng([int(context.node_config["partition-id"]), count_training(context)])
    features = rng.normal(size=(50, 4))
    model = xgboost.Booster(model_file=bytearray(arrays[0].tobytes())) if arrays[0].size else None
    model = xgboost.train(
        {"nthread": 1, "max_depth": 2}, xgboost.DMatrix(features, features[:, 0] > 0), 1, xgb_model=model
    )
    return [np.frombuffer(model[model.num_boosted_rounds() - 1 :].save_raw("json"), np.uint8)], 50


def loss(arrays: list[Any]) -> float:
    return float(sum(np.square(array, dtype=float).sum() for array in arrays))


class LegacyClient(NumPyClient):
    def __init__(self, context: Context) -> None:
        self.own_context = context

    def get_parameters(self, config: Any) -> Any:
        return [np.linspace(-1, 1, int(self.own_context.run_config["size"]), dtype=np.float32)]

    def fit(self, parameters: Any, config: Any) -> Any:
        arrays, examples = train(parameters, self.own_context)
        return arrays, examples, {"loss": loss(arrays)}

    def evaluate(self, parameters: Any, config: Any) -> Any:
        return loss(parameters), 1, {}


def client_fn(context: Context) -> Any:
    return LegacyClient(context).to_client()


def dispatch(message: Message, context: Context, legacy: Any) -> Message:
    kind = str(context.run_config["kind"])
    if kind == "secagg-plus":
        return secaggplus_mod(message, context, legacy)
    reply: Message = (legacy if kind.startswith("legacy") else modern)(message, context)
    return reply


app = ClientApp(client_fn, mods=[dispatch])
modern = ClientApp()


@modern.train()
def train_here(message: Message, context: Context) -> Message:
    step = boost if context.run_config["kind"] == "xgboost" else train
    arrays, examples = step(message.content.array_records["arrays"].to_numpy_ndarrays(), context)
    metrics = MetricRecord({"num-examples": examples, "loss": loss(arrays)})
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics}), reply_to=message)


@modern.evaluate()
def evaluate_here(message: Message, context: Context) -> Message:
    metrics = MetricRecord(
        {"num-examples": 1, "loss": loss(message.content.array_records["arrays"].to_numpy_ndarrays())}
    )
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
