"""Runs Flower apps on three hosts with trainers, kills the server's host in the third round, and prints a row for each.

    python python/tests/compatibility.py [KIND...]     the apps of kinds_app, compared with an uninterrupted run; needs xgboost
    python python/tests/compatibility.py --app DIR --trainers 3 --run-config "num-server-rounds=4"

It uses the flwr of this Python, and the daemon in CHECKPOINT_STORE_BIN or target/debug. The exit code is 1 if an app fails.
"""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

import daemon
import flwr
from flower_hosts import Hosts, agree, server, uninterrupted


def try_kind(kind: str) -> str:
    with Hosts(3, trainers=3, run_config=f"kind='{kind}' hold='hold'") as hosts:
        hosts.wait_for("call 3")
        hosts.kill(hosts.server())
        (done,) = hosts.wait_for(r"resumes after round (\d+)")
        hosts.hold.unlink()
        got, expected = hosts.outcome(), uninterrupted(kind=kind)
        assert agree(kind, got, expected), f"{got}, but {expected} without a kill:\n{hosts.log()}"
        return f"resumed after round {done}, {'same bits' if got == expected else 'same sum'}"


def try_app(app: Path, trainers: int, run_config: str) -> str:
    with Hosts(3, trainers, app, run_config) as hosts:
        hosts.wait_for(r"stored job=\S+ round=[2-9]|nothing is stored|is finished|giving up|error: ")
        assert not re.search("giving up|error: ", hosts.log()), hosts.log()
        first = hosts.server()
        hosts.kill(first)
        survivors = [node for node in hosts.nodes if node != first]
        hosts.wait_for(r"job \S+ is finished|giving up", *survivors)
        assert not re.search("giving up|App failed", hosts.log()), hosts.log()
        course = re.findall(r"resumes after round \d+|starting with round 1", hosts.log(*survivors)) or ["finished before the kill"]
        return "; ".join([course[0], *sorted(set(re.findall(r"\S+ will not survive", hosts.log())))])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kinds", nargs="*", metavar="KIND")
    parser.add_argument("--app", type=Path)
    parser.add_argument("--trainers", type=int, default=3)
    parser.add_argument("--run-config", default="")
    given = parser.parse_args()
    daemon.TIMEOUT_S = 300
    has_failed = False
    for name in [given.app.name] if given.app else given.kinds or server.KINDS:
        try:
            result = try_app(given.app.absolute(), given.trainers, given.run_config) if given.app else try_kind(name)
        except (AssertionError, TimeoutError) as error:
            result, has_failed = f"FAILED: {error}", True
        print(f"| {name} | flwr {flwr.__version__} | {result} |", flush=True)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
