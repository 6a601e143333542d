"""The plain state and the variables of `resumable()`. These tests need no PyTorch."""

from __future__ import annotations

import argparse
import copy
import dataclasses
import itertools
import pickle
import random
import re
import sys
import time
import unittest
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from typing import Any

import numpy as np

from checkpoint_store.plain import Original
from checkpoint_store.variables import Scope, UnsavedVariables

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


def watched(**saved: Any) -> Iterator[int]:
    """Yield three steps, and watch the caller's variables as `resumable()` does."""

    def steps() -> Iterator[int]:
        unsaved = UnsavedVariables(caller, saved, saved)
        for step in range(3):
            yield step
            unsaved.check(saved)

    caller = Scope(sys._getframe(1))
    return steps()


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


class WarningTest(unittest.TestCase):
    def test_each_variable_that_is_carried_over_is_named_once(self) -> None:
        def progress_bar(steps: Iterator[int]) -> Iterator[int]:
            yield from steps

        lr = 20.0
        previous = 0
        best_step = None
        history = []
        args = argparse.Namespace(decay=1)
        stopper = Stopper()
        generator = np.random.default_rng()
        with self.assertLogs("checkpoint_store", "WARNING") as logs:
            for step in progress_bar(watched(state={"lr": lr})):
                lr /= 4
                history.append(previous + generator.random())
                previous = step
                count_call()
                stopper.patience -= 1
                if step == 2:
                    best_step = step
                    args.decay = 2

        self.assertEqual(best_step, 2)
        named = [name for name in re.findall(r"(\w+)=\1", str(logs.output)) if name != "logs"]
        self.assertCountEqual(
            named, ["lr", "previous", "best_step", "history", "args", "stopper", "generator", "calls"]
        )
        self.assertIn("stopper.patience", logs.output[0])

    def test_state_in_other_places_than_a_variable_of_the_loop_is_named(self) -> None:
        class Config:
            lr = 1.0

        module = sys.modules[__name__]
        progress = Progress()
        batches = itertools.count()
        rate = 0
        with self.assertLogs("checkpoint_store", "WARNING") as logs:
            for step in watched():
                try:
                    rate = [1, 2][step]
                except IndexError:
                    module.calls += 1
                if step == 0:
                    first = next(batches)
                Config.lr /= rate + first
                progress.steps += 1

        for text in ("Config.lr", "module.calls", "progress.steps", "rate=rate", "advances batches", "creates first"):
            with self.subTest(text):
                self.assertIn(text, str(logs.output))

    def test_temporaries_timestamps_and_saved_values_are_not_named(self) -> None:
        step = loss = total = sign = None
        started = time.time()
        lr = 1.0
        history = list[Any]()
        with self.assertNoLogs("checkpoint_store", "WARNING"):
            for step in watched(lr=lr, state={"history": history}):
                total = 0
                for batch in range(2):
                    try:
                        loss = batch + step
                    except OverflowError:
                        continue
                    if lr > 0:
                        weight = 1
                    total += weight * loss
                if step % 2:
                    sign = 1
                else:
                    sign = -1
                    lr /= 2
                history.append((loss, total, sign, time.time() - started))
                started = time.time()
        self.assertEqual(loss, 3)


if __name__ == "__main__":
    unittest.main()
