"""A Flower client for test_harness_clients.py, with arrays of every type. It draws from NumPy's global generator."""

from typing import Any

import numpy as np

Arrays = list[Any]


class Client:
    def __init__(self, partition: int, weights: int = 7) -> None:
        self.partition = partition
        self.weights = weights
        # This state is no parameter, so it must not change a model's accuracy.
        self.fits = 0

    def get_parameters(self, config: dict[str, Any]) -> Arrays:
        return [
            np.array([True, False, True]),
            np.random.normal(size=(3, 5)).astype(np.float32).T,
            np.array(2**40 + self.partition),
            np.random.normal(size=self.weights),
            np.array([1e-30, 1e30], np.float32),
            np.array([0.5, -3, 60000], np.float16),
            np.array([1 + 2j], np.complex64),
            np.array([-100, 100], np.int8),
            np.zeros((0, 4), np.float32),
        ]

    def fit(self, parameters: Arrays, config: dict[str, Any]) -> tuple[Arrays, int, dict[str, float]]:
        self.fits += 1
        for array in parameters:
            if array.dtype.kind in "fc":
                array *= self.factors(array.shape, config["server_round"])
            elif array.dtype.kind == "i":
                array += self.partition
        return parameters, 10_000 * (1 + self.partition), {"train_loss": 2.0}

    def factors(self, shape: tuple[int, ...], server_round: int) -> Any:
        return np.random.uniform(0.5, 1, shape)

    def evaluate(self, parameters: Arrays, config: dict[str, Any]) -> tuple[float, int, dict[str, float]]:
        accuracy = (abs(parameters[3][self.partition]) + self.fits) % 0.9
        return float(self.partition), 1 + self.partition, {"f1": 0.25, "percent": 70, "val_acc": accuracy}


def make_client(partition: int, partitions: int, seed: int) -> Client:
    return Client(partition)
