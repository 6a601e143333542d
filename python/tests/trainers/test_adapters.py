"""Ways in which these libraries resume wrongly or lose a checkpoint without an error.

The adapters avoid each of them.
"""

from __future__ import annotations

import errno
import itertools
import json
import logging
import math
import multiprocessing
import os
import runpy
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
import warnings
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout, suppress
from datetime import timedelta
from fractions import Fraction
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import DEFAULT, patch

import torch
import transformers
from lightning.pytorch.callbacks import (
    BackboneFinetuning,
    BatchSizeFinder,
    EarlyStopping,
    LambdaCallback,
    LearningRateFinder,
    ModelCheckpoint,
    ModelPruning,
    StochasticWeightAveraging,
)
from lightning.pytorch.plugins import AsyncCheckpointIO
from torch.optim.optimizer import register_optimizer_step_post_hook

import jobs
from checkpoint_store import CheckpointLost, DiskFull, LeaseLost, Refused, Stopped, Store
from checkpoint_store.torch import resumable
from daemon import Cluster, DaemonTest
from jobs import STEPS, Killed, Stream, kill_at, signal_at
from launcher import wait_until


def lose_next_round(cluster: Cluster, store: Store, folder: Path, finish: bool = False) -> None:
    """Store round 100 on the single node of `cluster`, and damage its bytes on the disk."""
    data = os.urandom(400_000)
    (folder / "doomed").mkdir()
    (folder / "doomed" / "data").write_bytes(data)
    with store.acquire():
        store.put(100, folder / "doomed")
        if finish:
            store.finish()
    cluster.kill(1)
    with next(cluster.folder.rglob("*.chunks")).open("r+b") as file:
        file.seek(file.read().index(data[:64]))
        file.write(bytes(64))
    cluster.start(1)


def signal_group_at(victim: int, number: int) -> jobs.OnStep:
    """Have another process signal this one and its data loader workers, as a scheduler does."""

    def on_step(step: int) -> None:
        if step == victim:
            workers = [child.pid for child in multiprocessing.active_children()]
            assert workers
            subprocess.run(["sh", "-c", f"kill -{int(number)} {' '.join(map(str, workers))} {os.getpid()}"], check=True)

    return on_step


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
        """Check that a job killed before each step in `kills` resumes at the mapped step and matches a plain run."""
        steps, weights = self.steps_and_weights(None, **options)
        for victim, first in kills.items():
            with self.subTest(victim=victim, **options):
                self.store.forget()
                with self.assertRaises(Killed):
                    self.train(self.store, kill_at(victim), **options)
                self.assertEqual(
                    self.steps_and_weights(self.store, **options), ([step for step in steps if step >= first], weights)
                )

    def check_finished(self, options: Callable[[], dict[str, Any]] = dict) -> None:
        """A standby of a finished job trains nothing, and has the final weights."""
        _, weights = self.steps_and_weights(self.store, **options())
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(self.steps_and_weights(self.store, **options()), ([], weights))

    def check_stops(self, on_step: jobs.OnStep, first: int, code: int = 143, **options: Any) -> None:
        """Check that `on_step` stops the job unfinished, and that it resumes at step `first` to the same weights."""
        steps, weights = self.steps_and_weights(None, **options)
        self.store.forget()
        handlers = [signal.getsignal(number) for number in signal.Signals]
        with self.assertLogs("checkpoint_store", "WARNING"), self.assertRaises(Stopped) as stopped:
            self.train(self.store, on_step, **options)
        self.assertEqual((stopped.exception.code, self.cluster.status(self.job)["state"]), (code, "stopped"))
        self.assertEqual([signal.getsignal(number) for number in signal.Signals], handlers)
        self.cluster.control(self.job, "resume")
        self.assertEqual(
            self.steps_and_weights(self.store, **options), ([step for step in steps if step >= first], weights)
        )

    def stop_at(self, victim: int) -> jobs.OnStep:
        """Stop the job as an operator."""

        def on_step(step: int) -> None:
            if step == victim:
                self.cluster.control(self.job, "stop")
                wait_until(lambda: self.store._require_lease("stop").stop_requested, "the request to stop")

        return on_step

    def check_interrupt(self, raised: type[BaseException] = KeyboardInterrupt) -> None:
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        self.store.forget()
        with self.assertRaises(raised):
            self.train(self.store, signal_at(6, signal.SIGINT))
        self.assertEqual(self.cluster.status(self.job)["state"], "stopped")

    def check_failed_saves(self) -> None:
        """Training goes on after failed saves, also the first, and the operator sees them."""
        request = self.store._transport.request
        failures = itertools.count()

        def fail_twice(method: str, *args: Any) -> bytes:
            if method == "PUT" and (failed := next(failures)) <= 2:
                if failed < 2:
                    raise DiskFull("no room")
                # The save that follows clears the error.
                wait_until(
                    lambda: "no room" in (self.cluster.status(self.job)["last_error"] or ""),
                    "the report of the failure",
                )
            return request(method, *args)

        with (
            patch.object(self.store._transport, "request", fail_twice),
            self.assertLogs("checkpoint_store", "WARNING") as logs,
        ):
            self.assertEqual(self.train(self.store, int), self.train(None, int))
        self.assertEqual(sum("training goes on" in line for line in logs.output), 2)
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")

    def check_outage(self, **options: Any) -> None:
        """The job trains to its end without a quorum, and is finished when the quorum returns."""
        cluster = self.enterContext(Cluster(3))
        store = cluster.store(self.job)

        def on_step(step: int) -> None:
            if step == 6:
                store.wait()
                cluster.kill(2)
                cluster.kill(3)
            if step == STEPS:
                cluster.start(2, wait=False)

        weights = self.train(store, on_step, **options)
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(self.steps_and_weights(cluster.store(self.job, 2), **options), ([], weights))

    def check_lost_round(self, kill: int, first: int, **options: Any) -> None:
        """If the only copy of the newest round is damaged, the job resumes from the round before, and saves again."""
        cluster = self.enterContext(Cluster(1))
        store = cluster.store(self.job)
        steps, weights = self.steps_and_weights(None, **options)
        with self.assertRaises(Killed):
            self.train(store, kill_at(kill), **options)
        lose_next_round(cluster, store, self.folder)
        with self.assertLogs("checkpoint_store", "WARNING") as logs, self.assertRaises(Killed):
            self.train(store, kill_at(first + 4), **options)
        self.assertRegex(logs.output[0], "round 100 .* is lost, so training resumes from round")
        self.assertEqual(
            self.steps_and_weights(store, **options), ([step for step in steps if step >= first + 4], weights)
        )

    def check_trains_on(self, **limit: Any) -> None:
        self.train(self.store, int)
        self.cluster.command(1, "resume", "--job", self.job)
        steps, weights = self.steps_and_weights(self.store, **limit)
        self.assertEqual(steps, [17, 18, 19, 20])
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(self.steps_and_weights(self.store, **limit), ([], weights))

    def check_early_stop(self, last: int, higher_limit: dict[str, Any], **options: Any) -> None:
        """The decision to stop after step `last` survives a signal in that step and a kill before the job finishes."""
        steps, weights = self.steps_and_weights(None, **options)
        self.assertEqual(steps[-1], last)
        self.store.forget()
        self.assertEqual(self.train(self.store, signal_at(last), **options), weights)
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")
        self.store.forget()
        with patch("checkpoint_store.lease.Lease.finish", side_effect=Killed), self.assertRaises(Killed):
            self.train(self.store, int, **options)
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(self.steps_and_weights(self.store, **options), ([], weights))
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")
        self.cluster.control(self.job, "resume")
        self.assertEqual(self.steps_and_weights(self.store, **options, **higher_limit)[0][0], last + 1)

    def check_divergence(self) -> None:
        """The daemon learns which rounds have weights that are not finite."""

        def poison(step: int) -> None:
            if step == 10:
                self.enterContext(register_optimizer_step_post_hook(overflow))

        def overflow(optimizer: Any, *_: object) -> None:
            optimizer.param_groups[0]["params"][0].data.fill_(math.inf)

        with self.assertLogs("checkpoint_store", "WARNING"):
            self.train(self.store, poison)
        puts = [request for request in self.proxy.requests if request.startswith("PUT")]
        sent = ["metric=nan" in request for request in puts]
        self.assertEqual((sent[0], sent[-1], sent), (False, True, sorted(sent)))

    def check_other_process_count(self, first: str, second: str, **options: Any) -> None:
        """A checkpoint that also has the file of a `second` process needs two, or the program's consent."""
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(5), **options)
        self.store.download(self.folder / "two")
        shutil.copy(self.folder / "two" / first, self.folder / "two" / second)
        self.cluster.store(self.job).put("next", self.folder / "two")

        with self.assertRaisesRegex(Refused, "saved by 2 processes, not 1: start 2, or .*exact=False"):
            self.train(self.store, kill_at(5), **options)
        self.assertEqual(self.cluster.status(self.job)["state"], "failed")
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(self.steps_and_weights(self.store, exact=False, **options)[0][0], 5)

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

    def test_a_finished_job_is_loaded_and_trains_on_after_the_suggested_resume(self) -> None:
        self.check_finished(lambda: {"every": 3})
        with self.assertLogs("checkpoint_store", "WARNING") as logs:
            self.assertEqual(self.steps_and_weights(self.store, epochs=5)[0], [])
        self.assertIn(f"`checkpoint-store resume --job {self.job}`", logs.output[0])
        self.cluster.command(1, "resume", "--job", self.job)
        self.assertEqual(
            self.steps_and_weights(self.store, epochs=5), ([17, 18, 19, 20], self.train(None, int, epochs=5))
        )

    def test_a_fenced_trainer_stops(self) -> None:
        self.check_fenced()

    def test_weights_that_are_not_finite_are_reported(self) -> None:
        self.check_divergence()

    def test_another_number_of_processes_is_refused(self) -> None:
        self.check_other_process_count("checkpoint.pt", "rank-1.pt")

    def test_a_save_that_fails_halfway_publishes_nothing(self) -> None:
        def half(_: object, file: Any) -> None:
            file.write(b"half")
            raise MemoryError

        with patch("torch.save", half), self.assertRaises(MemoryError):
            self.train(self.store, int)
        self.assertEqual(self.store.history(), [])

    def test_a_failed_last_save_is_raised_and_does_not_finish_the_job(self) -> None:
        with self.assertLogs("checkpoint_store", "WARNING"), self.assertRaises(DiskFull):
            for _ in resumable(range(1), self.store, model=torch.nn.Linear(1, 1)):
                # The save, the report of its failure, and its repetition.
                self.proxy.refusals = [(507, "disk_full")] * 3
        self.assertEqual(self.cluster.status(self.job)["state"], "failed")
        self.assertEqual(list(resumable(range(1), self.store, model=torch.nn.Linear(1, 1))), [0])

    def test_a_signal_or_an_operator_stops_the_job_after_a_save(self) -> None:
        self.check_stops(signal_at(6), 9, every=3)
        self.check_stops(signal_at(6, signal.SIGUSR1), 9, 128 + signal.SIGUSR1, every=3)
        self.check_stops(self.stop_at(6), 9, every=3)
        self.check_interrupt()

    def test_a_signal_that_also_reaches_the_workers_stops_the_job_after_a_save(self) -> None:
        for number in (signal.SIGTERM, signal.SIGUSR1):
            self.check_stops(signal_group_at(5, number), 9, 128 + number, workers=1, every=3)

    def test_a_worker_that_hangs_ends_with_its_loader_or_its_trainer(self) -> None:
        def hang(_: object) -> None:
            os.write(writer, b"hangs")
            time.sleep(60)

        def start() -> Any:
            return iter(
                torch.utils.data.DataLoader([0], num_workers=1, collate_fn=hang, multiprocessing_context="fork")
            )

        for is_orphan in (False, True):
            reader, writer = os.pipe()
            if not is_orphan:
                batches = start()
            elif not (trainer := os.fork()):
                try:
                    batches = start()
                    time.sleep(60)
                finally:
                    os._exit(1)
            os.close(writer)
            with open(reader, "rb") as pipe:
                self.assertEqual(pipe.read(5), b"hangs")
                started = time.monotonic()
                if is_orphan:
                    os.kill(trainer, signal.SIGTERM)
                    os.waitpid(trainer, 0)
                else:
                    with patch("torch.utils.data._utils.MP_STATUS_CHECK_INTERVAL", 0.01):
                        batches._shutdown_workers()
                # The pipe ends when the worker has exited.
                pipe.read()
                self.assertLess(time.monotonic() - started, 30)

    def test_the_decision_to_stop_early_is_kept(self) -> None:
        def train(store: Store | None, on_step: jobs.OnStep, limit: int = 9) -> str:
            model = torch.nn.Linear(1, 1)
            for step in resumable(range(1, limit), store, every=3, model=model) if store else range(1, limit):
                on_step(step)
                model.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.full([1], step)})
                if step == 5:
                    if store:
                        store.finish()
                    break
            return jobs.digest(model)

        self.train = train
        self.check_early_stop(5, {"limit": 10})

    def test_accumulated_gradients_and_the_mode_are_restored(self) -> None:
        def train(store: Store | None, on_step: jobs.OnStep, keep_zeros: bool) -> str:
            model, data = jobs.begin()
            optimizer = torch.optim.Adam(model.parameters())
            for step in resumable(range(1, 9), store, model=model, optimizer=optimizer) if store else range(1, 9):
                on_step(step)
                if step == 3:
                    model.eval()
                if step % 2:
                    optimizer.zero_grad(set_to_none=not keep_zeros)
                jobs.loss_of(model, *data.tensors).backward()
                if step % 2 == 0:
                    optimizer.step()
            return jobs.digest(model)

        self.train = train
        self.check_stops(signal_at(5), 6, keep_zeros=False)
        self.check_resumes({2: 2, 5: 5, 6: 6}, keep_zeros=True)
        # Gradients that are already applied take no space.
        self.store.download(self.folder / "last")
        self.assertEqual(torch.load(self.folder / "last/checkpoint.pt")["gradients"], {"optimizer": [None] * 4})

    def test_variables_and_plain_objects_are_restored(self) -> None:
        def train(store: Store | None, on_step: jobs.OnStep) -> str:
            model, data = jobs.begin()
            lr = 0.5
            best = model.state_dict()
            scale = torch.ones(1, requires_grad=True)
            recent = deque[float](maxlen=2)
            state = {"recent": recent, "steps": 0}
            saved = {"model": model, "lr": lr, "best": best, "scale": scale, "state": state}
            for step in resumable(range(1, 9), store, **saved) if store else range(1, 9):
                on_step(step)
                parameters = [*model.parameters(), scale]
                loss = scale * jobs.loss_of(model, *data.tensors)
                for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
                    parameter.data -= lr * gradient / 10
                lr /= 2
                recent.append(loss.item())
                state["steps"] += 1
                if step == 3:
                    best = {name: tensor.clone() for name, tensor in model.state_dict().items()}
            return repr([jobs.digest(model), lr, best, scale, state])

        self.train = train
        with self.assertNoLogs("checkpoint_store.variables"):
            self.check_resumes({2: 2, 5: 5, 8: 8})
        self.store.forget()
        self.check_finished()

    def test_objects_inside_a_dict_resume_like_those_that_are_passed_by_name(self) -> None:
        def train(store: Store | None, on_step: jobs.OnStep) -> str:
            model, data = jobs.begin()
            next(model.parameters()).requires_grad_(False)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            loader = torch.utils.data.DataLoader(data, 2, shuffle=True, generator=torch.Generator().manual_seed(1))
            state = {"model": model, "optimizer": optimizer, "loader": loader, "total": 0}
            for step in resumable(range(1, 9), store, state=state) if store else range(1, 9):
                on_step(step)
                loss = jobs.loss_of(model, *next(iter(loader)))
                loss.backward()
                state["total"] += loss
                if step % 2 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                if step == 2:
                    model.requires_grad_(True)
            return repr([jobs.digest(model), state["total"].item()])

        self.train = train
        with self.assertNoLogs("checkpoint_store.variables"):
            self.check_resumes({4: 4, 7: 7})

    def test_a_variable_of_a_function_that_has_returned_is_refused(self) -> None:
        def steps(lr: float) -> Iterator[int]:
            return resumable(range(1), self.store, lr=lr)

        with self.assertRaisesRegex(Refused, "lr= cannot be restored"):
            next(steps(0.5))

    def test_a_container_that_cannot_be_allowed_has_another_remedy(self) -> None:
        for value, allowed in itertools.product((deque([1]), defaultdict(list, a=[1])), (False, True)):
            optimizer = torch.optim.SGD([{"params": torch.nn.Linear(1, 1).parameters(), "value": value}])
            with (
                torch.serialization.safe_globals([type(value), list] * allowed),
                self.assertRaisesRegex(Refused, "holds collections.*plain list or dict$"),
            ):
                list(resumable(range(1), self.store, optimizer=optimizer))

    def test_waiting_for_a_stopped_job_names_the_remedy(self) -> None:
        with self.assertLogs("checkpoint_store", "WARNING"), self.assertRaises(Stopped):
            self.train(self.store, self.stop_at(6))
        with ThreadPoolExecutor() as pool, self.assertLogs("checkpoint_store", "WARNING") as logs:
            waiting = pool.submit(self.train, self.store, int)
            with suppress(TimeoutError):
                wait_until(lambda: logs.output, "the warning")
            self.cluster.control(self.job, "resume")
            waiting.result()
        self.assertIn(f"`checkpoint-store resume --job {self.job}`", logs.output[0])

    def test_a_signal_without_a_quorum_leaves_the_checkpoint_to_the_daemon(self) -> None:
        cluster = self.enterContext(Cluster(3))

        def on_step(step: int) -> None:
            if step == 6:
                store.wait()
                cluster.kill(2)
                cluster.kill(3)
                signal.raise_signal(signal.SIGTERM)

        store = cluster.store(self.job)
        started = time.monotonic()
        store.timeout_s = 120
        with self.assertLogs("checkpoint_store", "WARNING") as logs, self.assertRaises(Stopped):
            self.train(store, on_step)
        self.assertLess(time.monotonic() - started, 60)
        self.assertIn("its daemon replicates it", logs.output[-1])
        cluster.start(2)
        self.assertEqual(
            self.steps_and_weights(cluster.store(self.job, 2)), (list(range(9, STEPS + 1)), self.train(None, int))
        )

    def test_a_forked_child_still_dies_of_sigterm(self) -> None:
        for _ in resumable(range(1), self.store, model=torch.nn.Linear(1, 1)):
            context = multiprocessing.get_context("fork")
            started = context.Event()
            child = context.Process(target=lambda started=started: (started.set(), time.sleep(20)))
            child.start()
            started.wait()
            child.terminate()
            child.join()
        self.assertEqual(child.exitcode, -signal.SIGTERM)

    def test_early_stopping_stores_the_last_step_and_finishes(self) -> None:
        model = torch.nn.Linear(1, 1)
        for step in resumable(range(9), self.store, every=5, model=model):
            torch.nn.init.constant_(model.bias, step)
            if step == 6:
                self.store.finish()
                break
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(list(resumable(range(9), self.store, model=(standby := torch.nn.Linear(1, 1)))), [])
        self.assertEqual(standby.bias.item(), 6)

    def test_training_survives_failed_saves_and_outages(self) -> None:
        self.check_failed_saves()
        self.check_outage()

    def test_a_full_temporary_folder_does_not_end_training(self) -> None:
        files = iter([partial(open, "/dev/full", "wb"), tempfile.TemporaryFile])
        with (
            patch("tempfile.TemporaryFile", lambda **_: next(files)()),
            self.assertLogs("checkpoint_store", "WARNING") as logs,
        ):
            self.assertEqual(list(resumable(range(2), self.store, model=torch.nn.Linear(99, 99))), [0, 1])
        self.assertIn("No space left", logs.output[0])
        self.assertEqual(self.cluster.rounds(self.job), [2])

    def test_a_lost_round_is_skipped_unless_it_is_the_result(self) -> None:
        self.check_lost_round(kill=5, first=5)
        cluster = self.enterContext(Cluster(1))
        with self.assertRaises(Killed):
            self.train(cluster.store(self.job), kill_at(5))
        lose_next_round(
            cluster, cluster.store(self.job), Path(self.enterContext(tempfile.TemporaryDirectory())), finish=True
        )
        with self.assertLogs("checkpoint_store", "WARNING"), self.assertRaises(CheckpointLost):
            self.train(cluster.store(self.job), int)

    def test_numpy_rates_and_added_parameter_groups_are_restored(self) -> None:
        self.check_resumes({11: 9}, cosine=True)
        self.check_resumes({5: 5, 11: 9}, unfreeze=True)

    def test_a_checkpoint_that_could_not_be_loaded_is_refused_at_the_first_save(self) -> None:
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD([{"params": model.parameters(), "share": Fraction(1, 3)}])
        loop = resumable(range(3), self.store, optimizer=optimizer)
        next(loop)
        with self.assertRaisesRegex(Refused, "holds fractions.Fraction.*add_safe_globals"):
            next(loop)
        self.assertEqual(self.store.history(), [])
        with torch.serialization.safe_globals([Fraction]):
            self.assertEqual(list(resumable(range(1), self.store, optimizer=optimizer)), [0])

    def test_bad_input_and_foreign_checkpoints_are_refused(self) -> None:
        model = torch.nn.Linear(1, 1)
        loader: Any = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.zeros(1)))
        with self.assertRaisesRegex(Refused, r"DataLoader: pass range\(epochs\)"):
            resumable(loader, self.store, model=model)
        with self.assertRaisesRegex(Refused, "pass model=model"):
            resumable(range(1), self.store)
        with self.assertRaisesRegex(Refused, r"best= cannot be restored"):
            resumable(range(1), self.store, best=0.5)
        with (
            patch.dict(os.environ, {"LOCAL_RANK": "1", "WORLD_SIZE": "2"}),
            self.assertRaisesRegex(Refused, "init_process_group"),
        ):
            resumable(range(1), self.store, model=model)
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

    def test_a_checkpoint_does_not_name_the_files_of_model_checkpoint(self) -> None:
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(6))
        edited = self.folder / "edited"
        self.store.download(edited)
        checkpoint = torch.load(edited / "checkpoint.pt")
        for state in checkpoint["callbacks"].values():
            state["best_model_path"] = "marker"
        torch.save(checkpoint, edited / "checkpoint.pt")
        with self.store.acquire():
            self.store.put("next", edited)

        with self.assertLogs("checkpoint_store", "WARNING") as logs:
            self.train(self.store, int)
        self.assertIn("forgets its earlier files, because 'marker'", "".join(logs.output))

    def test_a_loaders_own_generator_is_restored(self) -> None:
        for stateful in (False, True):
            self.check_resumes({11: 9}, own_generator=True, stateful=stateful)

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
        options: dict[str, Any] = {
            "stateful": True,
            "every_n_steps": 1,
            "validate": True,
            "val_check_interval": 2,
            "accumulate_grad_batches": 2,
        }
        self.store.forget()
        batches = itertools.count(1)
        kill = kill_at(4)
        with self.assertRaises(Killed):
            self.train(self.store, lambda _: kill(next(batches)), **options)
        self.assertEqual(self.train(self.store, int, **options), self.train(None, int, **options))

    def test_a_job_that_is_killed_again_and_again_ends_with_the_same_weights(self) -> None:
        for victim in range(2, STEPS + 1):
            with self.assertRaises(Killed):
                self.train(self.store, kill_at(victim), stateful=True, every_n_steps=1)
        self.assertEqual(
            self.steps_and_weights(self.store, stateful=True, every_n_steps=1),
            ([STEPS], self.train(None, int, stateful=True)),
        )
        # Lightning infers from these counters where a checkpoint was taken.
        self.store.download(self.folder / "last", round=STEPS - 1)
        counters = torch.load(self.folder / "last/checkpoint.pt")["loops"]["fit_loop"]["epoch_progress"]["total"]
        self.assertEqual(counters, {"ready": 4, "started": 4, "processed": 3, "completed": 3})

    def test_saving_within_an_epoch_needs_a_stateful_loader(self) -> None:
        with self.assertRaisesRegex(Refused, "StatefulDataLoader"):
            self.train(self.store, kill_at(1), every_n_steps=2)

    def test_a_finished_job_is_loaded_even_if_it_was_stopped_early(self) -> None:
        self.check_finished(lambda: {"callbacks": [EarlyStopping("plateau", patience=1)]})
        self.assertEqual(self.cluster.rounds(self.job)[0], 8)

    def test_a_fenced_trainer_stops(self) -> None:
        self.check_fenced()

    def test_weights_that_are_not_finite_are_reported(self) -> None:
        self.check_divergence()

    def test_another_number_of_processes_is_refused(self) -> None:
        self.check_other_process_count("checkpoint.pt", "rank-1.pt")

    def test_saves_do_not_depend_on_lightnings_writer(self) -> None:
        """Lightning's writer ignores a PermissionError, and if asynchronous can delete the old checkpoint too early."""
        denied = PermissionError(errno.EACCES, "denied")
        with patch("fsspec.core.url_to_fs", side_effect=denied), self.assertRaises(Killed):
            self.train(self.store, kill_at(9), plugins=[AsyncCheckpointIO()], enable_checkpointing=False)
        self.assertEqual(self.cluster.rounds(self.job), [8, 4])

    def test_several_hosts_and_other_strategies_are_refused(self) -> None:
        with self.assertRaisesRegex(Refused, "num_nodes=2.*train on one host"):
            self.train(self.store, kill_at(1), num_nodes=2, strategy="ddp")
        with self.assertRaisesRegex(Refused, 'only strategy="ddp"'):
            self.train(self.store, kill_at(1), devices=2, strategy="ddp_spawn")

    def test_a_signal_or_an_operator_stops_the_job_after_a_save(self) -> None:
        self.check_stops(signal_at(6), 7, stateful=True)
        self.check_stops(signal_at(8, signal.SIGUSR1), 9, 128 + signal.SIGUSR1, validate=True)
        # This loader cannot resume within an epoch. Only an operator waits for its end.
        self.check_stops(signal_at(6), 5)
        self.check_stops(self.stop_at(6), 9)
        self.check_interrupt(SystemExit)

    def test_a_signal_that_also_reaches_the_workers_stops_the_job_after_a_save(self) -> None:
        self.check_stops(signal_group_at(5, signal.SIGTERM), 6, workers=1, stateful=True)

    def test_the_decision_to_stop_early_is_kept(self) -> None:
        def stopping() -> list[Any]:
            return [EarlyStopping("plateau", patience=1)]

        self.check_early_stop(8, {"max_epochs": 5}, make_callbacks=stopping)
        self.check_early_stop(
            6, {"max_epochs": 5}, make_callbacks=stopping, validate=True, val_check_interval=2, min_steps=6
        )

    def test_weight_averaging_resumes_in_every_epoch(self) -> None:
        options: dict[str, Any] = {
            "averaged": True,
            "make_callbacks": lambda: [StochasticWeightAveraging(0.01, 2, annealing_epochs=5)],
        }
        self.check_resumes({5: 5, 11: 9, 15: 13, 17: 17}, **options)
        self.check_resumes({7: 7, 11: 11}, stateful=True, every_n_steps=1, **options)

    def test_the_finders_do_not_search_again(self) -> None:
        self.enterContext(redirect_stderr(StringIO()))
        self.train = partial(jobs.lightning, limit_val_batches=0)
        for finder in (
            partial(LearningRateFinder, num_training_steps=14, early_stop_threshold=None),
            partial(BatchSizeFinder, max_trials=1, steps_per_trial=1),
        ):
            with self.subTest(finder=finder.func):
                kill = LambdaCallback(on_train_epoch_end=lambda trainer, _: kill_at(2)(trainer.current_epoch))
                self.store.forget()
                with self.assertRaises(Killed):
                    self.train(self.store, int, callbacks=[finder(), kill])
                saved = self.cluster.rounds(self.job)[0]
                steps, weights = self.steps_and_weights(self.store, callbacks=[finder()])
                self.assertEqual(
                    (steps, weights),
                    (list(range(saved + 1, 2 * saved + 1)), self.train(None, int, callbacks=[finder()])),
                )

    def best_models(self, store: Store | None, on_step: jobs.OnStep, host: str, **options: Any) -> dict[str, Any]:
        """Train in the folder `host`, and return the weights in the best files by name. Later epochs are worse."""
        callback = ModelCheckpoint(self.folder / host, monitor="step", save_top_k=2)
        self.train(store, on_step, callbacks=[callback], **options)
        self.assertEqual(callback.best_model_path, str(self.folder / host / "epoch=0-step=4.ckpt"))
        return {Path(path).name: torch.load(path)["state_dict"] for path in callback.best_k_models}

    def test_the_best_models_reach_the_next_host_and_the_standbys(self) -> None:
        expected = self.best_models(None, int, "plain")
        for index, options in enumerate((dict, lambda: {"plugins": [AsyncCheckpointIO()]})):
            self.store.forget()
            with self.assertRaises(Killed):
                self.best_models(self.store, kill_at(11), "dead", **options())
            shutil.rmtree(self.folder / "dead")
            for host in (f"next-{index}", f"standby-{index}"):
                torch.testing.assert_close(self.best_models(self.store, int, host), expected, rtol=0, atol=0)

    def test_a_standby_gets_the_last_model_of_the_default_callback(self) -> None:
        self.train(self.store, int)
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.train(self.store, int, callbacks=[callback := ModelCheckpoint(self.folder)])
        self.assertEqual(torch.load(callback.best_model_path)["global_step"], STEPS)

    def test_another_runs_files_of_the_same_names_are_set_aside(self) -> None:
        for monitor in (None, "step"):
            folder = self.folder / str(monitor)
            options = {"make_callbacks": partial(lambda *args: [ModelCheckpoint(*args)], folder, "model", monitor)}
            self.store.forget()
            with self.assertRaises(Killed):
                self.train(self.store, kill_at(5), **options)
            with self.assertNoLogs("checkpoint_store", "WARNING"), self.assertRaises(Killed):
                self.train(self.store, kill_at(5), **options)

            (folder / "model.ckpt").write_text("of another run")
            with self.assertLogs("checkpoint_store", "WARNING"):
                self.train(self.store, int, **options)
            self.assertEqual([path.read_text() for path in folder.glob("_set-aside/*/*")], ["of another run"])
            self.assertEqual(torch.load(folder / "model.ckpt")["global_step"], 4 if monitor else STEPS)

    def test_a_job_does_not_finish_without_its_best_model(self) -> None:
        with self.assertRaises(Killed):
            self.best_models(self.store, kill_at(11), "dead")
        self.store.download(self.folder / "edited")
        shutil.rmtree(self.folder / "edited/best")
        self.cluster.store(self.job).put("next", self.folder / "edited")

        with self.assertRaisesRegex(Refused, "lacks the best model, .*next/epoch=0-step=4.ckpt: copy it"):
            self.best_models(self.store, int, "next")
        self.assertEqual(self.cluster.status(self.job)["state"], "failed")
        shutil.copytree(self.folder / "dead", self.folder / "next", dirs_exist_ok=True)
        self.best_models(self.store, kill_at(STEPS), "next")
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")

    def test_a_stream_resumes_in_its_order_or_not_at_all(self) -> None:
        class Shuffled(Stream):
            def __iter__(self) -> Iterator[Any]:
                return (self.items[index] for index in torch.randperm(len(self.items)))

        class Noisy(Stream):
            def __iter__(self) -> Iterator[Any]:
                return ((inputs + torch.rand(1), target) for inputs, target in self.items)

        with self.assertLogs("checkpoint_store", "WARNING"):
            self.check_resumes({3: 3, 11: 11}, stream=partial(Shuffled, passes=1), workers=1, every_n_steps=1)
            self.check_resumes({11: 11}, stream=partial(Noisy, passes=1), every_n_steps=1)
            self.store.forget()
            with self.assertRaises(Killed):
                self.train(self.store, kill_at(3), stream=partial(Stream, passes=1), every_n_steps=1)
            with self.assertRaisesRegex(Refused, "another order.*exact=False"):
                self.train(self.store, int, stream=lambda items: Stream(items[::-1], 1), every_n_steps=1)

    def test_fast_dev_run_leaves_the_job_alone(self) -> None:
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.assertEqual(self.steps_and_weights(self.store, fast_dev_run=True)[0], [1])
        self.assertEqual(self.steps_and_weights(self.store), self.steps_and_weights(None))

    def test_a_slurm_job_is_requeued_and_stops_at_its_sigterm(self) -> None:
        def scontrol(command: list[str]) -> int:
            signal.raise_signal(signal.SIGTERM)
            return 0

        slurm = {
            "SLURM_NTASKS": "1",
            "SLURM_JOB_ID": "7",
            "SLURM_PROCID": "0",
            "SLURM_LOCALID": "0",
            "SLURM_NODEID": "0",
        }
        with (
            patch.dict(os.environ, slurm),
            patch("lightning.pytorch.trainer.connectors.signal_connector.call", scontrol),
        ):
            self.check_stops(signal_at(6, signal.SIGUSR1), 7, stateful=True)

    def test_a_handler_that_ends_training_does_not_finish_the_job(self) -> None:
        received: list[int] = []
        self.addCleanup(
            signal.signal, signal.SIGUSR2, signal.signal(signal.SIGUSR2, lambda number, _: received.append(number))
        )
        stop = LambdaCallback(
            on_train_epoch_end=lambda trainer, _: setattr(trainer, "should_stop", bool(received and received.pop()))
        )
        self.check_stops(signal_at(6, signal.SIGUSR2), 9, 128 + signal.SIGUSR2, make_callbacks=lambda: [stop])

    def test_max_time_ends_a_turn_unless_it_is_the_only_limit(self) -> None:
        clock = self.enterContext(patch("lightning.pytorch.callbacks.timer.time"))
        clock.monotonic.return_value = 0

        def on_step(step: int) -> None:
            clock.monotonic.return_value += 3600 * (step == 6)

        self.check_stops(on_step, 7, stateful=True, max_time=timedelta(hours=1))
        self.store.forget()
        self.train(self.store, on_step, max_epochs=-1, max_time=timedelta(hours=1))
        self.assertEqual((self.cluster.status(self.job)["state"], self.cluster.rounds(self.job)[0]), ("finished", 6))

    def test_an_exception_becomes_the_last_error(self) -> None:
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(3))
        self.assertEqual([self.cluster.status(self.job)[key] for key in ("state", "last_error")], ["failed", "Killed"])

    def test_training_survives_failed_saves_and_a_lost_round(self) -> None:
        self.check_failed_saves()
        self.check_lost_round(kill=5, first=5)

    def test_a_resumed_job_trains_on_to_a_higher_limit(self) -> None:
        self.check_trains_on(max_epochs=5)
        self.store.forget()
        self.train(self.store, int, max_epochs=-1, max_steps=6)
        self.cluster.control(self.job, "resume")
        self.assertEqual(self.steps_and_weights(self.store, max_epochs=-1, max_steps=9)[0], [7, 8, 9])

    def test_hyperparameters_are_loadable_or_refused(self) -> None:
        self.check_resumes({11: 9}, hyperparameter=Path("data"))
        self.store.forget()
        with self.assertRaisesRegex(Refused, "holds fractions.Fraction"):
            self.train(self.store, kill_at(5), hyperparameter=Fraction(1, 3))

    def test_unfrozen_layers_and_pruning_masks_are_restored(self) -> None:
        self.check_resumes({5: 5, 11: 9, 15: 13}, make_callbacks=lambda: [BackboneFinetuning(1)])
        for options in ({}, {"use_lottery_ticket_hypothesis": False}, {"make_pruning_permanent": False}):
            pruning = partial(ModelPruning, "l1_unstructured", amount=0.2, **options)
            self.check_resumes({5: 5, 11: 9}, make_callbacks=lambda pruning=pruning: [pruning()])
            self.check_resumes(
                {7: 7}, make_callbacks=lambda pruning=pruning: [pruning()], stateful=True, every_n_steps=1
            )

    def test_data_without_a_length_is_saved_within_its_epoch(self) -> None:
        self.enterContext(patch("checkpoint_store.lightning.STREAM_EVERY_N_STEPS", 3))
        endless: dict[str, Any] = {"stream": partial(Stream, passes=None), "max_steps": 14}
        finite: dict[str, Any] = {"stream": partial(Stream, passes=1), "validate": True}
        for options in (endless, finite):
            self.check_resumes({5: 4 + (options is finite), 8: 7, 11: 10}, stateful=True, **options)
            with self.assertLogs("checkpoint_store", "WARNING") as logs:
                self.check_resumes({4: 4, 8: 7, 11: 10}, **options)
            self.assertIn("StatefulDataLoader", logs.output[0])


class HuggingFaceTest(Adapter):
    train = staticmethod(jobs.huggingface)
    BEST: ClassVar[dict[str, Any]] = {
        "eval_strategy": "steps",
        "eval_steps": 2,
        "load_best_model_at_end": True,
        "metric_for_best_model": "distance",
        "greater_is_better": False,
    }

    def test_a_job_resumes_within_and_between_epochs(self) -> None:
        self.check_resumes({4: 3, 5: 5, 11: 11})
        self.check_resumes({11: 9}, save_strategy="epoch")
        self.check_resumes({4: 4}, save_steps=1, gradient_accumulation_steps=2)

    def test_a_checkpoint_does_not_name_its_folder(self) -> None:
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(4))
        edited = self.folder / "edited"
        self.store.download(edited)
        state = json.loads((edited / "trainer_state.json").read_text())
        (edited / "trainer_state.json").write_text(json.dumps({**state, "global_step": "2/../marker"}))
        with self.store.acquire():
            self.store.put("next", edited)

        with self.assertRaisesRegex(Refused, "marker' in place of a step"):
            self.train(self.store, int)

    def test_a_folder_is_not_deleted_or_rewritten_during_its_upload(self) -> None:
        for options in (
            {"save_steps": 8},
            {"save_strategy": "epoch", "num_train_epochs": 2},
            {**self.BEST, "max_steps": 6},
        ):
            self.store.forget()
            # The first request is for the lease, the second for the newest checkpoint.
            self.proxy.delays_s = [0, 0] + [0.3] * 4
            weights = self.train(self.store, int, save_total_limit=1, **options)
            with self.assertLogs("checkpoint_store", "WARNING"):
                self.assertEqual(self.train(self.store, kill_at(0), **options), weights)

    def test_the_best_model_of_a_dead_host_is_loaded_at_the_end(self) -> None:
        self.check_resumes({5: 5, 13: 13}, **self.BEST)
        self.assertIn(4, self.cluster.rounds(self.job))

    def test_no_extra_step_is_trained_from_the_last_checkpoint(self) -> None:
        self.check_finished(lambda: {"max_steps": 7})
        # As if the host had died between its last save and marking the job as finished.
        self.store.rollback(7)
        self.assertEqual(self.steps_and_weights(self.store, max_steps=7)[0], [])

    def test_a_job_that_is_stopped_between_two_saves_leaves_its_last_step(self) -> None:
        class Stop(transformers.TrainerCallback):
            def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
                control.should_training_stop = state.global_step == 3

        self.check_finished(lambda: {"make_callbacks": lambda: [Stop()]})

    def test_a_signal_or_an_operator_stops_the_job_after_a_save(self) -> None:
        self.check_stops(signal_at(5), 6, save_steps=100)
        self.check_stops(self.stop_at(5), 6, save_steps=100)
        self.check_stops(signal_at(4), 5, **{**self.BEST, "eval_strategy": "epoch", "save_strategy": "epoch"})
        self.check_interrupt()

    def test_training_survives_failed_saves_outages_and_a_lost_round(self) -> None:
        self.check_failed_saves()
        self.check_outage(**self.BEST)
        self.check_lost_round(kill=3, first=3, **self.BEST)

    def test_a_resumed_job_trains_on_to_a_higher_limit(self) -> None:
        self.check_trains_on(num_train_epochs=5)

    def test_early_stopping_keeps_its_patience(self) -> None:
        self.check_resumes({9: 9}, make_callbacks=lambda: [transformers.EarlyStoppingCallback(3)], **self.BEST)
        self.assertEqual((self.cluster.status(self.job)["state"], self.cluster.rounds(self.job)[0]), ("finished", 10))

    def test_a_streamed_dataset_resumes_in_any_pass(self) -> None:
        options: dict[str, Any] = {"stream": partial(Stream, passes=1), "max_steps": 14}
        self.check_resumes({3: 3, 5: 5, 7: 7, 11: 11}, **options)
        self.check_resumes({4: 4, 6: 6}, save_steps=1, gradient_accumulation_steps=3, **options)
        with self.assertLogs("checkpoint_store", "WARNING") as logs:
            self.check_resumes({11: 9}, save_strategy="epoch", eval_strategy="epoch", **options)
        self.assertIn("an endless one never", logs.output[0])

    def test_a_signal_that_also_reaches_the_workers_stops_the_job_after_a_save(self) -> None:
        self.check_stops(signal_group_at(5, signal.SIGTERM), 6, dataloader_num_workers=1, save_steps=100)

    def test_skipping_the_trained_batches_of_a_stream_is_progress(self) -> None:
        class Counted(Stream):
            def __iter__(self) -> Iterator[Any]:
                for item in super().__iter__():
                    events.append("i")
                    yield item

        events: list[str] = []
        options: dict[str, Any] = {"stream": partial(Counted, passes=None), "max_steps": 12}
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(11), **options)
        events.clear()
        with patch.object(self.store, "progress", lambda: events.append(" ")):
            self.train(self.store, int, **options)
        # No more than a batch is read between two reports.
        self.assertEqual(max(map(len, "".join(events).split())), 4)

    def test_the_decision_to_stop_early_is_kept(self) -> None:
        options: dict[str, Any] = {
            **self.BEST,
            "load_best_model_at_end": False,
            "make_callbacks": lambda: [transformers.EarlyStoppingCallback(1)],
        }
        self.check_early_stop(6, {"num_train_epochs": 5}, **options)
        # The evaluation comes after the step's save.
        self.check_early_stop(8, {"num_train_epochs": 5}, **{**options, "eval_strategy": "epoch"})

    def test_the_best_round_is_retained_beside_the_users_pins_and_retention(self) -> None:
        def pin_first_best(step: int) -> None:
            if step == 3:
                self.store.wait()
                self.store.pin(2)

        self.store.set_retention(last=3)
        self.train(self.store, pin_first_best, **self.BEST)
        history = [(entry.round, entry.pinned) for entry in self.store.history()]
        self.assertEqual(history[-2:], [(4, False), (2, True)])
        self.assertEqual(len(history), 5)

    def test_the_best_round_is_retained_if_a_greater_metric_is_better(self) -> None:
        # The metric is greatest at step 2, and equal at step 6.
        self.train(self.store, int, **{**self.BEST, "greater_is_better": True, "max_steps": 6})
        self.assertEqual([entry.round for entry in self.store.history() if entry.metric is not None], [2])

    def test_a_job_does_not_finish_without_its_best_model(self) -> None:
        with self.assertRaises(Killed):
            self.train(self.store, kill_at(11), **self.BEST)
        self.store.download(self.folder / "newest")
        self.store.forget()
        self.cluster.store(self.job).put(10, self.folder / "newest")
        for _ in range(2):
            with self.assertRaisesRegex(Refused, "no longer has its best checkpoint, of step 4"):
                self.train(self.store, int, **self.BEST)
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.train(self.store, int, exact=False, **self.BEST)
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")

    def test_the_failed_upload_of_the_best_round_is_repeated_before_the_next_one(self) -> None:
        # Every second step is saved, and the fourth is the best.
        failure = [DEFAULT, DiskFull("no room"), DEFAULT, DEFAULT]
        with (
            patch.object(self.store, "_put", wraps=self.store._put, side_effect=failure),
            self.assertLogs("checkpoint_store", "WARNING"),
            self.assertRaises(Killed),
        ):
            self.train(self.store, kill_at(7), **self.BEST)
        self.assertEqual([(entry.round, entry.metric) for entry in self.store.history()], [(6, None), (4, 0)])

    def test_numpy_rates_are_restored(self) -> None:
        self.check_resumes({11: 11}, cosine=True)

    def test_local_checkpoints_that_the_store_lacks_are_kept(self) -> None:
        output = self.folder / "output"

        def files() -> dict[str, bytes]:
            return {str(path.relative_to(output)): path.read_bytes() for path in output.rglob("*") if path.is_file()}

        # The files are those of another job, or of a cluster that no longer exists.
        self.train(None, int, output_dir=str(output), save_total_limit=1)
        before = files()
        with self.assertLogs("checkpoint_store", "WARNING") as logs, self.assertRaises(Killed):
            self.train(self.store, kill_at(3), output_dir=str(output), save_total_limit=1)
        [aside] = (output / "_set-aside").iterdir()
        self.assertIn(f"moved checkpoint-16 to {aside}", logs.output[0])
        self.assertEqual({name: (aside / name).read_bytes() for name in before}, before)
        # None of these is deleted, however many there are.
        for number in range(5):
            (aside.parent / f"2000T00Z-{number}").mkdir()
        (output / "checkpoint-99").mkdir()
        with self.assertLogs("checkpoint_store", "WARNING"), self.assertRaises(Killed):
            self.train(self.store, kill_at(3), output_dir=str(output))
        self.assertEqual((aside.exists(), len(list(aside.parent.iterdir()))), (True, 7))
        for small in set(aside.parent.iterdir()) - {aside}:
            shutil.rmtree(small)
        # A folder that the store has is not kept twice.
        with self.assertNoLogs("checkpoint_store", "WARNING"), self.assertRaises(Killed):
            self.train(self.store, kill_at(3), output_dir=str(output))
        (output / "checkpoint-2" / "notes.txt").write_text("only here")
        before = files()
        with (
            patch("checkpoint_store.files._unpack", side_effect=OSError(errno.ENOSPC, "full")),
            self.assertRaises(OSError),
        ):
            self.train(self.store, int, output_dir=str(output))
        self.assertEqual(files(), before)
        with self.assertLogs("checkpoint_store", "WARNING"):
            self.train(self.store, int, output_dir=str(output))
        self.assertEqual([path.read_text() for path in output.rglob("notes.txt")], ["only here"])

    def test_a_fenced_trainer_stops(self) -> None:
        self.check_fenced()

    def test_weights_that_are_not_finite_are_reported(self) -> None:
        self.check_divergence()

    def test_another_number_of_processes_is_refused(self) -> None:
        self.check_other_process_count("rng_state.pth", "rng_state_1.pth")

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
