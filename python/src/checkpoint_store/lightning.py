# mypy: disable-error-code="import-not-found", allow-subclassing-any
"""Lets a Lightning job resume on another host when its own host fails.

Call `fit(trainer, model, loader, job="plates")` in place of `trainer.fit(model, loader)`.

When Lightning resumes by itself, the results differ from those of an uninterrupted run. This adapter corrects that, for
which it has to use private attributes of Lightning's training loop.
"""

from __future__ import annotations

import logging
import signal
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import (
    BatchSizeFinder,
    Checkpoint,
    LearningRateFinder,
    ModelCheckpoint,
    ModelPruning,
    StochasticWeightAveraging,
    Timer,
)
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.tuner.lr_finder import _determine_lr_attr_name
from lightning.pytorch.utilities.exceptions import SIGTERMException
from lightning.pytorch.utilities.parsing import lightning_getattr, lightning_setattr
from torch.nn.utils import prune
from torch.utils._pytree import tree_leaves

from . import model_files
from .errors import Refused
from .state import Freezing, load, metric_of, random_state, set_gradients, set_random_state
from .store import SEVERAL_HOSTS, Store, require_one_host
from .training import WHEN_SAVED, Turn

__all__ = ["fit"]

# The entry that this adapter adds to Lightning's checkpoint.
KEY = "checkpoint_store"
# The default of `every_n_steps` for data without a length, whose first epoch may never end.
STREAM_EVERY_N_STEPS = 500

_log = logging.getLogger("checkpoint_store")


def fit(
    trainer: Trainer,
    model: LightningModule,
    *args: Any,
    job: str | Store | None = None,
    every_n_steps: int | None = None,
    progress_timeout_s: float | None = None,
    lease_timeout_s: float | None = None,
    exact: bool = True,
    **kwargs: Any,
) -> None:
    """Wait for the job's lease, then run `trainer.fit(model, ...)`, resuming from the job's newest checkpoint.

    A checkpoint is saved after every epoch, with `trainer.global_step` as its round. With
    `every_n_steps`, one is also saved at that interval of optimizer steps, which needs a data loader with
    `state_dict()` or without a length. The argument `ckpt_path` is used only if the job has no checkpoint yet.

    Raises `Stopped` after SIGTERM, `checkpoint-store stop` or the Trainer's `max_time`. Raises `Refused` if a resumed
    job is known to end with another model, unless `exact` is false.
    """
    if every_n_steps is not None and every_n_steps < 1:
        raise Refused(f"every_n_steps={every_n_steps!r}: use 1 or more, or None to save after each epoch only")
    store = job if isinstance(job, Store) else Store(job)
    if cast(Any, trainer).fast_dev_run:
        if store._lease is not None and store._lease.inherited:
            raise Refused(
                f"fast_dev_run would finish job {store.job!r} after one step: "
                "start the script without `checkpoint-store run`"
            )
        _log.warning("fast_dev_run is set, so job %s is neither loaded nor saved", store.job)
        trainer.fit(model, *args, **kwargs)
        return
    _start_processes(trainer)
    with Turn(store, progress_timeout_s, lease_timeout_s, exact) as turn, turn.restored() as restored:
        # The other signals are caught later, because Lightning requeues a Slurm job only if its signal has no handler
        # yet.
        turn.catch_signals((signal.SIGTERM, signal.SIGINT))
        saver = _Saver(turn, every_n_steps, is_checked=kwargs.get("weights_only") is not False)
        if restored is not None:
            _, kwargs["ckpt_path"], own = restored
            saver.own_file = own if own != kwargs["ckpt_path"] else None
            saver.folder = own.parent
            saver.is_resumed = True
            kwargs["weights_only"] = saver.is_checked
        callbacks = _all_callbacks(trainer)
        # With another limit, `max_time` only ends this process's turn. The adapter then watches the time itself,
        # because Lightning would end the job as it does for early stopping.
        if trainer.max_steps != -1 or trainer.max_epochs not in (None, -1):
            saver.timers = {
                callback: callback._duration
                for callback in callbacks
                if isinstance(callback, Timer) and callback._duration is not None
            }
        saver.limit = [
            trainer.max_epochs,
            trainer.max_steps,
            *(timer._duration for timer in _callbacks(trainer, Timer) if timer not in saver.timers),
        ]
        limit = trainer.limit_train_batches
        if not turn.training:
            # The job is finished. With a limit of zero batches, Lightning restores the checkpoint but does
            # not train, even if the job had stopped before its last epoch.
            trainer.limit_train_batches = 0
        callbacks[:] = [_First(saver), *callbacks, _Last(saver)]
        for timer in saver.timers:
            timer._duration = None
        try:
            trainer.fit(model, *args, **kwargs)
        except SIGTERMException:
            # The signal came before training started. Lightning's exception would end the process with exit code 0.
            turn.stop(signal.SIGTERM)
        finally:
            saver.undo.close()
            trainer.limit_train_batches = limit
            for timer, duration in saver.timers.items():
                timer._duration = duration
            # Get the list of callbacks again, because Lightning replaces it during `fit()`.
            callbacks = _all_callbacks(trainer)
            callbacks[:] = [callback for callback in callbacks if not isinstance(callback, (_First, _Last))]
        saver.require_best_models()
        turn.finish(early=trainer.should_stop)


def _start_processes(trainer: Trainer) -> None:
    """Start and connect a parallel trainer's processes, as `fit()` would, because they wait for the lease together."""
    require_one_host()
    if trainer.num_nodes > 1:
        raise Refused(f"num_nodes={trainer.num_nodes}: {SEVERAL_HOSTS}")
    strategy: Any = trainer.strategy
    if trainer.world_size > 1:
        if type(strategy) is not DDPStrategy or strategy._start_method != "popen":
            raise Refused(
                'with several devices, this adapter supports only strategy="ddp": '
                "use that, or remove the adapter and start the script with `checkpoint-store run`"
            )
        strategy.launcher.launch(strategy.setup_environment, trainer=trainer)


def _all_callbacks(trainer: Trainer) -> list[Callback]:
    """Return the trainer's own list of callbacks, which `Trainer` does not declare as an attribute."""
    callbacks: list[Callback] = cast(Any, trainer).callbacks
    return callbacks


def _callbacks(trainer: Trainer, *kinds: type) -> list[Any]:
    return [callback for callback in _all_callbacks(trainer) if isinstance(callback, kinds)]


def _tuned(trainer: Trainer) -> dict[str, Any]:
    """Return the attributes that the finders of the batch size and the learning rate have set."""
    model = trainer.lightning_module
    names = [finder._batch_arg_name for finder in _callbacks(trainer, BatchSizeFinder)]
    names += [
        _determine_lr_attr_name(model, finder._attr_name)
        for finder in _callbacks(trainer, LearningRateFinder)
        if finder._update_attr
    ]
    return {name: lightning_getattr(model, name) for name in names}


class _Saver:
    """The state that the two callbacks share."""

    def __init__(self, turn: Turn, every_n_steps: int | None, is_checked: bool) -> None:
        self.turn = turn
        self.every_n_steps = every_n_steps
        self.is_checked = is_checked
        self.is_resumed = False
        self.own_file: Path | None = None
        self.folder = Path()
        # The callbacks whose best models the restored checkpoint names.
        self.restored_best: list[ModelCheckpoint] = []
        # The random state from which this epoch's iterator was made. The first epoch's is made before any callback.
        self.epoch_random: dict[str, Any] | None = None
        self.timers: dict[Any, float] = {}
        self.limit: list[float | None] = []
        self.undo = ExitStack()
        self.freezing: Freezing
        self.pruning: _Pruning

    def stop_reason(self) -> int:
        if any(timer.time_elapsed() >= duration for timer, duration in self.timers.items()):
            self.turn.request_stop(WHEN_SAVED)
        return self.turn.stop_reason()

    def require_best_models(self) -> None:
        """Check that no best model was left on another host, or else that a better one has followed."""

        def missing() -> list[str]:
            paths = ((callback._fs, callback.best_model_path) for callback in self.restored_best)
            return [path for file_system, path in paths if path and not file_system.exists(path)]

        for path in self.turn.ranks.first(missing) if self.turn.training else ():
            self.turn.differs(f"this host lacks the best model, {path}", "copy it from the host that saved it")

    def save(self, trainer: Trainer, between_epochs: bool, is_last: bool = False) -> None:
        if trainer.global_step <= self.turn.step:
            return
        # Build the checkpoint directly instead of calling `save_checkpoint()`, which ignores a
        # PermissionError and may return before an asynchronous plugin has written the file.
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        for timer in self.timers:
            checkpoint["callbacks"].pop(timer.state_key, None)
        checkpoint[KEY] = {
            "between_epochs": between_epochs,
            "freezing": self.freezing.changes(),
            "pruning": self.pruning.save(checkpoint["state_dict"]),
        }
        checkpoint[KEY]["tuned"] = _tuned(trainer)
        # Every process has to take part, even if only some of them have decided to stop.
        early_stop = self.turn.early_stop(self.limit)
        checkpoint[KEY]["early_stop"] = early_stop if trainer.should_stop else None
        own: dict[str, Any] = {"random": random_state()}
        # The extra epoch in which weight averaging updates BatchNorm ends by applying the previous step's gradients
        # again.
        if any(
            trainer.current_epoch == swa.swa_end + 1 and swa._model_contains_batch_norm
            for swa in _callbacks(trainer, StochasticWeightAveraging)
        ):
            own["gradients"] = [parameter.grad for parameter in trainer.lightning_module.parameters()]
        loop = checkpoint["loops"]["fit_loop"]
        # Move the data loaders' state to our own entry, and restore it ourselves. Lightning would give every process
        # the state of the first. It would also ignore the state of an exhausted loader, or run an empty epoch with it.
        own["loaders"] = loop["state_dict"].pop("combined_loader", [])
        if between_epochs:
            # Lightning has already counted the next epoch as ready. Undo that, because the epoch has not
            # started.
            for counters in loop["epoch_progress"].values():
                counters["ready"] = counters["started"]
            own["generators"] = [generator.get_state() for generator in _generators(trainer.fit_loop)]
        else:
            # Without a length, Lightning reads one batch ahead. The loader's state is already past that batch.
            own["prefetched"] = getattr(trainer.fit_loop._data_fetcher, "batches", [])
            own["epoch_random"] = self.epoch_random
        checkpoint[KEY].update(own)

        _await_writer(trainer)
        best, checkpoint[KEY]["model_files"] = model_files.describe(_callbacks(trainer, ModelCheckpoint), is_last)
        content = checkpoint if trainer.is_global_zero else own
        self.turn.save(trainer.global_step, content, metric_of([trainer.lightning_module]), self.is_checked, best)


def _await_writer(trainer: Trainer) -> None:
    """Wait for the files that an asynchronous plugin is writing, one after the other."""
    writer = trainer.strategy.checkpoint_io
    if isinstance(writer, AsyncCheckpointIO) and writer._executor is not None:
        writer._executor.submit(int).result()


def _numbers_in(value: object) -> list[Any]:
    """Return the numbers and texts in `value`, in a form that can be compared."""
    leaves = (leaf.tolist() if hasattr(leaf, "tolist") else leaf for leaf in tree_leaves(value))
    return [repr(leaf) for leaf in leaves if isinstance(leaf, (list, int, float, str))]


def _generators(loop: Any) -> list[Any]:
    """Return the random generators that were given to the training loaders and their samplers."""
    loaders = loop._combined_loader.flattened
    owners: list[Any] = [*loaders, *(getattr(loader, "sampler", None) for loader in loaders)]
    return [owner.generator for owner in owners if isinstance(getattr(owner, "generator", None), torch.Generator)]


class _Pruning:
    """Saves and restores the masks of `ModelPruning`. Lightning drops them, so pruned weights would grow again."""

    def __init__(self, trainer: Trainer, model: LightningModule) -> None:
        self._model = model
        self._callbacks = _callbacks(trainer, ModelPruning)
        self._pruned_before = set(self._pruned())

    def save(self, weights: dict[str, Any]) -> dict[str, Any]:
        """Return the masks, and change `weights` so that a model that is not pruned yet can load them."""
        masks = {}
        for path, name in (pruned for pruned in self._pruned() if pruned not in self._pruned_before):
            module = self._model.get_submodule(path)
            key = f"{path}.{name}".lstrip(".")
            original = getattr(module, f"{name}_orig").detach()
            mask = getattr(module, f"{name}_mask")
            masks[path, name] = (original, mask)
            weights.pop(f"{key}_orig", None)
            weights.pop(f"{key}_mask", None)
            weights[key] = original * mask
        layers = self._initial_layers()
        initial = {parameter.data_ptr() for layer in layers for parameter in layer.parameters()}
        is_shared = bool(initial) and any(parameter.data_ptr() in initial for parameter in self._model.parameters())
        return {"masks": masks, "initial": [layer.state_dict() for layer in layers], "is_shared": is_shared}

    def restore(self, state: dict[str, Any]) -> None:
        for (path, name), (original, mask) in state["masks"].items():
            module = self._model.get_submodule(path)
            # A layer with several names is listed under each.
            if hasattr(module, f"{name}_mask"):
                continue
            parameter = getattr(module, name)
            with torch.no_grad():
                parameter.copy_(original)
            prune.custom_from_mask(module, name, mask.to(parameter.device))
        for layer, weights in zip(self._initial_layers(), state["initial"], strict=False):
            layer.load_state_dict(weights)
        # On a CPU, Lightning's reset makes the model share its memory with the copies, so that training changes both.
        for callback in self._callbacks if state["is_shared"] else ():
            if callback._original_layers:
                callback.apply_lottery_ticket_hypothesis()

    def _pruned(self) -> list[tuple[str, str]]:
        modules = self._model.named_modules(remove_duplicate=False) if self._callbacks else ()
        hooks = [(path, hook) for path, module in modules for hook in module._forward_pre_hooks.values()]
        return [(path, hook._tensor_name) for path, hook in hooks if isinstance(hook, prune.BasePruningMethod)]

    def _initial_layers(self) -> list[Any]:
        """Return the copies of the layers that the lottery ticket hypothesis resets the model to."""
        return [layer["data"] for callback in self._callbacks for layer in (callback._original_layers or {}).values()]


class _First(Callback):
    """Saves a checkpoint at the start of each epoch, before all other callbacks run.

    The end of the previous epoch would be too early: ReduceLROnPlateau has not been stepped by then.
    """

    def __init__(self, saver: _Saver) -> None:
        self._saver = saver

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._saver.save(trainer, between_epochs=True)
        if reason := self._saver.stop_reason():
            self._saver.turn.stop(reason)


class _Last(Checkpoint):
    """Restores what Lightning does not, reports progress, and saves mid-epoch and final checkpoints.

    Derives from `Checkpoint` because Lightning calls such callbacks after all others.
    """

    def __init__(self, saver: _Saver) -> None:
        self._saver = saver
        self._restored: dict[str, Any] | None = None
        self._saves_within_epochs = False

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._saver.freezing = Freezing(pl_module)
        self._saver.pruning = _Pruning(trainer, pl_module)
        # The checkpoint has the finders' results. A second search would also make Lightning forget the checkpoint.
        for finder in _callbacks(trainer, BatchSizeFinder, LearningRateFinder) if self._saver.is_resumed else ():
            finder.on_fit_start = lambda *_: None
            self._saver.undo.callback(delattr, finder, "on_fit_start")

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        saver = self._saver
        if saver.is_resumed:
            saver.turn.step = checkpoint["global_step"]
        self._restored = checkpoint.get(KEY)
        if self._restored is not None and saver.own_file is not None:
            self._restored.update(
                load(saver.own_file) if saver.is_checked else torch.load(saver.own_file, "cpu", weights_only=False)
            )
        if saver.is_resumed:
            self._restore_model_files(trainer, checkpoint["callbacks"])

    def _restore_model_files(self, trainer: Trainer, states: dict[str, Any]) -> None:
        saver = self._saver
        record = (self._restored or {}).get("model_files", {})
        for callback in _callbacks(trainer, ModelCheckpoint):
            if state := states.get(callback.state_key):
                states[callback.state_key] = saver.turn.ranks.first(
                    partial(model_files.restore, state, callback, saver.folder, record)
                )
                if callback.monitor is not None:
                    saver.restored_best.append(callback)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # The optimizers exist by now. They were configured for the model as it was at the start of the job.
        if self._restored is not None and "pruning" in self._restored:
            self._saver.pruning.restore(self._restored["pruning"])
            self._saver.freezing.apply(self._restored["freezing"])
        if self._restored is not None and self._saver.is_resumed:
            for name, value in self._restored.get("tuned", {}).items():
                lightning_setattr(pl_module, name, value)
            trainer.should_stop = self._saver.turn.has_stopped_early(
                self._restored.get("early_stop"), self._saver.limit
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        saver = self._saver
        # This also replaces Lightning's handler of SIGTERM, which would stop without a checkpoint.
        saver.turn.catch_signals()
        loop: Any = trainer.fit_loop
        stateful = all(hasattr(loader, "load_state_dict") for loader in loop._combined_loader.flattened)
        is_stream = loop._data_fetcher.length is None
        self._saves_within_epochs = stateful or is_stream
        if saver.every_n_steps and not self._saves_within_epochs:
            raise Refused(
                "every_n_steps needs a data loader that can resume within an epoch: "
                "use torchdata's StatefulDataLoader, or leave every_n_steps out to save after each epoch"
            )
        if is_stream:
            saver.every_n_steps = saver.every_n_steps or STREAM_EVERY_N_STEPS
            if not stateful and trainer.is_global_zero:
                _log.warning(
                    "the training data has neither a length nor a state_dict(), "
                    "so a resumed job reads the epoch's batches again to skip them, and needs them in the same order. "
                    "torchdata's StatefulDataLoader avoids that"
                )
        if self._restored is not None:
            self._restore_loaders(loop, self._restored, stateful)
            self._restore_averaging(trainer)
            set_gradients(pl_module.parameters(), self._restored.get("gradients", []))
            set_random_state(self._restored["random"])
            self._restored = None

    def _restore_averaging(self, trainer: Trainer) -> None:
        """Set up the schedule of weight averaging.

        Lightning would wait for the next epoch, and then change the rates.
        """
        for swa in _callbacks(trainer, StochasticWeightAveraging):
            if swa._scheduler_state is not None and trainer.current_epoch <= swa.swa_end:
                rates = [(group, group["lr"]) for group in trainer.optimizers[0].param_groups]
                swa.on_train_epoch_start(trainer, trainer.lightning_module)
                for group, rate in rates:
                    group["lr"] = rate

    def _restore_loaders(self, loop: Any, restored: dict[str, Any], stateful: bool) -> None:
        loaders = loop._combined_loader
        fetcher = loop._data_fetcher
        if restored["between_epochs"]:
            if restored["loaders"]:
                loaders._load_state_dicts(restored["loaders"])
                # Create and discard one iterator. A loader applies the restored state to its next iterator,
                # and that state describes the exhausted iterator of the previous epoch.
                iter(loaders)
            for generator, state in zip(_generators(loop), restored.get("generators", []), strict=False):
                generator.set_state(state)
            # Clear Lightning's restart flags, so that the next epoch creates a new iterator from the restored
            # random generators.
            for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
                part.on_iteration_done()
        elif "prefetched" in restored:
            if stateful:
                loaders._load_state_dicts(restored["loaders"])
                fetcher.iterator = iter(loaders)
            else:
                self._skip_batches(loop, restored)
            fetcher.batches = restored["prefetched"]

    def _skip_batches(self, loop: Any, restored: dict[str, Any]) -> None:
        """Read a stream up to the restored position, and check that it has arrived at the same batch."""
        saver = self._saver
        fetcher = loop._data_fetcher
        saver.epoch_random = restored.get("epoch_random")
        if saver.epoch_random is not None:
            # The workers' seeds, and with them any shuffling, come from this state.
            set_random_state(saver.epoch_random)
            iter(fetcher)

        before = _numbers_in(random_state())
        last = None
        for _ in range(loop.epoch_loop.batch_progress.current.ready):
            last = next(fetcher.iterator, None)
            saver.turn.progress()

        # A stream that draws from this process's generators yields other batches now, yet the right ones from here on.
        is_comparable = restored["prefetched"] and before == _numbers_in(random_state())
        differs = is_comparable and _numbers_in(last) != _numbers_in(restored["prefetched"][-1])
        if saver.turn.ranks.strongest(bool(differs)):
            saver.turn.differs(
                "its training data now comes in another order", "seed that order, or use torchdata's StatefulDataLoader"
            )

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.current_epoch:
            self._saver.epoch_random = random_state()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        saver = self._saver
        loop: Any = trainer.fit_loop
        # Clear Lightning's restart flag. While it is set, ReduceLROnPlateau is not stepped at the end of an
        # epoch that was resumed halfway.
        loop._restarting = False
        reason = saver.stop_reason()
        every = saver.every_n_steps
        if (
            trainer.is_last_batch
            or trainer.global_step == trainer.max_steps
            or (trainer.should_stop and loop._can_stop_early)
        ):
            # The next checkpoint comes before the next batch. Resuming from this step would skip an epoch.
            return
        if not self._saves_within_epochs:
            # The sender of a signal would not wait for the end of the epoch.
            if reason not in (0, WHEN_SAVED):
                saver.turn.stop(reason)
        elif reason or (every and trainer.global_step // every != saver.turn.step // every):
            # Postpone the save during gradient accumulation and just before a validation. Resuming from such a step
            # would lose the gradients or skip the validation.
            is_postponed = loop._should_accumulate() or loop.epoch_loop._should_check_val_fx(loop._data_fetcher)
            if not is_postponed:
                saver.save(trainer, between_epochs=False)
                if reason:
                    saver.turn.stop(reason)

    def on_validation_batch_end(self, *args: Any, **kwargs: Any) -> None:
        self._saver.turn.progress()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._saver.save(trainer, between_epochs=True, is_last=True)
