"""Without a fault, an app has the outcome that it has on Flower itself, or its job fails."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
import unittest
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

import unequal_sites
from checkpoint_store.flower import RoundFailed
from checkpoint_store.flower.loopback import Loopback
from unequal_sites import COMBINATIONS, SITES, Case

SEEDS = range(int(os.environ.get("FLOWER_SEEDS", COMBINATIONS + 32)))


def outcomes_on_flower() -> list[Any]:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "outcomes.json")
        environment = os.environ | {"FLWR_HOME": folder, "FLWR_TELEMETRY_ENABLED": "0"}
        command = [sys.executable, unequal_sites.__file__, path, *map(str, SEEDS)]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=10 * len(SEEDS))
        assert path.exists(), done.stderr[-5000:]
        return json.loads(path.read_text())


def outcome_here(case: Case) -> Any:
    outcomes = []
    # The job fails if no round has a result, but only after the app has returned.
    with suppress(RoundFailed):
        Loopback(case.client, SITES, {}).run(lambda *given: outcomes.append(case.outcome(*given)))
    return outcomes[0]


class DifferentialTest(unittest.TestCase):
    def test_unequal_sites_give_the_outcome_of_flower(self) -> None:
        logging.getLogger("flwr").setLevel(logging.CRITICAL)
        outcomes = outcomes_on_flower()
        models = sum(isinstance(outcome, list) for outcome in outcomes)
        self.assertTrue(len(SEEDS) / 2 < models < len(SEEDS), outcomes)

        for case, expected in zip(map(Case, SEEDS), outcomes, strict=True):
            with self.subTest(seed=case.seed, kind=case.kind, quirks=case.quirks):
                actual = outcome_here(case)
                if isinstance(expected, str):
                    self.assertEqual(actual, expected)
                else:
                    # SecAgg+ rounds at random.
                    np.testing.assert_allclose(actual, expected, atol=1e-3 if case.kind == "secagg" else 1e-9)
