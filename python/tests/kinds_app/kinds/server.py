"""Each kind trains for four rounds, and returns its model and its metrics. Only `own_loop` uses the store's API."""

from __future__ import annotations

import hashlib
import random
import shutil
from collections.abc import Callable
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import Grid, ServerApp, strategy

from checkpoint_store.flower import restore, save

from . import selective
from .selective import Outcome, minimum

ROUNDS = 4


def initial(context: Context) -> ArrayRecord:
    return ArrayRecord([np.random.default_rng(0).uniform(-1, 1, int(context.run_config["size"])).astype(np.float32)])


def legacy_minimum(context: Context) -> dict[str, Any]:
    return minimum(context, "min_fit_clients", "min_evaluate_clients", "min_available_clients")


def outcome(result: strategy.Result) -> Outcome:
    return result.arrays.to_numpy_ndarrays(), [
        result.train_metrics_clientapp,
        result.evaluate_metrics_clientapp,
        result.evaluate_metrics_serverapp,
    ]


def message_api(grid: Grid, context: Context) -> Outcome:
    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        if (context.run_config["fault"], server_round) in (("start", 0), ("server", 2)):
            raise KeyError("accuracy")
        return MetricRecord({"sum": float(arrays["0"].numpy().sum())})

    timeout_s = 5 if context.run_config["fault"] == "hang" else 3600
    return outcome(
        strategy.FedAdam(**minimum(context)).start(grid, initial(context), ROUNDS, timeout_s, evaluate_fn=evaluate)
    )


def sampled(grid: Grid, context: Context) -> Outcome:
    random.seed(1)
    averaging = strategy.FedAvg(fraction_train=0.7, **minimum(context, "min_evaluate_nodes", "min_available_nodes"))
    return outcome(averaging.start(grid, initial(context), ROUNDS))


def own_start(grid: Grid, context: Context) -> Outcome:
    class Damped(strategy.FedAvgM):
        def start(self, grid: Grid, arrays: ArrayRecord) -> Any:  # type: ignore[override]
            self.losses: list[Any] = []
            for server_round in range(1, ROUNDS + 1):
                replies = grid.send_and_receive(self.configure_train(server_round, arrays, ConfigRecord(), grid))
                average, metrics = self.aggregate_train(server_round, replies)
                assert average is not None and metrics is not None
                arrays = average
                self.server_learning_rate *= 0.9
                self.losses.append(metrics["loss"])
            return arrays.to_numpy_ndarrays(), self.losses

    result: Outcome = Damped(server_momentum=0.5, **minimum(context)).start(grid, initial(context))
    return result


def several_starts(grid: Grid, context: Context) -> Outcome:
    first = strategy.FedAvg(**minimum(context)).start(grid, initial(context), 1)
    arrays = first.arrays
    second = strategy.FedYogi(**minimum(context))
    for rounds in (1, 2):
        arrays = second.start(grid, arrays, rounds).arrays
    return arrays.to_numpy_ndarrays() + first.arrays.to_numpy_ndarrays(), first.evaluate_metrics_clientapp


def dp_wrapper(grid: Grid, context: Context) -> Outcome:
    """Disable the noise, which would differ after a failover."""
    inner = strategy.FedAvg(**minimum(context))
    private = strategy.DifferentialPrivacyServerSideAdaptiveClipping(inner, 0.0, int(context.run_config["nodes"]))
    return outcome(private.start(grid, initial(context), ROUNDS))[0], private.clipping_norm


def xgboost(grid: Grid, context: Context) -> Outcome:
    return outcome(strategy.FedXgbBagging(**minimum(context)).start(grid, ArrayRecord([np.zeros(0, np.uint8)]), ROUNDS))


def scikit_learn(grid: Grid, context: Context) -> Outcome:
    """Like Flower's StatAvg baseline, the strategy keeps a scaler."""
    from sklearn.preprocessing import StandardScaler

    class Scaling(strategy.FedAvg):
        scaler: Any = None

        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            arrays, metrics = super().aggregate_train(server_round, replies)
            self.scaler = (self.scaler or StandardScaler()).partial_fit(arrays["0"].numpy()[None])
            return ArrayRecord([self.scaler.mean_.copy()]), metrics

    return outcome(Scaling(**minimum(context)).start(grid, initial(context), ROUNDS))


def legacy_api(grid: Grid, context: Context) -> Outcome:
    models = []
    parameters = ndarrays_to_parameters(initial(context).to_numpy_ndarrays())
    adam = legacy.FedAdam(
        initial_parameters=parameters,
        evaluate_fn=lambda _, arrays, __: models.append(arrays),
        **legacy_minimum(context),
    )
    ServerApp(server_fn=lambda _: ServerAppComponents(strategy=adam, config=ServerConfig(ROUNDS)))(grid, context)
    return models[-1], None


def legacy_workflow(grid: Grid, context: Context, fit: Any = None) -> Outcome:
    averaging = legacy.FedAvg(
        fit_metrics_aggregation_fn=lambda all: {"loss": sum(one["loss"] for _, one in all)}, **legacy_minimum(context)
    )
    own = LegacyContext(context, ServerConfig(ROUNDS), averaging)
    DefaultWorkflow(fit_workflow=fit)(grid, own)
    return own.state.array_records["parameters"].to_numpy_ndarrays(), [
        own.history.losses_distributed,
        own.history.metrics_distributed_fit,
    ]


def secagg_plus(grid: Grid, context: Context) -> Outcome:
    """Run SecAgg+. Its quantisation is random, so results vary between runs."""
    return legacy_workflow(grid, context, SecAggPlusWorkflow(3, 2, max_weight=4))[0], None


def own_loop(grid: Grid, context: Context) -> Outcome:
    done, arrays = restore(initial(context))
    for server_round in range(done + 1, ROUNDS + 1):
        replies = grid.send_and_receive(
            [Message(RecordDict({"arrays": arrays}), node, "train") for node in grid.get_node_ids()]
        )
        arrays = ArrayRecord(
            [np.mean([reply.content.array_records["arrays"]["0"].numpy() for reply in replies], axis=0)]
        )
        save(server_round, arrays)
    return arrays.to_numpy_ndarrays(), None


KINDS: dict[str, Callable[[Grid, Context], Outcome]] = {
    kind.__name__.replace("_", "-"): kind
    for kind in (
        message_api,
        sampled,
        own_start,
        several_starts,
        dp_wrapper,
        xgboost,
        scikit_learn,
        legacy_api,
        legacy_workflow,
        secagg_plus,
        own_loop,
    )
}
app = ServerApp()


def summary(arrays: list[Any], metrics: Any) -> str:
    digest = hashlib.sha256(b"".join(array.tobytes() for array in arrays) + repr(metrics).encode()).hexdigest()[:16]
    return f"outcome {digest} sum {sum(float(array.sum()) for array in arrays):.6f}"


@app.main()
def main(grid: Grid, context: Context) -> None:
    if output := str(context.run_config["output"]):
        shutil.rmtree(output, ignore_errors=True)
    print(summary(*(KINDS | selective.KINDS)[str(context.run_config["kind"])](grid, context)))
