"""`harness --client`: the engine that trains a user's model with a client like Flower's NumPyClient."""

import csv
import json
import os
import runpy
import shlex
import subprocess
import sys
import tempfile
import textwrap
import unittest
from pathlib import Path
from typing import Any

import numpy as np
from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy import FedAvg
from safetensors.numpy import load_file

TESTS = Path(__file__).resolve().parent
HARNESS = os.environ.get("HARNESS", TESTS.parents[1] / "target/debug/harness")
NETWORK = f"--network 127.251.{os.getpid() % 256}.0 --capture off"

FLOWER_CLIENT = """
    from flwr.client import NumPyClient

    class FlowerClient(Client, NumPyClient):
        def get_parameters(self, config):
            np.random.seed(1)
            return super().get_parameters(config)

        def factors(self, shape, server_round):
            return np.random.default_rng([self.partition, server_round]).uniform(0.5, 1, shape)

    def make_client(partition, partitions, seed):
        return FlowerClient(partition).to_client()
"""


def rows(table: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(table.read_text().splitlines()))


class Clients(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        self.wrapper: list[str] = []
        self.write("")

    def write(self, changes: str) -> None:
        """Writes the client's file: arrays_client.py, followed by `changes`."""
        (self.folder / "mine.py").write_text((TESTS / "arrays_client.py").read_text() + textwrap.dedent(changes))

    def harness(self, words: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        command = [*self.wrapper, HARNESS, *shlex.split(words)]
        environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        done = subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=300)
        self.assertEqual(done.returncode, code, done.stderr)
        return done

    def results(self, words: str) -> Path:
        summary = json.loads(self.harness(f"{words} --client mine.py --seed 3 --json").stdout)
        return self.folder / str(summary["results"])

    def learned(self, words: str) -> list[tuple[str, str]]:
        rounds = rows(self.results(words) / "rounds.csv")
        return [(row["digest"], row["accuracy"]) for row in rounds if row["counts"] == "true"]

    def test_the_model_is_that_of_flowers_fedavg(self) -> None:
        self.write(FLOWER_CLIENT)
        results = self.results(f"run --nodes 3 --rounds 2 --min-fit-clients 3 {NETWORK}")
        ours = load_file(results / "model.safetensors")

        client_of = runpy.run_path(str(self.folder / "mine.py"))["FlowerClient"]
        initial = client_of(0).get_parameters({})
        model = initial
        for server_round in [1, 2]:
            replies: list[Any] = []
            for partition in range(3):
                start = [np.array(array) for array in model]
                arrays, examples, _ = client_of(partition).fit(start, {"server_round": server_round})
                # Flower multiplies each array by the examples in the array's own type, which overflows a narrow one.
                wide = [array.astype(np.result_type(array, np.float64)) for array in arrays]
                replies.append((None, FitRes(Status(Code.OK, ""), ndarrays_to_parameters(wide), examples, {})))

            average, _ = FedAvg(inplace=False).aggregate_fit(server_round, replies, [])
            model = [
                np.asarray(mean if first.dtype.kind in "fc" else mean.round()).astype(first.dtype)
                for first, mean in zip(initial, parameters_to_ndarrays(average), strict=True)
            ]

        for index, expected in enumerate(model):
            actual = ours[str(index)]
            actual = actual.view(np.complex64)[..., 0] if expected.dtype.kind == "c" else actual
            rounding = 4 * float(np.finfo(expected.dtype).eps) if expected.dtype.kind in "fc" else 0
            np.testing.assert_allclose(actual, expected, rtol=rounding, strict=True)

    def test_all_stores_and_placements_end_with_one_model(self) -> None:
        job = "--nodes 4 --rounds 3 --min-fit-clients 4 --durability disk"
        undisturbed = self.learned(f"simulate {job} --backend local")
        self.assertEqual(len({digest for digest, _ in undisturbed}), 3)

        fault = "--fault restart@aggregator,round:2"
        for backend in ["raft", "raft-subset", "gossip", "chitchat", "ledger"]:
            self.assertEqual(self.learned(f"simulate {job} --backend {backend} --fit-time 5s {fault}"), undisturbed)
        self.assertEqual(self.learned(f"run {job} {fault} {NETWORK}"), undisturbed)

    def test_a_large_model_is_the_same_if_the_workers_average_it_in_slices(self) -> None:
        # With three averagers, a slice of this model would have an odd number of words.
        self.write("make_client = lambda partition, partitions, seed: Client(partition, 345_600)")
        job = "simulate --nodes 4 --rounds 1 --link rate_mbit_per_s=10"
        star, swarm = (self.results(f"{job} --exchange {exchange}") for exchange in ["star", "swarm"])
        self.assertEqual(rows(star / "rounds.csv")[0]["digest"], rows(swarm / "rounds.csv")[0]["digest"])
        self.assertNotEqual(rows(star / "rounds.csv")[0]["fit_ns"], rows(swarm / "rounds.csv")[0]["fit_ns"])

    def test_a_model_is_evaluated_by_all_clients_whoever_is_down(self) -> None:
        job = "simulate --nodes 4 --rounds 3 --fit-time 5s"
        rounds = rows(self.results(f"{job} --fault kill@aggregator,round:2") / "rounds.csv")
        self.assertEqual({(row["evaluate_examples"], row["loss"]) for row in rounds}, {("10", "2.0")})
        self.assertEqual({(row["digest"], row["accuracy"]) for row in rounds[:2]}, {self.learned(job)[0]})
        self.assertEqual(rounds[-1]["fit_workers"], "3")

    def test_hosts_need_no_copy_of_the_file_and_a_killed_aggregators_models_arrive(self) -> None:
        self.write("make_client = lambda partition, partitions, seed: Client(partition, 40_000)")
        job = "--nodes 3 --rounds 4 --min-fit-clients 3 --durability disk"
        undisturbed = self.learned(f"simulate {job}")

        # Each host sees an empty folder in place of ours.
        launcher = f"unshare --mount sh -c 'mount -t tmpfs none {self.folder} && cd / && exec \"$@\"' {{host}}"
        addresses = "for host in 1 2 3; do ip address add 10.0.0.$host dev lo; done"
        self.wrapper = ["unshare", "-rn", "sh", "-c", f'ip link set lo up; {addresses}; exec "$@"', "sh"]
        hosts = f"--hosts a=10.0.0.1,b=10.0.0.2,c=10.0.0.3 --host-program {HARNESS} --launcher {shlex.quote(launcher)}"
        fault = "--fault restart@aggregator,round:3"
        self.assertEqual(self.learned(f"run {job} --placement command {hosts} --capture off {fault}"), undisturbed)

    def test_the_metric_can_be_chosen_but_must_be_a_share(self) -> None:
        job = "simulate --nodes 2 --rounds 1"
        self.assertEqual(self.learned(f"{job} --metric f1")[0][1], "0.25")
        self.assertEqual(self.learned(f"{job} --metric percent")[0][1], "")
        self.assertIn("['f1', 'percent', 'val_acc']", self.harness(f"{job} --client mine.py --metric auc", 1).stderr)

    def test_the_accuracy_is_the_metric_with_the_exact_name_and_is_never_guessed(self) -> None:
        job = "simulate --nodes 2 --rounds 1"
        self.write("Client.evaluate = lambda *_: (1.0, 4, {'backtrack_acc_std': 0.01, 'accuracy': 0.5})")
        self.assertEqual(self.learned(job)[0][1], "0.5")

        self.write("Client.evaluate = lambda *_: (1.0, 4, {'acc_std': 0.01, 'val_acc': 0.5})")
        error = self.harness(f"{job} --client mine.py", 1).stderr
        self.assertIn("['acc_std', 'val_acc']; name one with --metric", error)

    def test_a_number_of_examples_must_be_whole_and_not_zero_for_all(self) -> None:
        job = "simulate --client mine.py --nodes 2 --rounds 1"
        for changes, expected in [
            ("Client.evaluate = lambda *_: (40, 0.04, {})", "0.04 as its number of examples, which is not a whole"),
            ("Client.fit = lambda self, p, config: (p, 0, {})", "every fit() returned 0"),
        ]:
            self.write(changes)
            self.assertIn(expected, self.harness(job, 1).stderr)

        self.write("Client.fit = lambda self, p, config: (p, 2.0 * self.partition, {})")
        self.harness(job)

    def test_a_simulation_starts_python_once_and_the_client_may_print(self) -> None:
        self.write("print('loaded')")
        done = self.harness("simulate --client mine.py --nodes 5 --rounds 2 --json")
        self.assertEqual(done.stderr.count("loaded\n"), 1)
        self.assertFalse(json.loads(done.stdout)["synthetic_data"])

    def test_an_exception_of_one_client_fails_the_run_with_its_traceback(self) -> None:
        self.write("Client.factors = lambda self, shape, server_round: 1 / (self.partition + server_round - 4)")
        for command in ["simulate", f"run {NETWORK}"]:
            error = self.harness(f"{command} --client mine.py --nodes 3 --quiet", 1).stderr
            self.assertIn("round 2: the client of node 3 failed", error)
            self.assertRegex(error, r'mine.py", line \d+, in <lambda>\n +Client.factors = ')
            self.assertEqual(error.count("ZeroDivisionError"), 1, error)

    def test_mistakes_are_named_before_anything_starts(self) -> None:
        for changes, options, expected in [
            ("del make_client", "", "it has no function make_client("),
            ("def broken(:", "", "SyntaxError"),
            ("import sys; sys.exit(2)", "", "SystemExit: 2"),
            ("import os; os._exit(7)", "", "exit status: 7"),
            ("del Client.fit", "", "needs a method fit()"),
            ("Client.get_parameters = lambda *_: []", "", "one or more NumPy arrays"),
            ("Client.get_parameters = lambda *_: [np.array('a')]", "", "cannot be averaged"),
            ("Client.evaluate = lambda *_: 0.5", "", "evaluate() must return the loss, the number of examples"),
            ("#" * 100_000, "", "more than 100000 bytes"),
            ("", "--lr 0.5", "--lr 0.5: not used with --client"),
            ("", "--engine none", "cannot run a --client"),
            ("", "--parameter-bytes 4000", "but the run has --parameter-bytes 4000"),
            ("", "--python absent", "--python absent: "),
        ]:
            with self.subTest(expected):
                self.write(changes)
                self.assertIn(expected, self.harness(f"run --client mine.py {NETWORK} {options}", 2).stderr)
                self.assertFalse((self.folder / "results").exists())

    def test_an_update_that_does_not_fit_the_model_is_refused(self) -> None:
        for update, expected in [
            ("p[1:]", "returned 8 arrays"),
            ("[*p[:2], p[2] + 0.5, *p[3:]]", "array 2 as float64 (), but get_parameters() as int64 ()"),
            ("[p[0], p[1].T, *p[2:]]", "array 1 as float32 (3, 5)"),
            ("[p[0], p[1] * np.nan, *p[2:]]", "NaN in array 1"),
        ]:
            self.write(f"Client.fit = lambda self, p, config: ({update}, 1, {{}})")
            self.assertIn(expected, self.harness("simulate --client mine.py --nodes 2", 1).stderr)

    def test_a_comparison_knows_the_models_size_and_accuracy(self) -> None:
        self.harness("compare raft gossip --simulate --client mine.py --nodes 3 --rounds 2 --repetitions 1")
        [results] = (self.folder / "results/compare").iterdir()
        size_bytes = rows(next(results.glob("trials/*/checkpoints.csv")))[0]["bytes"]
        for trial in rows(results / "trials.csv"):
            self.assertEqual(trial["parameter_bytes"], size_bytes)
            self.assertLess(0, float(trial["accuracy"]))

    def test_a_client_that_results_name_runs_only_with_trust(self) -> None:
        plan = self.results("simulate --nodes 2 --rounds 1") / "manifest.json"
        self.write("open('ran', 'w').close()")
        self.assertIn("--trust", self.harness(f"run --plan {plan}", 2).stderr)
        self.assertFalse((self.folder / "ran").exists())
        self.harness(f"run --plan {plan} --trust")
        self.assertTrue((self.folder / "ran").exists())


if __name__ == "__main__":
    unittest.main()
