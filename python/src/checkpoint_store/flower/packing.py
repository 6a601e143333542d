"""Values as JSON plus named tensors, and tensors as safetensors files. Reading them runs no code."""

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

# The arrays of a message, and the model in a checkpoint. Under one name, they have the same chunks.
MODEL = "model.safetensors"
# What safetensors returns as it was.
DTYPES = frozenset("bool int8 int16 int32 int64 uint8 uint16 uint32 uint64 float16 float32 float64".split())

# Shorter byte strings stay in the JSON.
_MIN_TENSOR_BYTES = 1024
_METADATA_KEY = "checkpoint_store"
_RECORDS: dict[str, Any] = {kind.__name__: kind for kind in (ArrayRecord, ConfigRecord, MetricRecord, RecordDict)}


class Packer:
    """Packs what a Flower message can hold. A value that JSON lacks becomes an object with one key: `{"bytes": ...}`."""

    def __init__(self) -> None:
        # The tensors since the last `take_file()`, each with the object that it was made from.
        self._tensors: dict[str, tuple[Any, NDArray[Any]]] = {}
        self._references: dict[int, tuple[Any, Json]] = {}
        self._names = {"__metadata__"}

    @property
    def sources(self) -> dict[str, Any]:
        """What the pending tensors were made from. For a message these are `bytes`, so equal sources give equal files."""
        return {name: source for name, (source, _) in self._tensors.items()}

    def take_file(self, about: Json = None) -> bytes:
        """The pending tensors as a file, with `about` in its metadata. Later values may still refer to them."""
        tensors, self._tensors = self._tensors, {}
        metadata = None if about is None else {_METADATA_KEY: json.dumps(about, separators=(",", ":"))}
        # safetensors copies memory as it is, so it must be in C order.
        return save({name: np.asarray(tensor, order="C") for name, (_, tensor) in tensors.items()}, metadata)

    def pack(self, value: Any, name: str) -> Json:
        """Raises `TypeError` for an unsupported value. `name` is the prefix of its tensors."""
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
        """Refer to `data` as a tensor: the array that it encodes if it is an .npy file, so that other programs can use it."""
        array = _view_npy(data)
        if array is None:
            return ["raw", *self.refer(data, np.frombuffer(data, np.uint8), name)]
        return ["npy", *self.refer(data, array, name)]

    def refer(self, source: Any, tensor: NDArray[Any], name: str) -> Json:
        """Add `tensor`, unless that of `source` was added before. Returns its name and its memory order."""
        if id(source) not in self._references:
            name = name or "0"
            while name in self._names:
                name += "'"
            self._names.add(name)
            self._tensors[name] = source, tensor
            # The last digits of a sum depend on the order.
            self._references[id(source)] = source, [name, "F" if np.isfortran(tensor) else "C"]
        return self._references[id(source)][1]


class Unpacker:
    """The inverse of `Packer`. Malformed input raises an `Exception`."""

    def __init__(self, *files: bytes) -> None:
        self._tensors = {name: tensor for file in files for name, tensor in load(file).items()}

    def unpack(self, packed: Json) -> Any:
        """The value that was packed."""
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
    """The name of a part of the value `prefix`."""
    return f"{prefix}/{key}" if prefix else str(key)


def about_of(file: bytes) -> Json:
    """What `Packer.take_file()` has put into the metadata. Raises `ValueError` or `KeyError` for another file."""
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
