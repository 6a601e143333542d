# mypy: disable-error-code="import-not-found"
"""One process's turn at training a job, from the lease to its release. The adapters share this.

A turn ends in one of three ways. Only the first marks the job as finished:

- `finish()`: training is complete, and its last checkpoint is stored.
- `Stopped`: a signal or an operator asked for it. The adapter saves first, if it can.
- Any other exception, which becomes the job's last error.
"""

from __future__ import annotations

import logging
import os
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from . import files, state, transport, workers
from .errors import CheckpointLost, JobFinished, LeaseLost, OldRound, Refused, Stopped, StoreError, Unavailable
from .files import Body, staging_folder
from .lease import Lease, describe, is_failure
from .ranks import Ranks
from .store import Store

# Schedulers announce a preemption with one of these. SIGINT keeps its meaning, which is to stop at once.
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
# A reason to stop is the number of a signal, or 0 for none. This one, unlike a signal, sets no deadline.
WHEN_SAVED = -1

_log = logging.getLogger("checkpoint_store")

# This cannot wait for a turn, because a program may start its loader's workers before it calls the adapter.
workers.shield_from(set(SIGNALS) - {signal.SIGINT})


class Turn:
    """Waits for the job's lease when it is entered. All processes of the program call its methods in the same order.

    `training` is false if the job is already finished; the adapter should then only load the final checkpoint.
    `step` is the step of the newest checkpoint, which the adapter sets when it has restored one.
    """

    def __init__(
        self, store: Store, progress_timeout_s: float | None, lease_timeout_s: float | None, exact: bool
    ) -> None:
        if store._is_under_every():
            raise Refused("an adapter saves by itself, and not into the folder of `run`: leave out --every")
        self.store = store
        self.ranks = Ranks()
        self.training = False
        self.step = 0
        # The newest round. It is the step, unless a lost round has taken that number.
        self.round = 0
        # Is entered around a call of one of the program's own signal handlers.
        self.around_handler: Callable[[], AbstractContextManager[object]] = nullcontext
        self._exact = exact
        self._acquire = partial(store.acquire, progress_timeout_s, lease_timeout_s)
        self._lease: Lease | None = None
        self._pid = os.getpid()
        self._cleanup = ExitStack()
        self._handlers: dict[int, Any] = {}
        # The last signal received, and the reason for which this process wants to stop.
        self._signal = 0
        self._stop = 0
        # The last signal that the program also handles itself. Its handler may end training, which only looks like
        # early stopping.
        self._handled = 0
        self._has_saved = False
        # If the newest checkpoint is not stored: the reason, and a function that tries again.
        self._unsaved: tuple[Exception, Callable[[], object] | None] | None = None
        # Repeats the failed upload of the best round, which no later round replaces.
        self._retry_best: Callable[[], object] | None = None

    def __enter__(self) -> Turn:
        self.training = self.ranks.first(self._wait_for_lease)
        self._cleanup.enter_context(state.harmless_types())
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if os.getpid() != self._pid:
            return
        with self._cleanup:
            if self._lease is None or error is None:
                return
            # A signal often ends the program with another error, for example because it has killed the workers of a
            # pool.
            failed = is_failure(error) and not self._signal
            # A generator is not told why its loop was left.
            text = f"an exception or `break` ended the loop; its checkpoint is of step {self.step}"
            with suppress(StoreError, OSError):
                if self._lease.held and not failed:
                    self.flush()
            with suppress(StoreError, OSError):
                self._lease.release((text if isinstance(error, GeneratorExit) else describe(error)) if failed else None)

    def _wait_for_lease(self) -> bool:
        try:
            self._lease = self._acquire()
        except JobFinished:
            _log.warning(
                "job %s is finished, so its last checkpoint is loaded and nothing is trained. "
                "To train on, run `checkpoint-store resume --job %s`",
                self.store.job,
                self.store.job,
            )
        return self._lease is not None

    # Restoring

    def download(self, path: Path, take: Callable[[Path, list[str], Path], bool] = files.link) -> int | None:
        """Download the newest checkpoint that is not lost, and return its round. Only the first process calls this.

        If `checkpoint-store run` has restored it already, `take` is asked to get those files to `path` instead.
        """
        if restored := self.store._restored_by_run():
            self.round, folder, names = restored
            if take(folder, names, path):
                return self.round
        try:
            saved = self.store.download(path)
            self.round = saved.round if saved else 0
            return self.round or None
        except CheckpointLost:
            # An older round must not pass for the result of a finished job.
            if not self.training:
                raise
            rounds = [entry.round for entry in self.store.history()]
            for older in rounds[1:]:
                with suppress(CheckpointLost):
                    if self.store.download(path, older):
                        _log.warning(
                            "round %s of job %s is lost, so training resumes from round %s",
                            rounds[0],
                            self.store.job,
                            older,
                        )
                        self.round = rounds[0]
                        return older
            raise

    @contextmanager
    def restored(self) -> Iterator[tuple[int, Path, Path] | None]:
        """Download what `save()` stored.

        Yields its round, the first process's file and this process's file, or None.
        """
        with tempfile.TemporaryDirectory(dir=staging_folder()) as temporary:
            path = self.ranks.gather(Path(temporary, "checkpoint"))[0]
            round = self.ranks.first(lambda: self.download(path))
            if round is None:
                yield None
            elif not path.is_dir():
                # A single file was stored by hand, with `checkpoint-store put`.
                yield round, path, path
            else:
                count = 1 + len(list(path.glob("rank-*.pt")))
                self.require_processes(round, count)
                yield round, path / state.file_name(0), path / state.file_name(self.ranks.rank % count)
            # The first process deletes the files only when all have read them.
            self.ranks.gather(None)

    def require_processes(self, round: int, count: int) -> None:
        """Check that training goes on with the `count` of processes that have saved `round`."""
        if self.training and count != self.ranks.size:
            self.differs(f"round {round} was saved by {count} processes, not {self.ranks.size}", f"start {count}")

    def differs(self, cause: str, remedy: str) -> None:
        """Raise `Refused` because of a result that differs from an uninterrupted run, unless that is accepted."""
        if self._exact:
            raise Refused(
                f"a resumed job {self.store.job!r} would end with another model, because {cause}: "
                f"{remedy}, or accept that with exact=False"
            )
        if self.ranks.rank == 0:
            _log.warning("a resumed job %s may end with another model, because %s", self.store.job, cause)

    # Stopping

    def catch_signals(self, signals: tuple[signal.Signals, ...] = SIGNALS) -> None:
        """Turn signals that would kill the process into requests to stop.

        The program's own handlers are still called.
        """
        if not self.training or threading.current_thread() is not threading.main_thread():
            return
        for number in signals:
            if number not in self._handlers:
                if (handler := signal.getsignal(number)) in (None, signal.SIG_IGN):
                    continue
                self._handlers[number] = handler
                self._cleanup.callback(self._restore_handler, number)
            signal.signal(number, self._on_signal)

    def _restore_handler(self, number: int) -> None:
        # A generator may be closed by the garbage collector, in any thread.
        if signal.getsignal(number) == self._on_signal and threading.current_thread() is threading.main_thread():
            signal.signal(number, self._handlers[number])

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        previous = self._handlers[number]
        if os.getpid() == self._pid:
            self._signal = number
            if callable(previous) or signal.getsignal(number) != self._on_signal:
                self._handled = number
            if number == signal.SIGTERM or not callable(previous):
                self._stop = number
        elif not callable(previous):
            # A forked child, such as the worker of a pool, must still die.
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        if callable(previous):
            with nullcontext() if previous is signal.default_int_handler else self.around_handler():
                previous(number, frame)

    def request_stop(self, reason: int) -> None:
        self._stop = self._stop or reason

    def progress(self) -> None:
        """Report progress. Unlike the other methods, a process can call this on its own."""
        if self._lease is not None:
            self.store.progress()

    def stop_reason(self) -> int:
        """Report progress, and return any process's reason to stop: a signal, `WHEN_SAVED`, or 0 for none."""
        self.progress()
        requested = self._lease is not None and self._lease.stop_requested
        return self.ranks.strongest(self._stop or WHEN_SAVED * requested)

    def stop(self, reason: int) -> NoReturn:
        """Wait for the last save, release the lease, and raise `Stopped`."""
        number = signal.SIGTERM if reason == WHEN_SAVED else reason

        def release() -> None:
            assert self._lease is not None
            try:
                self.flush()
                _log.warning("job %s stops unfinished, with a checkpoint of step %s", self.store.job, self.step)
                self._lease.release()
            except (StoreError, OSError) as error:
                _log.error("job %s stops, and its last checkpoint is not stored: %s", self.store.job, error)
                with suppress(Refused):
                    self._lease.release(describe(error))

        # The other processes wait, because a launcher kills all of them when one exits.
        self.ranks.first(release)
        raise Stopped(number)

    def early_stop(self, limit: object) -> object:
        """Return what a checkpoint records when the program has decided to stop before `limit`.

        See `has_stopped_early()`.
        """
        return None if self.ranks.strongest(self._handled) else limit

    def has_stopped_early(self, recorded: object, limit: object) -> bool:
        """Whether the decision to stop that a checkpoint has recorded still holds. Another limit overrules it."""
        if self.training and recorded == limit and self._lease is not None:
            _log.warning(
                "job %s has already decided to stop early. To train on, resume it with a higher limit", self.store.job
            )
        return recorded == limit

    def finish(self, early: bool = False) -> None:
        """Mark the job as finished, once its last checkpoint is stored.

        `early` says that it has not reached its limit.
        """
        if not self.training:
            return
        if early and (number := self.ranks.strongest(self._handled)):
            self.stop(number)
        if not self.ranks.first(self._finish):
            self.stop(self.ranks.strongest(self._stop))
        self.training = False

    def _finish(self) -> bool:
        """Wait for a quorum as long as it takes. Returns false if a signal has ended the wait."""
        assert self._lease is not None
        while True:
            try:
                self.flush()
                self._lease.finish()
                return True
            except Unavailable as error:
                if self._stop > 0:
                    return False
                # Under `run`, no stream reports the end of the lease, but `run` then ends this process.
                self._lease.check()
                _log.warning(
                    "job %s is trained, and waits until its last checkpoint is stored: %s", self.store.job, error
                )
                time.sleep(transport.RETRY_PAUSE_S)

    # Saving

    def save(
        self,
        step: int,
        content: object,
        metric: float | None,
        check: bool = True,
        beside: dict[str, Path] | None = None,
    ) -> None:
        """Serialize `content`, and hand it to the daemon. `beside` are further files of the first process, by name."""
        self._unsaved = None
        with ExitStack() as own:
            try:
                paths = self.ranks.each(lambda: state.path_of(own.enter_context(state.stage(content, check))))
                # The first process opens the files of the others, which can then close them.
                folder = state.StagedFolder()
                named = {state.file_name(rank): path for rank, path in enumerate(paths)}
                self.ranks.first(lambda: folder.open(named | (beside or {})))
            except (Refused, OSError) as error:
                self.skip(step, error)
                return
        self.upload(step, folder.body(), metric)

    def next_round(self, step: int) -> int:
        """Return the round that `upload()` gives the checkpoint of `step`."""
        return max(step, self.round + 1)

    def upload(self, step: int, data: Path | Body, metric: float | None, is_best: bool = False) -> None:
        """Hand `data` to the daemon, as the checkpoint of `step`."""
        self.step = step
        self.round = round = self.next_round(step)

        def put() -> None:
            if is_best:
                self._retry_best = put
            elif self._retry_best is not None:
                with suppress(StoreError, OSError):
                    self._retry_best()

            body = files.read(data) if isinstance(data, Path) else data
            self.store._put(round, body, metric)
            self._retry_best = None
            if round == self.round:
                self._unsaved = None

        def try_put() -> None:
            try:
                put()
            except (StoreError, OSError) as error:
                self._failed(step, error, put, not self._has_saved)

        if self.training:
            self.ranks.first(try_put)
        self._has_saved = True

    def skip(self, step: int, error: Exception) -> None:
        """Go on without the checkpoint of `step`, which could not be made."""
        self.step = step
        self._failed(step, error, None, not self._has_saved)

    def _failed(self, step: int, error: Exception, retry: Callable[[], object] | None, is_first: bool) -> None:
        self._unsaved = error, retry
        # Another process may have taken over. Or the program has a mistake, which is best reported before it has
        # trained long.
        if isinstance(error, (LeaseLost, OldRound)) or (is_first and isinstance(error, Refused)):
            raise error
        if self._lease is not None:
            _log.warning(
                "step %s of job %s is not saved; training goes on, and the next save tries again: %s",
                step,
                self.store.job,
                error,
            )
            self._lease._report(f"step {step} is not saved: {error}")

    def flush(self) -> None:
        """Repeat the last upload if it has failed. Raises unless the daemon has the newest checkpoint."""
        if self._unsaved is not None:
            error, retry = self._unsaved
            if retry is None:
                raise error
            retry()
