"""Loops that change more than they pass to `resumable()` end with the right weights, or are refused."""

from __future__ import annotations

import copy
import http.client
import logging
import signal
import unittest
from collections.abc import Callable, Iterable
from io import StringIO
from typing import Any

import torch
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader
from tqdm import tqdm

import jobs
from checkpoint_store import Refused, Stopped
from checkpoint_store.torch import resumable
from daemon import DaemonTest
from jobs import Killed, kill_at

STEPS = range(1, 9)
# Takes the steps from a function with the arguments of `resumable()`, and returns a result.
Train = Callable[[Callable[..., Iterable[int]], jobs.OnStep], object]


class Tracker:
    """A program's own client of a tracking service."""

    def __init__(self) -> None:
        self.connection: Any = None
        self.pending: list[dict[str, float]] = []

    def log(self, **values: float) -> None:
        self.connection = self.connection or http.client.HTTPConnection("localhost")
        self.pending.append(values)


class Annealed(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.temperature = 1.0
        self._calls = 0
        self.center = torch.zeros(1)
        self.register_buffer("drift", torch.zeros(1), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self._calls += 1
        self.center = self.center + inputs.mean().detach() / 10
        self.drift += 0.01
        self.last = torch.distributions.Normal(inputs, 1)
        return inputs * self.temperature - self.center + self.drift / self._calls


def fit(model: torch.nn.Module, optimizer: Any, batches: Iterable[Any]) -> torch.Tensor:
    for batch in batches:
        optimizer.zero_grad()
        loss = jobs.loss_of(model, *batch)
        loss.backward()
        optimizer.step()
    return loss


def begin() -> tuple[Any, Any, Any]:
    model, data = jobs.begin()
    return model, torch.optim.Adam(model.parameters(), 0.05), data


class LoopsTest(DaemonTest):
    def steps(self, **objects: Any) -> Iterable[int]:
        # The state of the test must not go back to that of a checkpoint.
        return resumable(STEPS, self.store, ignore=["self", *objects.pop("ignore", ())], **objects)

    def check_resumes(self, train: Train) -> None:
        """Check that a job that is killed twice repeats no step, and ends like one without an adapter."""
        expected = train(lambda **_: STEPS, int)
        self.store.forget()
        for victim in (3, 6):
            with self.assertRaises(Killed):
                train(self.steps, kill_at(victim))
        trained: list[int] = []
        self.assertEqual((train(self.steps, trained.append), trained), (expected, [6, 7, 8]))
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")

    def test_objects_that_were_not_passed_are_restored(self) -> None:
        def train(steps: Any, on_step: jobs.OnStep) -> object:
            model, data = jobs.begin()
            model[0].requires_grad_(False)
            optimizer = torch.optim.Adam(model[2].parameters(), 0.05)
            schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 3])
            average = torch.optim.swa_utils.AveragedModel(model)
            noise = torch.Generator().manual_seed(1)
            clipped = list(model[2].parameters())
            best = None
            for step in steps(model=model):
                on_step(step)
                if step == 2:
                    optimizer.add_param_group({"params": model[0].requires_grad_().parameters()})
                    clipped = list(model.parameters())
                    best = copy.deepcopy(model.state_dict())
                inputs, targets = data.tensors
                jobs.loss_of(model, inputs + torch.rand(1, generator=noise), targets).backward()
                if step % 2 == 0:
                    torch.nn.utils.clip_grad_norm_(clipped, 0.1)
                    optimizer.step()
                    optimizer.zero_grad()
                    schedule.step()
                average.update_parameters(model)
            return jobs.digest(model), jobs.digest(average), repr(best), schedule.state_dict()

        self.check_resumes(train)

    def test_a_schedule_that_was_not_passed_is_restored(self) -> None:
        def train(steps: Any, on_step: jobs.OnStep) -> object:
            model, optimizer, data = begin()
            schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [6])
            for step in steps(model=model, optimizer=optimizer):
                on_step(step)
                fit(model, optimizer, [data.tensors])
                schedule.step()
            return jobs.digest(model)

        self.check_resumes(train)

    def test_attributes_that_state_dict_omits_are_restored(self) -> None:
        def train(steps: Any, on_step: jobs.OnStep) -> object:
            model, optimizer, data = begin()
            model.append(Annealed())
            for step in steps(model=model, optimizer=optimizer):
                on_step(step)
                fit(model, optimizer, [data.tensors])
                model[1].p *= 0.9
                model[3].temperature *= 0.9
            return jobs.digest(model)

        with self.assertLogs("checkpoint_store", "WARNING"):
            self.check_resumes(train)

    def test_a_loop_with_a_logger_and_a_progress_bar_resumes(self) -> None:
        def train(steps: Any, on_step: jobs.OnStep) -> object:
            model, optimizer, data = begin()
            logger = logging.getLogger("training")
            with (self.folder / "log").open("a") as log:
                bar = tqdm(steps(model=model, optimizer=optimizer), file=StringIO())
                for count, step in enumerate(bar):
                    on_step(step)
                    batches = tqdm([data.tensors], file=StringIO())
                    loss = fit(model, optimizer, batches)
                    bar.set_postfix(loss=loss.item())
                    logger.info("%s: %s", count, loss)
                    print(count, file=log)
            return jobs.digest(model)

        with self.assertNoLogs("checkpoint_store", "WARNING"):
            self.check_resumes(train)

    def test_a_loop_with_a_data_loader_resumes(self) -> None:
        def train(steps: Any, on_step: jobs.OnStep) -> object:
            model, optimizer, data = begin()
            loader = kind(data, 4, shuffle=True, generator=seed and torch.Generator().manual_seed(seed))
            for step in steps(model=model, optimizer=optimizer):
                on_step(step)
                fit(model, optimizer, loader)
            return jobs.digest(model)

        for kind, seed in ((DataLoader, None), (DataLoader, 1), (StatefulDataLoader, 1)):
            with self.subTest(kind=kind, seed=seed), self.assertNoLogs("checkpoint_store", "WARNING"):
                self.check_resumes(train)

    def test_a_loop_with_clients_of_a_tracking_service_resumes(self) -> None:
        def train(steps: Any, on_step: jobs.OnStep) -> object:
            model, optimizer, data = begin()
            tracker = Tracker()
            client = http.client.HTTPConnection("localhost")
            for step in steps(model=model, optimizer=optimizer):
                on_step(step)
                tracker.log(loss=fit(model, optimizer, [data.tensors]).item())
                client.set_debuglevel(step)
            return jobs.digest(model), tracker.pending

        with self.assertLogs("checkpoint_store", "WARNING"):
            self.check_resumes(train)

    def test_a_loop_with_a_list_of_losses_resumes_with_all_of_them(self) -> None:
        def train(steps: Any, on_step: jobs.OnStep) -> object:
            model, optimizer, data = begin()
            losses = []
            for step in steps(model=model, optimizer=optimizer):
                on_step(step)
                loss = fit(model, optimizer, [data.tensors])
                losses += [loss, loss.item(), loss.detach().numpy()]
            return jobs.digest(model), torch.tensor([loss.item() for loss in losses[::3]]).tolist(), len(losses)

        with self.assertNoLogs("checkpoint_store", "WARNING"):
            self.check_resumes(train)

    def test_the_flag_of_a_signal_handler_is_not_restored(self) -> None:
        def train(on_step: jobs.OnStep) -> list[int]:
            received: list[int] = []
            signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
            for step in self.steps(model=torch.nn.Linear(1, 1)):
                on_step(step)
            return received

        self.addCleanup(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        with self.assertLogs("checkpoint_store", "WARNING"), self.assertRaises(Stopped):
            train(jobs.signal_at(2))
        self.assertEqual(train(int), [])

    def test_an_iterator_is_refused_before_the_first_step_unless_that_is_accepted(self) -> None:
        def train(on_step: jobs.OnStep, **options: Any) -> None:
            model, optimizer, data = begin()
            batches = iter(DataLoader(data))
            for step in self.steps(model=model, optimizer=optimizer, **options):
                on_step(step)
                fit(model, optimizer, [next(batches)])

        with self.assertRaisesRegex(Refused, r"advances batches.*ignore=\['batches'\].*exact=False"):
            train(kill_at(1))
        with self.assertNoLogs("checkpoint_store", "WARNING"), self.assertRaises(Killed):
            train(kill_at(3), ignore=["batches"])
        with self.assertLogs("checkpoint_store", "WARNING"):
            train(int, exact=False)
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")

    def test_a_replaced_optimizer_is_refused_at_the_first_save_or_else_at_the_resume(self) -> None:
        def train(on_step: jobs.OnStep, replaced_at: int) -> None:
            model, optimizer, data = begin()
            for step in self.steps(model=model, optimizer=optimizer):
                on_step(step)
                if step == replaced_at:
                    optimizer = torch.optim.ASGD(model.parameters())
                fit(model, optimizer, [data.tensors])

        with self.assertRaisesRegex(Refused, "type ASGD into optimizer"):
            train(kill_at(2), 1)
        with self.assertLogs("checkpoint_store", "WARNING"), self.assertRaises(Killed):
            train(kill_at(6), 4)
        with self.assertRaisesRegex(Refused, "type ASGD into optimizer"):
            train(kill_at(6), 4)
        self.assertEqual((self.cluster.status(self.job)["state"], self.cluster.rounds(self.job)[0]), ("failed", 5))

        self.store.forget()
        with self.assertLogs("checkpoint_store", "WARNING"):
            train(int, 4)
        self.assertEqual(self.cluster.status(self.job)["state"], "finished")


if __name__ == "__main__":
    unittest.main()
