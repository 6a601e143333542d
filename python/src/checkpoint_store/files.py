"""Converts between files or folders on disk and streams of bytes, in constant memory. A folder is streamed as a tar archive."""

from __future__ import annotations

import errno
import io
import os
import stat
import tarfile
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

FILE_TYPE = "application/octet-stream"
FOLDER_TYPE = "application/x-tar"
PIECE_BYTES = 256 * 1024
END_OF_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)


@dataclass(frozen=True)
class Body:
    """A request body. `pieces` yields `length` bytes in total, and can be consumed once."""

    content_type: str
    length: int
    pieces: Iterable[bytes]


def read(path: Path) -> Body:
    """Return a request body that streams the file at `path`, or a tar archive if `path` is a folder.

    If a file changes meanwhile, the stream raises `OSError` before its end, so the daemon discards the upload.
    """
    status = path.stat()
    if not stat.S_ISDIR(status.st_mode):
        _require_regular(path, status)
        return Body(FILE_TYPE, status.st_size, _read_file(path, status))
    files = list(_walk(path))
    length = sum(len(_header(path, file, found)) + found.st_size + len(_padding(found)) for file, found in files)
    return Body(FOLDER_TYPE, length + len(END_OF_ARCHIVE), _read_folder(path, files))


def write(path: Path, pieces: Iterable[bytes], folder: bool) -> int:
    """Write the stream `pieces` to `path`, and return the total size of the files.

    If `folder` is true, the stream is a tar archive and is unpacked. The data is written under a temporary name and
    then renamed, so `path` is never incomplete.

    Raises `tarfile.TarError` for an archive that is malformed, has links, or has paths that leave the folder.
    """
    _require_replaceable(path, folder)
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".download-") as temporary:
        staged = Path(temporary) / "checkpoint"
        size = _unpack(staged, pieces) if folder else _write_file(staged, pieces)
        staged.replace(path)
    return size


def _require_regular(path: Path, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise OSError(errno.EINVAL, "a checkpoint holds only regular files, not links or special files", str(path))


def _require_unchanged(path: Path, before: os.stat_result) -> None:
    now = path.stat()
    if (now.st_ino, now.st_size, now.st_mtime_ns) != (before.st_ino, before.st_size, before.st_mtime_ns):
        raise OSError(errno.EBUSY, "the file changed while it was being stored", str(path))


def _walk(folder: Path) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield the files below `folder` in a fixed order, so that a repeated put sends the same bytes."""
    for path in sorted(folder.iterdir()):
        status = path.lstat()
        if stat.S_ISDIR(status.st_mode):
            yield from _walk(path)
        else:
            _require_regular(path, status)
            yield path, status


def _read_file(path: Path, status: os.stat_result) -> Iterator[bytes]:
    with path.open("rb") as file:
        for start in range(0, status.st_size, PIECE_BYTES):
            piece = file.read(min(PIECE_BYTES, status.st_size - start))
            # Check that the file is unchanged before yielding the piece: the daemon commits the checkpoint as
            # soon as it has received the last piece.
            _require_unchanged(path, status)
            yield piece


def _header(folder: Path, path: Path, status: os.stat_result) -> bytes:
    entry = tarfile.TarInfo(path.relative_to(folder).as_posix())
    entry.size = status.st_size
    return entry.tobuf(tarfile.GNU_FORMAT, "utf-8")


def _padding(status: os.stat_result) -> bytes:
    return bytes(-status.st_size % tarfile.BLOCKSIZE)


def _read_folder(folder: Path, files: list[tuple[Path, os.stat_result]]) -> Iterator[bytes]:
    for path, status in files:
        yield _header(folder, path, status)
        yield from _read_file(path, status)
        yield _padding(status)
    for path, status in files:
        _require_unchanged(path, status)
    yield END_OF_ARCHIVE


def _require_replaceable(path: Path, folder: bool) -> None:
    """Raise if a download could not be renamed to `path`. Checking first avoids a transfer that would be wasted."""
    if not folder and path.is_dir():
        raise IsADirectoryError(errno.EISDIR, "the checkpoint is a file, and cannot replace a folder", str(path))
    if folder and os.path.lexists(path) and (path.is_symlink() or not path.is_dir() or any(path.iterdir())):
        raise FileExistsError(errno.EEXIST, "the checkpoint is a folder, and needs a new path or an empty folder", str(path))


def _write_file(path: Path, pieces: Iterable[bytes]) -> int:
    with path.open("xb") as file:
        file.writelines(pieces)
        file.flush()
        os.fsync(file.fileno())
        return file.tell()


def _unpack(folder: Path, pieces: Iterable[bytes]) -> int:
    """Unpack the tar stream `pieces` into the new `folder`, and return the total size of the files.

    Does not use `extractall`, which cannot reject unsafe paths before Python 3.11.4.
    """
    folder.mkdir()
    size, stream = 0, _Reader(pieces)
    with tarfile.open(fileobj=stream, mode="r|", bufsize=PIECE_BYTES, encoding="utf-8") as archive:
        for entry in archive:
            if entry.isdir():
                continue
            name = PurePosixPath(entry.name)
            content = archive.extractfile(entry) if entry.isreg() else None
            if content is None or name.is_absolute() or not name.parts or ".." in name.parts:
                raise tarfile.TarError(f"{entry.name!r} is not a regular file inside the folder")
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            size += _write_file(folder / name, iter(partial(content.read, PIECE_BYTES), b""))
    return size


class _Reader(io.RawIOBase):
    """Exposes an iterable of byte strings as a readable file."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = (piece for piece in pieces if piece)
        self._rest = b""

    def readinto(self, buffer: Any) -> int:
        piece = self._rest or next(self._pieces, b"")
        count = min(len(buffer), len(piece))
        buffer[:count], self._rest = piece[:count], piece[count:]
        return count
