"""Checkpoints of a training job that outlive its host. `harness serve` replicates them; this is its client."""

from .store import (
    Checkpoint,
    CheckpointInfo,
    DiskFull,
    Leader,
    NoDaemon,
    NotLeader,
    NotReady,
    OldRound,
    Refused,
    Store,
    StoreError,
    TooLarge,
    Unavailable,
)

__all__ = [
    "Checkpoint",
    "CheckpointInfo",
    "DiskFull",
    "Leader",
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
