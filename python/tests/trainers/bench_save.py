"""Measures what saving and restoring cost a trainer, against torch.save with fsync and torch.load.

By default, a copy takes two steps on the wire. Needs root and iproute2, for the links of three hosts.
"""

from __future__ import annotations

import argparse
import importlib
import itertools
import logging
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import psutil
import torch

sys.path.insert(0, str(Path(__file__).absolute().parents[1]))

from checkpoint_store.torch import resumable
from daemon import BINARY, Cluster

AGAIN = [sys.executable, str(Path(__file__).absolute()), *sys.argv[1:]]


def limit_links(addresses: list[str], mbit_per_s: int) -> None:
    commands = ["qdisc add dev lo root handle 1: htb"]
    for number, address in enumerate(addresses, 1):
        commands += [
            f"class add dev lo parent 1: classid 1:{number} htb rate {mbit_per_s}mbit quantum 60000",
            f"qdisc add dev lo parent 1:{number} bfifo limit 200k",
            f"filter add dev lo parent 1: u32 match ip src {address} flowid 1:{number}",
        ]
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
    subprocess.run(["tc", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def run_trainers(given: argparse.Namespace) -> None:
    """Start this script under `checkpoint-store run`, once for each measurement."""
    with Cluster(3, unix=True, start=False) as cluster:
        limit_links(cluster.addresses, given.mbit_per_s)
        cluster.start(*cluster.nodes)
        os.environ["CHECKPOINT_STORE_BIN"] = str(BINARY)

        def run(job: str, role: str, *options: str) -> None:
            supervisor = ["run", "--job", job, "--dir", role, "--max-failures=1", "--"]
            print(cluster.command(1, *supervisor, *AGAIN, "--role", role, *options), end="")

        run("command", "put")
        run("adapter", "resumable")
        cluster.control("adapter", "resume")
        daemon = psutil.Process(cluster.process(1).pid)
        run("adapter", "restore", "--daemon", str(daemon.pid), str(cpu_s(daemon)))


def cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


def measure_saves(given: argparse.Namespace, model: torch.nn.Module, folder: Path) -> None:
    def median_step_s(steps: Iterable[int], after_step: Callable[[], object]) -> float:
        starts = []
        for _ in steps:
            starts.append(time.monotonic())
            for parameter in model.parameters():
                parameter.data.normal_()
            time.sleep(given.step_s)
            after_step()
        return statistics.median(end - start for start, end in itertools.pairwise(starts))

    def save() -> None:
        with (folder / "model.pt").open("wb") as file:
            torch.save(model.state_dict(), file)
            os.fsync(file.fileno())

    def save_and_put() -> None:
        save()
        subprocess.run([BINARY, "put", folder], check=True, stdout=subprocess.DEVNULL)

    steps = range(given.steps)
    if given.role == "put":
        step_s = median_step_s(steps, save_and_put)
    else:
        step_s = median_step_s(resumable(steps, model=model), lambda: None)
    plain_s = median_step_s(steps, save)
    print(f"{given.role}: {step_s:.2f} s per step, {step_s / plain_s:.2f} times as long as with torch.save")


def measure_restore(given: argparse.Namespace, model: torch.nn.Module, folder: Path) -> None:
    pid, earlier_s = given.daemon
    supervisors = itertools.takewhile(lambda parent: BINARY.samefile(parent.exe()), psutil.Process().parents())
    unpack_s = sum(map(cpu_s, [psutil.Process(int(pid)), *supervisors])) - earlier_s

    # Otherwise resumable() would import it during the measurement.
    importlib.import_module("torch._dynamo")
    begun = time.process_time()
    for _ in resumable(range(given.steps + 1), model=model):
        resumed = time.process_time()
        model.load_state_dict(torch.load(folder / "checkpoint.pt")["objects"]["model"])
        load_s = time.process_time() - resumed
        restore_s = unpack_s + resumed - begun
        print(f"restore: {restore_s:.2f} processor-s, {restore_s / load_s:.1f} times as much as torch.load")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=8, help="size of the model")
    parser.add_argument("--mbit-per-s", type=int, default=16, help="uplink of each host")
    parser.add_argument("--step-s", type=float, default=2, help="time between two saves")
    parser.add_argument("--steps", type=int, default=6, help="length of each job")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    parser.add_argument("--daemon", type=float, nargs=2, help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> None:
    given = parse_arguments()
    if given.role is None:
        os.execvp("unshare", ["unshare", "--net", *AGAIN, "--role", "hosts"])
    elif given.role == "hosts":
        run_trainers(given)
    else:
        logging.getLogger("checkpoint_store.variables").setLevel(logging.ERROR)
        model = torch.nn.ParameterList(torch.randn(250_000) for _ in range(given.megabytes))
        measure = measure_restore if given.role == "restore" else measure_saves
        measure(given, model, Path(os.environ["CHECKPOINT_STORE_DIR"]))


if __name__ == "__main__":
    main()
