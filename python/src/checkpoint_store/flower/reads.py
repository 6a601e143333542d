"""Notices when an app reads the values of a client's model. To measure, copy or print them is not a read."""

from __future__ import annotations

import copy
import functools
import sys
from collections.abc import Callable
from typing import Any, cast

from flwr.app import Array, ArrayRecord
from flwr.common import Parameters
from numpy.typing import NDArray

from .loops import only_measures
from .packing import LazyArray

OnRead = Callable[[], None]


class _WatchedArray(LazyArray):
    _array: Array
    _on_read: OnRead

    def __getattr__(self, name: str) -> bytes:
        if name != "data":
            raise AttributeError(f"'Array' object has no attribute {name!r}")
        _report_access(name, self._on_read)
        return self._array.data

    def numpy(self) -> NDArray[Any]:
        if "data" in vars(self):
            return super().numpy()
        self._on_read()
        return self._array.numpy()

    def __repr__(self) -> str:
        return super().__repr__() if "data" in vars(self) else repr(self._array)


class WatchedParameters(Parameters):
    """Has the tensors of `parameters`, and calls `on_read` if the app reads them."""

    def __init__(self, parameters: Parameters, on_read: OnRead) -> None:
        self.tensor_type = parameters.tensor_type
        self._tensors = list(parameters.tensors)
        self._on_read = on_read

    def __getattr__(self, name: str) -> list[bytes]:
        if name != "tensors":
            raise AttributeError(f"'Parameters' object has no attribute {name!r}")
        _report_access(name, self._on_read)
        return self._tensors


def watch(record: ArrayRecord, on_read: OnRead) -> ArrayRecord:
    """Return a record with the arrays of `record`, which calls `on_read` if the app reads one of them."""
    _watch_copies()
    return ArrayRecord(
        {name: _WatchedArray.of(array, _array=array, _on_read=on_read) for name, array in record.items()}
    )


def _report_access(attribute: str, on_read: OnRead) -> None:
    # Python cannot tell an object whether its bytes are read or counted.
    reader = sys._getframe(2)
    if not only_measures(reader.f_code.co_filename, reader.f_lineno, attribute):
        on_read()


@functools.cache
def _watch_copies() -> None:
    """The constructor of `ArrayRecord` would read each array, to make a plain one of it."""
    plain = ArrayRecord.from_array_dict

    def from_array_dict(array_dict: dict[str, Array], *, keep_input: bool = True) -> ArrayRecord:
        record = ArrayRecord()
        for name, array in array_dict.items():
            record.update({name: copy.copy(array)} if isinstance(array, _WatchedArray) else plain({name: array}))
        if not keep_input:
            array_dict.clear()
        return record

    cast(Any, ArrayRecord).from_array_dict = staticmethod(from_array_dict)
