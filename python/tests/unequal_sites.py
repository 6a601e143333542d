"""Seeded Flower apps whose sites differ in size, keys, shapes and errors. Does not use `checkpoint_store`.

`python unequal_sites.py FILE SEED...` runs them in Flower's own simulation, and writes their outcomes as JSON.
"""

from __future__ import annotations

import copy
import json
import random
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import Grid, ServerApp, strategy
from flwr.simulation import run_simulation

SITES = 5
ROUNDS = 2
KINDS = ("average", "median", "guarded", "private", "pooled", "legacy", "legacy-private", "secagg")
# Flower aggregates replies in their order of arrival, so each quirk has the same effect in any order.
QUIRKS = ("none", "many examples", "no examples", "one more metric", "longer", "nan", "error", "early error")
# This many consecutive seeds combine each kind with each quirk. Later seeds give a quirk to a second site too.
COMBINATIONS = len(KINDS) * len(QUIRKS)


class Case:
    """The app of `seed`."""

    def __init__(self, seed: int) -> None:
        draw = random.Random(seed)
        self.seed = seed
        self.kind = KINDS[seed % len(KINDS)]
        self.examples = [draw.randint(10, 90) for _ in range(SITES)]
        self.first_odd_round = draw.randint(1, ROUNDS)

        first, second = draw.sample(range(SITES), 2)
        self.quirks = {first: QUIRKS[seed // len(KINDS) % len(QUIRKS)]}
        if seed >= COMBINATIONS:
            self.quirks[second] = draw.choice(QUIRKS)

    def train(self, site: int, server_round: int, model: Any) -> tuple[list[Any], int, dict[str, Any]]:
        model = model + np.random.default_rng([self.seed, site, server_round]).random(len(model))
        examples = self.examples[site]
        metrics = {"loss": float(site)}

        match self.quirks.get(site) if server_round >= self.first_odd_round else None:
            case "many examples":
                examples *= 10
            case "no examples":
                examples = 0
            case "one more metric":
                metrics["auc"] = 0.7
            case "longer":
                model = np.tile(model, 10)
            # SecAgg+ would turn NaN into an arbitrary integer.
            case "nan" if self.kind != "secagg":
                model[-1] = np.nan
            case "error":
                raise ValueError("no data")
        return [model], examples, metrics

    def client(self, message: Message, context: Context) -> Message:
        site = int(context.node_config["partition-id"])
        if self.quirks.get(site) == "early error":
            raise ValueError("no disk")

        if "arrays" in message.content:
            server_round = message.content["config"]["server-round"]
            arrays, examples, metrics = self.train(site, server_round, message.content["arrays"]["0"].numpy())
            content = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord(metrics | {"num-examples": examples})}
            return Message(RecordDict(content), reply_to=message)

        train = self.train

        class Client(NumPyClient):
            def fit(self, parameters: Any, config: Any) -> Any:
                return train(site, config["round"], parameters[0])

        mods = [secaggplus_mod] if self.kind == "secagg" else []
        return ClientApp(lambda context: Client().to_client(), mods)(message, context)

    def outcome(self, grid: Grid, context: Context) -> list[float] | str:
        """Run the ServerApp, and return its model or the name of its exception."""
        try:
            return [float(number) for number in self._serve(grid, context)]
        except Exception as error:
            return type(error).__name__

    def _serve(self, grid: Grid, context: Context) -> Any:
        if self.kind in ("legacy", "legacy-private", "secagg"):
            return self._serve_workflow(grid, context)

        model = ArrayRecord([np.zeros(4)])
        if self.kind == "pooled":
            content = RecordDict({"arrays": model, "config": ConfigRecord({"server-round": ROUNDS})})
            replies = grid.send_and_receive([Message(content, node, "train") for node in grid.get_node_ids()])
            return np.sort(np.concatenate([reply.content["arrays"]["0"].numpy() for reply in replies]))

        chosen = {"median": strategy.FedMedian, "guarded": Guarded}.get(self.kind, strategy.FedAvg)(fraction_evaluate=0)
        if self.kind == "private":
            chosen = strategy.DifferentialPrivacyServerSideFixedClipping(chosen, 0.0, 1.0, SITES)
        return (chosen.start(grid, model, ROUNDS).arrays or model)["0"].numpy()

    def _serve_workflow(self, grid: Grid, context: Context) -> Any:
        chosen = legacy.FedAvg(
            fraction_evaluate=0,
            min_fit_clients=SITES,
            min_available_clients=SITES,
            initial_parameters=ndarrays_to_parameters([np.zeros(4)]),
            on_fit_config_fn=lambda server_round: {"round": server_round},
        )
        if self.kind == "legacy-private":
            chosen = legacy.DifferentialPrivacyServerSideFixedClipping(chosen, 0.0, 1.0, SITES)

        own = LegacyContext(copy.deepcopy(context), ServerConfig(ROUNDS), chosen)
        DefaultWorkflow(SecAggPlusWorkflow(SITES, 3) if self.kind == "secagg" else None)(grid, own)
        return own.state.array_records["parameters"].to_numpy_ndarrays()[0]


class Guarded(strategy.FedAvg):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        arrays, metrics = super().aggregate_train(server_round, replies)
        if np.isnan(arrays["0"].numpy()).any():
            raise RuntimeError("bad data: stop the study")
        return arrays, metrics


class InlineBackend:
    """Runs the ClientApps of Flower's simulation in this process, in place of a Ray cluster."""

    num_workers = 1
    case: Case

    def build(self, _: Any) -> None:
        self.states: dict[tuple[int, int], RecordDict] = {}

    def process_message(self, message: Message, context: Context) -> tuple[Message, Context]:
        context.state = self.states.setdefault((self.case.seed, context.node_id), RecordDict())
        return self.case.client(copy.deepcopy(message), context), context

    def terminate(self) -> None:
        pass


def simulate(path: Path, seeds: list[int]) -> None:
    backend = InlineBackend()
    sys.modules["flwr.server.superlink.fleet.vce.backend.raybackend"] = SimpleNamespace(RayBackend=lambda _: backend)
    server = ServerApp()

    @server.main()
    def main(grid: Grid, context: Context) -> None:
        while len(list(grid.get_node_ids())) < SITES:
            time.sleep(0.01)

        outcomes = []
        for seed in seeds:
            backend.case = Case(seed)
            outcomes.append(backend.case.outcome(grid, context))
        path.write_text(json.dumps(outcomes))

    run_simulation(server, ClientApp(), SITES, backend_name="inline")


if __name__ == "__main__":
    simulate(Path(sys.argv[1]), [int(seed) for seed in sys.argv[2:]])
