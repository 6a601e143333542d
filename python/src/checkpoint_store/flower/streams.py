"""The files of messages and checkpoints, and how the large ones are kept out of memory.

A large file is *borrowed*: it stays in the daemon's store, from which each part is read when it is needed.
"""

from __future__ import annotations

import ctypes
import gc
import io
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TypeAlias

PART_BYTES = 1 << 20
# A collection takes tens of milliseconds, which is little beside the transfer of this many bytes.
_COLLECT_AFTER_BYTES = 16 << 20

Part: TypeAlias = bytes | memoryview


class Stream:
    """A file whose bytes are produced in parts, each time that they are needed. `bytes(stream)` joins them."""

    def __init__(self, size: int, parts: Callable[[], Iterable[Part]]) -> None:
        self._size = size
        self.parts = parts

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        joined = io.BytesIO()
        joined.writelines(self.parts())
        return joined.getvalue()


class Borrowed:
    """A file that is kept elsewhere. `read_into` fills a buffer with its bytes from an offset."""

    def __init__(self, size: int, read_into: Callable[[int, memoryview], object]) -> None:
        self._size = size
        self.read_into = read_into

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return read(self, 0, self._size)

    def parts(self) -> Iterator[Part]:
        """Yield the file's bytes."""
        return read_parts(self, 0, self._size)


File: TypeAlias = bytes | Stream | Borrowed
Files: TypeAlias = dict[str, File]


def parts_of(file: File) -> Iterable[Part]:
    """Return the bytes of `file` without holding a copy of all of them."""
    return [file] if isinstance(file, bytes) else file.parts()


def read_into(file: bytes | Borrowed, offset: int, target: memoryview) -> None:
    """Fill `target` with the bytes of `file` from `offset`."""
    if isinstance(file, bytes):
        target[:] = memoryview(file)[offset : offset + len(target)]
    elif len(target):
        file.read_into(offset, target)


def read(file: bytes | Borrowed, offset: int, size: int, prefix: bytes = b"") -> bytes:
    """Return `prefix` followed by `size` bytes of `file`, which must have them."""
    # `BytesIO` is the only way to fill a `bytes` object in place. It copies nothing while it has the only reference.
    result = io.BytesIO(bytes(len(prefix) + size))
    result.write(prefix)
    with result.getbuffer() as whole, whole[len(prefix) :] as rest:
        read_into(file, offset, rest)
    return result.getvalue()


def read_parts(file: bytes | Borrowed, offset: int, size: int) -> Iterator[Part]:
    """Yield `size` bytes of `file`, which must have them."""
    for done in range(0, size, PART_BYTES):
        yield read(file, offset + done, min(PART_BYTES, size - done))


class Collector:
    """Returns unused memory to the system, each time that the process has handled a large amount of data.

    Flower's records form reference cycles, which Python collects by their number, not their size. And glibc keeps most
    freed blocks below 32 MiB, which is the size of most layers.
    """

    def __init__(self) -> None:
        self._handled_bytes = 0

    def count(self, *files: File) -> None:
        """Count `files` as handled."""
        self._handled_bytes += sum(map(len, files))

    def collect(self) -> None:
        """Free unused memory and borrowed files, if that is due."""
        if self._handled_bytes >= _COLLECT_AFTER_BYTES:
            self._handled_bytes = 0
            gc.collect()
            # Only glibc has this function.
            with suppress(AttributeError):
                ctypes.CDLL(None).malloc_trim(0)
