"""Writes and reads the safetensors format one tensor at a time.

The `safetensors` library cannot: it holds two more copies of all tensors when it saves, and one more when it loads.
The format is specified at https://github.com/huggingface/safetensors#format.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .streams import Borrowed, File, Part, Stream, read, read_into, read_parts

# The format's name for each dtype that it stores unchanged. A file has its tensors in this order, which aligns them.
DTYPES = {
    "uint64": "U64",
    "int64": "I64",
    "float64": "F64",
    "float32": "F32",
    "uint32": "U32",
    "int32": "I32",
    "float16": "F16",
    "uint16": "U16",
    "int16": "I16",
    "int8": "I8",
    "uint8": "U8",
    "bool": "BOOL",
}
METADATA = "__metadata__"
# The format's own limit.
MAX_HEADER_BYTES = 100_000_000

_NUMPY_DTYPES = {code: np.dtype(name).newbyteorder("<") for name, code in DTYPES.items()}
_LENGTH_BYTES = 8


@dataclass(frozen=True, eq=False)
class Tensor:
    """The place of a tensor in a file."""

    file: bytes | Borrowed
    offset: int
    nbytes: int
    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    def numpy(self) -> NDArray[Any]:
        """Read the tensor into a new array."""
        array = np.empty(self.shape, self.dtype.name)
        read_into(self.file, self.offset, _memory_of(array))
        return array if self.dtype.isnative else array.byteswap(inplace=True)


def save(tensors: Mapping[str, NDArray[Any] | Tensor], metadata: dict[str, str] | None) -> Stream:
    """Return a file that refers to `tensors`, which must not change until it has been read."""
    ranks = list(DTYPES)
    ordered = sorted(tensors.items(), key=lambda item: (ranks.index(item[1].dtype.name), item[0]))
    entries: dict[str, Any] = {} if metadata is None else {METADATA: metadata}
    end = 0
    for name, tensor in ordered:
        entries[name] = {
            "dtype": DTYPES[tensor.dtype.name],
            "shape": tensor.shape,
            "data_offsets": [end, end + tensor.nbytes],
        }
        end += tensor.nbytes
    header = json.dumps(entries, separators=(",", ":")).encode()
    header += b" " * (-len(header) % _LENGTH_BYTES)

    def parts() -> Iterator[Part]:
        yield len(header).to_bytes(_LENGTH_BYTES, "little") + header
        for _, tensor in ordered:
            if isinstance(tensor, Tensor):
                yield from read_parts(tensor.file, tensor.offset, tensor.nbytes)
            else:
                yield _memory_of(np.asarray(tensor, tensor.dtype.newbyteorder("<"), order="C"))

    return Stream(_LENGTH_BYTES + len(header) + end, parts)


def index(file: File, max_header_bytes: int = MAX_HEADER_BYTES) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors and the metadata of `file`, reading only its header.

    Raises `ValueError` unless the tensors fill the rest of the file exactly, without gaps or overlaps.
    """
    file = bytes(file) if isinstance(file, Stream) else file
    length = int.from_bytes(read(file, 0, min(len(file), _LENGTH_BYTES)), "little")
    if length > min(max_header_bytes, len(file) - _LENGTH_BYTES):
        raise ValueError("the header of a safetensors file is too long")
    tensors = {}
    start = _LENGTH_BYTES + length
    end = 0
    try:
        entries = json.loads(read(file, _LENGTH_BYTES, length))
        metadata = entries.pop(METADATA, {})
        for name, entry in sorted(entries.items(), key=lambda item: item[1]["data_offsets"]):
            # Let NumPy check the shape, on an array that takes no memory.
            like = np.broadcast_to(np.zeros((), _NUMPY_DTYPES[entry["dtype"]]), entry["shape"])
            if entry["data_offsets"] != [end, end + like.nbytes]:
                raise ValueError("a tensor of a safetensors file has the wrong offsets")
            tensors[name] = Tensor(file, start + end, like.nbytes, like.dtype, like.shape)
            end += like.nbytes
    except (AttributeError, LookupError, TypeError, RecursionError) as error:
        raise ValueError("the header of a safetensors file is malformed") from error
    if start + end != len(file):
        raise ValueError("a safetensors file has the wrong size")
    return tensors, metadata


def _memory_of(array: NDArray[Any]) -> memoryview:
    return array.reshape(-1).view(np.uint8).data
