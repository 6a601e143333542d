"""A PyTorch model for `harness run --client examples/torch_client.py`, on the digits that come with scikit-learn."""

from functools import cache
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn

Arrays = list[Any]


@cache
def digits() -> tuple[torch.Tensor, torch.Tensor]:
    images, labels = load_digits(return_X_y=True)
    return torch.tensor(images / 16).float().view(-1, 1, 8, 8), torch.tensor(labels)


class Client:
    def __init__(self, train: torch.Tensor, test: torch.Tensor) -> None:
        self.train = train
        self.test = test
        self.model = nn.Sequential(nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(), nn.Linear(576, 10))

    def get_parameters(self, config: dict[str, Any]) -> Arrays:
        return [tensor.numpy() for tensor in self.model.state_dict().values()]

    def set_parameters(self, parameters: Arrays) -> None:
        self.model.load_state_dict(dict(zip(self.model.state_dict(), map(torch.tensor, parameters), strict=True)))

    def fit(self, parameters: Arrays, config: dict[str, Any]) -> tuple[Arrays, int, dict[str, float]]:
        self.set_parameters(parameters)
        self.model.train()
        images, labels = digits()
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05)
        for batch in self.train[torch.randperm(len(self.train))].split(16):
            optimizer.zero_grad()
            nn.functional.cross_entropy(self.model(images[batch]), labels[batch]).backward()
            optimizer.step()
        return self.get_parameters(config), len(self.train), {}

    @torch.no_grad()
    def evaluate(self, parameters: Arrays, config: dict[str, Any]) -> tuple[float, int, dict[str, float]]:
        self.set_parameters(parameters)
        self.model.eval()
        images, labels = digits()
        logits = self.model(images[self.test])
        loss = nn.functional.cross_entropy(logits, labels[self.test]).item()
        accuracy = (logits.argmax(1) == labels[self.test]).float().mean().item()
        return loss, len(self.test), {"accuracy": accuracy}


def make_client(partition: int, partitions: int, seed: int) -> Client:
    order = torch.randperm(len(digits()[0]), generator=torch.Generator().manual_seed(seed))
    test, train = order[:400], order[400:]
    return Client(train[partition::partitions], test[partition::partitions])
