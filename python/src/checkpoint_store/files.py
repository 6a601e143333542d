"""Converts between files or folders on disk and streams of bytes, in constant memory.

A folder is streamed as a tar archive.
"""

from __future__ import annotations

import ctypes
import errno
import hashlib
import logging
import math
import os
import shutil
import stat
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache, partial
from pathlib import Path, PurePosixPath

from . import archive
from .errors import Refused

FILE_TYPE = "application/octet-stream"
FOLDER_TYPE = "application/x-tar"
PIECE_BYTES = 256 * 1024
END_OF_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)
EXCLUDE_VARIABLE = "CHECKPOINT_STORE_EXCLUDE"
ALWAYS_EXCLUDED = ("/lost+found", "/.checkpoint-*")
TEMPORARY_ON_DISK = Path("/var/tmp")
# For more files than this, one sync of the whole file system is faster. With FUSE or a network file system, that may
# return before the data is on a disk.
MAX_SYNCS = 32
LOCAL_FILE_SYSTEMS = (b"ext4", b"xfs", b"btrfs", b"f2fs", b"zfs", b"overlay", b"tmpfs")
# The files that may grow while they are stored. They are recognised by name, because a half-written checkpoint also
# only grows.
LOGS = [
    "*.log",
    "*.log.[0-9]*",
    "*log*.txt",
    "*.out",
    "*.err",
    "*.csv",
    "*.tsv",
    "*.jsonl",
    "*.tfevents.*",
    "*.wandb",
    "log",
    "stdout",
    "stderr",
]
# Where files are moved that are in the way of restored ones. `push_to_hub` ignores such a name.
ASIDE_FOLDER = "_set-aside"
_EXCLUDE_IT = f"leave it out with exclude= or {EXCLUDE_VARIABLE}"

_log = logging.getLogger("checkpoint_store")


@dataclass(frozen=True)
class Body:
    """A request body. `pieces` yields `length` bytes in total, each time it is iterated."""

    content_type: str
    length: int
    pieces: Iterable[bytes]


@dataclass(frozen=True)
class _Repeatable:
    """An iterable that calls `start` for each iteration."""

    start: Callable[[], Iterator[bytes]]

    def __iter__(self) -> Iterator[bytes]:
        return self.start()


@dataclass(frozen=True)
class _Entry:
    """A file, folder or link as it was when its folder was scanned."""

    path: Path
    status: os.stat_result
    header: bytes = b""
    may_grow: bool = False

    @property
    def size(self) -> int:
        return self.status.st_size if stat.S_ISREG(self.status.st_mode) else 0

    @property
    def padding(self) -> bytes:
        return bytes(-self.size % tarfile.BLOCKSIZE)


def read(path: Path, exclude: Sequence[str] = ()) -> Body:
    """Return a request body that streams the file at `path`, or a tar archive if `path` is a folder.

    A folder is scanned only once, so that a retry sends the same checkpoint even if a log grows. If any other file
    changes meanwhile, the stream raises `OSError` before its end, so the daemon discards the upload.
    """
    status = path.stat()
    if stat.S_ISREG(status.st_mode):
        return Body(FILE_TYPE, status.st_size, _Repeatable(partial(_read_file, _Entry(path, status))))
    given = [exclude] if isinstance(exclude, str) else exclude
    patterns = [*ALWAYS_EXCLUDED, *given, *filter(None, os.environ.get(EXCLUDE_VARIABLE, "").splitlines())]
    entries = list(_walk(path, path, [_parse_pattern(pattern) for pattern in patterns]))
    length = sum(len(entry.header) + entry.size + len(entry.padding) for entry in entries)
    return Body(FOLDER_TYPE, length + len(END_OF_ARCHIVE), _Repeatable(partial(_read_folder, entries)))


def write(path: Path, pieces: Iterable[bytes], folder: bool) -> int:
    """Write the stream `pieces` to `path`, and return the total size of the files.

    If `folder` is true, the stream is a tar archive and is unpacked. The data is written under a temporary name and
    then renamed, so `path` is never incomplete.

    Raises `tarfile.TarError` for an archive that is malformed, or has paths or links that leave the folder.
    """
    _require_replaceable(path, folder)
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".download-") as temporary:
        staged = Path(temporary) / "checkpoint"
        size = _unpack(staged, pieces) if folder else _write_file(staged, pieces)
        staged.replace(path)
    return size


def set_aside(folder: Path, paths: list[Path]) -> None:
    """Move `paths` to a new place below their `folder`. Nothing deletes them: they may be another job's."""
    if not paths:
        return
    (folder / ASIDE_FOLDER).mkdir(exist_ok=True)
    aside = Path(tempfile.mkdtemp(dir=folder / ASIDE_FOLDER, prefix=time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime())))

    names = sorted(path.relative_to(folder) for path in paths)
    for name in names:
        (aside / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).rename(aside / name)
    _log.warning("moved %s to %s, because the store does not have them", ", ".join(map(str, names)), aside)


def link(folder: Path, names: list[str], path: Path) -> bool:
    """Make `path` a new folder with symbolic links to the files `names` of `folder`. Returns whether that worked."""
    return _gather(folder, names, path, os.symlink)


def move(folder: Path, names: list[str], path: Path) -> bool:
    """Move the files `names` of `folder` to the new folder `path`. Returns false if that would need a copy."""
    if is_linked := _gather(folder, names, path, os.link):
        for name in names:
            (folder / name).unlink()
    return is_linked


def _gather(folder: Path, names: list[str], path: Path, add: Callable[[Path, Path], None]) -> bool:
    try:
        for name in names:
            (path / name).parent.mkdir(0o700, parents=True, exist_ok=True)
            add(folder / name, path / name)
    except OSError:
        shutil.rmtree(path, ignore_errors=True)
        return False
    return True


def _parse_pattern(text: str) -> list[str]:
    """Split a pattern as in `.gitignore` into components that match a path from the top of the folder."""
    pattern = text.rstrip("/")
    if not pattern or pattern.startswith("!"):
        raise Refused(
            f"cannot exclude {text!r}: use a pattern such as '*.log' or 'logs/debug'; negation is not supported"
        )
    return pattern.removeprefix("./").removeprefix("/").split("/") if "/" in pattern else ["**", pattern]


def _matches(pattern: Sequence[str], parts: Sequence[str]) -> bool:
    if not pattern or not parts:
        return not pattern and not parts
    if pattern[0] == "**":
        return len(pattern) == 1 or _matches(pattern[1:], parts) or _matches(pattern, parts[1:])
    return fnmatchcase(parts[0], pattern[0]) and _matches(pattern[1:], parts[1:])


def _stays_inside(link: PurePosixPath, target: str) -> bool:
    """Return whether a symbolic link resolves inside the folder.

    After a name, `..` could climb from wherever another link leads.
    """
    parts = PurePosixPath(target).parts
    climbs = parts.count("..")
    return not target.startswith("/") and climbs < len(link.parts) and ".." not in parts[climbs:]


def _link_target(root: Path, link: PurePosixPath) -> str:
    """Return the target of a symbolic link.

    An absolute one inside `root` becomes relative, so that it works on any host.
    """
    target = os.readlink(root / link)
    if target.startswith("/"):
        for top in (*reversed(Path(target).parents), Path(target)):
            if os.path.realpath(top) == os.path.realpath(root):
                target = str(PurePosixPath(*[".."] * (len(link.parts) - 1), Path(target).relative_to(top)))
                break
    if not _stays_inside(link, target):
        raise OSError(
            errno.EINVAL, f"the link may lead out of the folder; change it, or {_EXCLUDE_IT}", str(root / link)
        )
    return target


def _walk(root: Path, folder: Path, exclude: list[list[str]]) -> Iterator[_Entry]:
    """Yield the entries below `folder` in a fixed order, so that equal folders get equal digests."""
    for path in sorted(folder.iterdir()):
        name = PurePosixPath(path.relative_to(root))
        if any(_matches(pattern, name.parts) for pattern in exclude):
            continue
        status = path.lstat()
        header = tarfile.TarInfo(str(name))
        if stat.S_ISDIR(status.st_mode):
            header.type = tarfile.DIRTYPE
            header.mode = 0o755
        elif stat.S_ISLNK(status.st_mode):
            header.type = tarfile.SYMTYPE
            header.linkname = _link_target(root, name)
        elif stat.S_ISREG(status.st_mode):
            header.size = status.st_size
            header.mode = stat.S_IMODE(status.st_mode)
        else:
            continue
        # As text, because a float cannot hold nanoseconds.
        header.pax_headers = {"mtime": "{}.{:09}".format(*divmod(status.st_mtime_ns, 10**9))}
        is_log = any(fnmatchcase(name.name, log) for log in LOGS)
        yield _Entry(path, status, header.tobuf(tarfile.PAX_FORMAT, "utf-8"), is_log)
        if header.isdir():
            yield from _walk(root, path, exclude)


def _changed(path: Path) -> OSError:
    return OSError(
        errno.EBUSY,
        f"the file changed while it was being stored; if it is not part of the checkpoint, {_EXCLUDE_IT}",
        str(path),
    )


def _require_unchanged(entry: _Entry) -> None:
    now = entry.path.stat()
    before = entry.status
    if (now.st_ino, now.st_size, now.st_mtime_ns) != (before.st_ino, before.st_size, before.st_mtime_ns):
        raise _changed(entry.path)


def _read_file(entry: _Entry) -> Iterator[bytes]:
    """Yield as many bytes as the file had at the scan.

    Raises unless it is unchanged, or is a log that still begins with them.
    """
    with entry.path.open("rb", buffering=0) as file:

        def pieces() -> Iterator[bytes]:
            file.seek(0)
            while left := entry.size - file.tell():
                if not (piece := file.read(min(PIECE_BYTES, left))):
                    raise _changed(entry.path)
                yield piece

        sent = hashlib.sha256()
        again = hashlib.sha256()
        for piece in pieces():
            if entry.may_grow:
                sent.update(piece)
            else:
                # Check before yielding: the daemon commits a single file as soon as it has received the last piece.
                _require_unchanged(entry)
            yield piece
        if entry.may_grow:
            for piece in pieces():
                again.update(piece)
            if sent.digest() != again.digest():
                raise _changed(entry.path)


def _read_folder(entries: list[_Entry]) -> Iterator[bytes]:
    for entry in entries:
        yield entry.header
        if entry.size:
            yield from _read_file(entry)
            yield entry.padding
    # The writer of a file may only have paused while that file was read.
    for entry in entries:
        if stat.S_ISREG(entry.status.st_mode) and not entry.may_grow:
            _require_unchanged(entry)
    yield END_OF_ARCHIVE


def _require_replaceable(path: Path, folder: bool) -> None:
    """Raise if a download could not be renamed to `path`. Checking first avoids a transfer that would be wasted."""
    if not folder and path.is_dir():
        raise IsADirectoryError(errno.EISDIR, "the checkpoint is a file, and cannot replace a folder", str(path))
    if not folder and path.exists() and not path.is_file():
        raise FileExistsError(errno.EEXIST, "the checkpoint would replace a device, pipe or socket", str(path))
    if folder and os.path.lexists(path) and (path.is_symlink() or not path.is_dir() or any(path.iterdir())):
        raise FileExistsError(
            errno.EEXIST, "the checkpoint is a folder, and needs a new path or an empty folder", str(path)
        )


def _write_file(
    path: str | Path, pieces: Iterable[bytes | memoryview], mode: int = 0o600, modified_ns: int = 0, sync: bool = True
) -> int:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        size = 0
        for piece in pieces:
            size += len(piece)
            while piece:
                piece = piece[os.write(descriptor, piece) :]

        if modified_ns:
            os.utime(descriptor, ns=(modified_ns, modified_ns))
        if sync:
            os.fsync(descriptor)
        return size
    finally:
        os.close(descriptor)


def _unpack(folder: Path, pieces: Iterable[bytes]) -> int:
    """Unpack the tar stream `pieces` into the new `folder`, sync its files, and return their total size."""
    folder.mkdir(mode=0o700)
    max_syncs = MAX_SYNCS if _file_system_type(folder) in LOCAL_FILE_SYSTEMS else math.inf
    # `syncfs` reports the write errors that occur after this was opened.
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        size = 0
        files: set[str] = set()
        folders = {""}
        others: dict[str, archive.Member] = {}
        for entry in archive.members(pieces):
            name = _checked_name(entry, files)
            if (parent := name if entry.kind == tarfile.DIRTYPE else name.rpartition("/")[0]) not in folders:
                (folder / parent).mkdir(0o700, parents=True, exist_ok=True)
                folders.add(parent)

            if entry.kind == tarfile.REGTYPE:
                files.add(name)
                mode = 0o700 if entry.mode & stat.S_IXUSR else 0o600
                size += _write_file(f"{folder}/{name}", entry.content, mode, entry.modified_ns, len(files) <= max_syncs)
            elif name:
                others[name] = entry
        _add_links_and_times(folder, others)

        if len(files) > max_syncs and ctypes.CDLL(None, use_errno=True).syncfs(descriptor) != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(folder))
        return size
    finally:
        os.close(descriptor)


def _normalized(name: str) -> list[str]:
    return [part for part in name.split("/") if part not in ("", ".")]


def _checked_name(entry: archive.Member, files: set[str]) -> str:
    """Return the path of `entry` from the top of the folder, which has the regular `files` so far."""
    parts = _normalized(entry.name)
    if entry.kind == tarfile.SYMTYPE:
        is_safe = _stays_inside(PurePosixPath(*parts), entry.link_target)
    elif entry.kind == tarfile.LNKTYPE:
        is_safe = not entry.link_target.startswith("/") and "/".join(_normalized(entry.link_target)) in files
    else:
        is_safe = entry.kind in (tarfile.REGTYPE, tarfile.DIRTYPE)

    is_inside = not entry.name.startswith("/") and ".." not in parts and (parts or entry.kind == tarfile.DIRTYPE)
    if not is_safe or not is_inside:
        raise tarfile.TarError(f"{entry.name!r} is not a file, folder or link inside the folder")
    return "/".join(parts)


def _add_links_and_times(folder: Path, entries: dict[str, archive.Member]) -> None:
    # Links come last, when all folders exist, so that nothing can be written through one.
    for name, entry in entries.items():
        if entry.kind == tarfile.SYMTYPE:
            os.symlink(entry.link_target, folder / name)
        elif entry.kind == tarfile.LNKTYPE:
            os.link(folder / entry.link_target, folder / name)

    # Creating an entry changes the time of its folder, so these times are set at the end.
    for name, entry in entries.items():
        if entry.modified_ns:
            os.utime(folder / name, ns=(entry.modified_ns, entry.modified_ns), follow_symlinks=False)


def _file_system_type(folder: Path) -> bytes | None:
    device = folder.stat().st_dev
    number = b"%d:%d" % (os.major(device), os.minor(device))
    with suppress(FileNotFoundError):
        for mount in map(bytes.split, Path("/proc/self/mountinfo").read_bytes().splitlines()):
            if mount[2] == number:
                return mount[mount.index(b"-") + 1]
    return None


@cache
def is_in_memory(folder: Path) -> bool:
    """Return whether `folder` is on a file system that keeps its files in RAM."""
    return _file_system_type(folder) in (b"tmpfs", b"ramfs")


def staging_folder() -> Path:
    """Return the folder for temporary copies of a checkpoint: `TMPDIR` if it is set, and otherwise one on a disk.

    Debian 13 and Raspberry Pi OS keep /tmp in RAM, where a copy would take memory from the training program.
    """
    default = Path(tempfile.gettempdir())
    if "TMPDIR" not in os.environ and is_in_memory(default) and os.access(TEMPORARY_ON_DISK, os.W_OK):
        return TEMPORARY_ON_DISK
    return default
