"""Checkpoints of a training job that outlive its host. `checkpoint-store serve` replicates them; this is its client."""

from .errors import (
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
    StoreError,
    TooLarge,
    Unavailable,
)
from .lease import Lease
from .store import Checkpoint, CheckpointInfo, Leader, Store

__all__ = [
    "Checkpoint",
    "CheckpointInfo",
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
    "Store",
    "StoreError",
    "TooLarge",
    "Unavailable",
]
