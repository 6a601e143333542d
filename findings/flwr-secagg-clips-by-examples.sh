#!/usr/bin/env bash
# Flower 1.42.0: how far secure aggregation clips a parameter depends on how many examples the client has.
#
# Expected from the documentation of `SecAggPlusWorkflow`: `clipping_range` (default 8) bounds each parameter, so a
# value of 20 is clipped to 8 for any client.
# Observed: the bound applies to the parameter times `num_examples / max_weight`. With 300 examples per client, 20 is
# unchanged; with 900 it becomes 8.9, which is 8 * 1000 / 900. There is no warning, and a test with a small dataset
# does not reveal the problem.
# Workaround: set `clipping_range` above the largest parameter times `num_examples / max_weight`. With 32, the value
# 20 is unchanged.
#
# Three clients return the same three parameters, in Flower's own simulation. Needs Python 3.11 to 3.14 with venv and
# pip.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" --quiet install 'flwr[simulation]==1.42.0'
export FLWR_HOME="$dir/flwr" FLWR_TELEMETRY_ENABLED=0 RAY_TMPDIR="$dir" RAY_USAGE_STATS_ENABLED=0

cat >"$dir/round.py" <<'PYTHON'
import sys
import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerApp, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.simulation import run_simulation

examples, clipping_range, result = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3]

class Client(NumPyClient):
    def fit(self, parameters, config):
        return [np.array([0.5, 5.0, 20.0])], examples, {}

server = ServerApp()

@server.main()
def main(grid, context):
    start = ndarrays_to_parameters([np.zeros(3)])
    strategy = FedAvg(fraction_evaluate=0.0, min_available_clients=3, initial_parameters=start)
    legacy = LegacyContext(context, ServerConfig(num_rounds=1), strategy)
    secure = SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2, clipping_range=clipping_range)
    DefaultWorkflow(fit_workflow=secure)(grid, legacy)
    [record] = legacy.state.array_records.values()
    [mean] = record.to_numpy_ndarrays()
    with open(result, "w") as file:
        file.write(" ".join(f"{parameter:.1f}" for parameter in mean))

client = ClientApp(client_fn=lambda context: Client().to_client(), mods=[secaggplus_mod])
run_simulation(server, client, num_supernodes=3)
PYTHON

while read -r examples range expected; do
    "$dir/venv/bin/python" "$dir/round.py" "$examples" "$range" "$dir/mean" </dev/null >"$dir/log" 2>&1 ||
        { cat "$dir/log"; exit 1; }
    mean=$(cat "$dir/mean")
    echo "flwr 1.42.0, $examples examples per client, clipping range $range: 0.5 5.0 20.0 came back as $mean"
    [ "$mean" = "$expected" ] || { echo "the behaviour has changed"; exit 1; }
done <<'END'
300 8 0.5 5.0 20.0
900 8 0.5 5.0 8.9
900 32 0.5 5.0 20.0
END
