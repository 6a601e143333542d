#!/usr/bin/env bash
# OpenFL 1.9: with adaptive aggregation, an aggregator that has recovered from its database cannot end another round.
#
# Expected: the job goes on with another result, because the database does not have the optimizer's moments.
# Observed: the recovery succeeds, and the end of the next round raises KeyError ("There is no current global model in
# TensorDB"). The optimizer looks for the tensors tagged "aggregated", and only those tagged "model" were saved. Plain
# averaging resumes, and Adam completes without a restart.
#
# Needs Python 3.11 or 3.12 with venv and pip.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip --quiet install openfl==1.9 numpy==2.3.5

HOME=$dir venv/bin/python - <<'PYTHON'
import numpy as np
from openfl.component import Aggregator, RandomGroupedAssigner
from openfl.interface.aggregation_functions import AdamAdaptiveAggregation, WeightedAverage
from openfl.pipelines import NoCompressionPipeline
from openfl.protocols import utils
from openfl.utilities import TensorKey

pipeline = NoCompressionPipeline()

def tensor(name, value, round, is_metric, *tags):
    data, metadata = pipeline.forward(np.array(value, np.float32))
    key = TensorKey(name, "site", round, is_metric, (*tags, "compressed"))
    return utils.construct_named_tensor(key, data, metadata, lossless=True)

def report(aggregator, round, weight):
    score = tensor("score", round, round, True, "metric", "validate_agg")
    aggregator.send_local_task_results("site", round, "train", 1, [score, tensor("w", [weight], round, False, "trained")])

def start(database, rounds, function):
    groups = [{"name": "learning", "percentage": 1.0, "tasks": ["train"]}]
    tasks = {"train": {"aggregation_type": function}}
    assigner = RandomGroupedAssigner(groups, tasks=tasks, authorized_cols=["site"], rounds_to_train=rounds)
    return Aggregator(
        "aggregator", "federation", ["site"], "init.pbuf", "best.pbuf", "last.pbuf", assigner, rounds_to_train=rounds,
        db_store_rounds=2, persistent_db_path=database, callbacks=[], initial_tensor_dict={"w": np.zeros(1, np.float32)},
    )

def adam():
    return AdamAdaptiveAggregation(params={"w": np.zeros(1, np.float32)})

for function, restarts, expected in [(WeightedAverage, 1, "completed"), (adam, 0, "completed"), (adam, 1, "KeyError")]:
    name = f"{function.__name__} with {restarts} restarts"
    aggregator = start(f"{name}.db", 2, function())
    report(aggregator, 0, 1)
    if restarts:
        aggregator = start(f"{name}.db", 2, function())
    assert aggregator.round_number == 1
    try:
        report(aggregator, 1, 2)
        outcome = "completed" if aggregator.round_number == 2 else "incomplete"
    except KeyError as error:
        outcome = repr(error)
    print(f"openfl 1.9, {name}: {outcome}")
    assert outcome.startswith(expected), "the behaviour has changed"
PYTHON
