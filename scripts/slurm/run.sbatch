#!/bin/sh
# Runs one federated-learning job with one node on each host of an allocation. Takes the options of `harness run`:
#
#   sbatch --nodes=10 scripts/slurm/run.sbatch --backend gossip --rounds 20 --fault kill@aggregator,round:5
#
# HARNESS is the program, at the same path on every host (by default `harness` on PATH). Results are in results/run, where the job
# was submitted.
#SBATCH --job-name=harness
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --time=01:00:00
set -eu
program=$(command -v "${HARNESS:-harness}")
exec "$program" run --placement command --launcher 'srun --overlap --nodes=1 --ntasks=1 --nodelist={host}' \
    --hosts "$(scontrol show hostnames)" --host-program "$program" --quiet "$@"
