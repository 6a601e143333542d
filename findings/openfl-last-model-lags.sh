#!/usr/bin/env bash
# OpenFL 1.9: the file with the "last" model lacks the last round of training.
#
# Expected: `last_state_path`, documented as the place of the latest weights, holds the final aggregate.
# Observed: it holds the model with which the last round began. If round n moves a weight to n, the file has 0 after a job
# of one round, which is the untrained model, and 2 after three rounds.
# Workaround: plan one more round.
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
from openfl.interface.aggregation_functions import WeightedAverage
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

for rounds in (1, 3):
    aggregator = start(f"{rounds}.db", rounds, WeightedAverage())
    for round in range(rounds):
        report(aggregator, round, round + 1)
    model, _ = utils.deconstruct_model_proto(utils.load_proto("last.pbuf"), pipeline)
    print(f"openfl 1.9: the last aggregate is {rounds}, and last.pbuf has {model['w'][0]:g}")
    assert model["w"][0] == rounds - 1, "the behaviour has changed"
PYTHON
