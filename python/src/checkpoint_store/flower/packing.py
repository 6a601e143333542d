"""Serializes values as JSON, with their tensors in separate safetensors files.

Unlike with pickle, deserializing cannot run code.
"""

from __future__ import annotations

import io
import json
from base64 import b64decode, b64encode
from typing import Any, TypeAlias

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from numpy.lib import format as npy
from numpy.typing import NDArray
from safetensors.numpy import load, save

Json: TypeAlias = Any
Files: TypeAlias = dict[str, bytes]

# The file name for both a message's arrays and a checkpoint's model. With the same name, the store can reuse
# the chunks of one for the other.
MODEL = "model.safetensors"
# The dtypes that safetensors can save and load unchanged.
DTYPES = frozenset("bool int8 int16 int32 int64 uint8 uint16 uint32 uint64 float16 float32 float64".split())

# Byte strings of at least this size are stored as tensors. Shorter ones are embedded in the JSON as base64.
_MIN_TENSOR_BYTES = 1024
_METADATA_KEY = "checkpoint_store"
_RECORDS: dict[str, Any] = {kind.__name__: kind for kind in (ArrayRecord, ConfigRecord, MetricRecord, RecordDict)}


class Packer:
    """Converts the values of a Flower message to JSON, and collects their tensors for a safetensors file.

    A value of a type that JSON lacks becomes an object whose only key names the type, such as `{"bytes": ...}`.
    """

    def __init__(self) -> None:
        # The tensors added since the last `take_file()`, by name, each with the object that it was made from.
        self._tensors: dict[str, tuple[Any, NDArray[Any]]] = {}
        self._references: dict[int, tuple[Any, Json]] = {}
        self._names = {"__metadata__"}

    @property
    def sources(self) -> dict[str, Any]:
        """Return, by tensor name, the objects from which the tensors of the next file were made.

        For a message these objects are `bytes`, so comparing them shows whether two files would be equal.
        """
        return {name: source for name, (source, _) in self._tensors.items()}

    def take_file(self, about: Json = None) -> bytes:
        """Return the tensors added since the last call as a safetensors file, with `about` as metadata.

        Values that are packed later may still refer to the tensors in this file.
        """
        tensors, self._tensors = self._tensors, {}
        metadata = None if about is None else {_METADATA_KEY: json.dumps(about, separators=(",", ":"))}
        # Convert each tensor to C order, because safetensors copies raw memory and ignores strides.
        return save({name: np.asarray(tensor, order="C") for name, (_, tensor) in tensors.items()}, metadata)

    def pack(self, value: Any, name: str) -> Json:
        """Pack `value`, prefixing its tensor names with `name`. Raises `TypeError` for an unsupported value."""
        if value is None or isinstance(value, bool):
            return value
        for scalar in (int, float, str):
            if isinstance(value, scalar):
                return scalar(value)
        if type(value) is list:
            return [self.pack(item, join(name, index)) for index, item in enumerate(value)]
        if isinstance(value, bytes):
            return {"bytes": self.pack_bytes(value, name) if len(value) >= _MIN_TENSOR_BYTES else b64encode(value).decode()}
        if isinstance(value, Array):
            return {"Array": [value.dtype, list(value.shape), value.stype, self.pack_bytes(value.data, name)]}
        if isinstance(value, RecordDict):
            model = next(iter(value.array_records), None)
            return {"RecordDict": {key: self.pack(item, name if key == model else join(name, key)) for key, item in value.items()}}
        for kind, record in _RECORDS.items():
            if isinstance(value, record):
                return {kind: {key: self.pack(item, join(name, key)) for key, item in value.items()}}
        raise TypeError(f"a {type(value).__qualname__}")

    def pack_bytes(self, data: bytes, name: str) -> Json:
        """Add `data` as a tensor. An .npy file is stored as the array that it encodes, so that other programs can read it."""
        array = _view_npy(data)
        if array is None:
            return ["raw", *self.refer(data, np.frombuffer(data, np.uint8), name)]
        return ["npy", *self.refer(data, array, name)]

    def refer(self, source: Any, tensor: NDArray[Any], name: str) -> Json:
        """Add `tensor` unless `source` was already added. Returns the tensor's name and memory order."""
        if id(source) not in self._references:
            name = name or "0"
            while name in self._names:
                name += "'"
            self._names.add(name)
            self._tensors[name] = source, tensor
            # Record the memory order so that it can be restored. It affects the rounding of sums, and thus
            # whether a resumed run gives identical results.
            self._references[id(source)] = source, [name, "F" if np.isfortran(tensor) else "C"]
        return self._references[id(source)][1]


class Unpacker:
    """The inverse of `Packer`. Malformed input raises an `Exception`."""

    def __init__(self, *files: bytes) -> None:
        self._tensors = {name: tensor for file in files for name, tensor in load(file).items()}

    def unpack(self, packed: Json) -> Any:
        """Return the original value."""
        if isinstance(packed, list):
            return [self.unpack(item) for item in packed]
        if not isinstance(packed, dict):
            return packed
        ((kind, content),) = packed.items()
        if kind == "bytes":
            return b64decode(content) if isinstance(content, str) else self.unpack_bytes(content)
        if kind == "Array":
            dtype, shape, stype, data = content
            return Array(dtype=dtype, shape=tuple(shape), stype=stype, data=self.unpack_bytes(data))
        return _RECORDS[kind]({key: self.unpack(item) for key, item in content.items()})

    def unpack_bytes(self, reference: Json) -> bytes:
        """The inverse of `Packer.pack_bytes()`."""
        tensor = self.tensor(reference[1:])
        if reference[0] == "raw":
            return tensor.tobytes()
        file = io.BytesIO()
        np.save(file, tensor, allow_pickle=False)
        return file.getvalue()

    def tensor(self, reference: Json) -> NDArray[Any]:
        """The inverse of `Packer.refer()`."""
        name, order = reference
        return np.asarray(self._tensors[name], order=order)


def join(prefix: str, key: object) -> str:
    """Return the name of the element `key` of the value named `prefix`."""
    return f"{prefix}/{key}" if prefix else str(key)


def about_of(file: bytes) -> Json:
    """Return the `about` metadata of a file from `Packer.take_file()`. Raises `ValueError` or `KeyError` for other files."""
    header = json.loads(file[8 : 8 + int.from_bytes(file[:8], "little")])
    return json.loads(header["__metadata__"][_METADATA_KEY])


def _view_npy(data: bytes) -> NDArray[Any] | None:
    if not data.startswith(npy.magic(1, 0)):
        return None
    file = io.BytesIO(data)
    file.seek(npy.MAGIC_LEN)
    try:
        shape, is_fortran, dtype = npy.read_array_header_1_0(file)
        if dtype.name not in DTYPES or not dtype.isnative:
            return None
        return np.frombuffer(memoryview(data)[file.tell() :], dtype).reshape(shape, order="F" if is_fortran else "C")
    except ValueError:
        return None
