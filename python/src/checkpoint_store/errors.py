"""The exceptions of this package.

They do not derive from `OSError`, because training frameworks often ignore that error when they save a checkpoint.
"""

from __future__ import annotations

from .records import Leader


class StoreError(Exception):
    """Base class of all errors from the store. The subclass indicates how to recover."""


class Stopped(SystemExit):
    """An adapter stopped training before its end, because of a signal or `checkpoint-store stop`.

    The job is not finished. This is no `StoreError`: unless it is caught, it ends the process with the exit code
    128 + `signal`, so that the rest of the script does not take the model for the final one.
    """

    def __init__(self, signal: int) -> None:
        super().__init__(128 + signal)


class Refused(StoreError, ValueError):
    """The request was rejected, and retrying it unchanged will fail again. `reason` gives the cause."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class LeaseLost(StoreError):
    """This process no longer holds the job's lease. Stop training: another process may have taken over."""


class Leased(StoreError):
    """The write was refused because another process holds the job's lease."""


class JobFinished(StoreError):
    """The job is marked as finished.

    No process can acquire its lease until it is resumed, rolled back or deleted.
    """


class NoCheckpoint(StoreError):
    """The job has no retained checkpoint for the requested round."""


class CheckpointLost(StoreError):
    """The job retains this round, but no host has an intact copy. The message names the rounds that it still has."""


class NotLeader(StoreError):
    """This host may not write because it is not the leader. `leader` is the daemon's view of the current leader."""

    def __init__(self, message: str, leader: Leader | None = None) -> None:
        super().__init__(message)
        self.leader = leader


class OldRound(StoreError):
    """The store already has this round or a later one (`newest`). A job's round numbers must increase."""

    def __init__(self, message: str, newest: int | None = None) -> None:
        super().__init__(message)
        self.newest = newest


class TooLarge(Refused):
    """The checkpoint is larger than the store accepts."""


class DiskFull(StoreError):
    """A disk has no room for the checkpoint. Nothing was written; the same write succeeds once there is room."""


class Unavailable(StoreError):
    """Too few hosts responded in time. A write may or may not have been applied; repeating it is safe."""


class NotReady(Unavailable):
    """The daemon is running but has not joined its cluster yet. The message says what it is waiting for."""


class NoDaemon(Unavailable):
    """No daemon is listening at the store's URL."""
