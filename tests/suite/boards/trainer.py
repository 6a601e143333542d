"""Fits a line by SGD with momentum, and writes every step's loss and the final weights to the file argv[1].

It pauses at each step N for which a file `pause-N` exists, so that a test can stop it there.
"""

import os
import pickle
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

STEPS = 100
SAVE_EVERY = 10
# Long enough for daemons that do not wait to be gone.
LAST_SAVE_S = 2

folder = Path(os.environ.get("CHECKPOINT_STORE_DIR", "."))
checkpoint = folder / "state.pickle"
# As in Lightning, only the first rank writes files.
is_first_rank = os.environ.get("SLURM_PROCID", "0") == "0"
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))

state = {"weight": 0.0, "velocity": 0.0, "random": random.Random(0), "losses": []}
if checkpoint.exists():
    state = pickle.loads(checkpoint.read_bytes())
print(f"starting at step {len(state['losses'])}", flush=True)


def save(*options):
    if is_first_rank and "CHECKPOINT_STORE_DIR" in os.environ:
        checkpoint.write_bytes(pickle.dumps(state))
        subprocess.run(["checkpoint-store", "put", *options, folder], check=True)


for step in range(len(state["losses"]) + 1, STEPS + 1):
    x = state["random"].gauss(0, 1)
    error = state["weight"] * x - state["random"].gauss(3 * x, 0.1)
    state["velocity"] = 0.9 * state["velocity"] + error * x
    state["weight"] -= 0.01 * state["velocity"]
    state["losses"].append(error**2)

    pause = Path(f"pause-{step}")
    if pause.exists():
        pause.write_text(os.environ["SLURMD_NODENAME"])
    while pause.exists() and not signals:
        time.sleep(0.05)

    if signals:
        time.sleep(LAST_SAVE_S)
        save()
        sys.exit(0)
    if step % SAVE_EVERY == 0:
        # The steps take no time, so the loss of the host would otherwise cost any number of saves.
        save("--wait")

if is_first_rank:
    Path(sys.argv[1]).write_text(f"{state['losses']}\n{state['weight']}\n")
