"""Client of `checkpoint-store serve`, which replicates checkpoints so that a training job survives its host."""

from .errors import (
    CheckpointLost,
    DiskFull,
    JobFinished,
    Leased,
    LeaseLost,
    NoCheckpoint,
    NoDaemon,
    NotLeader,
    NotReady,
    OldRound,
    Refused,
    Stopped,
    StoreError,
    TooLarge,
    Unavailable,
)
from .lease import Lease
from .records import Checkpoint, CheckpointInfo, Leader
from .store import Store

__all__ = [
    "Checkpoint",
    "CheckpointInfo",
    "CheckpointLost",
    "DiskFull",
    "JobFinished",
    "Leader",
    "Lease",
    "LeaseLost",
    "Leased",
    "NoCheckpoint",
    "NoDaemon",
    "NotLeader",
    "NotReady",
    "OldRound",
    "Refused",
    "Stopped",
    "Store",
    "StoreError",
    "TooLarge",
    "Unavailable",
]
