"""A Flower job whose loss turns NaN keeps the last round before that."""

from __future__ import annotations

import unittest
from pathlib import Path

from flower_hosts import Hosts

DIVERGING_APP = Path(__file__).with_name("diverging_app").absolute()


class DivergenceTest(unittest.TestCase):
    def test_the_last_round_with_a_finite_loss_is_kept_and_named(self) -> None:
        for reporter in ("client", "server"):
            with self.subTest(reporter), Hosts(1, app=DIVERGING_APP, run_config=f'reporter="{reporter}"') as hosts:
                hosts.wait_for("is finished")
                self.assertIn("checkpoint-store rollback --job diverging 3", hosts.command(1, "jobs"))
                metrics = {entry.round: entry.metric for entry in hosts.store("diverging").history()}
                self.assertEqual([metrics[round] for round in (8, 7, 3)], [None, None, 3.0])
