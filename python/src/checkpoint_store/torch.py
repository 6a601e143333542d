# mypy: disable-error-code="import-not-found"
"""Lets a PyTorch training loop resume on another host when its own host fails.

Usage: `for epoch in resumable(range(100), "plates", model=model, optimizer=optimizer):`
"""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

import torch

from .errors import Refused
from .store import Store
from .training import random_state, save_in_background, set_random_state, turn

__all__ = ["resumable"]

_T = TypeVar("_T")


def resumable(
    steps: Sequence[_T], job: str | Store | None = None, *, every: int = 1, progress_timeout_s: float | None = None, **objects: Any
) -> Iterator[_T]:
    """Wait for the job's lease, restore `objects` and the random generators, and yield the steps that are left.

    Each of `objects` must have `state_dict()` and `load_state_dict()`, or be a `torch.Generator`. They are saved in the
    background every `every` steps, with the number of completed steps as the checkpoint's round.

    After the last step, they are saved once more and the job is marked as finished. Leaving the loop early saves
    nothing more and releases the lease, so that a standby process resumes the job.
    """
    if not isinstance(steps, Sequence):
        raise Refused(f"cannot resume within a {type(steps).__name__}: pass range(epochs) or range(steps), and load data inside the loop")
    if every < 1:
        raise Refused(f"every={every!r}: use 1 or more steps between checkpoints")
    if not objects:
        raise Refused("nothing to save: pass model=model, optimizer=optimizer, and whatever else training changes")
    for name, value in objects.items():
        if not isinstance(value, torch.Generator) and not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
            raise Refused(f"{name}= cannot be saved: pass an object with state_dict() and load_state_dict(), or a torch.Generator")
    return _run(steps, job if isinstance(job, Store) else Store(job), every, progress_timeout_s, objects)


def _run(steps: Sequence[_T], store: Store, every: int, progress_timeout_s: float | None, objects: dict[str, Any]) -> Iterator[_T]:
    distributed = torch.distributed.is_available() and torch.distributed.is_initialized()
    with turn(store, torch.distributed.get_world_size() if distributed else 1, progress_timeout_s) as training:
        done = _restore(store, objects)
        while training and done < len(steps):
            yield steps[done]
            done += 1
            store.progress()
            if done % every == 0 or done == len(steps):
                states = {name: value.get_state() if isinstance(value, torch.Generator) else value.state_dict() for name, value in objects.items()}
                save_in_background(store, done, {"objects": states, "random": random_state()})


def _restore(store: Store, objects: dict[str, Any]) -> int:
    """Load the newest checkpoint, and return its round: 0 if there is none."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "checkpoint.pt")
        saved = store.download(path)
        if saved is None:
            return 0
        about = f"round {saved.round} of job {store.job!r}"
        remedy = f'use another job name, or delete its checkpoints with Store("{store.job}").forget()'
        try:
            # Load with `weights_only`, so that a malicious checkpoint cannot run code on this host.
            state = torch.load(path, map_location="cpu", weights_only=True)
            states = state["objects"]
        except (pickle.UnpicklingError, IsADirectoryError, EOFError, RuntimeError, LookupError, TypeError) as error:
            raise Refused(
                f"{about} cannot be loaded: if resumable() wrote it, allow the types in it with "
                f"torch.serialization.add_safe_globals(); otherwise {remedy}"
            ) from error
    if states.keys() != objects.keys():
        raise Refused(f"{about} has {sorted(states)}, not {sorted(objects)}: pass the same objects, {remedy}")
    for name, value in objects.items():
        if isinstance(value, torch.Generator):
            value.set_state(states[name])
        else:
            value.load_state_dict(states[name])
    set_random_state(state["random"])
    return saved.round
