"""Serializes values as JSON, with their tensors in separate safetensors files.

Unlike with pickle, deserializing cannot run code.
"""

from __future__ import annotations

import functools
import io
import json
import re
from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from numpy.lib import format as npy
from numpy.typing import NDArray

from .streams import Borrowed, File, Stream, read
from .streams import Files as Files
from .tensors import DTYPES as DTYPES
from .tensors import MAX_HEADER_BYTES, METADATA, Tensor, index, save

Json: TypeAlias = Any
# The numbers of an array, in memory or in a file.
Numbers: TypeAlias = NDArray[Any] | Tensor

# The file name for both a message's arrays and a checkpoint's model. With the same name, the store can reuse
# the chunks of one for the other.
MODEL = "model.safetensors"

# Byte strings of at least this size are stored as tensors. Shorter ones are embedded in the JSON as base64.
_MIN_TENSOR_BYTES = 1024
# Parsing the index of a safetensors file takes many times its size in memory. A reply's JSON names each tensor too, and
# the daemon limits that. So the index may be only this many times as long.
_INDEX_BYTES_PER_JSON_BYTE = 8
# Enough for about 100,000 arrays.
_MAX_REPLY_INDEX_BYTES = 16 << 20
_MAX_NAME_CHARS = 1000
# What could forge a line of the log: controls, line separators, overrides of the direction, and lone surrogates.
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
# The daemons exchange requests of up to 32 MiB. Arrays travel apart from them.
_MAX_MESSAGE_JSON_BYTES = 32_000_000
_METADATA_KEY = "checkpoint_store"
# An .npy file starts with a magic string, a version, and two bytes with the length of the rest of its header.
_NPY_PREFIX_BYTES = 10
_MAX_NPY_HEADER_BYTES = 1024
_NPY_HEADER = re.compile(
    rb"\x93NUMPY\x01\x00.."
    rb"\{'descr': '(?P<dtype>[<>|][biuf]\d)', 'fortran_order': (?P<fortran>True|False), "
    rb"'shape': \((?P<shape>[\d, ]*)\), \} *\n",
    re.DOTALL,
)
_RECORDS: dict[str, Any] = {kind.__name__: kind for kind in (ArrayRecord, ConfigRecord, MetricRecord, RecordDict)}


class Layout(NamedTuple):
    """The dtype and the shape of an array."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.dtype.name}{list(self.shape)}"


@dataclass(frozen=True, eq=False)
class _Data:
    """A byte string that is stored as a tensor: either the tensor's raw bytes, or an .npy file of it."""

    tensor: Tensor
    kind: str
    order: str

    def numpy(self) -> NDArray[Any]:
        array = self.tensor.numpy()
        return np.asarray(array, order="F") if self.order == "F" else array

    def read(self) -> bytes:
        tensor = self.tensor
        file = io.BytesIO()
        if self.kind == "npy" and self.order == "F":
            np.save(file, self.numpy(), allow_pickle=False)
            return file.getvalue()
        if self.kind == "npy":
            npy.write_array_header_1_0(file, {"descr": tensor.dtype.str, "fortran_order": False, "shape": tensor.shape})
        return read(tensor.file, tensor.offset, tensor.nbytes, file.getvalue())


class LazyArray(Array):
    """An `Array` whose `__getattr__()` provides its `data` on each use, until the app assigns other data."""

    def __init_subclass__(cls) -> None:
        # Flower puts the name of the class into an object's serialized form, and thus into its `object_id`.
        cls.__name__ = cls.__qualname__ = "Array"

    @classmethod
    def of(cls, array: Array, **attributes: Any) -> Array:
        """Return an instance with the dtype and the shape of `array`, and with further `attributes`."""
        lazy = cls.__new__(cls)
        vars(lazy).update(attributes, dtype=array.dtype, shape=array.shape, stype=array.stype)
        return lazy

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Array) and all(
            getattr(self, name) == getattr(other, name) for name in ("dtype", "shape", "stype", "data")
        )

    def __copy__(self) -> Array:
        copied = type(self).__new__(type(self))
        vars(copied).update(vars(self))
        return copied

    def __deepcopy__(self, _: object) -> Array:
        return self.__copy__()

    def __reduce__(self) -> tuple[Any, ...]:
        return Array, (self.dtype, tuple(self.shape), self.stype, self.data)


class _BorrowedArray(LazyArray):
    """Reads its `data` from a borrowed file.

    Flower's loop holds the replies of two rounds at once, but aggregates them one array at a time.
    """

    _stored: _Data

    def __getattr__(self, name: str) -> bytes:
        if name != "data":
            raise AttributeError(f"'Array' object has no attribute {name!r}")
        return self._stored.read()

    def numpy(self) -> NDArray[Any]:
        if "data" in vars(self) or (self._stored.kind, self.stype) != ("npy", "numpy.ndarray"):
            return super().numpy()
        return self._stored.numpy()


class Packer:
    """Converts the values of a Flower message to JSON, and collects their tensors for a safetensors file.

    A value of a type that JSON lacks becomes an object whose only key names the type, such as `{"bytes": ...}`.

    A value that occurs twice is stored once, except in a reply (see `Unpacker`).
    """

    def __init__(self, is_reply: bool = False) -> None:
        self._is_reply = is_reply
        # The tensors added since the last `take_file()`, by name, each with the object that it was made from.
        self._tensors: dict[str, tuple[Any, Numbers]] = {}
        self._references: dict[int, tuple[Any, Json]] = {}
        self._names = {METADATA}

    @property
    def sources(self) -> dict[str, Any]:
        """Return, by tensor name, the objects from which the tensors of the next file were made.

        For a message these objects are immutable, so if they are equal, two files would be equal.
        """
        return {name: source for name, (source, _) in self._tensors.items()}

    def take_file(self, about: Json = None) -> Stream:
        """Return the tensors added since the last call as a safetensors file, with `about` as metadata.

        The file refers to the tensors instead of copying them. Values packed later may still refer to them too.
        """
        tensors = {name: tensor for name, (_, tensor) in self._tensors.items()}
        self._tensors = {}
        metadata = None if about is None else {_METADATA_KEY: json.dumps(about, separators=(",", ":"))}
        return save(tensors, metadata)

    def pack(self, value: Any, name: str) -> Json:
        """Pack `value`, prefixing its tensor names with `name`. Raises `TypeError` for an unsupported value."""
        if value is None or isinstance(value, bool):
            return value
        for scalar in (int, float, str):
            if isinstance(value, scalar):
                return scalar(value)
        if type(value) is list:
            return [self.pack(item, join(name, at)) for at, item in enumerate(value)]
        if isinstance(value, bytes):
            return {
                "bytes": self.pack_bytes(value, name) if len(value) >= _MIN_TENSOR_BYTES else b64encode(value).decode()
            }
        if isinstance(value, Array):
            data = value._stored if isinstance(value, _BorrowedArray) and "data" not in vars(value) else value.data
            return {"Array": [value.dtype, list(value.shape), value.stype, self.pack_bytes(data, name)]}
        if isinstance(value, RecordDict):
            model = next((key for key, item in value.items() if isinstance(item, ArrayRecord)), None)
            return {
                "RecordDict": {
                    key: self.pack(item, name if key == model else join(name, key)) for key, item in value.items()
                }
            }
        for kind, record in _RECORDS.items():
            if isinstance(value, record):
                return {kind: {key: self.pack(item, join(name, key)) for key, item in value.items()}}
        raise TypeError(f"a {type(value).__qualname__}")

    def pack_bytes(self, data: bytes | _Data, name: str) -> Json:
        """Add `data` as a tensor.

        An .npy file is stored as the array that it encodes, so that other programs can read it.
        """
        if isinstance(data, _Data):
            return [data.kind, self.refer(data, data.tensor, name)[0], data.order]
        array = _view_npy(data)
        if array is None:
            return ["raw", *self.refer(data, np.frombuffer(data, np.uint8), name)]
        return ["npy", *self.refer(data, array, name)]

    def refer(self, source: Any, tensor: Numbers, name: str) -> Json:
        """Add `tensor` unless `source` was already added. Returns the tensor's name and memory order."""
        if self._is_reply or id(source) not in self._references:
            name = name or "0"
            while name in self._names:
                name += "'"
            self._names.add(name)
            self._tensors[name] = source, tensor
            # Record the memory order so that it can be restored. It affects the rounding of sums, and thus
            # whether a resumed run gives identical results.
            self._references[id(source)] = (
                source,
                [name, "F" if isinstance(tensor, np.ndarray) and np.isfortran(tensor) else "C"],
            )
        return self._references[id(source)][1]


class Unpacker:
    """The inverse of `Packer`. Malformed input raises an `Exception`. Tensors are read only when they are unpacked.

    If `is_lazy`, an `Array` in a borrowed file is not even read then, but whenever the app uses it.

    `reply_bytes` marks the input as an untrusted reply, whose JSON has that size. It may refer to each tensor only
    once, so that it cannot unpack to many times its size. Its names must be fit for a log.
    """

    def __init__(self, *files: File, is_lazy: bool = False, reply_bytes: int | None = None) -> None:
        self._is_lazy = is_lazy
        self._is_reply = reply_bytes is not None
        limit = MAX_HEADER_BYTES
        if reply_bytes is not None:
            limit = min(reply_bytes * _INDEX_BYTES_PER_JSON_BYTE, _MAX_REPLY_INDEX_BYTES)
        self._tensors = {name: tensor for file in files for name, tensor in index(file, limit)[0].items()}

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
            dtype, shape, stype, reference = content
            data = self._find(*reference)
            is_lazy = self._is_lazy and isinstance(data.tensor.file, Borrowed)
            array = Array(dtype=dtype, shape=tuple(shape), stype=stype, data=b"" if is_lazy else data.read())
            return _BorrowedArray.of(array, _stored=data) if is_lazy else array
        # Add the items one by one, because the constructor of `ArrayRecord` would read each array's data.
        record = _RECORDS[kind]()
        for key, item in content.items():
            if self._is_reply and (len(key) > _MAX_NAME_CHARS or _CONTROL_CHARACTER.search(key)):
                raise ValueError(f"the key {key[:50]!r} is too long or has a control character")
            record[key] = self.unpack(item)
        return record

    def unpack_bytes(self, reference: Json) -> bytes:
        """The inverse of `Packer.pack_bytes()`."""
        return self._find(*reference).read()

    def tensor(self, reference: Json) -> NDArray[Any]:
        """The inverse of `Packer.refer()`. Returns a new array."""
        return self._find("npy", *reference).numpy()

    def _find(self, kind: str, name: str, order: str) -> _Data:
        if kind not in ("raw", "npy") or order not in ("C", "F"):
            raise ValueError("a reference to a tensor is malformed")
        return _Data(self._tensors.pop(name) if self._is_reply else self._tensors[name], kind, order)


def why_too_large(header: str) -> str | None:
    """Return why the daemon cannot carry a message with `header`, or None if it can."""
    # The daemon quotes the header once more.
    if len(json.dumps(header)) <= _MAX_MESSAGE_JSON_BYTES:
        return None
    return f"its metrics and configs exceed {_MAX_MESSAGE_JSON_BYTES // 10**6} MB as JSON; send them as arrays"


def join(prefix: str, key: object) -> str:
    """Return the name of the element `key` of the value named `prefix`."""
    return f"{prefix}/{key}" if prefix else str(key)


def about_of(file: File) -> Json:
    """Return the `about` metadata of a file from `Packer.take_file()`.

    Raises `ValueError` or `KeyError` for other files.
    """
    return json.loads(index(file)[1][_METADATA_KEY])


def numbers_of(value: Array | bytes) -> Numbers | None:
    """Return what the data really holds, without a copy, or None unless it is a NumPy array of real numbers."""
    if isinstance(value, bytes):
        return _view_npy(value)
    if value.stype != "numpy.ndarray":
        return None
    if isinstance(value, _BorrowedArray) and "data" not in vars(value):
        return value._stored.tensor if value._stored.kind == "npy" else None
    return _view_npy(value.data)


def _view_npy(data: bytes) -> NDArray[Any] | None:
    header_bytes = _NPY_PREFIX_BYTES + int.from_bytes(data[_NPY_PREFIX_BYTES - 2 : _NPY_PREFIX_BYTES], "little")
    if header_bytes > _MAX_NPY_HEADER_BYTES or (header := _parse_npy(bytes(data[:header_bytes]))) is None:
        return None

    (dtype, shape), is_fortran = header
    try:
        return np.frombuffer(data, dtype, offset=header_bytes).reshape(shape, order="F" if is_fortran else "C")
    except (TypeError, ValueError):
        return None


# The same few headers occur in every message.
@functools.lru_cache(maxsize=1024)
def _parse_npy(header: bytes) -> tuple[Layout, bool] | None:
    """Return the layout of an .npy file, and whether it is in Fortran order."""
    # NumPy's own parser uses `ast`. In some releases of Python 3.11 that fails if two threads use it while garbage,
    # such as a borrowed file, is finalized (CPython issue 106905). Flower's legacy API packs messages on many threads.
    if (fields := _NPY_HEADER.fullmatch(header)) is None:
        return None
    try:
        dtype = np.dtype(fields["dtype"].decode())
    except TypeError:
        return None

    shape = tuple(map(int, fields["shape"].replace(b",", b" ").split()))
    return (Layout(dtype, shape), fields["fortran"] == b"True") if dtype.name in DTYPES and dtype.isnative else None
