"""Protects a job's files from the app's own cleanup, when the runtime runs that a second time.

Many apps empty their output folder when they start. A resumed ServerApp does so again, in the working directory that it
shares with its host's ClientApp. Separate directories would break relative paths to data, and not help with absolute
ones. So the ClientApp's files are set aside just before they are deleted, and then put back. So are the files of the
strategy's calls that a replay skips.

A file belongs to the ClientApp if it was last written while that processed a message. Unlike Python's audit events,
this also covers compiled code, such as `torch.save()`, and child processes. A file that was copied or unpacked during
the run may have an older time. Its writer is unknown, so it is kept too.
"""

from __future__ import annotations

import bisect
import fcntl
import filecmp
import glob
import os
import shlex
import shutil
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Container, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from .effects import CACHES, FILE_CLOCK, runtime_files
from .fidelity import log, with_examples

_EVENTS = frozenset(["open", "os.remove", "os.rename", "os.rmdir", "shutil.rmtree", "os.system", "subprocess.Popen"])
_PENDING = "pending-"
_CLOCK_POLL_S = 0.0005


class _Cause(NamedTuple):
    """The parts of a warning."""

    who: str
    whose: str
    remedy: str


_RESUMED = _Cause(
    "The resumed ServerApp", "that a replay does not write again", "Keep them in a folder that it does not clean up"
)
_IMPORTED = _Cause("Importing the app again", "of its job", "Clean up in the ServerApp's main function instead")
_KILLED = _Cause("An interrupted start of the app", "of its job", _RESUMED.remedy)
_NOT_PUT_BACK = (
    "The resumed ServerApp has deleted files that this host's ClientApp has not written. They are not put back. "
    "If other ClientApps write there, give them separate folders"
)


def _boundary_ns() -> int:
    """Return a time that is after those of all files written so far, and not after that of any later one."""
    now_ns = time.time_ns()
    # The clock of files advances only every few milliseconds. The second condition fails if the time is set back.
    while time.clock_gettime_ns(FILE_CLOCK) < now_ns <= time.time_ns():
        time.sleep(_CLOCK_POLL_S)
    return now_ns


class JobFiles:
    """Knows which files on this machine a job has written. Its records, and the files set aside, are in `folder`.

    The record of a run has a line for each time at which the ClientApp became busy (1) or idle (0).
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._times_ns: list[int] = []
        self._is_busy: list[bool] = []
        self._read_version: tuple[Path, int] | None = None
        # The guard of this process's import, and the record of the run whose files it has protected.
        self._import: tuple[Guard, list[Path]] | None = None

    @contextmanager
    def client_at_work(self, run_id: int) -> Iterator[None]:
        """Attribute the files that are written during the block to the ClientApp."""
        self._recover()
        self._settle_import(run_id)
        self._append(run_id, is_busy=True)
        try:
            yield
        finally:
            self._append(run_id, is_busy=False)

    def client_started(self) -> None:
        """Record that the ClientApp is idle, because its previous process may have been killed at work."""
        for record in self._records():
            self._append(int(record.stem), is_busy=False)

    def guard_import(self) -> Guard:
        """Protect all that the job has written so far. The runtime imports an app many times, even after its end."""
        self._recover()
        records = self._records()
        for record in records:
            self._read(record)
        now_ns = time.time_ns()
        start_ns = min(self._times_ns, default=now_ns)

        def is_of_job(_: Path, status: os.stat_result) -> bool:
            return start_ns <= status.st_ctime_ns and status.st_mtime_ns < now_ns

        guard = Guard(self._folder, is_of_job, _IMPORTED, bool(self._times_ns))
        self._import = guard, records
        return guard

    def _settle_import(self, run_id: int) -> None:
        """Let the import's cleanup take effect if the run is new, which is not known while the app is imported."""
        if self._import is not None:
            guard, records = self._import
            self._import = None
            if self._record(run_id) not in records:
                guard.delete_again()

    def guard_server(self, run_id: int, is_resumed: bool = False, unrepeated: Container[str] = ()) -> Guard:
        """Protect what the ClientApp has written in this run, and the ServerApp's files `unrepeated`.

        A new run has another id, and so may delete anything.
        """
        self._settle_import(run_id)
        record = self._record(run_id)
        has_taken_part = record.exists()
        if not has_taken_part:
            self._append(run_id, is_busy=False)

        def is_protected(file: Path, status: os.stat_result) -> bool:
            if str(file) in unrepeated:
                return True
            # The ClientApp may still be working on a message of the previous server.
            self._read(record)
            index = bisect.bisect_right(self._times_ns, status.st_mtime_ns)
            if index > 0:
                return self._is_busy[index - 1]
            return bool(self._times_ns) and self._times_ns[0] <= status.st_ctime_ns

        return Guard(self._folder, is_protected, _RESUMED, has_taken_part or is_resumed)

    def _record(self, run_id: int) -> Path:
        return self._folder / f"{run_id:d}.log"

    def _records(self) -> list[Path]:
        return list(self._folder.glob("[0-9]*.log"))

    def _append(self, run_id: int, is_busy: bool) -> None:
        record = self._record(run_id)
        # A full disk must not stop an app that writes nothing.
        with suppress(OSError):
            if not record.exists():
                self._folder.mkdir(mode=0o700, exist_ok=True)
                for earlier in self._records():
                    earlier.unlink()
                record.touch(mode=0o600)
            with record.open("a") as file:
                file.write(f"{_boundary_ns()} {is_busy:d}\n")

    def _read(self, record: Path) -> None:
        runtime_files.add(str(record))
        with suppress(OSError):
            version = record, record.stat().st_size
            if version != self._read_version:
                self._read_version = version
                lines = (line.partition(b" ") for line in record.read_bytes().splitlines())
                changes = sorted((int(time_ns), flag == b"1") for time_ns, _, flag in lines if time_ns.isdigit())
                self._times_ns = [time_ns for time_ns, _ in changes]
                self._is_busy = [is_busy for _, is_busy in changes]

    def _recover(self) -> None:
        """Put back the files that a killed process has set aside."""
        for aside in self._folder.glob(f"{_PENDING}*"):
            with suppress(OSError), _locked(aside):
                _put_back(aside, _KILLED)


class Guard:
    """Sets files aside before this process deletes or overwrites them, if `protects` accepts their path and status."""

    def __init__(
        self, folder: Path, protects: Callable[[Path, os.stat_result], bool], cause: _Cause, is_active: bool
    ) -> None:
        self._folder = folder
        self._protects = protects
        self._cause = cause
        self._is_active = is_active
        self._aside: Path | None = None
        self._unlock = ExitStack()
        # The files that this process has written itself.
        self._own = set[Path]()
        # The earlier files that it may have deleted, and that are not protected.
        self._unprotected = set[Path]()
        # The modification time of each file that was put back.
        self._restored_ns: dict[Path, int] = {}
        self._start_ns = _boundary_ns()
        self._mutex = threading.RLock()
        self._is_working = False
        self._pid = os.getpid()
        if is_active:
            sys.addaudithook(self._audit)

    def put_back(self) -> None:
        """Put back the files that were deleted, and warn about them."""
        with self._working(), self._unlock:
            if self._aside is not None:
                self._restored_ns |= _put_back(self._aside, self._cause)
                self._aside = None

    def delete_again(self) -> None:
        """Delete the files that were put back, unless they have been written since."""
        for file, modified_ns in self._restored_ns.items():
            with suppress(OSError):
                if file.lstat().st_mtime_ns == modified_ns:
                    _remove(file)

    def close(self) -> None:
        """Put back the files, and stop protecting them."""
        self._is_active = False
        self.put_back()

        # The replay has written the ServerApp's own files again by now.
        missing = sorted(str(file) for file in self._unprotected if not os.path.lexists(file))
        self._unprotected.clear()
        if missing and self._cause is _RESUMED:
            log.warning("%s", with_examples(_NOT_PUT_BACK, missing))

    @contextmanager
    def _working(self) -> Iterator[None]:
        """Hide the guard's own operations from it."""
        with self._mutex:
            self._is_working = True
            try:
                yield
            finally:
                self._is_working = False

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_active or event not in _EVENTS or os.getpid() != self._pid:
            return
        with self._mutex:
            if self._is_working:
                return
            # An exception would fail the app's own call.
            with self._working(), suppress(OSError, TypeError, ValueError):
                for target in _targets(event, arguments):
                    path = Path(os.path.abspath(os.fsdecode(target)))
                    for file in _files_under(path):
                        self._set_aside(file, may_link=event != "open")
                    if event == "open":
                        self._own.add(path)

    def _set_aside(self, file: Path, may_link: bool) -> None:
        if file in self._own or not CACHES.isdisjoint(file.parts) or self._folder in file.parents:
            return
        try:
            status = file.lstat()
            if not self._protects(file, status):
                if status.st_ctime_ns < self._start_ns and not stat.S_ISDIR(status.st_mode):
                    self._unprotected.add(file)
                return
            if not (may_link or status.st_size):
                return
            if self._aside is None:
                self._aside = Path(tempfile.mkdtemp(prefix=_PENDING, dir=self._folder))
                self._unlock.enter_context(_locked(self._aside))
            _duplicate(file, self._aside / file.relative_to("/"), may_link)
        except (FileNotFoundError, FileExistsError):
            pass
        except OSError as error:
            who, whose, remedy = self._cause
            log.warning("%s destroys the file %s %s, which cannot be kept (%s). %s", who, file, whose, error, remedy)


def _targets(event: str, arguments: tuple[Any, ...]) -> list[Any]:
    """Return the files and folders that the operation of an audit event may destroy or move."""
    if event == "open":
        return [arguments[0]] if arguments[2] & (os.O_TRUNC | os.O_EXCL) and not os.path.isdir(arguments[0]) else []
    if event == "os.rename":
        return list(arguments[:2])
    if event in ("os.remove", "os.rmdir", "shutil.rmtree"):
        # rmtree() removes each file relative to a descriptor, after the event for the whole folder.
        return [arguments[0]] if arguments[1:] in ((), (None,), (-1,)) else []

    command = [arguments[0]] if event == "os.system" else arguments[1]
    words = list(map(os.fsdecode, command))
    if event == "os.system" or "-c" in words:
        words = shlex.split(words[-1].replace(";", " "))
    if {"rm", "mv", "-delete"}.isdisjoint(map(os.path.basename, words)):
        return []
    return [path for word in words for path in glob.glob(os.path.expanduser(os.path.expandvars(word)))]


def _files_under(path: Path) -> list[Path]:
    """Return `path` if it is a file, a link or an empty folder, and otherwise those in it."""
    tree = [] if path.is_symlink() else list(os.walk(path))
    paths = [path, *(Path(parent, name) for parent, folders, files in tree for name in folders + files)]
    empty = {Path(parent) for parent, folders, files in tree if not folders and not files}
    return [path for path in paths if path.is_symlink() or path.is_file() or path in empty]


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _remove(path: Path) -> None:
    if _is_folder(path):
        path.rmdir()
    else:
        path.unlink()


def _duplicate(source: Path, target: Path, may_link: bool = True) -> None:
    """Create `target` with the content and the time of `source`. Raises `FileExistsError` if it exists."""
    if os.path.lexists(target):
        raise FileExistsError(target)
    target.parent.mkdir(parents=True, exist_ok=True)
    if _is_folder(source):
        target.mkdir()
        shutil.copystat(source, target)
        return
    if may_link:
        with suppress(OSError):
            os.link(source, target, follow_symlinks=False)
            return

    runtime_files.update([str(source), str(target)])
    try:
        shutil.copy2(source, target, follow_symlinks=False)
    except OSError:
        target.unlink(missing_ok=True)
        raise


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock `folder` until the block ends or the process dies. Raises `OSError` if it is locked."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def _put_back(aside: Path, cause: _Cause) -> dict[Path, int]:
    """Move the files in `aside` to their places, and return their modification times in nanoseconds.

    Those whose place is taken stay in a renamed folder.
    """
    restored = {}
    displaced = []
    for copy in sorted(_files_under(aside)):
        file = "/" / copy.relative_to(aside)
        with suppress(OSError):
            if not os.path.lexists(file):
                _duplicate(copy, file)
                restored[file] = file.lstat().st_mtime_ns
            if _is_folder(copy):
                copy.rmdir()
            elif os.path.samestat(copy.lstat(), file.lstat()) or filecmp.cmp(copy, file, shallow=False):
                copy.unlink()
        if os.path.lexists(copy):
            displaced.append(str(file))

    who, whose, remedy = cause
    if restored:
        text = f"{who} has deleted files {whose}. They were put back. {remedy}"
        log.warning("%s", with_examples(text, list(map(str, restored))))
    if displaced:
        kept = aside.rename(aside.with_name(aside.name.replace(_PENDING, "replaced-")))
        text = f"{who} has replaced files {whose}. Their earlier content is in {kept}. {remedy}"
        log.warning("%s", with_examples(text, displaced))
    else:
        shutil.rmtree(aside, ignore_errors=True)
    return restored
