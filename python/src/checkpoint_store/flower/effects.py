"""Finds what an app does in the calls that a replay skips."""

from __future__ import annotations

import functools
import itertools
import linecache
import os
import re
import stat
import sys
import threading
import time
import types
from collections.abc import Callable, Container, Iterable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from .state import STRATEGIES, fingerprint, is_app_code, is_plain_object, is_stateless

UNKNOWN_FILE = "a file outside the working directory and the app's folder"

# Files that compiled code writes are looked for if a call has written this much, among this many files. Above the
# last limit, the bytes are reported even if no file is found, because they are too many for a log.
_MIN_UNSEEN_BYTES = 1024
_MAX_SCANNED_FILES = 5000
_MAX_LOGGED_BYTES = 64 * 1024
# CLOCK_REALTIME_COARSE, from which Linux takes the times of files.
FILE_CLOCK = 5
_CODE = (types.FunctionType, types.ModuleType, type, property)
CACHES = {"__pycache__", ".cache", ".config"}

Snapshot = tuple[Container[str], dict[str, Any]]

# Where the files that compiled code writes are looked for.
searched_folders = [os.curdir]
# Files that the runtime itself writes during the app's calls.
runtime_files: set[str] = set()

_file_listeners: list[Callable[[str, int], None]] = []
# The time and the size of each file that the last watched call has written.
_last_written: dict[str, tuple[int, int]] = {}


class Variables(MutableMapping[str, Any]):
    """The app's global variables, class attributes, and the closures of its strategies, by name.

    Iteration yields only those that were passed to `store()`. The others get their values from the app's own code,
    which runs again.
    """

    def __init__(self) -> None:
        self._changed: dict[str, None] = {}
        self._cells: dict[str, types.CellType] = {}

    def add_closures(self, owner: Any, prefix: str = "") -> None:
        """Add the variables that a strategy's methods and callbacks keep, or a callback or a list of them."""

        def add(name: str, cell: types.CellType) -> None:
            name = prefix + name
            while name in cells:
                name += "'"
            cells[name] = cell

        def add_mutable(name: str, values: Iterable[Any]) -> None:
            for value in values:
                if issubclass(type(value), (list, dict)) or is_plain_object(value):
                    add(name, types.CellType(value))

        cells: dict[str, types.CellType] = {}
        queue = list(owner) if type(owner) is list else [owner]
        seen = set()
        add_mutable("the evaluation", [owner] if is_plain_object(owner) else [])
        for item in queue:
            if id(item) in seen:
                continue
            seen.add(id(item))
            kind = type(item)
            if issubclass(kind, STRATEGIES):
                queue += [*vars(item).values(), *(value for base in kind.__mro__ for value in vars(base).values())]
            elif kind is functools.partial:
                queue.append(item.func)
                add_mutable("an argument of a callback", [*item.args, *item.keywords.values()])
            elif kind is types.MethodType:
                queue.append(item.__func__)
                add_mutable(f"self of {type(item.__self__).__name__}", [item.__self__])
            elif kind is types.FunctionType and is_app_code(item.__code__.co_filename):
                add_mutable(f"a default of {item.__name__}", [*(item.__defaults__ or ()), vars(item)])
                for variable, cell in zip(item.__code__.co_freevars, item.__closure__ or (), strict=True):
                    if id(cell) not in seen and variable != "__class__":
                        seen.add(id(cell))
                        add(f"{variable} in {item.__name__}", cell)
                        with suppress(ValueError):
                            queue.append(cell.cell_contents)
        for name, cell in cells.items():
            if self._cells.get(name) is not cell:
                self._changed.pop(name, None)
        self._cells |= cells

    def _everything(self) -> dict[str, Any]:
        """Return all variables that can have state, also those that have not changed."""
        values = {name: self[name] for name in self._cells if name in self}
        for name, scope in _scopes(len(sys.modules)).items():
            values |= {
                f"{name}.{key}": value
                for key, value in list(vars(scope).items())
                if key[:2] != "__" and not issubclass(type(value), _CODE)
            }
        return {name: value for name, value in values.items() if not is_stateless(value)}

    def fingerprints(self) -> Snapshot:
        """Return the names of the app's modules and classes, and the `fingerprint()` of each variable."""
        return _scopes(len(sys.modules)), {name: fingerprint(value) for name, value in self._everything().items()}

    def changes(self, before: Snapshot) -> list[str]:
        """Return the variables that have changed since `before`, except those of newly imported modules."""
        changed = (name for name, now in self.fingerprints()[1].items() if before[1].get(name) != now)
        return [name for name in changed if name in self._cells or name.rpartition(".")[0] in before[0]]

    def store(self, names: Iterable[str]) -> None:
        """Store these variables from now on."""
        self._changed |= dict.fromkeys(sorted(names))

    def __getitem__(self, name: str) -> Any:
        try:
            return getattr(*self._place(name))
        except (AttributeError, ValueError):
            raise KeyError(name) from None

    def __setitem__(self, name: str, value: Any) -> None:
        setattr(*self._place(name), value)
        self._changed[name] = None

    def __delitem__(self, name: str) -> None:
        delattr(*self._place(name))

    def __iter__(self) -> Iterator[str]:
        return (name for name in list(self._changed) if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def _place(self, name: str) -> tuple[Any, str]:
        if name in self._cells:
            return self._cells[name], "cell_contents"
        scope, _, attribute = name.rpartition(".")
        # The name may come from a checkpoint, and attributes such as `__path__` decide which code runs.
        if attribute.startswith("__"):
            raise KeyError(name)
        return _scopes(len(sys.modules))[scope], attribute


@functools.lru_cache(maxsize=1)
def _scopes(module_count: int) -> dict[str, Any]:
    """Return the app's modules and their classes, by name. The result is reused until `module_count` changes."""
    # Lazy modules import their contents when any attribute is read.
    modules = {
        name: module
        for name, module in list(sys.modules.items())
        if type(module) is types.ModuleType and is_app_code(vars(module).get("__file__"))
    }
    members = ((name, key, value) for name, module in modules.items() for key, value in list(vars(module).items()))
    return modules | {
        f"{name}.{key}": value
        for name, key, value in members
        if issubclass(type(value), type) and value.__module__ == name
    }


@contextmanager
def watching_files() -> Iterator[list[str]]:
    """Yield a list that afterwards has the files that the block has written."""
    written: list[str] = []
    opened: list[str] = []
    thread = threading.get_ident()
    started_ns = time.clock_gettime_ns(FILE_CLOCK)
    sizes = _open_files()
    start_bytes = _written_bytes()

    def listen(path: str, flags: int) -> None:
        if flags & os.O_ACCMODE != os.O_RDONLY and threading.get_ident() == thread:
            opened.append(path)

    stop = _listen_to_files(listen)
    try:
        yield written
    finally:
        stop()
        written += filter(os.path.isfile, opened)
        written += (path for path, size in _open_files().items() if sizes.get(path, size) != size)
        # Compiled code, such as that of torch.save(), opens files without telling Python.
        unseen_bytes = _written_bytes() - start_bytes
        if unseen_bytes >= _MIN_UNSEEN_BYTES:
            # The clock of files is coarse, so the previous call's files can seem to be new.
            written += (
                path for path in _modified_files(started_ns, unseen_bytes) if _last_written.get(path) != _version(path)
            )
        _last_written.clear()
        _last_written.update((path, _version(path)) for path in written)
        # The bytes may also have gone to a temporary file.
        if unseen_bytes - sum(size for _, size in _last_written.values()) > _MAX_LOGGED_BYTES and all(
            map(os.path.isfile, opened)
        ):
            written.append(UNKNOWN_FILE)


@contextmanager
def watching_saves(is_watched: Callable[[], bool]) -> Iterator[set[str]]:
    """Yield a set that gets the files that Python opens in order to replace them, whenever that `is_watched`."""
    saved = set[str]()

    def listen(path: str, flags: int) -> None:
        if flags & os.O_ACCMODE != os.O_RDONLY and not flags & os.O_APPEND and is_watched():
            saved.add(path)

    stop = _listen_to_files(listen)
    try:
        yield saved
    finally:
        stop()


def count_saved(written: Iterable[str]) -> int:
    """Count the files that a call has written, except logs, which stay open."""
    return len(files - _open_files().keys()) if (files := set(written)) else 0


def on_repeated_appends(report: Callable[[str], None], has_begun: Callable[[], bool]) -> Callable[[], None]:
    """Report each existing file that this process appends to, or reads and rewrites once the rounds `has_begun`.

    Returns a function that ends the reports.
    """
    read = set[str]()
    written = set[str]()

    def listen(path: str, flags: int) -> None:
        if path in written:
            return
        if flags & os.O_ACCMODE == os.O_RDONLY:
            read.add(path)
            return
        if path in read and not flags & os.O_APPEND and not has_begun():
            return
        written.add(path)
        if (flags & os.O_APPEND or path in read) and os.path.isfile(path) and os.path.getsize(path):
            report(path)

    return _listen_to_files(listen)


def _listen_to_files(listener: Callable[[str, int], None]) -> Callable[[], None]:
    def stop() -> None:
        with suppress(ValueError):
            _file_listeners.remove(listener)

    _add_audit_hook()
    _file_listeners.append(listener)
    return stop


@functools.cache
def _add_audit_hook() -> None:
    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if _file_listeners and event in ("open", "os.rename"):
            # An exception would fail the app's own call.
            with suppress(OSError, TypeError, ValueError):
                path, flags = (arguments[0], arguments[2]) if event == "open" else (arguments[1], os.O_WRONLY)
                path = os.path.abspath(os.fsdecode(path))
                if CACHES.isdisjoint(path.split(os.sep)) and path not in runtime_files:
                    for listener in list(_file_listeners):
                        listener(path, flags)

    sys.addaudithook(audit)


def _is_output(status: os.stat_result) -> bool:
    with suppress(OSError):
        return any(os.path.samestat(status, os.fstat(descriptor)) for descriptor in (1, 2))
    return False


def _open_files() -> dict[str, int]:
    """Return the size of each file that this process has open for writing, except its output."""
    sizes = {}
    with suppress(OSError):
        for link in [f"/proc/self/fd/{descriptor}" for descriptor in os.listdir("/proc/self/fd")]:
            with suppress(OSError):
                status = os.stat(link)
                if (
                    stat.S_ISREG(status.st_mode)
                    and status.st_nlink
                    and os.lstat(link).st_mode & stat.S_IWUSR
                    and not _is_output(status)
                ):
                    sizes[os.readlink(link)] = status.st_size
    return sizes


def _version(path: str) -> tuple[int, int]:
    with suppress(OSError):
        status = os.stat(path)
        return status.st_mtime_ns, status.st_size
    return 0, 0


def _written_bytes() -> int:
    """Return how many bytes this thread has written, or 0 if the kernel does not count them."""
    with suppress(OSError):
        return int(Path("/proc/thread-self/io").read_bytes().split()[3])
    return 0


def _modified_files(since_ns: int, max_bytes: int) -> Iterator[str]:
    def walk() -> Iterator[os.DirEntry[str]]:
        folders = list(searched_folders)
        for folder in folders:
            with suppress(OSError), os.scandir(folder) as entries:
                # One folder of a data set must not use up the search.
                for entry in itertools.islice(entries, _MAX_SCANNED_FILES // 5):
                    if entry.is_dir(follow_symlinks=False) and entry.name not in CACHES:
                        folders.append(entry.path)
                    yield entry

    for entry in itertools.islice(walk(), _MAX_SCANNED_FILES):
        with suppress(OSError):
            status = entry.stat()
            if (
                entry.is_file()
                and status.st_mtime_ns >= since_ns
                and max_bytes // 100 < status.st_size <= max_bytes
                and not _is_output(status)
            ):
                yield os.path.abspath(entry.path)


@functools.cache
def is_mentioned(name: str) -> bool:
    """Return whether the app's source code has the word `name`."""
    files = (vars(scope).get("__file__", "") for scope in _scopes(len(sys.modules)).values())
    return any(re.search(rf"\b{name}\b", "".join(linecache.getlines(file))) for file in files)


def place_of(code: types.CodeType) -> str:
    """Name a function for a warning."""
    return f"{code.co_name}() in {os.path.basename(code.co_filename)}"
