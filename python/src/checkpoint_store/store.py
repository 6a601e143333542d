"""The client of `harness serve`: one job's checkpoints, and who may write them."""

from __future__ import annotations

import json
import os
import re
import selectors
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException, HTTPMessage, HTTPResponse
from typing import Any
from urllib.parse import urlsplit

DEFAULT_URL = "http://127.0.0.1:9465"
RETRY_PAUSE_S = 0.25
# How often the daemon is asked for progress while a response is late, and how long it has to answer.
PROGRESS_POLL_S = 1.0
# A socket's timeout covers a whole `sendall`, so a body is sent in pieces of this size.
SEND_BYTES = 64 * 1024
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


class _Deadline:
    """When to give up, on the monotonic clock. Progress postpones it."""

    def __init__(self, timeout_s: float) -> None:
        self.at = time.monotonic() + timeout_s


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

    def put(self, round: int, data: bytes) -> None:
        """Store the checkpoint of a round. Once this returns, it survives whatever the store promises to survive.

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
        """The newest checkpoint, or None if the job has none."""
        try:
            headers, data = self._request("GET", f"/v1/jobs/{self.job}/checkpoints/latest")
        except _NoCheckpoint:
            return None
        return Checkpoint(int(headers["checkpoint-round"]), headers["checkpoint-epoch"], data)

    def forget(self) -> None:
        """Begin anew: the job has no checkpoints any more. Only the host that leads may.

        Their bytes stay on the hosts until another job takes their place.
        """
        self._request("DELETE", f"/v1/jobs/{self.job}")

    def write_in(self, leader: Leader) -> Leader:
        """Make all writes from now on belong to the epoch of `leader`."""
        self._epoch = leader.epoch
        return leader

    def _leadership(self, method: str, path: str, body: bytes | None = None) -> Leader:
        return _leader(json.loads(self._request(method, path, body)[1]))

    def _request(self, method: str, path: str, body: bytes | None = None) -> tuple[HTTPMessage, bytes]:
        """Ask until there is an answer. Every request of this interface may be repeated."""
        deadline = _Deadline(self.timeout_s)
        while True:
            try:
                with self._open(method, path, body, max(deadline.at - time.monotonic(), 1.0), deadline) as response:
                    return response.headers, response.read()
            except Unavailable as error:
                self._pause(error, deadline)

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

    def _await_response(self, connection: HTTPConnection, timeout_s: float, deadline: _Deadline) -> None:
        """Wait until the response begins. Intervals with progress count towards neither `timeout_s` nor `deadline`."""
        interval_s = min(PROGRESS_POLL_S, timeout_s / 4)
        previous: int | None = None
        polled = time.monotonic()
        with selectors.DefaultSelector() as selector:
            selector.register(connection.sock, selectors.EVENT_READ)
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
    def _open(
        self, method: str, path: str, body: bytes | None, timeout_s: float, deadline: _Deadline | None = None
    ) -> Iterator[HTTPResponse]:
        """Send one request. With a `deadline`, progress of the daemon extends the wait for the response."""
        connection = HTTPConnection(self._address, timeout=timeout_s)
        try:
            try:
                connection.connect()
            except OSError as error:
                raise NoDaemon(
                    f"nobody listens at {self.url}: start `harness serve` on this host, or set CHECKPOINT_STORE_URL"
                ) from error
            # The daemon may refuse a body before it has read all of it. Its answer can be read all the same.
            with suppress(BrokenPipeError, ConnectionResetError):
                kind = "application/octet-stream" if method == "PUT" else "application/json"
                view = memoryview(body or b"").cast("B")
                pieces = (view[start : start + SEND_BYTES] for start in range(0, len(view), SEND_BYTES))
                connection.request(method, path, pieces, {"content-type": kind, "content-length": str(len(view))})
            if deadline is not None:
                self._await_response(connection, timeout_s, deadline)
            response = connection.getresponse()
            self._has_answered = True
            if response.status >= 400:
                raise _refusal(response.status, response.read())
            yield response
        except (OSError, HTTPException) as error:
            raise Unavailable(f"{self.url} did not answer to the end: {error!r}") from error
        finally:
            connection.close()


class _NoCheckpoint(StoreError):
    pass


_PLAIN_REFUSALS: dict[str, type[StoreError]] = {
    "disk_full": DiskFull,
    "no_checkpoint": _NoCheckpoint,
    "not_ready": NotReady,
    "too_large": TooLarge,
    "too_many_jobs": Refused,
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
