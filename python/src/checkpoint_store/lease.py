"""The lease of a job: the exclusive right to write its checkpoints.

The daemon holds the lease on behalf of this process while the connection that requested it stays open.
"""

from __future__ import annotations

import json
import logging
import math
import os
import socket
import threading
import time
import weakref
from collections.abc import Generator
from contextlib import suppress
from typing import Any

from .errors import JobFinished, LeaseLost, NotReady, Refused, Stopped, StoreError, Unavailable
from .transport import RETRY_PAUSE_S, SILENCE_S, Deadline, Transport

# The minimum time between two progress reports to the daemon. A tenth of the lease's progress timeout is used
# instead if that is shorter.
PROGRESS_INTERVAL_S = 1.0
# How long a report is retried that only informs the operator, and is not worth holding up the program.
REPORT_TIMEOUT_S = 2.0
# A release waits for the last save until that has not moved for this long. The daemon then goes on alone.
RELEASE_TIMEOUT_S = 10.0
MAX_ERROR_CHARACTERS = 500

_log = logging.getLogger("checkpoint_store")
_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_in_child() -> None:
    """Close the lease sockets in a forked child, such as a DataLoader worker, so the lease ends with the parent."""
    for sock in list(_sockets):
        # Close the file descriptor directly. `sock.close()` would be deferred until the HTTP response is
        # closed, and `sock.shutdown()` would also end the parent's lease.
        if sock.fileno() >= 0:
            os.close(sock.detach())


os.register_at_fork(after_in_child=_close_in_child)


class Lease:
    """The right to write a job's checkpoints, from `Store.acquire()`. Leaving its `with` block releases it.

    `token` is the fencing token, which is larger than that of every earlier holder of the job's lease. `inherited` is
    true if `checkpoint-store run` acquired the lease for this process. `stop_requested` becomes true when an operator
    runs `checkpoint-store stop`; the holder should then save and release. Under `run`, SIGTERM tells it so instead.
    """

    def __init__(
        self,
        job: str,
        transport: Transport,
        token: int,
        sock: socket.socket | None,
        interval_s: float,
    ) -> None:
        self.token = token
        self.inherited = sock is None
        self.released = False
        self.stop_requested = False
        # Whether the daemon may still have to replicate the last checkpoint.
        self._deferred = False
        self._pid = os.getpid()
        self._job = job
        self._transport = transport
        self._socket = sock
        self._interval_s = interval_s
        self._reported_at = time.monotonic()
        self._lost: str | None = None
        self._finished = False

    @classmethod
    def from_environment(cls, job: str, transport: Transport) -> Lease | None:
        """Return the lease that `checkpoint-store run` holds for this process, if it is for this job."""
        token = os.environ.get("CHECKPOINT_STORE_LEASE")
        if not token or os.environ.get("CHECKPOINT_STORE_JOB") != job:
            return None
        if not token.isdecimal():
            raise Refused(
                f"CHECKPOINT_STORE_LEASE={token!r} is not a token: unset it; "
                "`checkpoint-store run` sets it for its command"
            )
        return cls(job, transport, int(token), None, PROGRESS_INTERVAL_S)

    @classmethod
    def acquire(
        cls,
        job: str,
        transport: Transport,
        progress_timeout_s: float | None,
        lease_timeout_s: float | None,
    ) -> Lease:
        """Wait for the lease."""
        options = {"progress_timeout_s": progress_timeout_s, "lease_timeout_s": lease_timeout_s}
        body = {name: value for name, value in options.items() if value is not None}
        interval_s = math.inf if progress_timeout_s is None else _interval_s(progress_timeout_s)
        deadline = Deadline(transport.timeout_s)
        waits = 0
        while True:
            try:
                sock = transport.connect(SILENCE_S)
                _sockets.add(sock)
                states = _states(transport, job, body, sock)
                try:
                    for state in states:
                        deadline = Deadline(transport.timeout_s)
                        if state["state"] == "held":
                            # A silent daemon may only be suspended, which is no reason to stop training.
                            sock.settimeout(None)
                            lease = cls(job, transport, state["token"], sock, interval_s)
                            lease.stop_requested = state.get("stop", False)
                            threading.Thread(
                                target=lease._watch, args=(states,), name="checkpoint-store lease", daemon=True
                            ).start()
                            return lease
                        if state["state"] == "finished":
                            raise JobFinished(
                                f"job {job!r} is finished: to train on, run `checkpoint-store resume --job {job}`; "
                                "to start again, call forget() or use another job name"
                            )
                        waits += 1
                        if waits == 1:
                            _log.info("waiting for the lease of job %s", job)
                        # The daemon repeats its line after some seconds. Most waits are over by then, and need no
                        # explanation.
                        elif waits == 2 and _needs_resume(transport, job):
                            _log.warning("job %s is stopped; waiting for `checkpoint-store resume --job %s`", job, job)
                    raise Unavailable(f"{transport.url} ended the wait for the lease of job {job!r}")
                except BaseException:
                    # Close the connection explicitly. A stored traceback, as after Ctrl-C in a notebook,
                    # would otherwise keep it open, and the daemon would keep requesting the lease.
                    states.close()
                    raise
            except NotReady:
                # The daemon is still waiting for other hosts or rebuilding its store. Keep waiting, without a
                # time limit.
                deadline = Deadline(transport.timeout_s)
                time.sleep(RETRY_PAUSE_S)
            except Unavailable as error:
                transport.pause(error, deadline)

    @property
    def held(self) -> bool:
        """Whether this process still holds the lease, as far as it knows.

        The lease may have ended unnoticed. The store then rejects this process's writes anyway.
        """
        return self._lost is None and not self.released

    def check(self) -> None:
        """Raise `LeaseLost` if the lease is known to have ended. Sends no request."""
        if not self.held:
            reason = "it was released" if self.released else self._lost
            raise LeaseLost(
                f"this process no longer holds the lease of job {self._job!r} ({reason}): "
                "restart it, or call acquire() and load the newest checkpoint"
            )

    def progress(self) -> None:
        """Tell the daemon that training is advancing, unless it was told recently. See `Store.progress()`."""
        self.check()
        if time.monotonic() - self._reported_at >= self._interval_s:
            # The next report makes up for one that is lost, and `_watch()` notices a daemon that has died.
            with suppress(Unavailable):
                self._post("progress", {}, 0.0)
            self._reported_at = time.monotonic()

    def _set_progress_timeout(self, timeout_s: float) -> None:
        self._post("progress", {"progress_timeout_s": timeout_s})
        self._interval_s = _interval_s(timeout_s)

    def _report(self, error: str) -> None:
        """Record `error` as the job's last error, if the daemon can be told."""
        with suppress(StoreError):
            self._post("progress", {"error": error[:MAX_ERROR_CHARACTERS]}, REPORT_TIMEOUT_S)

    def _flush(self) -> Any:
        """Wait until the last save is replicated, and return the daemon's description of it."""
        stored = json.loads(self._post("flush", {}))
        self._deferred = False
        return stored

    def finish(self) -> None:
        """Mark the job as finished and release the lease. See `Store.finish()`."""
        if not self._finished:
            self._post("finish", {})
            self._finished = True
            self._deferred = False
            self._close()

    def release(self, error: str | None = None) -> None:
        """Wait for the last save, then let another process have the lease. Releasing twice does nothing.

        The job is not finished. `checkpoint-store jobs` shows it as stopped, or as failed if `error` says what went
        wrong. Raises `Refused` if the cluster has refused that save. Without a quorum, this logs a warning.
        """
        # A forked child shares this object, but the lease is its parent's.
        if os.getpid() != self._pid or self.released:
            return
        body = {} if error is None else {"error": error[:MAX_ERROR_CHARACTERS]}
        timeout_s = min(RELEASE_TIMEOUT_S, self._transport.timeout_s) if self._deferred else REPORT_TIMEOUT_S
        try:
            self.check()
            self._post("release", body, timeout_s)
            self._deferred = False
        except StoreError as failure:
            # Closing the connection ends the lease too, and the daemon needs no client to store a deferred checkpoint.
            if self._deferred and isinstance(failure, Unavailable):
                _log.warning(
                    "only this host has the last checkpoint of job %s: "
                    "its daemon replicates it when the quorum is back",
                    self._job,
                )
            elif self._deferred:
                _log.error("the last checkpoint of job %s may not have been stored: %s", self._job, failure)
                if isinstance(failure, Refused):
                    raise
        finally:
            self._close()

    def _close(self) -> None:
        self.released = True
        if self._socket is not None:
            # Shutting the socket down wakes the thread in `_watch()`, which then closes it.
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # If an exception is already propagating, do not replace it with the error of a failed save.
        # That error has been logged.
        with suppress(*((StoreError, OSError) if error else ())):
            self.release(describe(error) if error and is_failure(error) else None)

    def _post(self, action: str, body: dict[str, Any], timeout_s: float | None = None) -> bytes:
        return self._transport.request("POST", f"/v1/jobs/{self._job}/{action}?lease={self.token}", body, timeout_s)

    def _watch(self, states: Generator[dict[str, Any], None, None]) -> None:
        reason = "the daemon closed the connection"
        try:
            for state in states:
                if state["state"] != "held":
                    reason = state.get("reason", f"the job is {state['state']}")
                    break
                self.stop_requested = state.get("stop", False)
        except Unavailable as error:
            reason = str(error)
        finally:
            self._lost = reason
            states.close()


def is_failure(error: BaseException) -> bool:
    """Whether a program that ends with `error` has failed, rather than stopped on purpose."""
    if isinstance(error, SystemExit):
        return not isinstance(error, Stopped) and error.code not in (None, 0)
    return not isinstance(error, KeyboardInterrupt)


def describe(error: BaseException) -> str:
    """Return `error` as the last line of a traceback shows it."""
    return f"{type(error).__name__}: {error}".removesuffix(": ")


def _needs_resume(transport: Transport, job: str) -> bool:
    with suppress(StoreError):
        return any(
            status["job"] == job and status["needs_resume"]
            for status in json.loads(transport.request("GET", f"/v1/status/jobs?job={job}", None, 0.0))
        )
    return False


def _interval_s(progress_timeout_s: float) -> float:
    return min(PROGRESS_INTERVAL_S, progress_timeout_s / 10)


def _states(
    transport: Transport, job: str, body: dict[str, Any], sock: socket.socket
) -> Generator[dict[str, Any], None, None]:
    with transport.open("POST", f"/v1/jobs/{job}/lease", body, SILENCE_S, sock=sock) as lines:
        for line in lines:
            # Skip a final line that has no newline, because it was truncated.
            if line.endswith(b"\n"):
                yield json.loads(line)
