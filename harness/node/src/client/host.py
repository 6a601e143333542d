"""Runs the clients of a user's file for `harness`. interpreter.rs describes the messages."""

from __future__ import annotations

import sys

# A file of the working directory must not replace a module that is imported here.
if "" in sys.path:
    sys.path.remove("")

import json
import linecache
import math
import os
import random
import signal
import socket
import traceback
import types
import zlib
from typing import Any

try:
    import numpy as np
except ImportError as error:
    problem = f"{sys.executable} cannot import NumPy ({error}); install it, or name another --python"
    os.write(0, json.dumps({"error": problem}).encode() + b"\n")
    sys.exit(1)

Message = dict[str, Any]
Reply = tuple[Message, list[Any]]

MAX_ERROR_CHARS = 20_000
MAX_EXAMPLES = 2**40


class Mistake(Exception):
    """The user's code does not keep to the interface. A traceback would not show where."""


class Layout:
    """The shapes and types of a model's arrays, and their encoding as a .safetensors file.

    The widest types come first and the size is a multiple of four bytes, so that the job can average it in slices.
    """

    def __init__(self, arrays: list[Any]) -> None:
        self.arrays = [(array.shape, array.dtype.newbyteorder("<")) for array in arrays]
        self.offsets: dict[int, int] = {}
        entries = {}
        size = 0
        for index in sorted(range(len(arrays)), key=lambda index: -arrays[index].itemsize):
            self.offsets[index] = size
            entries[str(index)] = entry(index, arrays[index], size)
            size += arrays[index].nbytes

        self.padding = np.zeros(-size % 4, np.uint8)
        if self.padding.size:
            entries["padding"] = entry(len(arrays), self.padding, size)
        header = json.dumps(entries, separators=(",", ":")).encode()
        header += b" " * (-len(header) % 8)
        self.header = np.frombuffer(len(header).to_bytes(8, "little") + header, np.uint8)

    def decode(self, encoded: Any) -> list[Any]:
        return [
            np.frombuffer(encoded, dtype, math.prod(shape), self.header.size + self.offsets[index]).reshape(shape)
            for index, (shape, dtype) in enumerate(self.arrays)
        ]

    def encode(self, arrays: list[Any], method: str) -> list[Any]:
        if len(arrays) != len(self.arrays):
            raise Mistake(f"{method}() returned {len(arrays)} arrays, but get_parameters() {len(self.arrays)}")

        pieces = [self.header]
        for index in self.offsets:
            array = arrays[index]
            shape, dtype = self.arrays[index]
            if array.shape != shape or not np.can_cast(array.dtype, dtype, "same_kind"):
                raise Mistake(
                    f"{method}() returned array {index} as {array.dtype} {array.shape}, "
                    f"but get_parameters() as {dtype} {shape}; make them equal"
                )
            if array.dtype.kind in "fc" and np.isnan(array).any():
                raise Mistake(f"{method}() returned NaN in array {index}; a smaller learning rate may help")
            pieces.append(np.ascontiguousarray(array, dtype).reshape(-1).view(np.uint8))
        return [*pieces, self.padding]


def entry(index: int, array: Any, offset: int) -> Message:
    """Describes an array in the header. A complex number is a pair of floats."""
    kind = array.dtype.kind
    if kind not in "biufc" or array.real.itemsize > 8:
        raise Mistake(f"array {index} of get_parameters() has the type {array.dtype}, which cannot be averaged")

    name = "BOOL" if kind == "b" else f"{array.real.dtype.kind.upper()}{8 * array.real.itemsize}"
    shape = [*array.shape, 2] if kind == "c" else array.shape
    return {"dtype": name, "shape": shape, "data_offsets": [offset, offset + array.nbytes]}


def seed_generators(*key: object) -> None:
    """Makes a call independent of earlier calls, which differ after a failover and between placements."""
    seed = zlib.crc32(repr(key).encode())
    random.seed(seed)
    np.random.seed(seed)
    if "torch" in sys.modules:
        sys.modules["torch"].manual_seed(seed)


def import_file(file: str, source: str) -> types.ModuleType:
    """Imports the user's file from its text, because a remote host need not have the file."""
    module = types.ModuleType(os.path.splitext(os.path.basename(file))[0])
    module.__file__ = file
    sys.modules.setdefault(module.__name__, module)
    sys.argv[:] = [file]
    sys.path[:0] = [os.path.dirname(file), os.getcwd()]
    linecache.cache[file] = (len(source), None, [line + "\n" for line in source.split("\n")], file)
    exec(compile(source.encode(), file, "exec", dont_inherit=True), module.__dict__)

    if not hasattr(module, "make_client"):
        raise Mistake("it has no function make_client(partition, partitions, seed); add one that returns a client")
    return module


def as_arrays(parameters: Any, method: str) -> list[Any]:
    if not isinstance(parameters, (list, tuple)) or not parameters:
        raise Mistake(f"{method}() must return the parameters as a list of one or more NumPy arrays")
    return [np.asarray(array) for array in parameters]


def unpack(result: Any, method: str, first: str) -> tuple[Any, int, Message]:
    if not (isinstance(result, (list, tuple)) and len(result) == 3 and isinstance(result[2], dict)):
        raise Mistake(f"{method}() must return {first}, the number of examples, and a dict of metrics")
    if not (isinstance(result[1], (int, float, np.number)) and 0 <= result[1] < MAX_EXAMPLES):
        raise Mistake(f"{method}() returned {result[1]!r} as its number of examples")
    if not float(result[1]).is_integer():
        raise Mistake(
            f"{method}() returned {result[1]} as its number of examples, which is not a whole number; "
            f"return {first} first, and the number of examples second"
        )
    return result[0], int(result[1]), result[2]


def metrics_like(metrics: Message, names: list[str], fragment: str) -> list[str]:
    """Returns the key that is the first of `names`, or else all that contain `fragment`. Ignores case."""
    exact = [key for name in names for key in metrics if str(key).lower() == name]
    return exact[:1] or [key for key in metrics if fragment in str(key).lower()]


def find_loss(metrics: Message) -> Any:
    keys = metrics_like(metrics, ["loss", "train_loss"], "loss")
    return metrics[keys[0]] if keys else None


def find_accuracy(metrics: Message, name: str | None) -> Any:
    if name is None:
        keys = metrics_like(metrics, ["accuracy", "acc"], "acc")
        if len(keys) > 1:
            raise Mistake(f"evaluate() returned several metrics like an accuracy, {keys}; name one with --metric")
        return metrics[keys[0]] if keys else None
    if name not in metrics:
        raise Mistake(f"evaluate() returned the metrics {list(metrics)}; name one of them with --metric")
    return metrics[name]


def weighted_mean(terms: list[tuple[int, Any]]) -> float | None:
    """Returns None if a value is missing or is no finite number."""
    try:
        mean = math.fsum(weight * float(value) for weight, value in terms) / sum(weight for weight, _ in terms)
    except (TypeError, ValueError, ZeroDivisionError):
        return None
    return mean if math.isfinite(mean) else None


class Job:
    """The clients of one job. Has a method for each call, of which `load` is the first."""

    def __init__(self, request: Message) -> None:
        self.partitions: int = request["partitions"]
        self.metric: str | None = request["metric"]
        # Many libraries take only 32 bits, and users add to the seed.
        self.seed: int = request["seed"] % 2**31
        self.workers: dict[int, Any] = {}
        # These never train, so that what a client keeps beside its parameters cannot change a model's score.
        self.testers: dict[int, Any] = {}

        seed_generators(self.seed)
        self.module = import_file(request["file"], request["source"])

    def load(self, request: Message, _: Any) -> Reply:
        arrays = as_arrays(self.make_client(0).get_parameters({}), "get_parameters")
        self.layout = Layout(arrays)
        return {}, self.layout.encode(arrays, "get_parameters")

    def make_client(self, partition: int) -> Any:
        # All clients get the same seed, so that they agree on a random split of the data.
        seed_generators(self.seed)
        client = self.module.make_client(partition, self.partitions, self.seed)
        # This undoes Flower's to_client().
        client = getattr(client, "numpy_client", client)
        for method in ["get_parameters", "fit", "evaluate"]:
            if not hasattr(client, method):
                raise Mistake(f"make_client() returned a {type(client).__name__}, which needs a method {method}()")
        return client

    def open(self, request: Message, _: Any) -> Reply:
        self.workers[request["partition"]] = self.make_client(request["partition"])
        return {}, []

    def fit(self, request: Message, parameters: Any) -> Reply:
        partition = request["partition"]
        server_round = request["round"]
        seed_generators(self.seed, partition, server_round)
        config = {"server_round": server_round}
        if hasattr(self.module, "fit_config"):
            config.update(self.module.fit_config(server_round))

        result = self.workers[partition].fit(self.layout.decode(parameters), config)
        trained, examples, metrics = unpack(result, "fit", "the parameters")
        loss = weighted_mean([(examples, find_loss(metrics))])
        return {"examples": examples, "loss": loss}, self.layout.encode(as_arrays(trained, "fit"), "fit")

    def evaluate(self, request: Message, parameters: Any) -> Reply:
        losses = []
        accuracies = []
        for partition in range(self.partitions):
            if partition not in self.testers:
                self.testers[partition] = self.make_client(partition)

            seed_generators(self.seed, partition)
            # A client may change the arrays, so each gets a copy.
            result = self.testers[partition].evaluate(self.layout.decode(parameters.copy()), {})
            loss, examples, metrics = unpack(result, "evaluate", "the loss")
            if examples:
                losses.append((examples, loss))
                accuracies.append((examples, find_accuracy(metrics, self.metric)))

        examples = sum(weight for weight, _ in losses)
        return {"examples": examples, "loss": weighted_mean(losses), "accuracy": weighted_mean(accuracies)}, []


def describe(error: BaseException) -> str:
    if isinstance(error, Mistake):
        return str(error)

    frames = error.__traceback__
    while frames and frames.tb_frame.f_globals is globals():
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    return "it raised an exception:\n" + text[-MAX_ERROR_CHARS:].rstrip()


def main() -> None:
    stream = socket.socket(fileno=os.dup(0)).makefile("rwb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    job = None

    while True:
        # Ctrl-C ends a call at once. An idle Python is still needed to evaluate the models of the stopped job.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        line = stream.readline()
        if not line:
            return
        request = json.loads(line)
        parameters = np.empty(request["bytes"], np.uint8)
        stream.readinto(parameters.data)

        signal.signal(signal.SIGINT, signal.SIG_DFL)
        try:
            job = job or Job(request)
            reply, pieces = getattr(job, request["call"])(request, parameters)
        except BaseException as error:
            reply = {"error": describe(error).encode(errors="replace").decode()}
            pieces = []

        reply["bytes"] = sum(piece.size for piece in pieces)
        stream.write(json.dumps(reply).encode() + b"\n")
        stream.writelines(pieces)
        stream.flush()


main()
