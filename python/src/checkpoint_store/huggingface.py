# mypy: disable-error-code="import-not-found", allow-subclassing-any
"""Lets a Hugging Face Trainer resume on another host when its own host fails.

Call `train(trainer, job="plates")` in place of `trainer.train()`.
"""

from __future__ import annotations

import filecmp
import json
import logging
import math
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, cast

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import TrainOutput, has_length

from . import files
from .errors import CheckpointLost, DiskFull, Refused, Unavailable
from .state import metric_of, require_loadable
from .store import Store
from .training import Turn

__all__ = ["train"]

STATE_FILE = "trainer_state.json"
# Each process saves one such file.
RANDOM_FILES = "rng_state*.pth"
# The file that this adapter adds to each checkpoint.
OWN_FILE = "checkpoint_store.json"

_log = logging.getLogger("checkpoint_store")


def train(
    trainer: Trainer,
    job: str | Store | None = None,
    *,
    progress_timeout_s: float | None = None,
    lease_timeout_s: float | None = None,
    exact: bool = True,
    **kwargs: Any,
) -> TrainOutput:
    """Wait for the job's lease, then run `trainer.train(**kwargs)`, resuming from the job's newest checkpoint.

    Each `checkpoint-N` folder that the Trainer saves becomes round N. The store also retains the Trainer's best
    checkpoint. The argument `resume_from_checkpoint` is used only if the job has no checkpoint yet.

    After SIGTERM or `checkpoint-store stop`, saves at the end of the step and raises `Stopped`. Raises `Refused` if a
    resumed job is known to end with another model, unless `exact` is false.
    """
    args = trainer.args
    if args.save_strategy == "no":
        raise Refused('save_strategy="no" leaves nothing to resume from: use "steps" or "epoch"')
    if args.save_only_model:
        raise Refused(
            "with save_only_model=True, a resumed job would restart its optimizer and schedule: set it to False"
        )
    if "://" in str(args.output_dir) or str(args.output_dir).startswith("unix:"):
        raise Refused(
            f"output_dir={args.output_dir!r} would become a local folder: "
            "name a folder, and put the URL in CHECKPOINT_STORE_URL"
        )
    store = job if isinstance(job, Store) else Store(job)
    jit = _remove_jit_checkpoints(trainer)
    with Turn(store, progress_timeout_s, lease_timeout_s, exact) as turn:
        turn.catch_signals()
        uploader = _Uploader(turn, trainer, jit)
        if (restored := uploader.restore(keep_local=bool(kwargs.get("resume_from_checkpoint")))) is not None:
            kwargs["resume_from_checkpoint"] = str(restored)
        if turn.training and args.metric_for_best_model is not None:
            turn.ranks.first(lambda: store._keep_best("max" if args.greater_is_better else "min"))
        trainer.add_callback(uploader)
        output: TrainOutput
        try:
            with uploader.resuming_streams(), _reporting_skipped_batches(trainer, turn.progress):
                output = trainer.train(**kwargs)
        except _NothingLeft:
            if args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None:
                trainer._load_best_model()
            # The Trainer reports the same for a call that trains no step.
            metrics = dict.fromkeys(
                ("train_runtime", "train_samples_per_second", "train_steps_per_second", "train_loss"), 0.0
            )
            output = TrainOutput(
                trainer.state.global_step,
                0.0,
                {**metrics, "total_flos": trainer.state.total_flos, "epoch": trainer.state.epoch or 0.0},
            )
        finally:
            trainer.is_in_train = False
            trainer.remove_callback(uploader)
        uploader.require_best()
        turn.finish(early=trainer.state.global_step < trainer.state.max_steps)
        return output


def _remove_jit_checkpoints(trainer: Trainer) -> Any:
    """Take over from `enable_jit_checkpoint`, and return its manager, which may have received SIGTERM already.

    That option saves in the middle of a step without telling callbacks, and then ends training as if it were complete.
    Its handler would also make a standby ignore SIGTERM.
    """
    for callback in trainer.callback_handler.callbacks:
        if (manager := getattr(callback, "jit_manager", None)) is not None:
            if signal.getsignal(signal.SIGTERM) == manager._sigterm_handler:
                signal.signal(signal.SIGTERM, manager._original_sigterm_handler)
            trainer.remove_callback(callback)
            return manager
    return None


@contextmanager
def _reporting_skipped_batches(trainer: Any, progress: Callable[[], None]) -> Iterator[None]:
    """Report progress while a resumed Trainer reads the batches of a stream that it has already trained.

    No callback runs then.
    """
    resume = getattr(trainer, "get_resumed_dataloader", None)

    def report(batch: Any) -> Any:
        progress()
        return batch

    def resume_and_report(*args: Any, **kwargs: Any) -> Any:
        assert resume is not None
        loader = resume(*args, **kwargs)
        # Accelerate's loader drops the skipped batches, so only the one inside it sees them.
        if (inner := getattr(loader, "base_dataloader", None)) is not None:
            kind = type(inner)
            inner.__class__ = type(kind.__name__, (kind,), {"__iter__": lambda self: map(report, kind.__iter__(self))})
        return loader

    trainer.get_resumed_dataloader = resume_and_report
    try:
        yield
    finally:
        del trainer.get_resumed_dataloader


class _NothingLeft(Exception):
    """Raised to leave `Trainer.train()` after it has loaded the checkpoint, if nothing is left to train.

    With any other way of stopping, the Trainer would train one more step.
    """


class _Uploader(TrainerCallback):
    def __init__(self, turn: Turn, trainer: Trainer, jit: Any) -> None:
        self._turn = turn
        self._trainer = trainer
        self._jit = jit
        self._output_dir = Path(str(trainer.args.output_dir))
        self._best_round: int | None = None
        # The epoch and the number of its batches that the restored checkpoint has trained, if the data has no length.
        self._position: list[int] | None = None
        self._is_stream = False
        self._between_epochs = False
        self._stop_reason = 0
        # What the restored checkpoint has recorded of `Turn.early_stop()`.
        self._early_stop: object = None
        self._has_saved_end = False
        # The step of the best checkpoint, if the store no longer has it.
        self._lost_best: int | None = None

    def restore(self, keep_local: bool) -> Path | None:
        """Download the newest checkpoint, and return its folder.

        With `keep_local`, a new job starts from local files.
        """
        self._turn.step, own = self._turn.ranks.first(lambda: self._restore(keep_local))
        self._position = own.get("position")
        self._early_stop = own.get("early_stop")
        self._lost_best = own.get("lost_best")
        return self._folder(self._turn.step) if self._turn.step else None

    def _restore(self, keep_local: bool) -> tuple[int, dict[str, Any]]:
        self._output_dir.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._output_dir, prefix=".restore-") as temporary:
            newest = Path(temporary, "newest")
            best = Path(temporary, "best")
            round = self._turn.download(newest, files.move)
            if round is None:
                if self._turn.training and not keep_local:
                    files.set_aside(self._output_dir, self._local_after(0))
                return 0, {}
            if missing := _missing_files(newest):
                raise Refused(
                    f"round {round} of job {self._turn.store.job!r} lacks {missing}, "
                    "so training cannot resume from it: "
                    "roll back to a complete round, or use another job name"
                )
            _require_self_contained(newest)
            self._turn.require_processes(round, len(list(newest.glob(RANDOM_FILES))))
            state = _state(newest)
            own = json.loads((newest / OWN_FILE).read_text()) if (newest / OWN_FILE).exists() else {}
            step = state["global_step"]
            best_step = _step_of(state.get("best_model_checkpoint"))
            staged = {self._folder(step): newest}
            # `load_best_model_at_end` needs the earlier checkpoint that the Trainer has recorded as the best.
            if best_step is not None:
                own.pop("lost_best", None)
                self._best_round = int(own.get("best_round") or best_step)
                if best_step != step:
                    with suppress(CheckpointLost):
                        if (
                            self._turn.store.download(best, self._best_round)
                            and _state(best)["global_step"] == best_step
                        ):
                            _require_self_contained(best)
                            staged[self._folder(best_step)] = best
                # Rewrite the path of the best checkpoint, because it refers to the host that saved it.
                path = str(self._folder(best_step)) if self._folder(best_step) in staged else None
                if path is None:
                    own["lost_best"] = best_step
                if path != state["best_model_checkpoint"]:
                    (newest / STATE_FILE).write_text(json.dumps({**state, "best_model_checkpoint": path}))
            # Local files change only now that all downloads have succeeded.
            staged = {folder: source for folder, source in staged.items() if not _is_same(folder, source)}
            files.set_aside(
                self._output_dir,
                [folder for folder in staged if folder.exists()]
                + (self._local_after(step) if self._turn.training else []),
            )
            for folder, source in staged.items():
                source.rename(folder)
        return step, own

    def require_best(self) -> None:
        """Check that the best model could be loaded at the end."""
        if self._lost_best is not None and self._trainer.args.load_best_model_at_end:
            self._turn.differs(
                f"the store no longer has its best checkpoint, of step {self._lost_best}",
                "train it again from the start",
            )

    def _local_after(self, step: int) -> list[Path]:
        """Return the local checkpoints of later steps, which the Trainer would overwrite or delete."""
        numbers = (folder.name.removeprefix("checkpoint-") for folder in self._output_dir.glob("checkpoint-*"))
        return [
            self._output_dir / f"checkpoint-{number}" for number in numbers if number.isdecimal() and int(number) > step
        ]

    @contextmanager
    def resuming_streams(self) -> Iterator[None]:
        """Correct where the Trainer resumes in data without a length.

        It assumes that the first pass has never ended.
        """
        trainer: Any = self._trainer
        position = self._position
        initialize = getattr(trainer, "_init_training_state", None)
        if position is None or initialize is None or trainer.args.ignore_data_skip:
            # With `ignore_data_skip`, the program has asked for that.
            if position is not None and position[0] > 0 and self._turn.training and not trainer.args.ignore_data_skip:
                self._turn.differs("this Trainer cannot resume a stream after its first pass", "upgrade transformers")
            yield
            return

        def at_position(*args: Any, **kwargs: Any) -> tuple[int, ...]:
            initialize(*args, **kwargs)
            return tuple(position)

        trainer._init_training_state = at_position
        try:
            yield
        finally:
            del trainer._init_training_state

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if (
            not self._turn.training
            or state.global_step >= state.max_steps
            or self._turn.has_stopped_early(self._early_stop, state.max_steps)
        ):
            raise _NothingLeft
        self._is_stream = not has_length(kwargs["train_dataloader"])
        if self._is_stream and args.save_strategy == "epoch":
            _log.warning(
                'with save_strategy="epoch", a streamed dataset is saved only when a pass ends, '
                'and an endless one never: use "steps"'
            )
        if self._turn.step and not args.restore_callback_states_from_checkpoint:
            self._restore_callbacks(state)

    def _restore_callbacks(self, state: TrainerState) -> None:
        """Restore the state of callbacks such as early stopping. The Trainer's own option would replace the objects."""
        saved = cast(dict[str, Any], state.stateful_callbacks)
        for name, entries in saved.items():
            callbacks = [
                each
                for each in self._trainer.callback_handler.callbacks
                if isinstance(each, ExportableState) and type(each).__name__ == name
            ]
            # For several callbacks of one class, the Trainer appends to a list at every save.
            for callback, entry in zip(
                reversed(callbacks), reversed(entries if isinstance(entries, list) else [entries]), strict=False
            ):
                for attribute, value in entry.get("attributes", {}).items():
                    setattr(callback, attribute, value)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._between_epochs = False

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if self._jit is not None and self._jit.is_checkpoint_requested:
            self._turn.request_stop(signal.SIGTERM)
        reason = self._turn.stop_reason()
        # At the last step of an epoch, stop after the epoch's evaluation, which a resumed job would skip.
        if not float(state.epoch or 0).is_integer():
            self._stop_reason = reason
        self._save_if_stopping(control)

    def on_prediction_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._turn.progress()

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._between_epochs = not control.should_training_stop
        self._stop_reason = self._turn.stop_reason()
        self._save_end(state, control)
        self._save_if_stopping(control)

    def on_evaluate(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._save_end(state, control)

    def _save_end(self, state: TrainerState, control: TrainerControl) -> None:
        """A job that is stopped early must also save its last step, and that decision."""
        if control.should_training_stop and self._is_unsaved(state, control):
            control.should_save = True

    def _is_unsaved(self, state: TrainerState, control: TrainerControl) -> bool:
        """The Trainer can save the last step of an epoch twice.

        That is only news if it has decided to stop in between.
        """
        return bool(
            state.global_step > self._turn.step
            or (state.global_step and control.should_training_stop and not self._has_saved_end)
        )

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        turn = self._turn
        step = state.global_step
        if self._is_unsaved(state, control):
            self._has_saved_end = control.should_training_stop
            early_stop = turn.early_stop(state.max_steps)
            # Every process writes a part of the folder.
            turn.ranks.gather(None)
            if is_best := _step_of(state.best_model_checkpoint) == step:
                self._best_round = turn.next_round(step)
                self._lost_best = None
            try:
                turn.ranks.first(
                    lambda: self._complete(args, state, early_stop if control.should_training_stop else None)
                )
            except (Refused, OSError) as error:
                turn.skip(step, error)
            else:
                # Only a new best has a finite metric, so that the store and the Trainer agree even about a tie.
                metric = state.best_metric if is_best else metric_of([self._trainer.model])
                turn.upload(step, self._folder(step), metric, is_best)
        if control.should_training_stop:
            # The Trainer may delete this folder when it ends. If the upload fails again, `finish()` reports that.
            with suppress(DiskFull, Unavailable, OSError):
                turn.flush()
        elif self._stop_reason:
            turn.stop(self._stop_reason)

    def _complete(self, args: TrainingArguments, state: TrainerState, early_stop: object) -> None:
        """Check that the Trainer could resume from the folder that it has saved, and add this adapter's file."""
        folder = self._folder(state.global_step)
        if missing := _missing_files(folder):
            raise Refused(
                f"{folder} lacks {missing}: remove the adapter, and start the script with `checkpoint-store run`"
            )
        for name in ("optimizer.pt", "scheduler.pt"):
            require_loadable(folder / name)
        own: dict[str, Any] = {"best_round": self._best_round, "early_stop": early_stop, "lost_best": self._lost_best}
        if self._is_stream:
            # Without a length, the Trainer counts an epoch as `max_steps` steps.
            epochs = state.epoch or 0.0
            epoch = math.ceil(epochs) - 1
            batches = round((epochs - epoch) * state.max_steps * args.gradient_accumulation_steps)
            own["position"] = [epoch + 1, 0] if self._between_epochs else [epoch, batches]
        (folder / OWN_FILE).write_text(json.dumps(own))

    def _save_if_stopping(self, control: TrainerControl) -> None:
        if self._stop_reason and not control.should_training_stop:
            control.should_save = True

    def _folder(self, step: int) -> Path:
        return self._output_dir / f"checkpoint-{step}"


def _state(folder: Path) -> Any:
    return json.loads((folder / STATE_FILE).read_text())


def _require_self_contained(folder: Path) -> None:
    """Raise `Refused` if a value that becomes part of a path could lead out of the checkpoint."""
    state = _state(folder)
    wrong = [step for step in (state["global_step"], state.get("best_global_step") or 0) if type(step) is not int]
    for index in folder.glob("*.index.json"):
        wrong += [name for name in json.loads(index.read_text()).get("weight_map", {}).values() if "/" in name]

    if wrong:
        raise Refused(
            f"the checkpoint has {wrong[0]!r} in place of a step or a file name: "
            "roll back to another round, or use another job name"
        )


def _missing_files(folder: Path) -> str:
    """Name the files that a checkpoint lacks. Without them, the Trainer silently resets state such as the optimizer."""
    return ", ".join(
        name for name in (STATE_FILE, "optimizer.pt", "scheduler.pt", RANDOM_FILES) if not any(folder.glob(name))
    )


def _is_same(local: Path, stored: Path) -> bool:
    names, stored_names = (
        {path.relative_to(folder) for path in folder.rglob("*") if path.is_file()} for folder in (local, stored)
    )
    return names == stored_names and all(filecmp.cmp(local / name, stored / name, shallow=False) for name in names)


def _step_of(folder: str | None) -> int | None:
    return None if folder is None else int(folder.rpartition("-")[2])
