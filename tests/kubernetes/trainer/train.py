"""Trains a small network with SGD, momentum and shuffling.

    train.py           resumes from ckpt/, and saves every epoch, until the file `finish` appears
    train.py EPOCHS    trains that long without checkpoints, and prints the final state

The test chooses the end, so that the job outlasts its faults on a machine of any speed.
"""

import json
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np

STATE = Path("ckpt/state.json")
STARTS = Path("ckpt/starts")
FINISH = Path("finish")
SAMPLES = 512
# Leaves the processor to Kubernetes.
PAUSE_S = 1


class Training:
    def __init__(self):
        self.random = np.random.default_rng(1)
        self.inputs = self.random.normal(size=(SAMPLES, 16))
        self.targets = np.sin(self.inputs @ self.random.normal(size=(16, 1)))
        self.weights = [self.random.normal(scale=0.1, size=shape) for shape in [(16, 32), (32, 1)]]
        self.velocities = [np.zeros_like(layer) for layer in self.weights]
        self.epoch = 0

    def gradients(self, batch):
        first, second = self.weights
        hidden = np.tanh(self.inputs[batch] @ first)
        error = (hidden @ second - self.targets[batch]) / len(batch)
        hidden_error = error @ second.T * (1 - hidden**2)
        return [self.inputs[batch].T @ hidden_error, hidden.T @ error]

    def train_epoch(self):
        for batch in self.random.permutation(SAMPLES).reshape(-1, 32):
            for layer, gradient in enumerate(self.gradients(batch)):
                self.velocities[layer] = 0.9 * self.velocities[layer] + gradient
                self.weights[layer] -= 0.01 * self.velocities[layer]
        self.epoch += 1

    def dump(self):
        state = {
            "epoch": self.epoch,
            "random": self.random.bit_generator.state,
            "weights": [layer.tolist() for layer in self.weights],
            "velocities": [layer.tolist() for layer in self.velocities],
        }
        # Two runs that have diverged to NaN would look equal.
        return json.dumps(state, allow_nan=False)

    def load(self, text):
        state = json.loads(text)
        self.epoch = state["epoch"]
        self.random.bit_generator.state = state["random"]
        self.weights = [np.array(layer) for layer in state["weights"]]
        self.velocities = [np.array(layer) for layer in state["velocities"]]


def train_with_checkpoints():
    # SIGTERM is taken between epochs, when all work is saved.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    training = Training()
    if STATE.exists():
        training.load(STATE.read_text())
    with STARTS.open("a") as starts:
        print(training.epoch, file=starts)

    while not FINISH.exists():
        training.train_epoch()
        STATE.write_text(training.dump())
        subprocess.run(["checkpoint-store", "put", "ckpt", "--round", str(training.epoch)], check=True)

        if signal.sigtimedwait([signal.SIGTERM], PAUSE_S):
            print(f"stopped after epoch {training.epoch}")
            return


def train_undisturbed(epochs):
    training = Training()
    for _ in range(epochs):
        training.train_epoch()
    print(training.dump())


if __name__ == "__main__":
    if len(sys.argv) > 1:
        train_undisturbed(int(sys.argv[1]))
    else:
        train_with_checkpoints()
