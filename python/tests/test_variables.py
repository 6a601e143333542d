"""The plain state and the variables of `resumable()`. These tests need no PyTorch."""

from __future__ import annotations

import argparse
import copy
import dataclasses
import datetime
import enum
import itertools
import logging
import pickle
import random
import socket
import sys
import threading
import time
import unittest
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from checkpoint_store.plain import Original
from checkpoint_store.variables import LoopVariables, Scope

calls = 0


class Stopper:
    def __init__(self) -> None:
        self.patience = 3


@dataclasses.dataclass(slots=True)
class Progress:
    steps: int = 0


def count_call() -> None:
    global calls
    calls += 1


class Phase(enum.Enum):
    WARM = 1
    COOL = 2


class Transition(NamedTuple):
    reward: float
    phase: Phase


class Tracker:
    """Like the client of a tracking service, it connects on first use."""

    def __init__(self, token: str) -> None:
        self.token = token
        self.lock = threading.Lock()
        self.connection: socket.socket | None = None
        self.sent = 0

    def log(self, _: object) -> None:
        self.connection = self.connection or socket.socket(socket.AF_UNIX)
        self.connection.close()
        self.sent += 1


class Job:
    """Runs the steps up to `until` after those of the last call, and treats variables as `resumable()` does."""

    def __init__(self, until: int = 6) -> None:
        self.until = until
        self.done = 0
        self.saved = pickle.dumps(([], {}))
        self.lost: dict[str, str] = {}

    def steps(self, ignore: tuple[str, ...] = (), **passed: Any) -> Iterator[int]:
        def steps() -> Iterator[int]:
            variables = LoopVariables(caller, passed, passed, ["job", "self", *ignore])
            variables.restore(*pickle.loads(self.saved))
            self.lost = variables.lost
            while self.done < self.until:
                yield self.done
                self.done += 1
                self.saved = pickle.dumps((variables.pack(passed), variables.lost))

        caller = Scope(sys._getframe(1))
        return steps()

    def paths(self) -> set[str]:
        return {change["path"] for change in pickle.loads(self.saved)[0]}


class PlainTest(unittest.TestCase):
    def test_objects_that_the_loop_has_changed_are_restored_in_place(self) -> None:
        def build() -> dict[str, Any]:
            return {
                "recent": deque(maxlen=2),
                "losses": defaultdict(list),
                "counts": Counter(),
                "pair": (np.zeros(2), set()),
                "stopper": Stopper(),
                "generators": [random.Random(1), np.random.default_rng(1), np.random.RandomState(1)],
                "stale": 1,
            }

        def step(state: dict[str, Any]) -> str:
            state["recent"].append([generator.random() for generator in state["generators"]])
            state["losses"]["train"].append(1)
            state["counts"]["steps"] += 1
            state["pair"][0][0] += 1
            state["pair"][1].add(state["stopper"].patience)
            state["stopper"].patience -= 1
            return repr([state.pop("stale", None), *(state[key] for key in ("recent", "losses", "counts", "pair"))])

        first = Original(build())
        step(first.value)
        step(first.value)
        second = Original(build())
        alias = second.value["pair"][0]
        second.restore(copy.deepcopy(first.pack(first.value)))

        self.assertEqual(step(second.value), step(first.value))
        self.assertEqual(alias[0], 3)

    def test_an_object_that_the_loop_has_replaced_is_left_alone(self) -> None:
        first = Original({"best": np.zeros(1)})
        first.value["best"] = np.ones(1)
        weights = np.zeros(1)
        restored = Original({"best": weights}).restore(first.pack(first.value))
        self.assertEqual((restored["best"][0], weights[0]), (1, 0))

    def test_functions_outputs_and_cycles_stay_as_the_program_has_built_them(self) -> None:
        def build(patience: int) -> Original:
            trainer = argparse.Namespace(patience=patience, decay=lambda: 1, output=sys.stderr)
            trainer.hooks = [trainer]
            return Original(trainer)

        first = build(1)
        restored = build(3).restore(pickle.loads(pickle.dumps(first.pack(first.value))))
        self.assertEqual((restored.patience, restored.decay(), restored.output), (1, 1, sys.stderr))
        self.assertIs(restored.hooks[0], restored)

    def test_slots_and_the_variables_of_a_class_are_restored_in_place(self) -> None:
        class Config:
            steps = 0

        for holder in (Config, Progress()):
            original = Original(holder)
            saved = copy.deepcopy(original.pack(holder))
            holder.steps = 5
            original.restore(saved)
            self.assertEqual(holder.steps, 0)


class ScopeTest(unittest.TestCase):
    def test_local_enclosed_and_global_variables_are_assigned(self) -> None:
        def get_enclosed() -> int:
            return enclosed

        local = 0
        enclosed = 0
        scope = Scope(sys._getframe())
        for name in ("local", "enclosed", "calls"):
            scope.assign(name, 7)
        self.assertEqual((local, get_enclosed(), calls), (7, 7, 7))

    def test_reading_keeps_nothing_alive_and_leaves_the_programs_own_locals(self) -> None:
        scope = Scope(sys._getframe())
        batch = Stopper()
        reference = weakref.ref(batch)
        scope.read()
        del batch
        self.assertIsNone(reference())

        config = locals()
        scope.read()
        self.assertIn("scope", config)


class LoopVariablesTest(unittest.TestCase):
    def check_resumes(self, train: Callable[[Job], object]) -> Job:
        """Check that `train` has the same result if it is interrupted after every step."""
        expected = train(Job())
        job = Job()
        for job.until in range(1, 7):
            result = train(job)
        self.assertEqual((result, job.lost), (expected, {}))
        return job

    def test_each_variable_that_is_carried_over_is_restored(self) -> None:
        def progress_bar(steps: Iterator[int]) -> Iterator[int]:
            yield from steps

        def train(job: Job) -> object:
            global calls
            calls = 0
            lr = 20.0
            previous = 0
            best_step = None
            history = []
            seen = set()
            args = argparse.Namespace(decay=1)
            stopper = Stopper()
            generator = np.random.default_rng(1)
            weights = np.zeros(2)
            for step in progress_bar(job.steps()):
                lr /= 4
                history.append(previous + generator.random())
                weights += history[-1]
                seen.add(step % 4)
                previous = step
                count_call()
                stopper.patience -= 1
                if step == 2:
                    best_step = step
                    args.decay = 2
            return lr, best_step, history, seen, args, stopper.patience, weights.tolist(), calls

        self.check_resumes(train)

    def test_state_in_other_places_than_a_variable_of_the_loop_is_restored(self) -> None:
        def train(job: Job) -> object:
            class Config:
                lr = 1.0

            module = sys.modules[__name__]
            module.calls = 0
            progress = Progress()
            totals = {Stopper(): [0], Stopper(): [0], "stale": [0]}
            rate = 0
            for step in job.steps():
                try:
                    rate = [1, 2][step]
                except IndexError:
                    module.calls += 1
                if step == 0:
                    first = 7
                    del totals["stale"]
                if rate == 1:
                    best = step + 9
                Config.lr /= rate + first
                progress.steps += 1
                for index, total in enumerate(totals.values()):
                    total[0] += index + 1
            return Config.lr, module.calls, progress, list(totals.values()), best

        self.check_resumes(train)

    def test_values_that_the_loop_creates_keep_their_types(self) -> None:
        def train(job: Job) -> object:
            replay = deque[Any](maxlen=4)
            history = defaultdict[str, Any](list)
            for step in job.steps():
                replay.append(Transition(step / 2, Phase.COOL))
                history["all"].append((Progress(step), datetime.date(2000, 1, 1 + step), Counter("aab"), {b"x"}))
                history[str(step)] = defaultdict(int, recent=deque([np.float32(step)], 2), names=np.array(["a"]))
            return repr((replay, history))

        self.check_resumes(train)

    def test_objects_from_before_the_loop_are_referred_to_and_not_copied(self) -> None:
        def train(job: Job) -> object:
            data = [threading.Lock() for _ in range(2000)]
            numbers = {id(item): index for index, item in enumerate(data)}
            shuffler = random.Random(1)
            grow, shrink = (lambda x: 2 * x), (lambda x: x - 1)
            active, other = [1], [1]
            lists = (active, other)
            for _ in job.steps():
                shuffler.shuffle(data)
                active.append(grow(active[-1]))
                grow, shrink = shrink, grow
                active, other = other, active
            return [numbers[id(item)] for item in data], lists

        self.check_resumes(train)

    def test_a_host_keeps_its_own_settings_secrets_and_connections(self) -> None:
        def train(job: Job, token: str) -> Tracker:
            tracker = Tracker(token)
            logger = logging.getLogger(token)
            for step in job.steps():
                tracker.log(step)
                logger.debug("step %s", step)
            return tracker

        job = Job(until=2)
        with self.assertLogs("checkpoint_store", "WARNING") as logs:
            train(job, "first secret")
            self.assertNotIn(b"secret", job.saved)
            job.until = 5
            tracker = train(job, "second secret")
        self.assertEqual((tracker.sent, tracker.token, job.lost), (5, "second secret", {}))
        self.assertIn("socket into tracker.connection", logs.output[0])

    def test_what_training_needs_and_cannot_be_saved_is_lost_unless_it_is_ignored(self) -> None:
        def train(job: Job, *ignore: str) -> None:
            batches = itertools.count()
            config = argparse.Namespace(decay=abs)
            for index, step in enumerate(job.steps(ignore)):
                config.decay(next(batches) + index)
                if step == 0:
                    config.decay = lambda x: x / 2

        train(job := Job(until=1))
        self.assertEqual(set(job.lost), {"batches", "index", "config.decay"})
        train(job, "batches", "index")
        self.assertEqual(set(job.lost), {"config.decay"})
        train(job, "batches", "index", "config")
        self.assertEqual(job.lost, {})

    def test_a_saved_variable_that_the_program_no_longer_has_is_lost(self) -> None:
        def train(job: Job) -> None:
            rate = 1.0
            for _ in job.steps():
                rate /= 2

        train(job := Job(until=1))
        for _ in job.steps():
            pass
        self.assertRegex(job.lost["rate"], "the checkpoint has rate")

    def test_temporaries_timestamps_and_passed_values_are_not_saved(self) -> None:
        job = Job()
        step = loss = total = sign = None
        started = time.time()
        ticked = time.monotonic()
        lr = 1.0
        history = list[Any]()
        with self.assertNoLogs("checkpoint_store", "INFO"):
            for shown, step in enumerate(job.steps(lr=lr, state={"history": history})):
                logging.getLogger("training").debug("%s", shown)
                total = 0
                for batch in range(2):
                    try:
                        loss = batch + step
                    except OverflowError:
                        continue
                    total += loss
                if step % 2:
                    sign = 1
                else:
                    sign = -1
                    lr /= 2
                history.append((loss, total, sign, time.time() - started, time.monotonic() - ticked))
                started = time.time()
                ticked = time.monotonic()
        self.assertEqual((loss, job.paths(), job.lost), (6, set(), {}))


if __name__ == "__main__":
    unittest.main()
