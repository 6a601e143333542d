"""The values that the store returns, and that its errors carry."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Leader:
    """The cluster's leader. `epoch` and `node` are None while there is none; `here` is true if it is this host."""

    epoch: str | None
    node: int | None
    here: bool


@dataclass(frozen=True)
class Checkpoint:
    """A job's newest checkpoint: its round, the epoch that wrote it, and its bytes."""

    round: int
    epoch: str
    data: bytes = field(repr=False)


@dataclass(frozen=True)
class CheckpointInfo:
    """Describes a checkpoint. `epoch` is None if it is only saved on this host, and not replicated yet.

    `download()` does not fill in `metric` and `pinned`, so `==` ignores these fields, and the epoch.
    """

    round: int
    epoch: str | None = field(compare=False)
    digest: str
    bytes: int
    folder: bool
    metric: float | None = field(default=None, compare=False)
    pinned: bool = field(default=False, compare=False)
