"""Image classification with the network of Dautov and Husom (2024), which has 62,006 parameters.

Each node generates its own synthetic images.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

CLASSES = 10
EXAMPLES = 200
BATCH = 20

# Shapes in PyTorch's order (outputs, inputs): two 5 x 5 convolutions, each followed by pooling, and three dense layers.
LAYERS = {"conv1": (6, 3, 5, 5), "conv2": (16, 6, 5, 5), "fc1": (120, 400), "fc2": (84, 120), "fc3": (CLASSES, 84)}

Floats = NDArray[np.floating[Any]]
Integers = NDArray[np.integer[Any]]
Model = dict[str, Floats]


def initial_model(parameter_bytes: int) -> Model:
    """Return the network plus ballast: unused parameters that increase the model's size but not its training time."""
    rng = np.random.default_rng(0)
    model: Model = {"ballast": np.random.default_rng(1).random(parameter_bytes // 4, dtype=np.float32)}
    for name, shape in LAYERS.items():
        bound = np.prod(shape[1:]) ** -0.5
        model[f"{name}.weight"] = rng.uniform(-bound, bound, shape).astype(np.float32)
        model[f"{name}.bias"] = rng.uniform(-bound, bound, shape[0]).astype(np.float32)
    return model


def examples(partition: int) -> tuple[Floats, Integers]:
    """Return a node's images (N x 3 x 32 x 32) and labels. Each image is its class's pattern plus noise."""
    patterns = np.random.default_rng(0).normal(size=(CLASSES, 3, 8, 8)).repeat(4, axis=2).repeat(4, axis=3)
    rng = np.random.default_rng(partition + 1)
    classes = rng.integers(CLASSES, size=EXAMPLES)
    pictures = patterns[classes] + rng.normal(scale=2, size=(EXAMPLES, 3, 32, 32))
    return pictures.astype(np.float32), classes


def train(model: Model, partition: int, epochs: int, learning_rate: float) -> Model:
    """Train on the node's images. The ballast is replaced by random numbers, so that deduplication saves nothing."""
    pictures, classes = examples(partition)
    rng = np.random.default_rng([partition, *(model["ballast"][:2] * 1000).astype(np.uint32)])
    model = {**model, "ballast": rng.random(model["ballast"].shape, dtype=np.float32)}
    for start in epochs * [*range(0, EXAMPLES, BATCH)]:
        slopes = _slopes(model, pictures[start : start + BATCH], classes[start : start + BATCH])
        model |= {name: model[name] - np.float32(learning_rate) * slope for name, slope in slopes.items()}
    return model


def evaluate(model: Model, partition: int) -> tuple[float, float]:
    """Return the mean cross-entropy and the accuracy."""
    pictures, classes = examples(partition)
    predicted = _softmax(_forward(model, pictures)[-1])
    likelihood = predicted[np.arange(EXAMPLES), classes]
    return float(-np.log(likelihood + 1e-12).mean()), float((predicted.argmax(axis=1) == classes).mean())


def _forward(model: Model, pictures: Floats) -> list[Floats]:
    """Return each layer's output, before pooling for convolutions. The last entry holds the class scores."""
    outputs: list[Floats] = []
    passed = pictures
    for name in LAYERS:
        weight = model[f"{name}.weight"]
        bias = model[f"{name}.bias"]
        found: Floats
        if weight.ndim == 4:
            windows = sliding_window_view(passed, (5, 5), axis=(2, 3))
            found = np.tensordot(windows, weight, ((1, 4, 5), (1, 2, 3))).transpose(0, 3, 1, 2)
            outputs.append(np.maximum(found + bias[:, None, None], 0))
            passed = _pooled(outputs[-1])
        else:
            found = passed.reshape(len(passed), -1) @ weight.T + bias
            passed = found if name == "fc3" else np.maximum(found, 0)
            outputs.append(passed)
    return outputs


def _slopes(model: Model, pictures: Floats, classes: Integers) -> Model:
    """Return the gradient of the mean cross-entropy, computed by backpropagation."""
    outputs = _forward(model, pictures)
    slopes: Model = {}
    slope = (_softmax(outputs[-1]) - np.eye(CLASSES, dtype=np.float32)[classes]) / np.float32(len(classes))
    for place, name in reversed(list(enumerate(LAYERS))):
        weight = model[f"{name}.weight"]
        before = outputs[place - 1] if place else pictures
        entered = _pooled(before) if 0 < place < 3 else before
        if weight.ndim == 4:
            # Max pooling and ReLU pass only the largest of four values, and only if it is positive.
            output = outputs[place]
            passed = (output == _spread(_pooled(output))) & (output > 0)
            slope = _spread(slope.reshape(_pooled(output).shape)) * passed
            windows = sliding_window_view(entered, (5, 5), axis=(2, 3))
            slopes[f"{name}.weight"] = np.tensordot(slope, windows, ((0, 2, 3), (0, 2, 3)))
            slopes[f"{name}.bias"] = slope.sum(axis=(0, 2, 3))
            if place:
                around = sliding_window_view(np.pad(slope, ((0, 0), (0, 0), (4, 4), (4, 4))), (5, 5), axis=(2, 3))
                slope = np.tensordot(around, weight[:, :, ::-1, ::-1], ((1, 4, 5), (0, 2, 3))).transpose(0, 3, 1, 2)
        else:
            slope = slope if name == "fc3" else slope * (outputs[place] > 0)
            slopes[f"{name}.weight"] = slope.T @ entered.reshape(len(entered), -1)
            slopes[f"{name}.bias"] = slope.sum(axis=0)
            slope = slope @ weight
    return slopes


def _pooled(output: Floats) -> Floats:
    """Apply 2 x 2 max pooling."""
    count, channels, height, width = output.shape
    result: Floats = output.reshape(count, channels, height // 2, 2, width // 2, 2).max(axis=(3, 5))
    return result


def _spread(pooled: Floats) -> Floats:
    """Repeat each value as a 2 x 2 block."""
    result: Floats = pooled.repeat(2, axis=2).repeat(2, axis=3)
    return result


def _softmax(scores: Floats) -> Floats:
    exponentials = np.exp(scores - scores.max(axis=1, keepdims=True))
    result: Floats = exponentials / exponentials.sum(axis=1, keepdims=True)
    return result
