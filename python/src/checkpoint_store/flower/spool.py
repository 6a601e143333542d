"""The files of messages and checkpoints, and how the large ones are kept out of memory.

A large file is *spooled*: written to a temporary file that has no name. Other users cannot open it, and the kernel
frees it when the last reference is dropped or the process dies.

Spooled files are read, not mapped, because mapped pages count as the process's memory for as long as they are mapped.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import io
import logging
import os
import resource
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from ..files import TEMPORARY_ON_DISK, is_in_memory

# Smaller files stay in memory, so that a small model causes no writes to an SD card.
MIN_SPOOLED_BYTES = 16 << 20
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


class Spooled:
    """A file on disk. It owns `descriptor`."""

    def __init__(self, size: int, descriptor: int) -> None:
        self._size = size
        self.descriptor = descriptor
        weakref.finalize(self, os.close, descriptor)

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return read(self, 0, self._size)

    def parts(self) -> Iterator[Part]:
        """Yield the file's bytes."""
        return read_parts(self, 0, self._size)


File: TypeAlias = bytes | Stream | Spooled
Files: TypeAlias = dict[str, File]


def parts_of(file: File) -> Iterable[Part]:
    """Return the bytes of `file` without holding a copy of all of them."""
    return [file] if isinstance(file, bytes) else file.parts()


def read_into(file: bytes | Spooled, offset: int, target: memoryview) -> None:
    """Fill `target` with the bytes of `file` from `offset`."""
    if isinstance(file, bytes):
        target[:] = memoryview(file)[offset : offset + len(target)]
        return
    done = 0
    while done < len(target):
        if not (count := os.preadv(file.descriptor, [target[done:]], offset + done)):
            raise EOFError("a temporary file is shorter than it was written")
        done += count


def read(file: bytes | Spooled, offset: int, size: int, prefix: bytes = b"") -> bytes:
    """Return `prefix` followed by `size` bytes of `file`, which must have them."""
    # `BytesIO` is the only way to fill a `bytes` object in place. It copies nothing while it has the only reference.
    result = io.BytesIO(bytes(len(prefix) + size))
    result.write(prefix)
    with result.getbuffer() as whole, whole[len(prefix) :] as rest:
        read_into(file, offset, rest)
    return result.getvalue()


def read_parts(file: bytes | Spooled, offset: int, size: int) -> Iterator[Part]:
    """Yield `size` bytes of `file`, which must have them."""
    for done in range(0, size, PART_BYTES):
        yield read(file, offset + done, min(PART_BYTES, size - done))


def keep(file: File, folder: Path | None) -> bytes | Spooled:
    """Return an independent copy of `file`: on the disk of `folder` if it is large, and otherwise in memory.

    Reads a `Stream` exactly once. If the disk has no room, logs a warning and uses memory.
    """
    if isinstance(file, Spooled):
        return file
    if folder is None or len(file) < MIN_SPOOLED_BYTES:
        return bytes(file)
    try:
        spooled = _allocate(len(file), folder)
    except OSError as error:
        _warn(f"Large messages are kept in memory, because {folder} cannot hold them: {error.strerror}")
        return bytes(file)
    with open(spooled.descriptor, "wb", closefd=False) as writer:
        writer.writelines(parts_of(file))
    return spooled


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
        """Free unused memory and spooled files, if that is due."""
        if self._handled_bytes >= _COLLECT_AFTER_BYTES:
            self._handled_bytes = 0
            gc.collect()
            # Only glibc has this function.
            with suppress(AttributeError):
                ctypes.CDLL(None).malloc_trim(0)


@functools.cache
def _warn(text: str) -> None:
    logging.getLogger("flwr.checkpoint_store").warning("%s", text)


def _allocate(size: int, folder: Path) -> Spooled:
    disk = next((place for place in (folder, TEMPORARY_ON_DISK) if not is_in_memory(place)), None)
    if disk is None:
        raise OSError(0, "it is a tmpfs; choose a --store on a disk")
    with tempfile.TemporaryFile(dir=disk) as file:
        # Descriptors are numbered from the lowest free one. Leave half of them to the app.
        if file.fileno() > resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2:
            raise OSError(0, "too many files are open; raise `ulimit -n`")
        os.posix_fallocate(file.fileno(), 0, size)
        return Spooled(size, os.dup(file.fileno()))
