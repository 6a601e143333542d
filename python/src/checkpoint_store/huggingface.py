# mypy: disable-error-code="import-not-found", allow-subclassing-any
"""Lets a Hugging Face Trainer resume on another host when its own host fails.

Call `train(trainer, job="plates")` in place of `trainer.train()`.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import TrainOutput

from .errors import NoCheckpoint, Refused
from .store import Store
from .training import turn

__all__ = ["train"]

STATE_FILE = "trainer_state.json"
# Files that a checkpoint must contain. If one is missing, the Trainer silently resets the corresponding
# state, such as the optimizer, instead of failing.
REQUIRED_FILES = (STATE_FILE, "optimizer.pt", "scheduler.pt", "rng_state.pth")


def train(trainer: Trainer, job: str | Store | None = None, *, progress_timeout_s: float | None = None, **kwargs: Any) -> TrainOutput:
    """Wait for the job's lease, then run `trainer.train(**kwargs)`, resuming from the job's newest checkpoint.

    Each `checkpoint-N` folder that the Trainer saves is uploaded in the background, as round N. The Trainer's best
    checkpoint is pinned, so that the store keeps it. The argument `resume_from_checkpoint` is used only if the job has
    no checkpoint yet.
    """
    args = trainer.args
    if args.save_strategy == "no":
        raise Refused('save_strategy="no" leaves nothing to resume from: use "steps" or "epoch"')
    if args.save_only_model:
        raise Refused("with save_only_model=True, a resumed job would restart its optimizer and schedule: set it to False")
    if "://" in str(args.output_dir) or str(args.output_dir).startswith("unix:"):
        raise Refused(f"output_dir={args.output_dir!r} would become a local folder: name a folder, and put the URL in CHECKPOINT_STORE_URL")
    store = job if isinstance(job, Store) else Store(job)
    with turn(store, args.world_size, progress_timeout_s) as training:
        uploader = _Uploader(store, Path(str(args.output_dir)), training)
        if (restored := uploader.restore()) is not None:
            kwargs["resume_from_checkpoint"] = str(restored)
        trainer.add_callback(uploader)
        try:
            output: TrainOutput = trainer.train(**kwargs)
            return output
        except _NothingLeft:
            trainer.is_in_train = False
            if args.load_best_model_at_end and trainer.state.best_model_checkpoint is not None:
                trainer._load_best_model()
            return TrainOutput(trainer.state.global_step, 0.0, {})
        finally:
            trainer.remove_callback(uploader)


class _NothingLeft(Exception):
    """Raised to leave `Trainer.train()` after it has loaded the checkpoint, if nothing is left to train.

    With any other way of stopping, the Trainer would train one more step.
    """


class _Uploader(TrainerCallback):
    def __init__(self, store: Store, output_dir: Path, training: bool) -> None:
        self._store = store
        self._output_dir = output_dir
        self._training = training
        self._round = 0
        self._pinned: int | None = None

    def restore(self) -> Path | None:
        """Download the newest checkpoint, and return its folder.

        Also downloads the earlier checkpoint that the Trainer has recorded as the best, for `load_best_model_at_end`.
        """
        self._round = self._download(None) or 0
        if not self._round:
            return None
        folder = self._folder(self._round)
        state = json.loads((folder / STATE_FILE).read_text())
        best = _round_of(state.get("best_model_checkpoint"))
        if best is not None:
            if best != self._round:
                self._pinned = self._download(best)
            # Rewrite the path of the best checkpoint, because it refers to the host that saved it.
            state["best_model_checkpoint"] = str(self._folder(best)) if best in (self._round, self._pinned) else None
            (folder / STATE_FILE).write_text(json.dumps(state))
        return folder

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if not self._training or state.global_step >= state.max_steps:
            raise _NothingLeft

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._store.progress()
        self._before_save(control)

    def on_prediction_step(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._store.progress()

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        # A job that is stopped early must also save its last step.
        if control.should_training_stop and state.global_step > self._round:
            control.should_save = True
        self._before_save(control)

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        # Upload each step only once. The Trainer can save the last step of an epoch twice.
        if state.global_step > self._round:
            self._pin(_round_of(state.best_model_checkpoint))
            self._store.put_in_background(state.global_step, self._folder(state.global_step))
            self._round = state.global_step
        if control.should_training_stop:
            self._store.wait()

    def _before_save(self, control: TrainerControl) -> None:
        """Wait for the running upload if the Trainer is about to save, stop or evaluate.

        The Trainer may then rewrite or delete the folder that is being uploaded.
        """
        if control.should_save or control.should_evaluate or control.should_training_stop:
            self._store.wait()

    def _pin(self, best: int | None) -> None:
        """Pin the checkpoint of round `best`, so that the store keeps it when newer ones are added."""
        if best is None or best == self._pinned or best > self._round:
            return
        # An operator may have removed the new or the previous best checkpoint. Training continues anyway.
        with suppress(NoCheckpoint):
            self._store.pin(best)
            previous, self._pinned = self._pinned, best
            if previous is not None:
                self._store.unpin(previous)

    def _folder(self, round: int) -> Path:
        return self._output_dir / f"checkpoint-{round}"

    def _download(self, round: int | None) -> int | None:
        """Download a checkpoint to where the Trainer would have saved it, and return its round."""
        self._output_dir.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._output_dir, prefix=".restore-") as temporary:
            staged = Path(temporary, "checkpoint")
            saved = self._store.download(staged, round)
            if saved is None:
                return None
            if missing := [name for name in REQUIRED_FILES if not (staged / name).is_file()]:
                raise Refused(
                    f"round {saved.round} of job {self._store.job!r} lacks {', '.join(missing)}, so training cannot resume from it: "
                    "roll back to a complete round, or use another job name"
                )
            # Replace any local folder of the same name, because it may be incomplete or date from before a
            # rollback.
            folder = self._folder(saved.round)
            if folder.exists():
                shutil.rmtree(folder)
            staged.rename(folder)
        return saved.round


def _round_of(folder: str | None) -> int | None:
    return None if folder is None else int(folder.rpartition("-")[2])
