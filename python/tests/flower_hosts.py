"""Real daemons that run a Flower app, and the same app in this process to compare with."""

from __future__ import annotations

import io
import logging
import re
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from checkpoint_store.flower import compat
from checkpoint_store.flower.loopback import Loopback
from daemon import Cluster
from launcher import TIMEOUT_S, wait_until

KINDS_APP = Path(__file__).with_name("kinds_app").absolute()
SITES_APP = Path(__file__).with_name("sites_app").absolute()
sys.path.insert(0, str(KINDS_APP))

from kinds import client, server  # noqa: E402
from kinds import selective as selective  # noqa: E402


def config(**changes: Any) -> dict[str, Any]:
    return compat.run_config(KINDS_APP, changes)


def uninterrupted(**changes: Any) -> str:
    """Return the ServerApp's last line in a run without failures."""
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    with redirect_stdout(io.StringIO()) as output:
        Loopback(client.app, config(**changes)["nodes"], config(**changes)).run(server.app)
    return output.getvalue().splitlines()[-1]


def get(url: str) -> str:
    with build_opener(ProxyHandler({})).open(url, timeout=TIMEOUT_S) as response:
        return str(response.read().decode())


def files_in(folder: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for path in folder.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }


def agree(kind: str, one: str, other: str) -> bool:
    """Whether two outcomes have the same bits or, where the app is not deterministic, the same sum."""
    return abs(float(one.split()[-1]) - float(other.split()[-1])) < 1e-3 if kind == "secagg-plus" else one == other


class Hosts(Cluster):
    """`size` hosts that run `app`. If there are `trainers`, only those train."""

    def __init__(
        self, size: int, trainers: int = 0, app: Path = KINDS_APP, run_config: str = "", start: bool = True
    ) -> None:
        super().__init__(size, trainers=trainers, start=False)
        self.hold = self.folder / "hold"
        self.hold.touch()
        # Apps start here, because the daemons' own folder holds their keys.
        self.work = self.folder / "work"
        self.work.mkdir()
        (self.work / "hold").symlink_to(self.hold)
        self.app = ["--flower", str(app), "--python", sys.executable]
        self.options = [*self.app, *["--no-train"] * bool(trainers), *[f"--run-config={run_config}"] * bool(run_config)]
        for number in range(1, trainers + 1) if start else ():
            self.start_trainer(number)
        self.start(*self.nodes if start else (), wait=False, options=self.options)

    def start_trainer(self, number: int) -> None:
        self.serve(f"trainer-{number}", *self.app, "--trainer", str(self.folder / f"trainer-{number}.toml"))

    def wait_for(self, pattern: str, *names: int | str, count: int = 1) -> list[str]:
        """Wait until the output has `count` matches."""
        try:
            wait_until(lambda: len(re.findall(pattern, self.log(*names))) >= count, f"{count} times {pattern!r}")
        except TimeoutError as error:
            raise TimeoutError(f"{error}:\n{self.log()}") from None
        return re.findall(pattern, self.log(*names))

    def server(self) -> int:
        """The host that ran the first ServerApp."""
        self.wait_for("starting with round 1")
        return next(node for node in self.nodes if "starting with round 1" in self.log(node))

    def outcome(self) -> str:
        self.wait_for(r"job \S+ is finished")
        return self.wait_for(r"outcome \w+ sum \S+")[-1]
