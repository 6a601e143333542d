#!/bin/sh
# Runs an experiment as a job array: each task runs its share of the repetitions on an exclusive host.
#
#   sbatch --array=1-8 scripts/slurm/experiment.sbatch fig3 --repetitions 24 --out shares
#   harness experiment merge shares/fig3/*        # after all tasks have finished
#
# Tasks are numbered from 1. HARNESS is the program (by default `harness` on PATH).
#SBATCH --job-name=harness
#SBATCH --nodes=1
#SBATCH --exclusive
set -eu
program=$(command -v "${HARNESS:-harness}")
exec "$program" experiment run "$@" --part "$SLURM_ARRAY_TASK_ID/$SLURM_ARRAY_TASK_COUNT" --quiet
