"""Adds checkpoints to an app that runs on Flower's own server, the SuperLink. Uses only flwr's public API."""

from __future__ import annotations

import shutil
import tempfile
import time
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Literal

from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from ..errors import DiskFull, Refused
from ..files import staging_folder
from ..lease import Lease
from ..store import Store
from . import recorder
from .checkpoints import KEPT, Storage
from .fidelity import Unfaithful
from .packing import Files
from .recorder import METHODS, OtherJob, Recorder, log
from .replay import Options
from .streams import parts_of

DISK_FULL_PAUSE_S = 10.0
# Far less than the runtime's default, because each checkpoint passes all kept rounds to the local daemon again.
REPLAY_BUDGET_BYTES = 256_000_000

# The jobs whose lease this process holds, by store URL and job name. They are kept between calls of
# `start()`, so that a job's round numbers continue from one call to the next.
_jobs: dict[tuple[str, str], tuple[Lease, Recorder]] = {}


class Replicated:
    """Wraps a strategy so that it stores every round, and resumes from the last stored round.

    `ignore` names attributes of the strategy that need not be stored. For `job`, `url` and `timeout_s`, see `Store`.
    `replay` ("faithful" or "fast") and `replay_budget_bytes` are as the options of `checkpoint-store serve --flower`.
    `accept_unfaithful` lets the job go on although a replay may change its result.
    `checkpoint-store serve --flower` already checkpoints every strategy, so under that command only `ignore` has an
    effect.
    """

    def __init__(
        self,
        strategy: Strategy,
        job: str,
        url: str | None = None,
        timeout_s: float = 60.0,
        ignore: Iterable[str] = (),
        *,
        replay: Literal["faithful", "fast"] = "faithful",
        replay_budget_bytes: int = REPLAY_BUDGET_BYTES,
        accept_unfaithful: bool = False,
    ) -> None:
        if replay not in ("faithful", "fast"):
            raise Refused(f"replay={replay!r}: use 'faithful' or 'fast'")
        if not isinstance(strategy, Strategy):
            raise Refused(
                f"{type(strategy).__name__} is not a strategy of flwr.serverapp.strategy: for the legacy API, "
                "remove Replicated and run the app with `checkpoint-store serve --flower APP_DIR`"
            )
        self.strategy = strategy
        self._store = Store(job, url, timeout_s)
        self._ignore = set(ignore)
        self._options = Options(
            replay_budget_bytes,
            replay == "fast",
            lambda _: accept_unfaithful,
            "replay_budget_bytes",
            "replay='faithful'",
        )

    def start(self, *args: Any, **kwargs: Any) -> Result:
        """Call the strategy's `start()`, with checkpoints.

        The first call waits for the job's lease, which this process then keeps.

        Raises `LeaseLost` if another ServerApp has taken over, `OtherJob` if the job's checkpoints do not match this
        app, `Unfaithful` if a replay may change the result, and `RoundFailed` if no client returns a result any more.
        """
        if recorder.active is not None:
            recorder.active.ignore |= self._ignore
            return self.strategy.start(*args, **kwargs)
        key = self._store.url, self._store.job
        if key not in _jobs:
            _jobs[key] = _open(self._store, self._options)
        lease, job = _jobs[key]
        job.ignore |= self._ignore
        for grid in (value for value in (*args, *kwargs.values()) if isinstance(value, Grid)):
            job.empty_rounds.available = grid.get_node_ids
        attributes = vars(self.strategy)
        own = {name: attributes[name] for name in METHODS if name in attributes}
        names = [name for name in METHODS if hasattr(self.strategy, name)]
        attributes.update({name: job.wrap(self.strategy, name, getattr(self.strategy, name)) for name in names})
        try:
            result = self.strategy.start(*args, **kwargs)
            job.fidelity.raise_if_stopped()
            job.empty_rounds.close()
            return result
        except BaseException as error:
            # Discard the in-memory state and release the lease, so that the next attempt, on this host or
            # another, resumes from the last checkpoint.
            job.abandon()
            del _jobs[key]
            lease.release()
            if isinstance(error, Unfaithful):
                raise Unfaithful(f"{error}. To go on anyway, pass accept_unfaithful=True", error.causes) from None
            raise
        finally:
            for name in names:
                del attributes[name]
            attributes.update(own)


def _open(store: Store, options: Options) -> tuple[Lease, Recorder]:
    log.info("Job %s: waiting for its lease", store.job)
    lease = store.acquire()
    try:
        job = Recorder(store.job, _Mirror(store).open(), options)
    except BaseException:
        lease.release()
        raise
    log.info(
        "Job %s %s",
        store.job,
        f"resumes after round {job.stored_round}" if job.stored_round else "has no checkpoint: starting with round 1",
    )
    return lease, job


class _Mirror:
    """A temporary folder with the job's newest checkpoint, from which the next one is made."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._folder = Path(tempfile.mkdtemp(dir=staging_folder()), "checkpoint")
        weakref.finalize(self, shutil.rmtree, self._folder.parent, ignore_errors=True)

    def open(self) -> Storage:
        stored = self._store.download(self._folder)
        if stored is not None and not stored.folder:
            raise OtherJob(
                f"job {self._store.job} has checkpoints of another program or an earlier version; use another job name"
            )
        sizes = {
            path.relative_to(self._folder).as_posix(): path.stat().st_size
            for path in self._folder.rglob("*")
            if path.is_file()
        }
        return Storage(sizes, self._load([path for path in sizes if ".json" in path]), self._load, self._save)

    def _load(self, paths: list[str]) -> Files:
        return {path: (self._folder / path).read_bytes() for path in paths}

    def _save(self, server_round: int, pack: Callable[[], Files], keep: dict[str, str], forget: list[str]) -> int:
        (self._folder / KEPT).mkdir(parents=True, exist_ok=True)
        for path in forget:
            (self._folder / path).unlink()
        for old, new in keep.items():
            (self._folder / old).rename(self._folder / new)
        for name, data in pack().items():
            with (self._folder / name).open("wb") as file:
                file.writelines(parts_of(data))
        is_logged = False
        while True:
            try:
                self._store.put(server_round, self._folder, wait=True)
                return shutil.disk_usage(self._folder).free // 2
            except DiskFull as error:
                # Keep retrying until space is freed. Raising would lose the round, and the disk would still
                # be full after a restart.
                if not is_logged:
                    log.warning("Round %s waits until it can be stored; free some space: %s", server_round, error)
                is_logged = True
                time.sleep(DISK_FULL_PAUSE_S)
