"""Keeps each client's `Context.state` consistent with the checkpoint from which a job continues.

The state never leaves its machine. A client keeps several *versions* of it, and each reply names the current one. The
server stores these names in its checkpoints, and lists in each message those that the retained checkpoints need. So a
failover, a rollback and a recovery all work alike: the client continues from the version that the server names.
"""

from __future__ import annotations

import hashlib
import itertools
import os
from collections.abc import Collection, Iterator, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from .fidelity import log
from .packing import Json

# A client keeps this many versions that the server has not named yet, because their replies may be on their way.
_MAX_UNNAMED = 8


class Version(NamedTuple):
    """Names a client's state after the messages that one server has sent between two checkpoints."""

    token: int
    # A random number for each start of the ServerApp, because tokens can repeat in a cluster that has lost writes.
    session: int
    # The round of the earlier of the two checkpoints.
    round: int

    @classmethod
    def parse(cls, numbers: Json) -> Version | None:
        """Read a version from a message. Raises `TypeError` or `ValueError` if it is malformed."""
        if numbers is None:
            return None
        if not all(type(number) is int and 0 <= number < 1 << 64 for number in numbers):
            raise ValueError(numbers)
        return cls(*numbers)


class VersionIndex:
    """The server's list of each client's versions.

    `entries` is stored with each checkpoint. For each node, oldest first, it has pairs of a round and the version that
    applies to the checkpoints after that round. The version None is the empty state.
    """

    def __init__(self, entries: dict[str, list[Json]]) -> None:
        self.entries = entries
        self._last_messages: dict[int, int] = {}

    def of(self, node_id: int) -> list[Json]:
        """Return the versions that a node must keep. The last one is current."""
        return [version for _, version in self.entries.get(str(node_id), [])]

    def record(self, node_id: int, message_id: int, stored_round: int, version: Version | None) -> None:
        """Record the version in a reply, which the app has pulled after the checkpoint of `stored_round`."""
        if message_id < self._last_messages.get(node_id, 0):
            return
        self._last_messages[node_id] = message_id

        entries = self.entries.get(str(node_id), [])
        if version != Version.parse(entries[-1][1] if entries else None):
            earlier = [entry for entry in entries if entry[0] < stored_round]
            self.entries[str(node_id)] = [*earlier, [stored_round, version]]

    def retain(self, rounds: Collection[int]) -> None:
        """Forget the earlier versions that none of the checkpoints of `rounds` needs."""
        for entries in self.entries.values():
            entries[:-1] = [
                entry
                for entry, successor in itertools.pairwise(entries)
                if any(entry[0] < at <= successor[0] for at in rounds)
            ]


class State(NamedTuple):
    """A serialized `Context.state`. An empty byte string stands for an empty state."""

    version: Version | None
    data: bytes
    # Whether the version that the server has asked for is gone, and this is the closest one.
    is_substitute: bool = False


# The id of the run, and the version.
_Key = tuple[int, Version]


class VersionStore:
    """A client's versions, in `folder` or else in memory. A stateless app has none, and creates no folder."""

    def __init__(self, folder: Path | None) -> None:
        self._states: MutableMapping[_Key, bytes] = {} if folder is None else _Folder(folder)

    def load(self, header: Json) -> State:
        """Return the state with which to process the message with `header`."""
        run_id = header["run_id"]
        wanted = [None, *self._needed(header)][-1]
        if wanted is None:
            return State(None, b"")

        versions = [version for run, version in self._states if run == run_id]
        for version in sorted(versions, key=lambda it: (it != wanted, abs(it.round - wanted.round), -it.token)):
            if (data := self._states.get((run_id, version))) is not None:
                return State(version, data, version != wanted)
        return State(None, b"", is_substitute=True)

    def save(self, header: Json, before: State, data: bytes) -> Version | None:
        """Durably store the state after the message with `header`, and return its version."""
        run_id = header["run_id"]
        kept = {(run_id, version) for version in (before.version, *self._needed(header))}
        for key in list(self._states):
            # A deposed server does not know what its successor needs.
            if key not in kept and key[1].token <= header["token"]:
                del self._states[key]

        if data == before.data:
            return before.version
        version = Version(header["token"], header["session"], header["round"])
        self._states[run_id, version] = data
        return version

    def _needed(self, header: Json) -> list[Version | None]:
        """Return the versions that the server has named, followed by the later ones that its messages have made."""
        named = list(map(Version.parse, header["versions"]))
        session = header["session"]
        named_round = max((it.round for it in named if it and it.session == session), default=-1)
        unnamed = sorted(it for _, it in self._states if it.session == session and it.round > named_round)
        return [*named, *unnamed[-_MAX_UNNAMED:]]


class _Folder(MutableMapping[_Key, bytes]):
    """One file for each version: a checksum, and then the state. A damaged file counts as missing."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __iter__(self) -> Iterator[_Key]:
        for file in self._path.glob("*.context"):
            with suppress(TypeError, ValueError):
                run_id, *version = map(int, file.stem.split("-"))
                yield run_id, Version(*version)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __getitem__(self, key: _Key) -> bytes:
        with suppress(FileNotFoundError), self._file(key).open("rb") as file:
            checksum = file.read(hashlib.blake2b.MAX_DIGEST_SIZE)
            data = file.read()
            if hashlib.blake2b(data).digest() == checksum:
                return data
            log.warning("%s is damaged", file.name)
        raise KeyError(key)

    def __setitem__(self, key: _Key, data: bytes) -> None:
        if not self._path.exists():
            self._path.mkdir(mode=0o700)
            _sync_folder(self._path.parent)

        unfinished = self._path / "unfinished.context"
        with unfinished.open("wb") as file:
            file.writelines([hashlib.blake2b(data).digest(), data])
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(self._file(key))
        _sync_folder(self._path)

    def __delitem__(self, key: _Key) -> None:
        self._file(key).unlink()

    def _file(self, key: _Key) -> Path:
        run_id, version = key
        return self._path / f"{run_id:d}-{version.token:d}-{version.session:d}-{version.round:d}.context"


def _sync_folder(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    # Some file systems cannot sync folders.
    with suppress(OSError):
        os.fsync(descriptor)
    os.close(descriptor)
