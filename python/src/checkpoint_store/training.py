# mypy: disable-error-code="import-not-found"
"""Code shared by the PyTorch, Lightning and Hugging Face adapters."""

from __future__ import annotations

import logging
import random
import sys
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from .errors import JobFinished, Refused
from .store import Store

_log = logging.getLogger("checkpoint_store")


@contextmanager
def turn(store: Store, processes: int, progress_timeout_s: float | None) -> Iterator[bool]:
    """Hold the job's lease during the `with` block, and mark the job as finished if the block completes.

    Yields whether to train. If the job is already finished, yields False without a lease, and the caller should only
    load the final checkpoint.
    """
    if processes > 1:
        # Distributed training would deadlock: one process would get the lease and wait for the other
        # processes, while they wait for the lease.
        raise Refused(
            f"this adapter supports one training process, not {processes}: "
            "use one device, or remove the adapter and start the launcher with `checkpoint-store run`"
        )
    try:
        lease = store.acquire(progress_timeout_s)
    except JobFinished:
        lease = None
    if lease is None:
        for newest in store.history()[:1]:
            _log.warning(
                'job %s is finished, so its last checkpoint is loaded and nothing is trained. To train on, call Store("%s").rollback(%s)',
                store.job,
                store.job,
                newest.round,
            )
        yield False
        return
    with lease:
        yield True
        store.finish()


def save_in_background(store: Store, round: int, state: dict[str, Any]) -> None:
    """Serialize `state` now, because training changes its tensors in place, and upload it in the background."""
    # Wait for the previous upload first, so that only one serialized copy exists at a time.
    store.wait()
    # Serialize to a temporary file, because a growing buffer in memory takes almost twice as long.
    staged = _UnnamedFile()
    # Pass the open file rather than its path. Reopening would truncate the file, and ext4 then flushes the
    # file to disk when it is closed, which would slow down the save.
    torch.save(state, staged.file)
    staged.file.flush()
    store.put_in_background(round, staged)


class _UnnamedFile:
    """A temporary file that is deleted when this object is freed.

    The file has no name, so even a killed process leaves nothing behind.
    """

    def __init__(self) -> None:
        self.file = tempfile.TemporaryFile()
        weakref.finalize(self, self.file.close)

    def __fspath__(self) -> str:
        return f"/proc/self/fd/{self.file.fileno()}"


def random_state() -> dict[str, Any]:
    """Return the state of the global random generators, in types that `torch.load(weights_only=True)` accepts."""
    state: dict[str, Any] = {"python": random.getstate(), "torch": torch.get_rng_state()}
    if "numpy" in sys.modules:
        name, keys, *rest = sys.modules["numpy"].random.get_state()
        state["numpy"] = (name, keys.tolist(), *rest)
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state_all()
    return state


def set_random_state(state: dict[str, Any]) -> None:
    """Restore what `random_state()` returned."""
    random.setstate(state["python"])
    torch.set_rng_state(state["torch"].cpu())
    if "numpy" in state and "numpy" in sys.modules:
        sys.modules["numpy"].random.set_state(state["numpy"])
    # This host may have fewer devices than the one that saved.
    for device, device_state in enumerate(state.get("cuda", [])[: torch.cuda.device_count()]):
        torch.cuda.set_rng_state(device_state.cpu(), device)
