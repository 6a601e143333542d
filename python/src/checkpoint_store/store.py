"""The client of `harness serve`: one job's checkpoints, and who may write them."""

from __future__ import annotations

import json
import os
import re
import selectors
import socket
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

from . import files

_T = TypeVar("_T")

DEFAULT_URL = "http://127.0.0.1:9465"
RETRY_PAUSE_S = 0.25
# How often the daemon is asked for progress while a response is late, and how long it has to answer.
PROGRESS_POLL_S = 1.0
# The daemon sends a line every 5 s to those who follow the leadership. Three missing ones mean that it hangs.
SILENCE_S = 15.0
# For so long nobody may lead before a host that led counts as cut off. An election is over sooner.
LEADERLESS_S = 5.0
# The message of a `Refused` begins with it. Flower passes on nothing else of an exception in an app.
REFUSED = "refused until something is changed: "


class StoreError(Exception):
    """Whatever the store refuses or cannot do. Its subclasses say what to do about it."""


class Refused(StoreError, ValueError):
    """Trying again is of no use before somebody has changed something: `reason` says what."""

    def __init__(self, reason: str) -> None:
        super().__init__(REFUSED + reason)
        self.reason = reason


class NotLeader(StoreError):
    """This host may not write: another one leads, or nobody does. `leader` is what the daemon knows of it."""

    def __init__(self, message: str, leader: Leader | None = None) -> None:
        super().__init__(message)
        self.leader = leader


class OldRound(StoreError):
    """The store has this round or a later one, `newest`. Rounds of a job only grow."""

    def __init__(self, message: str, newest: int | None = None) -> None:
        super().__init__(message)
        self.newest = newest


class TooLarge(Refused):
    """The checkpoint is larger than the store accepts."""


class DiskFull(StoreError):
    """A disk has no room for the checkpoint. Nothing was written; the same write succeeds once there is room."""


class Unavailable(StoreError):
    """Too few hosts answered in time. A write may have happened or not; repeating the same one is safe."""


class NotReady(Unavailable):
    """The daemon runs, but has not joined its cluster yet. The message says what it waits for."""


class NoDaemon(Unavailable):
    """Nobody listens at the store's URL."""


@dataclass(frozen=True)
class Leader:
    """Who leads. `epoch` and `node` are None while nobody does; `here` says whether it is this host."""

    epoch: str | None
    node: int | None
    here: bool


@dataclass(frozen=True)
class Checkpoint:
    """What a job wrote last: the round, the epoch that wrote it, and the bytes."""

    round: int
    epoch: str
    data: bytes = field(repr=False)


@dataclass(frozen=True)
class CheckpointInfo:
    """Describes a stored checkpoint."""

    round: int
    epoch: str
    digest: str
    bytes: int
    folder: bool


class _Deadline:
    """When to give up, on the monotonic clock. Progress postpones it."""

    def __init__(self, timeout_s: float) -> None:
        self.at = time.monotonic() + timeout_s
        self._furthest_bytes = 0

    def postponed_by(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Pass a body through. Time does not count while the transfer gets further than every earlier attempt."""
        position, left_s = 0, self.at - time.monotonic()
        for piece in pieces:
            position += len(piece)
            if position > self._furthest_bytes:
                self._furthest_bytes = position
                self.at = max(self.at, time.monotonic() + left_s)
            left_s = self.at - time.monotonic()
            yield piece


class _PatientSocket(socket.socket):
    """Calls `wait` with a selector event before each send and receive, so that `wait` decides when to time out."""

    def __init__(self, connected: socket.socket, wait: Callable[[socket.socket, int], None]) -> None:
        timeout_s = connected.gettimeout()
        super().__init__(fileno=connected.detach())
        self.settimeout(timeout_s)
        self._wait = wait

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        rest = memoryview(data)
        while rest:
            self._wait(self, selectors.EVENT_WRITE)
            rest = rest[self.send(rest, flags) :]

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        self._wait(self, selectors.EVENT_READ)
        return super().recv_into(buffer, nbytes, flags)


class Store:
    """The checkpoints of one job.

    `url` is the daemon's on this host; without it CHECKPOINT_STORE_URL counts, then http://127.0.0.1:9465. What fails
    only for now (hosts that do not answer, a daemon that restarts) is repeated for `timeout_s`. Time in which checkpoint
    bytes move between this host and others does not count, so a slow transfer does not time out.
    """

    def __init__(self, job: str = "job", url: str | None = None, timeout_s: float = 60.0) -> None:
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", job):
            raise Refused(f"job {job!r}: a job's name has 1 to 64 characters of A-Z a-z 0-9 . _ - and begins with a letter or digit")
        self.job = job
        self.url = url or os.environ.get("CHECKPOINT_STORE_URL") or DEFAULT_URL
        self.timeout_s = timeout_s
        parts = urlsplit(self.url)
        if parts.scheme != "http" or not parts.netloc:
            raise Refused(f"url {self.url!r} (or CHECKPOINT_STORE_URL): expected one like {DEFAULT_URL}")
        self._address = parts.netloc
        self._epoch: str | None = None
        self._has_answered = False
        self._leaderless_since: float | None = None

    def lead(self) -> Leader:
        """Make this host the leader, and write in its epoch from now on."""
        return self.write_in(self._leadership("POST", "/v1/leader/claim", b"{}"))

    def wait_until_leading(self) -> Leader:
        """Wait, for as long as it takes, until this host leads. Then write in its epoch."""
        deadline = _Deadline(self.timeout_s)
        while True:
            try:
                with self._open("GET", "/v1/leader?follow=true", None, SILENCE_S) as lines:
                    for line in lines:
                        deadline = _Deadline(self.timeout_s)
                        leader = _leader(json.loads(line))
                        if leader.here:
                            return self.write_in(leader)
                    raise Unavailable(f"{self.url} no longer says who leads")
            except NotReady:
                # The daemon runs, but waits for other hosts or for its refill.
                deadline = _Deadline(self.timeout_s)
                time.sleep(RETRY_PAUSE_S)
            except Unavailable as error:
                self._pause(error, deadline)

    def step_down(self, to: int | None = None) -> Leader:
        """Let another host lead: node `to`, or whichever the store picks. Nothing happens if this one does not."""
        self._epoch = None
        try:
            return self._leadership("POST", "/v1/leader/step-down", json.dumps({"to": to} if to else {}).encode())
        except NotLeader:
            return self.leader()

    def leader(self) -> Leader:
        """Who leads now."""
        return self._leadership("GET", "/v1/leader")

    def put(self, round: int, data: bytes | os.PathLike[str]) -> None:
        """Store the checkpoint of a round. Once this returns, it survives whatever the store promises to survive.

        `data` is bytes, or the path of a file or folder. A path is streamed, and read again if the write is repeated, so
        it must not change until this returns. `OSError` is raised if it does, cannot be read, or contains a link.

        All writes belong to the epoch in which the first one was made. So a process that was cut off cannot write over
        its successor's rounds, not even when its host leads again; it has to call `lead()` and then `latest()`.
        """
        if self._epoch is None:
            leader = self.leader()
            if not leader.here:
                other = "nobody does" if leader.node is None else f"node {leader.node} does"
                raise NotLeader(f"this host does not lead ({other}): call lead() before put()", leader)
            self.write_in(leader)
        self._request("PUT", f"/v1/jobs/{self.job}/checkpoints/{round}?epoch={self._epoch}", data)
        self._leaderless_since = None

    def check_leadership(self) -> None:
        """Raise `NotLeader` once what is written in this host's epoch will be refused. To be called again and again.

        That is when another host leads, or when this one has been cut off from the others for some seconds.
        """
        try:
            leader = self.leader()
        except Unavailable:
            return
        if leader.epoch is not None:
            self._leaderless_since = None
            if leader.epoch != self._epoch:
                raise NotLeader(f"node {leader.node} leads now", leader)
            return
        # For a moment nobody may be known to lead, and this host may still have the last word.
        now = time.monotonic()
        if self._leaderless_since is None:
            self._leaderless_since = now
        elif now - self._leaderless_since > LEADERLESS_S:
            raise NotLeader("this host is cut off from the others, which may follow another one by now", leader)

    def latest(self) -> Checkpoint | None:
        """The newest checkpoint, in memory, or None if the job has none. For a folder, use `download()`."""

        def receive(response: HTTPResponse, _: _Deadline) -> Checkpoint:
            round, epoch = int(response.headers["checkpoint-round"]), response.headers["checkpoint-epoch"]
            if _is_folder(response):
                raise Refused(f"round {round} of job {self.job!r} is a folder: call download(path) instead of latest()")
            return Checkpoint(round, epoch, response.read())

        try:
            return self._exchange("GET", f"/v1/jobs/{self.job}/checkpoints/latest", None, receive)
        except _NoCheckpoint:
            return None

    def download(self, path: str | os.PathLike[str], round: int | None = None) -> CheckpointInfo | None:
        """Stream the checkpoint of `round`, or the newest, to `path`. Returns None if there is no such checkpoint.

        `path` appears complete or not at all. A file replaces an existing file. A folder needs a new path or an empty
        folder, otherwise `FileExistsError` is raised. Other local failures raise `OSError`, too.
        """

        def receive(response: HTTPResponse, deadline: _Deadline) -> CheckpointInfo:
            headers, folder = response.headers, _is_folder(response)
            try:
                with _local_errors():
                    size = files.write(Path(path).absolute(), deadline.postponed_by(self._pieces(response)), folder)
            except tarfile.TarError as error:
                raise StoreError(f"{self.url} sent a folder that cannot be unpacked: {error}") from error
            return CheckpointInfo(int(headers["checkpoint-round"]), headers["checkpoint-epoch"], headers["checkpoint-digest"], size, folder)

        try:
            return self._exchange("GET", f"/v1/jobs/{self.job}/checkpoints/{'latest' if round is None else round}", None, receive)
        except _NoCheckpoint:
            return None

    def history(self) -> list[CheckpointInfo]:
        """The checkpoints that the store retains of this job, newest first."""
        try:
            return [_info(entry) for entry in json.loads(self._request("GET", f"/v1/jobs/{self.job}/checkpoints"))]
        except _NoCheckpoint:
            return []

    def forget(self) -> None:
        """Delete the job's checkpoints and free their space on the hosts. Only the host that leads may."""
        self._request("DELETE", f"/v1/jobs/{self.job}")

    def write_in(self, leader: Leader) -> Leader:
        """Make all writes from now on belong to the epoch of `leader`."""
        self._epoch = leader.epoch
        return leader

    def _leadership(self, method: str, path: str, body: bytes | None = None) -> Leader:
        return _leader(json.loads(self._request(method, path, body)))

    def _request(self, method: str, path: str, body: bytes | os.PathLike[str] | None = None) -> bytes:
        return self._exchange(method, path, body, lambda response, _: response.read())

    def _exchange(
        self, method: str, path: str, body: bytes | os.PathLike[str] | None, receive: Callable[[HTTPResponse, _Deadline], _T]
    ) -> _T:
        """Ask until `receive` has a complete answer. Every request of this interface may be repeated."""
        deadline = _Deadline(self.timeout_s)
        while True:
            try:
                with self._open(method, path, body, max(deadline.at - time.monotonic(), 1.0), deadline) as response:
                    return receive(response, deadline)
            except _LocalError as local:
                raise local.error from None
            except Unavailable as error:
                self._pause(error, deadline)

    def _pieces(self, response: HTTPResponse) -> Iterator[bytes]:
        with self._network_errors():
            while piece := response.read(files.PIECE_BYTES):
                yield piece
            # With a size, `read` reports a lost connection as the end of the body.
            if response.length:
                raise IncompleteRead(b"", response.length)

    def _pause(self, error: Unavailable, deadline: _Deadline) -> None:
        """Wait a moment before the next try, or give up."""
        # A daemon that has answered before is restarting. One that never has was not started: waiting does not help.
        never_there = isinstance(error, NoDaemon) and not self._has_answered
        if never_there or time.monotonic() + RETRY_PAUSE_S > deadline.at:
            raise error
        time.sleep(RETRY_PAUSE_S)

    def _progress(self) -> int | None:
        """The daemon's transfer counter, or None if it cannot be read."""
        try:
            with self._open("GET", "/v1/progress", None, PROGRESS_POLL_S) as response:
                return int(json.loads(response.read())["progress"])
        except (StoreError, ValueError, TypeError, KeyError):
            return None

    def _await_socket(self, sock: socket.socket, event: int, timeout_s: float, deadline: _Deadline) -> None:
        """Wait until `sock` is ready for `event`. Intervals with progress count towards neither `timeout_s` nor `deadline`."""
        interval_s = min(PROGRESS_POLL_S, timeout_s / 4)
        previous: int | None = None
        polled = time.monotonic()
        with selectors.DefaultSelector() as selector:
            selector.register(sock, event)
            while not selector.select(min(interval_s, timeout_s)):
                if timeout_s <= 0:
                    raise TimeoutError("no response and no progress")
                counter = self._progress()
                now = time.monotonic()
                if counter is not None and previous is not None and counter != previous:
                    deadline.at += now - polled
                else:
                    timeout_s -= now - polled
                polled = now
                if counter is not None:
                    previous = counter

    @contextmanager
    def _network_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, HTTPException) as error:
            raise Unavailable(f"{self.url} did not answer to the end: {error!r}") from error

    @contextmanager
    def _open(
        self, method: str, path: str, body: bytes | os.PathLike[str] | None, timeout_s: float, deadline: _Deadline | None = None
    ) -> Iterator[HTTPResponse]:
        """Send one request. With a `deadline`, progress of the daemon extends every wait for it."""
        content = _body(method, body)
        pieces = content.pieces
        with closing(HTTPConnection(self._address, timeout=timeout_s)) as connection, self._network_errors():
            try:
                connection.connect()
            except OSError as error:
                raise NoDaemon(
                    f"nobody listens at {self.url}: start `harness serve` on this host, or set CHECKPOINT_STORE_URL"
                ) from error
            if deadline is not None:
                connection.sock = _PatientSocket(connection.sock, lambda sock, event: self._await_socket(sock, event, timeout_s, deadline))
                pieces = deadline.postponed_by(pieces)
            # The daemon may refuse a body before it has read all of it. Its answer can be read all the same.
            with suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, path, pieces, {"content-type": content.content_type, "content-length": str(content.length)})
            with connection.getresponse() as response:
                self._has_answered = True
                if response.status >= 400:
                    raise _refusal(response.status, response.read())
                yield response


class _NoCheckpoint(StoreError):
    pass


class _LocalError(Exception):
    """Carries an error of the local file system past the handlers that would retry it as a network error."""

    def __init__(self, error: OSError) -> None:
        self.error = error


@contextmanager
def _local_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise _LocalError(error) from error


def _local_pieces(pieces: Iterable[bytes]) -> Iterator[bytes]:
    with _local_errors():
        yield from pieces


def _body(method: str, data: bytes | os.PathLike[str] | None) -> files.Body:
    if isinstance(data, os.PathLike):
        body = files.read(Path(data))
        return replace(body, pieces=_local_pieces(body.pieces))
    view = memoryview(b"" if data is None else data).cast("B")
    pieces = (bytes(view[start : start + files.PIECE_BYTES]) for start in range(0, len(view), files.PIECE_BYTES))
    return files.Body(files.FILE_TYPE if method == "PUT" else "application/json", len(view), pieces)


def _is_folder(response: HTTPResponse) -> bool:
    return response.headers.get_content_type() == files.FOLDER_TYPE


def _info(entry: dict[str, Any]) -> CheckpointInfo:
    return CheckpointInfo(entry["round"], entry["epoch"], entry["digest"], entry["bytes"], entry["folder"])


_PLAIN_REFUSALS: dict[str, type[StoreError]] = {
    "disk_full": DiskFull,
    "no_checkpoint": _NoCheckpoint,
    "not_ready": NotReady,
    "too_large": TooLarge,
    "unavailable": Unavailable,
}


def _leader(answer: dict[str, Any]) -> Leader:
    return Leader(answer["epoch"], answer["node"], answer["here"])


def _refusal(status: int, body: bytes) -> StoreError:
    """The error that a JSON answer describes."""
    try:
        answer: dict[str, Any] = json.loads(body)
        code, reason = answer["error"], answer["reason"]
    except (ValueError, TypeError, KeyError):
        return StoreError(f"HTTP status {status}, which `harness serve` does not answer like this: {body[:200]!r}")
    if code == "not_leader":
        return NotLeader(reason, _leader(answer["leader"]) if "leader" in answer else None)
    if code == "old_round":
        return OldRound(reason, answer.get("newest"))
    return _PLAIN_REFUSALS.get(code, StoreError)(reason)
