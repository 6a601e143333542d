"""ResNet-18 on random images, for scripts/bench-client. IMAGES is the number of training images of each client."""

import os
from typing import Any

import torch
from torch import nn

IMAGES = int(os.environ.get("IMAGES", 512))
BATCH = 32

Arrays = list[Any]


def convolution(inputs: int, outputs: int, size: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class Block(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.body = nn.Sequential(
            convolution(inputs, outputs, 3, stride), nn.ReLU(), convolution(outputs, outputs, 3, 1)
        )
        self.shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.body(images) + self.shortcut(images))


class Client:
    def __init__(self) -> None:
        widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
        stem = [convolution(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
        head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)]
        self.model = nn.Sequential(*stem, *map(Block, widths, widths[1:]), *head)

    def get_parameters(self, config: dict[str, Any]) -> Arrays:
        return [tensor.numpy() for tensor in self.model.state_dict().values()]

    def set_parameters(self, parameters: Arrays) -> None:
        self.model.load_state_dict(dict(zip(self.model.state_dict(), map(torch.tensor, parameters), strict=True)))

    def loss(self) -> torch.Tensor:
        return nn.functional.cross_entropy(self.model(torch.randn(BATCH, 3, 32, 32)), torch.randint(10, [BATCH]))

    def fit(self, parameters: Arrays, config: dict[str, Any]) -> tuple[Arrays, int, dict[str, float]]:
        self.set_parameters(parameters)
        self.model.train()
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        for _ in range(IMAGES // BATCH):
            self.loss().backward()
            optimizer.step()
            optimizer.zero_grad()
        return self.get_parameters(config), IMAGES, {}

    @torch.no_grad()
    def evaluate(self, parameters: Arrays, config: dict[str, Any]) -> tuple[float, int, dict[str, float]]:
        self.set_parameters(parameters)
        self.model.eval()
        return self.loss().item(), BATCH, {}


def make_client(partition: int, partitions: int, seed: int) -> Client:
    return Client()
