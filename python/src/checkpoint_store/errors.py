"""The exceptions of this package. None is an `OSError`, which trainers tend to swallow when they save."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .store import Leader


class StoreError(Exception):
    """Whatever the store refuses or cannot do. Its subclasses say what to do about it."""


class Refused(StoreError, ValueError):
    """Trying again is of no use before somebody has changed something: `reason` says what."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class LeaseLost(StoreError):
    """This process no longer holds the job's lease. Stop training: another process may have taken over."""


class Leased(StoreError):
    """Another process holds the job's lease, so a write without it is refused."""


class JobFinished(StoreError):
    """The job is marked as finished. Its lease is not granted until `rollback()` or `forget()`."""


class NoCheckpoint(StoreError):
    """The job has no retained checkpoint of that round."""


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
