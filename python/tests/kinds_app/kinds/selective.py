"""Apps whose results depend on every round, and not only on the last.

Their clients add 1 to the model, which starts at 0, and the loss is lowest at 3. They write to the working directory.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, MetricRecord
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as legacy
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

ROUNDS = 6
LONG_ROUNDS = 28
PATIENCE = 3
Outcome = tuple[list[Any], Any]


def zeros() -> ArrayRecord:
    return ArrayRecord([np.zeros(4, np.float32)])


def minimum(context: Context, *names: str) -> dict[str, Any]:
    return dict.fromkeys(
        names or ("min_train_nodes", "min_evaluate_nodes", "min_available_nodes"), int(context.run_config["nodes"])
    )


def loss_of(arrays: list[Any]) -> float:
    return abs(float(arrays[0].mean()) - 3)


def early_stopping(grid: Grid, context: Context) -> Outcome:
    best: dict[str, Any] = {"loss": np.inf}

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        if (loss := loss_of(arrays.to_numpy_ndarrays())) < best["loss"]:
            best.update(loss=loss, round=server_round, model=arrays.to_numpy_ndarrays())
        best["last"] = server_round
        if server_round - best["round"] >= PATIENCE:
            raise StopIteration
        return MetricRecord({"loss": loss})

    with suppress(StopIteration):
        FedAvg(**minimum(context)).start(grid, zeros(), 2 * ROUNDS, evaluate_fn=evaluate)
    return best["model"], {"best": best["round"], "stopped": best["last"]}


def best_model(grid: Grid, context: Context) -> Outcome:
    class KeepsBest(FedAvg):
        def start(self, grid: Grid, arrays: Any) -> Any:  # type: ignore[override]
            best = 0, arrays
            for server_round in range(1, ROUNDS + 1):
                arrays, _ = self.aggregate_train(
                    server_round,
                    grid.send_and_receive(self.configure_train(server_round, arrays, ConfigRecord(), grid)),
                )
                best = min(best, (server_round, arrays), key=lambda pair: loss_of(pair[1].to_numpy_ndarrays()))
            return best[1].to_numpy_ndarrays(), {"best": best[0]}

    result: Outcome = KeepsBest(**minimum(context)).start(grid, zeros())
    return result


def best_model_files(grid: Grid, context: Context) -> Outcome:
    """Like Flower's advanced-pytorch: a custom `start()` compares with an attribute, and saves each new best model."""

    class SavesBest(FedAvg):
        def start(self, grid: Grid, arrays: Any, evaluate_fn: Any) -> Any:  # type: ignore[override]
            self.best_loss = np.inf
            self.losses = list[float]()
            for server_round in range(1, ROUNDS + 1):
                messages = self.configure_train(server_round, arrays, ConfigRecord(), grid)
                replies = grid.send_and_receive(messages=messages, timeout=3600)
                arrays, _ = self.aggregate_train(server_round, replies)
                self.losses.append(loss := evaluate_fn(server_round, arrays)["loss"])
                if loss < self.best_loss:
                    self.best_loss = loss
                    np.save(f"best-{server_round}.npy", arrays["0"].numpy())
                Path("losses.json").write_text(json.dumps(self.losses))
            return arrays.to_numpy_ndarrays(), self.losses

    result: Outcome = SavesBest(**minimum(context)).start(
        grid, zeros(), lambda _, arrays: MetricRecord({"loss": loss_of(arrays.to_numpy_ndarrays())})
    )
    return result


def byte_counter(grid: Grid, context: Context) -> Outcome:
    """A custom `start()` that sums the bytes of the replies."""

    class Counts(FedAvg):
        def start(self, grid: Grid, arrays: Any) -> Any:  # type: ignore[override]
            total = 0
            for server_round in range(1, ROUNDS + 1):
                replies = list(grid.send_and_receive(self.configure_train(server_round, arrays, ConfigRecord(), grid)))
                total += sum(reply.content["arrays"].count_bytes() for reply in replies)
                arrays, _ = self.aggregate_train(server_round, replies)
            return arrays.to_numpy_ndarrays(), total

    result: Outcome = Counts(**minimum(context)).start(grid, zeros())
    return result


def legacy_results(grid: Grid, context: Context) -> Outcome:
    """Like Flower's baselines: callbacks of a legacy strategy that add to files and lists."""
    train_losses: list[float] = []

    def evaluate(server_round: int, arrays: list[Any], _: Any) -> Any:
        with open("central.csv", "a") as file:
            print(server_round, loss_of(arrays), file=file)
        return loss_of(arrays), {}

    def after_training(results: list[Any]) -> Any:
        train_losses.append(sum(metrics["loss"] for _, metrics in results))
        return {}

    def after_evaluation(results: list[Any]) -> Any:
        with open("clients.csv", "a") as file:
            print([examples for examples, _ in results], file=file)
        return {}

    averaging = legacy.FedAvg(
        initial_parameters=ndarrays_to_parameters(zeros().to_numpy_ndarrays()),
        evaluate_fn=evaluate,
        fit_metrics_aggregation_fn=after_training,
        evaluate_metrics_aggregation_fn=after_evaluation,
        **minimum(context, "min_fit_clients", "min_evaluate_clients", "min_available_clients"),
    )
    ServerApp(server_fn=lambda _: ServerAppComponents(strategy=averaging, config=ServerConfig(ROUNDS)))(grid, context)
    return [], train_losses


def long(grid: Grid, context: Context) -> Outcome:
    """Has so many rounds that a checkpoint does not list them all."""
    means: list[float] = []
    averaging = FedAvg(fraction_evaluate=0, **minimum(context))
    averaging.start(
        grid, zeros(), LONG_ROUNDS, evaluate_fn=lambda _, arrays: means.append(float(arrays["0"].numpy().mean()))
    )
    return [], means


KINDS: dict[str, Callable[[Grid, Context], Outcome]] = {
    kind.__name__.replace("_", "-"): kind
    for kind in (early_stopping, best_model, best_model_files, byte_counter, legacy_results, long)
}
