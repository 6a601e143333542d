"""Client of `checkpoint-store serve`: reads and writes one job's checkpoints, and manages its lease."""

from __future__ import annotations

import json
import logging
import math
import operator
import os
import re
import tarfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from http.client import HTTPResponse
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlencode

from . import files, unnamed
from .errors import (
    CheckpointLost,
    DiskFull,
    Leased,
    LeaseLost,
    NoCheckpoint,
    NotLeader,
    NotReady,
    OldRound,
    Refused,
    StoreError,
    TooLarge,
    Unavailable,
)
from .lease import Lease
from .records import Checkpoint, CheckpointInfo, Leader
from .transport import DEFAULT_URL, RETRY_PAUSE_S, SILENCE_S, Deadline, Transport, local_errors

Data = bytes | bytearray | memoryview | os.PathLike[str]

MAX_ROUND = 1 << 53

_log = logging.getLogger("checkpoint_store")


class Store:
    """A client for the checkpoints and the lease of one job. Use it from one thread at a time.

    `job` defaults to the environment variable CHECKPOINT_STORE_JOB, or else to a name that is derived from the script
    and its arguments. `url` is the address of the daemon on this host, as `http://HOST:PORT` or `unix:/PATH`. It
    defaults to CHECKPOINT_STORE_URL, or else to http://127.0.0.1:9465.

    Temporary failures (an election, a daemon that restarts) are retried for `timeout_s`. Time in which checkpoint bytes
    move between this host and others does not count, so a slow transfer does not time out.
    """

    def __init__(self, job: str | None = None, url: str | None = None, timeout_s: float = 60.0) -> None:
        if job is None:
            job = os.environ.get("CHECKPOINT_STORE_JOB") or None
        self._is_name_in_doubt = job is None
        if job is None:
            job = unnamed.job_of_script()
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", job):
            raise Refused(
                f"job {job!r}: a job's name has 1 to 64 characters of A-Z a-z 0-9 . "
                "_ - and begins with a letter or digit"
            )
        self.job = job
        self.url = url or os.environ.get("CHECKPOINT_STORE_URL") or DEFAULT_URL
        self._transport = Transport(self.url, timeout_s, _error_of)
        self._lease = Lease.from_environment(job, self._transport)
        self._epoch: str | None = None
        # Set by an adapter, to store the final state when the program calls `finish()` itself.
        self._finish_instead: Callable[[], None] | None = None

    @property
    def timeout_s(self) -> float:
        """How long temporary failures are retried."""
        return self._transport.timeout_s

    @timeout_s.setter
    def timeout_s(self, value: float) -> None:
        self._transport.timeout_s = value

    def acquire(self, progress_timeout_s: float | None = None, lease_timeout_s: float | None = None) -> Lease:
        """Block until this process holds the job's lease. Raises `JobFinished` if the job is marked as finished.

        The lease is held until it is released (use the result in a `with` statement), or this process or its daemon
        ends. With `progress_timeout_s` it is also lost after that long without a `put()` or `progress()`.
        `lease_timeout_s` is how long this host may be unreachable before a standby takes over.
        Under `checkpoint-store run`, this returns that command's lease at once.
        """
        for name, value in (("progress_timeout_s", progress_timeout_s), ("lease_timeout_s", lease_timeout_s)):
            if value is not None and not 0 < value < math.inf:
                raise Refused(f"{name}={value!r}: use a positive number of seconds, or None for the default")
        require_one_host()
        if self._lease is not None and self._lease.inherited:
            self._lease.check()
            if lease_timeout_s is not None:
                _log.warning(
                    "lease_timeout_s has no effect under `checkpoint-store run`: give it the option --lease-timeout"
                )
            if progress_timeout_s is not None:
                self._lease._set_progress_timeout(progress_timeout_s)
            return self._lease
        if self._lease is not None and self._lease.held:
            raise Refused(
                f"this Store already holds the lease of job {self.job!r}: "
                "call acquire() once, outside the training loop"
            )
        self._lease = Lease.acquire(self.job, self._transport, progress_timeout_s, lease_timeout_s)
        self._epoch = None
        # Only now, because a standby may have had to wait for its cluster.
        try:
            self._check_name()
        except StoreError:
            self._lease.release()
            raise
        return self._lease

    def progress(self) -> None:
        """Report that training is advancing, which restarts the lease's progress timeout.

        This is cheap enough to call at every step, because it sends few requests. Raises `LeaseLost` if the lease has
        ended.
        """
        self._require_lease("progress").progress()

    def finish(self) -> None:
        """Wait until the last save is replicated, mark the job as finished, and end the lease.

        Other processes that are waiting in `acquire()` then get `JobFinished`.
        """
        if self._finish_instead is not None:
            self._finish_instead()
            return
        if self._is_under_every():
            self.put("next", Path(os.environ["CHECKPOINT_STORE_DIR"]))
        self._require_lease("finish").finish()

    def put(
        self,
        round: int | Literal["next"],
        data: Data,
        *,
        metric: float | None = None,
        exclude: Sequence[str] = (),
        pin: bool = False,
        wait: bool = False,
    ) -> CheckpointInfo:
        """Save `data` as the checkpoint of `round`.

        Under a lease, this returns once the daemon of this host has the checkpoint on disk, and the daemon replicates
        it in the background. A newer save replaces one that still waits, unless that has `pin` or is among the best.
        With `wait`, or without a lease, this returns only once the checkpoint is replicated.

        `round` is a number, or "next" for the round after the newest. `metric` ranks the checkpoint for
        `set_retention(best=...)`.

        `data` is bytes, or the path of a file or folder. A retry reads the files again, so they must not change until
        this method returns; only logs may grow. Raises `OSError` if a file changes, cannot be read or is a link that
        leads out of the folder. `exclude` lists patterns, as in `.gitignore`, of paths to leave out.

        After `acquire()` every write carries the lease's token, and after `lead()` the leader's epoch. So a process
        that was cut off cannot overwrite the rounds of its successor.
        """
        self._check_data(data)
        if round != "next" and self._is_under_every():
            raise Refused('`checkpoint-store run --every` numbers the rounds itself: use "next", or leave out --every')
        body = files.read(Path(data), exclude) if isinstance(data, os.PathLike) else data
        saved = self._put(round, body, metric, pin)
        if (path := os.environ.get("CHECKPOINT_STORE_LAST_PUT")) and self._lease is not None and self._lease.inherited:
            # `run` needs these options for the files that the program writes after its last put.
            options = {"digest": saved.digest, "is_numbered": round != "next", "exclude": "\n".join(exclude)}
            with suppress(OSError):
                Path(path).unlink(missing_ok=True)
                with open(path, "x", encoding="utf-8") as file:
                    json.dump(options, file)
        return _info(self._require_lease("put")._flush()) if wait and saved.epoch is None else saved

    def wait(self) -> None:
        """Wait until the last save is replicated. If that has failed, try again, and raise if it fails once more."""
        if self._lease is not None and self._lease._deferred:
            self._lease._flush()

    def latest(self) -> Checkpoint | None:
        """Read the newest checkpoint into memory, or return None if the job has none.

        For a folder, use `download()`.
        """

        def receive(response: HTTPResponse, _: Deadline) -> Checkpoint:
            round = int(response.headers["checkpoint-round"])
            epoch = response.headers["checkpoint-epoch"]
            if _is_folder(response):
                raise Refused(f"round {round} of job {self.job!r} is a folder: call download(path) instead of latest()")
            return Checkpoint(round, epoch, response.read())

        try:
            return self._transport.exchange("GET", self._read_path(None), None, receive)
        except NoCheckpoint:
            return None

    def download(self, path: str | os.PathLike[str], round: int | None = None) -> CheckpointInfo | None:
        """Stream the checkpoint of `round`, or the newest, to `path`. Returns None if there is no such checkpoint.

        The download is atomic, so `path` never holds a partial checkpoint. A file replaces an existing file. A folder
        needs a new path or an empty folder, and otherwise raises `FileExistsError`. Other local failures raise
        `OSError`.
        """

        def receive(response: HTTPResponse, deadline: Deadline) -> CheckpointInfo:
            headers = response.headers
            folder = _is_folder(response)
            try:
                with local_errors():
                    size = files.write(
                        Path(path).absolute(), deadline.postponed_by(self._transport.pieces(response)), folder
                    )
            except tarfile.TarError as error:
                raise StoreError(f"{self.url} sent a folder that cannot be unpacked: {error}") from error
            return CheckpointInfo(
                int(headers["checkpoint-round"]),
                headers["checkpoint-epoch"],
                headers["checkpoint-digest"],
                size,
                folder,
            )

        try:
            return self._transport.exchange("GET", self._read_path(round), None, receive)
        except NoCheckpoint:
            return None

    def history(self) -> list[CheckpointInfo]:
        """Return the job's retained checkpoints, newest first. Raises `LeaseLost` if this store's lease was lost."""
        path = self._with_lease(f"{self._path}/checkpoints")
        try:
            return [_info(entry) for entry in json.loads(self._transport.request("GET", path))]
        except NoCheckpoint:
            return []

    def set_retention(
        self,
        last: int | None = None,
        best: int | None = None,
        mode: Literal["min", "max"] | None = None,
        every_round: bool | None = None,
    ) -> None:
        """Change which checkpoints the job keeps. The settings that are left out stay as they are.

        It keeps the `last` newest checkpoints, the `best` checkpoints with the best metric, and all pinned checkpoints.
        `mode` says whether a lower ("min") or a higher ("max") metric is better. With `every_round`, no save is
        replaced before it is replicated. A new job has `last=2`, `best=0`, `mode="min"` and `every_round=False`.
        """
        if (last is not None and last < 1) or (best is not None and best < 0) or mode not in (None, "min", "max"):
            raise Refused(
                f'retention last={last!r}, best={best!r}, mode={mode!r}: use last >= 1, best >= 0, and "min" or "max"'
            )
        self._change("PUT", "/retention", {"last": last, "best": best, "mode": mode, "every_round": every_round})

    def pin(self, round: int) -> None:
        """Keep the checkpoint of `round` until `unpin()` is called. Raises `NoCheckpoint` if it was already deleted."""
        self._change("PUT", f"/checkpoints/{_round(round)}/pin")

    def unpin(self, round: int) -> None:
        """Undo `pin()`, so that the retention policy may delete the checkpoint of `round` again."""
        self._change("DELETE", f"/checkpoints/{_round(round)}/pin")

    def rollback(self, round: int) -> None:
        """Delete the checkpoints after `round`, and revoke the job's lease. A finished job can then run again."""
        self._change("POST", "/rollback", {"round": _round(round)})
        self._drop_lease()

    def forget(self) -> None:
        """Delete the job with all its checkpoints. This revokes the lease."""
        self._change("DELETE", "")
        self._drop_lease()

    # Leadership of the cluster. Most jobs use a lease instead.

    def lead(self) -> Leader:
        """Make this host the cluster's leader.

        Later writes carry this leader's epoch (its term), and are rejected once another epoch has started.
        """
        return self._write_in(self._leadership("POST", "/v1/leader/claim", {}))

    def wait_until_leading(self) -> Leader:
        """Block until this host is the cluster's leader.

        Later writes carry this leader's epoch (its term), and are rejected once another epoch has started.
        """
        deadline = Deadline(self.timeout_s)
        while True:
            try:
                with self._transport.open("GET", "/v1/leader?follow=true", None, SILENCE_S) as lines:
                    for line in lines:
                        deadline = Deadline(self.timeout_s)
                        leader = _leader(json.loads(line))
                        if leader.here:
                            return self._write_in(leader)
                    raise Unavailable(f"{self.url} stopped reporting the leader")
            except NotReady:
                # The daemon is still waiting for other hosts or rebuilding its store. Keep waiting, without a
                # time limit.
                deadline = Deadline(self.timeout_s)
                time.sleep(RETRY_PAUSE_S)
            except Unavailable as error:
                self._transport.pause(error, deadline)

    def step_down(self, to: int | None = None) -> Leader:
        """Transfer leadership to node `to`, or to a node that the store picks.

        Does nothing if this host is not the leader.
        """
        try:
            return self._leadership("POST", "/v1/leader/step-down", {"to": to} if to else {})
        except NotLeader:
            return self.leader()

    def leader(self) -> Leader:
        """Return the current leader."""
        return self._leadership("GET", "/v1/leader")

    @property
    def _path(self) -> str:
        self._check_name()
        return f"/v1/jobs/{self.job}"

    def _check_name(self) -> None:
        """Raise if a script without a job's name would start from nothing, though it may have a job already."""
        if self._is_name_in_doubt:
            statuses = json.loads(self._transport.request("GET", "/v1/status/jobs"))
            stored = [status["job"] for status in statuses if status["round"] or status["lag"]]
            if self.job not in stored:
                unnamed.require_no_other(self.job, stored)
            self._is_name_in_doubt = False

    def _write_in(self, leader: Leader) -> Leader:
        """Make all writes from now on belong to the epoch of `leader`."""
        self._epoch = leader.epoch
        return leader

    def _leadership(self, method: str, path: str, body: dict[str, Any] | None = None) -> Leader:
        return _leader(json.loads(self._transport.request(method, path, body)))

    def _require_lease(self, call: str) -> Lease:
        if self._lease is None:
            raise Refused(f"{call}() needs the lease of job {self.job!r}: call acquire() first")
        return self._lease

    def _drop_lease(self) -> None:
        """Release the lease locally after a request that revoked it.

        The daemon reports the revocation too, but too late for an `acquire()` that follows immediately.
        """
        if self._lease is not None:
            self._lease._close()

    def _change(self, method: str, path: str, body: dict[str, Any] | None = None) -> None:
        self._transport.request(method, self._path + path, body)

    def _check_data(self, data: Data) -> None:
        """Raise if `data` is no checkpoint, or one that `checkpoint-store run` could not restore for this program."""
        if not isinstance(data, (bytes, bytearray, memoryview, os.PathLike)):
            raise Refused(
                f"a checkpoint cannot be a {type(data).__name__}: pass bytes, or a file or folder as a pathlib.Path"
            )
        folder = os.environ.get("CHECKPOINT_STORE_DIR")
        if self._lease is None or not self._lease.inherited or not folder:
            return
        require_one_host()
        if not isinstance(data, os.PathLike) or Path(data).resolve() != Path(folder).resolve():
            raise Refused(
                f"`checkpoint-store run` restores each checkpoint as the whole of {folder}, "
                "so the next start could not use "
                f"{os.fspath(data) if isinstance(data, os.PathLike) else 'bytes'}: "
                f"save into that folder, and put Path({folder!r})"
            )

    def _put(
        self,
        round: int | Literal["next"],
        body: bytes | bytearray | memoryview | files.Body,
        metric: float | None = None,
        pin: bool = False,
    ) -> CheckpointInfo:
        name = round if round == "next" else _round(round)
        metric = None if metric is None else float(metric)
        options: dict[str, object] = {"metric": metric, "pin": "true" if pin else None}
        # The daemon is told, so that it keeps a round from before. It ranks this one like a round without a metric.
        if metric is not None and not math.isfinite(metric):
            _log.warning("round %s of job %s has the metric %s: training may have diverged", round, self.job, metric)
            metric = None

        if self._epoch is not None:
            options["epoch"] = self._epoch
        elif self._lease is not None:
            self._lease.check()
            self._lease._deferred = True
            options |= {"lease": self._lease.token, "defer": "true"}
        query = urlencode({key: value for key, value in options.items() if value is not None}, safe="@")

        answer = json.loads(
            self._transport.request("PUT", f"{self._path}/checkpoints/{name}?{query}".rstrip("?"), body)
        )
        if failure := answer.get("failure"):
            _log.warning("job %s: %s", self.job, failure)
        return _info({"epoch": None, "metric": metric, "pinned": pin} | answer)

    def _keep_best(self, mode: Literal["min", "max"]) -> None:
        """Make the job retain at least the round with the best metric."""
        retention = json.loads(self._transport.request("GET", f"{self._path}/retention"))
        if not retention["best"] or retention["mode"] != mode:
            self.set_retention(best=retention["best"] or 1, mode=mode)

    def _is_under_every(self) -> bool:
        return self._lease is not None and self._lease.inherited and os.environ.get("CHECKPOINT_STORE_EVERY") == "1"

    def _restored_by_run(self) -> tuple[int, Path, list[str]] | None:
        """If the folder of `run` still holds the newest round, return that, the folder and its files."""
        folder = os.environ.get("CHECKPOINT_STORE_DIR")
        if self._lease is None or not self._lease.inherited or not folder or not (rounds := self.history()):
            return None
        round = rounds[0].round
        if os.environ.get("CHECKPOINT_STORE_ROUND") != str(round):
            return None

        def is_unchanged(file: dict[str, Any]) -> bool:
            status = Path(folder, file["path"]).stat()
            return (status.st_size, status.st_mtime_ns) == (file["bytes"], file.get("modified_ns"))

        with suppress(OSError, CheckpointLost):
            path = self._with_lease(f"{self._path}/checkpoints/{round}/files")
            listed = json.loads(self._transport.request("GET", path))
            if all(map(is_unchanged, listed)):
                return round, Path(folder), [file["path"] for file in listed]
        return None

    def _read_path(self, round: int | None) -> str:
        return self._with_lease(f"{self._path}/checkpoints/{'latest' if round is None else _round(round)}")

    def _with_lease(self, path: str) -> str:
        """Add the lease's token to the URL path of a read, so that the daemon never returns stale data."""
        if self._lease is None or self._lease.released:
            return path
        self._lease.check()
        return f"{path}?lease={self._lease.token}"


SEVERAL_HOSTS = (
    "training that spans several hosts is not supported, because the hosts could resume from different steps: "
    "train on one host (torchrun --standalone), and start the others as standbys"
)


def require_one_host() -> None:
    """Raise if torchrun started this process as part of a group on several hosts."""
    # LOCAL_WORLD_SIZE would be no evidence, because Accelerate sets it to 1 if the launcher has not set it.
    if (hosts := os.environ.get("GROUP_WORLD_SIZE", "1")) != "1":
        raise Refused(f"torchrun has {hosts} nodes (GROUP_WORLD_SIZE): {SEVERAL_HOSTS}")


def _round(round: Any) -> int:
    with suppress(TypeError):
        if 1 <= (number := operator.index(round)) <= MAX_ROUND:
            return number
    raise Refused(f"round {round!r}: use an integer from 1 to 2**53; if your loop counts from 0, add 1")


def _is_folder(response: HTTPResponse) -> bool:
    return response.headers.get_content_type() == files.FOLDER_TYPE


def _info(entry: dict[str, Any]) -> CheckpointInfo:
    return CheckpointInfo(
        entry["round"],
        entry["epoch"],
        entry["digest"],
        entry["bytes"],
        entry["folder"],
        entry.get("metric"),
        entry.get("pinned", False),
    )


_PLAIN_REFUSALS: dict[str, type[StoreError]] = {
    "bad_request": Refused,
    "checkpoint_lost": CheckpointLost,
    "disk_full": DiskFull,
    "forbidden": Refused,
    "lease_lost": LeaseLost,
    "leased": Leased,
    "no_checkpoint": NoCheckpoint,
    "not_ready": NotReady,
    "refused": Refused,
    "too_large": TooLarge,
    "unavailable": Unavailable,
}


def _leader(answer: dict[str, Any]) -> Leader:
    return Leader(answer["epoch"], answer["node"], answer["here"])


def _error_of(status: int, body: bytes) -> StoreError:
    """Convert a JSON error response to an exception."""
    try:
        answer: dict[str, Any] = json.loads(body)
        code = answer["error"]
        reason = answer["reason"]
    except (ValueError, TypeError, KeyError):
        return StoreError(
            f"HTTP status {status} from something other than `checkpoint-store serve` ({body[:200]!r}): "
            "check CHECKPOINT_STORE_URL"
        )
    if code == "not_leader":
        return NotLeader(reason, _leader(answer["leader"]) if "leader" in answer else None)
    if code == "old_round":
        return OldRound(reason, answer.get("newest"))
    return _PLAIN_REFUSALS.get(code, StoreError)(reason)
