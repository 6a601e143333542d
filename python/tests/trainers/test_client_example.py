"""examples/torch_client.py, the PyTorch model that docs/CLIENTS.md trains with `harness --client`."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
HARNESS = os.environ.get("HARNESS", ROOT / "target/debug/harness")
JOB = "--nodes 3 --rounds 3 --min-fit-clients 3 --fit-time 5s --durability disk --seed 1 --json"


def simulate(options: str) -> Any:
    client = [f"--client={ROOT / 'examples/torch_client.py'}", f"--python={sys.executable}"]
    with tempfile.TemporaryDirectory() as out:
        command = [HARNESS, "simulate", *client, *JOB.split(), *options.split(), "--quiet", f"--out={out}"]
        return json.loads(subprocess.check_output(command))


class ClientExampleTest(unittest.TestCase):
    def test_it_learns_the_same_model_with_another_store_and_a_failover(self) -> None:
        undisturbed = simulate("--backend raft")
        self.assertGreater(undisturbed["accuracy"], 0.8)

        disturbed = simulate("--backend gossip --fault restart@aggregator,round:2")
        self.assertEqual(disturbed["model_digest"], undisturbed["model_digest"])
        self.assertEqual(disturbed["accuracy"], undisturbed["accuracy"])
