"""Ways in which these libraries resume wrongly or lose a checkpoint without an error. The adapters avoid each of them."""

from __future__ import annotations

import errno
import itertools
import logging
import os
import runpy
import unittest
import warnings
from collections.abc import Callable
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import transformers
from lightning.pytorch.callbacks import EarlyStopping
from lightning.pytorch.plugins import AsyncCheckpointIO

import jobs
from checkpoint_store import DiskFull, LeaseLost, Refused, Store
from checkpoint_store.torch import resumable
from daemon import DaemonTest
from jobs import STEPS, Killed, kill_at


class Adapter(DaemonTest):
    train: Callable[..., str]

    def setUp(self) -> None:
        super().setUp()
        self.enterContext(warnings.catch_warnings())
        warnings.simplefilter("ignore")
        logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()

    def steps_and_weights(self, store: Store | None, **options: Any) -> tuple[list[int], str]:
        steps: list[int] = []
        return steps, self.train(store, steps.append, **options)

    def check_resumes(self, kills: dict[int, int], **options: Any) -> None:
        """Check that a job killed before each step in `kills` resumes at the mapped step and matches a run without an adapter."""
        steps, weights = self.steps_and_weights(None, **options)
        for victim, first in kills.items():
            with self.subTest(victim=victim, **options):
                self.store.forget()
                with self.assertRaises(Killed):
                    self.train(self.store, kill_at(victim), **options)
                self.assertEqual(self.steps_and_weights(self.store, **options), ([step for step in steps if step >= first], weights))

    def check_finished(self, options: Callable[[], dict[str, Any]] = dict) -> None:
        """A standby of a finished job trains nothing, and has the final weights."""
        _, weights = self.steps_and_weights(self.store, **options())
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(self.steps_and_weights(self.store, **options()), ([], weights))

    def check_fenced(self) -> None:
        """A trainer whose lease is revoked stops with an error, and stores nothing more."""

        def revoke(step: int) -> None:
            if step == 3:
                self.store.wait()
                self.cluster.store(self.job, 2).forget()

        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)
        with self.assertRaises(LeaseLost):
            self.train(self.store, revoke)
        self.assertEqual(self.cluster.rounds(self.job), [])


class TorchTest(Adapter):
    train = staticmethod(jobs.plain)

    def test_moments_schedule_and_generators_are_restored_and_half_an_epoch_is_not_saved(self) -> None:
        self.check_resumes({3: 1, 5: 5, 11: 9})
        self.check_resumes({11: 1, 15: 13}, every=3)

    def test_a_finished_job_is_loaded_and_trains_on_after_the_suggested_rollback(self) -> None:
        self.check_finished(lambda: {"every": 3})
        with self.assertLogs("checkpoint_store", "WARNING") as logs:
            self.assertEqual(self.steps_and_weights(self.store, epochs=5)[0], [])
        self.assertIn(f'Store("{self.job}").rollback(4)', logs.output[0])
        self.store.rollback(4)
        self.assertEqual(self.steps_and_weights(self.store, epochs=5), ([17, 18, 19, 20], self.train(None, int, epochs=5)))

    def test_a_fenced_trainer_stops(self) -> None:
        self.check_fenced()

    def test_training_continues_during_a_save_and_does_not_change_it(self) -> None:
        model = torch.nn.Linear(1, 1)
        self.proxy.uploads.clear()
        for step in resumable(range(2), self.store, model=model):
            torch.nn.init.constant_(model.bias, step)
            if step == 1:
                self.proxy.uploads.set()
        self.store.download(self.folder / "first", round=1)
        self.assertEqual(torch.load(self.folder / "first")["objects"]["model"]["bias"].item(), 0)

    def test_a_save_that_fails_halfway_publishes_nothing(self) -> None:
        def half(_: object, file: Any) -> None:
            file.write(b"half")
            raise MemoryError

        with patch("torch.save", half), self.assertRaises(MemoryError):
            self.train(self.store, int)
        self.assertEqual(self.store.history(), [])

    def test_a_failed_last_save_is_raised_and_does_not_finish_the_job(self) -> None:
        with self.assertLogs("checkpoint_store", "ERROR"), self.assertRaises(DiskFull):
            for _ in resumable(range(1), self.store, model=torch.nn.Linear(1, 1)):
                self.proxy.refusals = [(507, "disk_full")]
        self.assertEqual(list(resumable(range(1), self.store, model=torch.nn.Linear(1, 1))), [0])

    def test_bad_input_and_foreign_checkpoints_are_refused(self) -> None:
        model = torch.nn.Linear(1, 1)
        loader: Any = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.zeros(1)))
        with self.assertRaisesRegex(Refused, r"DataLoader: pass range\(epochs\)"):
            resumable(loader, self.store, model=model)
        with self.assertRaisesRegex(Refused, "pass model=model"):
            resumable(range(1), self.store)
        with self.assertRaisesRegex(Refused, r"best= cannot be saved"):
            resumable(range(1), self.store, best=0.5)
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(5))
        with self.assertRaisesRegex(Refused, r"has \['model', 'optimizer', 'schedule', 'shuffle'\], not \['model'\]"):
            next(resumable(range(9), self.store, model=model))
        with self.store.acquire():
            self.store.put(2, b"of another program")
        with self.assertRaisesRegex(Refused, "round 2 .* cannot be loaded.*another job name"):
            next(resumable(range(9), self.store, model=model))

    def test_the_example_runs(self) -> None:
        with patch.dict(os.environ, {"CHECKPOINT_STORE_URL": self.proxy.url}), redirect_stdout(StringIO()):
            runpy.run_path(str(Path(__file__).parents[2] / "examples" / "plain_loop.py"))
        self.assertEqual(self.cluster.rounds("plain-loop"), [20, 19])


class LightningTest(Adapter):
    train = staticmethod(jobs.lightning)

    def test_a_job_resumes_without_local_files_with_its_generators_and_plateau_schedule(self) -> None:
        for options in ({}, {"validate": True}, {"workers": 1}, {"max_epochs": -1, "max_steps": 14, "validate": True}):
            self.check_resumes({5: 5, 11: 9}, **options)

    def test_a_stateful_loader_neither_skips_nor_repeats_an_epoch(self) -> None:
        for options in ({}, {"workers": 1}, {"max_epochs": -1, "max_steps": 14}):
            self.check_resumes({5: 5, 11: 9}, stateful=True, **options)

    def test_a_stateful_loader_resumes_at_every_step(self) -> None:
        every = {step: step for step in range(2, 11)}
        for options in ({}, {"validate": True}, {"workers": 1}, {"max_epochs": -1, "max_steps": 14}):
            self.check_resumes(every, stateful=True, every_n_steps=1, **options)

    def test_no_step_is_saved_before_its_validation_or_with_accumulated_gradients(self) -> None:
        self.check_resumes({7: 6, 8: 8}, stateful=True, every_n_steps=1, validate=True, val_check_interval=2)
        # The validation defers the save of step 1 to the third batch, whose gradients are only accumulated.
        options: dict[str, Any] = {"stateful": True, "every_n_steps": 1, "validate": True, "val_check_interval": 2, "accumulate_grad_batches": 2}
        self.store.forget()
        batches, kill = itertools.count(1), kill_at(4)
        with self.assertRaises(Killed):
            self.train(self.store, lambda _: kill(next(batches)), **options)
        self.assertEqual(self.train(self.store, int, **options), self.train(None, int, **options))

    def test_a_job_that_is_killed_again_and_again_ends_with_the_same_weights(self) -> None:
        for victim in range(2, STEPS + 1):
            with self.assertRaises(Killed):
                self.train(self.store, kill_at(victim), stateful=True, every_n_steps=1)
        self.assertEqual(self.steps_and_weights(self.store, stateful=True, every_n_steps=1), ([STEPS], self.train(None, int, stateful=True)))
        # Lightning infers from these counters where a checkpoint was taken.
        self.store.download(self.folder / "last", round=STEPS - 1)
        counters = torch.load(self.folder / "last")["loops"]["fit_loop"]["epoch_progress"]["total"]
        self.assertEqual(counters, {"ready": 4, "started": 4, "processed": 3, "completed": 3})

    def test_saving_within_an_epoch_needs_a_stateful_loader(self) -> None:
        with self.assertRaisesRegex(Refused, "StatefulDataLoader"):
            self.train(self.store, kill_at(1), every_n_steps=2)

    def test_a_finished_job_is_loaded_even_if_it_was_stopped_early(self) -> None:
        self.check_finished(lambda: {"callbacks": [EarlyStopping("plateau", patience=1)]})
        self.assertEqual(self.cluster.rounds(self.job)[0], 8)

    def test_a_fenced_trainer_stops(self) -> None:
        self.check_fenced()

    def test_saves_do_not_depend_on_lightnings_writer(self) -> None:
        """Lightning's writer ignores a PermissionError, and in asynchronous mode can delete the old checkpoint too early."""
        denied = PermissionError(errno.EACCES, "denied")
        with patch("fsspec.core.url_to_fs", side_effect=denied), self.assertRaises(Killed):
            self.train(self.store, kill_at(9), plugins=[AsyncCheckpointIO()], enable_checkpointing=False)
        self.assertEqual(self.cluster.rounds(self.job), [8, 4])

    def test_several_processes_are_refused(self) -> None:
        with self.assertRaisesRegex(Refused, "one training process, not 2"):
            self.train(self.store, kill_at(1), devices=2, strategy="ddp")


class HuggingFaceTest(Adapter):
    train = staticmethod(jobs.huggingface)
    BEST = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True, "metric_for_best_model": "distance", "greater_is_better": False}

    def test_a_job_resumes_within_and_between_epochs(self) -> None:
        self.check_resumes({4: 3, 5: 5, 11: 11})
        self.check_resumes({11: 9}, save_strategy="epoch")
        self.check_resumes({4: 4}, save_steps=1, gradient_accumulation_steps=2)

    def test_a_folder_is_not_deleted_or_rewritten_during_its_upload(self) -> None:
        for options in ({"save_steps": 8}, {"save_strategy": "epoch", "num_train_epochs": 2}, {**self.BEST, "max_steps": 6}):
            self.store.forget()
            # The first request is for the lease, the second for the newest checkpoint.
            self.proxy.delays_s = [0, 0] + [0.3] * 4
            weights = self.train(self.store, int, save_total_limit=1, **options)
            with self.assertLogs("checkpoint_store", "WARNING"):
                self.assertEqual(self.train(self.store, kill_at(0), **options), weights)

    def test_the_best_model_of_a_dead_host_is_loaded_at_the_end(self) -> None:
        self.check_resumes({5: 5, 13: 13}, **self.BEST)
        self.assertEqual([(entry.round, entry.pinned) for entry in self.store.history()], [(STEPS, False), (STEPS - 2, False), (4, True)])

    def test_no_extra_step_is_trained_from_the_last_checkpoint(self) -> None:
        self.check_finished(lambda: {"max_steps": 7})
        # As if the host had died between its last save and marking the job as finished.
        self.store.rollback(7)
        self.assertEqual(self.steps_and_weights(self.store, max_steps=7)[0], [])

    def test_a_job_that_is_stopped_between_two_saves_leaves_its_last_step(self) -> None:
        class Stop(transformers.TrainerCallback):
            def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
                control.should_training_stop = state.global_step == 3

        self.check_finished(lambda: {"callbacks": (Stop(),)})

    def test_a_fenced_trainer_stops(self) -> None:
        self.check_fenced()

    def test_a_checkpoint_without_optimizer_or_schedule_is_refused(self) -> None:
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(3))
        for round, name in [(3, "optimizer.pt"), (4, "scheduler.pt")]:
            self.store.download(self.folder / name, round=2)
            (self.folder / name / name).unlink()
            with self.store.acquire():
                self.store.put(round, self.folder / name)
            with self.assertRaisesRegex(Refused, f"lacks {name}.*roll back"):
                self.train(self.store, int)
            self.store.rollback(2)
        self.assertEqual(self.steps_and_weights(self.store)[0][0], 3)

    def test_arguments_that_would_lose_state_are_refused(self) -> None:
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.folder)
        cases: list[tuple[dict[str, Any], str]] = [
            ({"output_dir": self.proxy.url}, "would become a local folder"),
            ({"save_only_model": True}, "set it to False"),
            ({"save_strategy": "no"}, 'use "steps" or "epoch"'),
        ]
        for options, message in cases:
            with self.assertRaisesRegex(Refused, message):
                self.train(self.store, kill_at(1), **options)


if __name__ == "__main__":
    unittest.main()
