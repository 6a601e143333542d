# mypy: disable-error-code="import-not-found", allow-subclassing-any
"""Lets a Lightning job resume on another host when its own host fails.

Call `fit(trainer, model, loader, job="plates")` in place of `trainer.fit(model, loader)`.

When Lightning resumes by itself, the results differ from those of an uninterrupted run. This adapter corrects that, for
which it has to use private attributes of Lightning's training loop.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import Checkpoint

from .errors import Refused
from .store import Store
from .training import random_state, save_in_background, set_random_state, turn

__all__ = ["fit"]

# The entry that this adapter adds to Lightning's checkpoint.
KEY = "checkpoint_store"


def fit(
    trainer: Trainer,
    model: LightningModule,
    *args: Any,
    job: str | Store | None = None,
    every_n_steps: int | None = None,
    progress_timeout_s: float | None = None,
    **kwargs: Any,
) -> None:
    """Wait for the job's lease, then run `trainer.fit(model, ...)`, resuming from the job's newest checkpoint.

    A checkpoint is saved in the background after every epoch, with `trainer.global_step` as its round. With
    `every_n_steps`, one is also saved at that interval of optimizer steps, which needs a data loader with
    `state_dict()`. The argument `ckpt_path` is used only if the job has no checkpoint yet.
    """
    if every_n_steps is not None and every_n_steps < 1:
        raise Refused(f"every_n_steps={every_n_steps!r}: use 1 or more, or None to save after each epoch only")
    store = job if isinstance(job, Store) else Store(job)
    with turn(store, trainer.world_size, progress_timeout_s) as training, tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "checkpoint.ckpt")
        saved = store.download(path)
        if saved is not None:
            kwargs["ckpt_path"] = path
        saver = _Saver(store, saved.round if saved else 0, every_n_steps)
        callbacks: list[Callback] = getattr(trainer, "callbacks")
        limit = trainer.limit_train_batches
        if training:
            callbacks[:] = [_First(saver), *callbacks, _Last(saver)]
        else:
            # The job is finished. With a limit of zero batches, Lightning restores the checkpoint but does
            # not train, even if the job had stopped before its last epoch.
            trainer.limit_train_batches = 0
        try:
            trainer.fit(model, *args, **kwargs)
        finally:
            trainer.limit_train_batches = limit
            # Get the list of callbacks again, because Lightning replaces it during `fit()`.
            callbacks = getattr(trainer, "callbacks")
            callbacks[:] = [callback for callback in callbacks if not isinstance(callback, (_First, _Last))]


class _Saver:
    def __init__(self, store: Store, round: int, every_n_steps: int | None) -> None:
        self.store = store
        self.round = round
        self.every_n_steps = every_n_steps

    def save(self, trainer: Trainer, between_epochs: bool) -> None:
        if trainer.global_step <= self.round:
            return
        # Build the checkpoint directly instead of calling `save_checkpoint()`, which ignores a
        # PermissionError and may return before an asynchronous plugin has written the file.
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        checkpoint[KEY] = {"random": random_state(), "between_epochs": between_epochs}
        if between_epochs:
            loop = checkpoint["loops"]["fit_loop"]
            # Lightning has already counted the next epoch as ready. Undo that, because the epoch has not
            # started.
            for counters in loop["epoch_progress"].values():
                counters["ready"] = counters["started"]
            # Move the data loaders' state to our own entry, and restore it ourselves. Lightning would ignore
            # the state of an exhausted loader, or run an empty epoch with it.
            checkpoint[KEY]["loaders"] = loop["state_dict"].pop("combined_loader", [])
        save_in_background(self.store, trainer.global_step, checkpoint)
        self.round = trainer.global_step


class _First(Callback):
    """Saves a checkpoint at the start of each epoch, before all other callbacks run.

    The end of the previous epoch would be too early: ReduceLROnPlateau has not been stepped by then.
    """

    def __init__(self, saver: _Saver) -> None:
        self._saver = saver

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._saver.save(trainer, between_epochs=True)


class _Last(Checkpoint):
    """Restores the loader and random state, reports progress, and saves mid-epoch and final checkpoints.

    Derives from `Checkpoint` because Lightning calls such callbacks after all others.
    """

    def __init__(self, saver: _Saver) -> None:
        self._saver = saver
        self._restored: dict[str, Any] | None = None

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        self._restored = checkpoint.get(KEY)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        loop: Any = trainer.fit_loop
        loaders = loop._combined_loader
        if self._saver.every_n_steps and not all(hasattr(loader, "load_state_dict") for loader in loaders.flattened):
            raise Refused(
                "every_n_steps needs a data loader that can resume within an epoch: "
                "use torchdata's StatefulDataLoader, or leave every_n_steps out to save after each epoch"
            )
        if self._restored is None:
            return
        if self._restored["between_epochs"]:
            if self._restored["loaders"]:
                loaders._load_state_dicts(self._restored["loaders"])
                # Create and discard one iterator. A loader applies the restored state to its next iterator,
                # and that state describes the exhausted iterator of the previous epoch.
                iter(loaders)
            # Clear Lightning's restart flags, so that the next epoch creates a new iterator from the restored
            # random generators.
            for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
                part.on_iteration_done()
        set_random_state(self._restored["random"])

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int) -> None:
        saver = self._saver
        loop: Any = trainer.fit_loop
        # Clear Lightning's restart flag. While it is set, ReduceLROnPlateau is not stepped at the end of an
        # epoch that was resumed halfway.
        loop._restarting = False
        saver.store.progress()
        if saver.every_n_steps is None or trainer.global_step // saver.every_n_steps == saver.round // saver.every_n_steps:
            return
        # Postpone the save at the last batch, during gradient accumulation and just before a validation.
        # Resuming from such a step would skip an epoch, lose the gradients or skip the validation.
        validates = loop.epoch_loop._should_check_val_fx(loop._data_fetcher)
        if not (trainer.is_last_batch or loop._should_accumulate() or validates):
            saver.save(trainer, between_epochs=False)

    def on_validation_batch_end(self, *args: Any, **kwargs: Any) -> None:
        self._saver.store.progress()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._saver.save(trainer, between_epochs=True)
