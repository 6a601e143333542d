"""Runs Flower apps on three hosts with trainers, kills the server's host, and prints a row for each.

    python python/tests/compatibility.py [KIND...]     the apps of kinds_app; needs xgboost and scikit-learn
    python python/tests/compatibility.py --app DIR --trainers 3 --run-config "num-server-rounds=4"

Each machine works in its own copy of the app's folder. What the host that finishes has returned and written is compared
with an uninterrupted run. An app fails if that differs without a warning, and the exit code is then 1.

It uses the flwr of this Python, and the daemon in CHECKPOINT_STORE_BIN or target/debug.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

import flwr

import launcher
from flower_hosts import KINDS_APP, Hosts, agree, files_in, selective, server, uninterrupted

UNFAITHFUL = r"The replay of rounds? .* is not faithful: .*"
# Dates and times in the names of files and folders.
TIME = r"\d{4}-?\d\d-?\d\d|\d\d[-:]\d\d[-:]\d\d|\d{6,}"

Written = dict[str, bytes]


class SeparateHosts(Hosts):
    """Three hosts and some trainers that share no files of the app."""

    def __init__(self, app: Path, trainers: int, run_config: str) -> None:
        self._source = app
        self._original = files_in(app)
        super().__init__(3, trainers, Path("."), run_config)

    def workdir(self, name: int | str) -> Path:
        if not (path := self.folder / f"work-{name}").exists():
            shutil.copytree(self._source, path, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
        return path

    def finish(self, *nodes: int) -> Written:
        """Wait until one of `nodes` has finished the job, and return the files that it has written."""
        self.wait_for(r"job \S+ is finished|giving up|error: ", *nodes)
        assert not re.search("giving up|App failed|error: ", self.log()), self.log()
        (last,) = [node for node in nodes if re.search("resumes after round|starting with round 1", self.log(node))]
        files = files_in(self.workdir(last)).items()
        return {re.sub(TIME, "TIME", path): data for path, data in files if self._original.get(path) != data}


def differing(one: Written, other: Written) -> set[str]:
    return {path for path in one.keys() | other.keys() if one.get(path) != other.get(path)}


def try_kind(kind: str) -> str:
    call = 5 if kind in selective.KINDS else 3
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        expected = uninterrupted(kind=kind)
        expected_files = files_in(Path(folder))
    with SeparateHosts(KINDS_APP, 3, f"kind='{kind}' hold='../hold' hold-call={call}") as hosts:
        hosts.wait_for(f"call {call}")
        hosts.kill(first := hosts.server())
        (done,) = hosts.wait_for(r"resumes after round (\d+)")
        hosts.hold.unlink()
        files = hosts.finish(*set(hosts.nodes) - {first})
        got = hosts.outcome()
        warnings = re.findall(UNFAITHFUL, hosts.log())
        assert agree(kind, got, expected), f"{got}, but {expected} without a kill:\n{hosts.log()}"
        assert not differing(files, expected_files), f"these files differ: {differing(files, expected_files)}"
        assert not warnings, warnings
        return (
            f"resumed after round {done}, {'same bits' if got == expected else 'same sum'}, "
            f"{len(files)} identical files"
        )


def run_app(app: Path, trainers: int, run_config: str, kill_after: int | None = None) -> tuple[Written, str]:
    """Return what the app has returned and written, and the log of the hosts that were not killed."""
    paths = os.pathsep.join(
        filter(None, [str(Path(__file__).with_name("probe").absolute()), os.environ.get("PYTHONPATH")])
    )
    environment = {"PYTHONPATH": paths, "HOLD_ROUND": str(kill_after), "HOLD_FILE": "../hold"}
    with patch.dict(os.environ, environment), SeparateHosts(app, trainers, run_config) as hosts:
        nodes = list(hosts.nodes)
        if kill_after is not None:
            cause = hosts.wait_for(
                rf"stored job=\S+ round={kill_after}\b|nothing is stored|is finished|giving up|error: "
            )[0]
            assert re.match("stored|nothing", cause), f"it did not reach round {kill_after}:\n{hosts.log()}"
            hosts.kill(first := hosts.server())
            nodes.remove(first)
        written = hosts.finish(*nodes)
        if stored := re.findall(r"stored job=(\S+)", hosts.log()):
            hosts.command(nodes[0], "get", "--job", stored[0], "last")
            written["the last model"] = (hosts.folder / "last/model.safetensors").read_bytes()
        return written, hosts.log(*nodes)


def try_app(app: Path, trainers: int, run_config: str, kill_after: int) -> str:
    expected, _ = run_app(app, trainers, run_config)
    got, log = run_app(app, trainers, run_config, kill_after)
    report = re.findall(r"resumes after round \d+|starting with round 1", log)[:1]
    different = differing(got, expected)
    # A file that differs even without a kill, because of random numbers or times, can only be checked for existence.
    varying = (
        differing(run_app(app, trainers, run_config)[0], expected) & got.keys() & expected.keys()
        if different
        else set()
    )
    warnings = re.findall(f"{UNFAITHFUL}|nothing is stored", log)
    for what, paths in [
        ("identical", expected.keys() - different),
        ("varies from run to run", different & varying),
        ("differs", different - varying),
    ]:
        report += [f"{what}: {', '.join(sorted(paths))}"] * bool(paths)
    assert warnings or different <= varying, "; ".join([*report, "there was no warning"])
    return "; ".join([*report, *warnings])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kinds", nargs="*", metavar="KIND")
    parser.add_argument("--app", type=Path)
    parser.add_argument("--trainers", type=int, default=3)
    parser.add_argument("--run-config", default="")
    parser.add_argument("--kill-after", type=int, default=2, metavar="ROUND")
    given = parser.parse_args()
    launcher.TIMEOUT_S = 300
    has_failed = False
    for name in [given.app.name] if given.app else given.kinds or server.KINDS | selective.KINDS:
        try:
            result = (
                try_app(given.app.absolute(), given.trainers, given.run_config, given.kill_after)
                if given.app
                else try_kind(name)
            )
        except (AssertionError, TimeoutError) as error:
            result = f"FAILED: {error}"
            has_failed = True
        print(f"| {name} | flwr {flwr.__version__} | {result} |", flush=True)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
