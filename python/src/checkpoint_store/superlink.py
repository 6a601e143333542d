"""A SuperLink that can take over from another one, with the run of an app that is kept alive.

`harness serve --flower APP_DIR` starts this on every host, before anything has failed. The app's `Replicated` strategy
waits until its host leads, so that a take-over costs neither the start of a process nor that of a run.

A SuperLink of flwr 1.42 gives each SuperNode a random id, keeps that to itself, and ends a SuperNode that it does not
know. Here the id follows from the SuperNode's public key, and one that signs its requests is known to every SuperLink.
That is what an unauthenticated SuperLink lets everybody do, in one step instead of two.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

from . import flower as flower  # First: it says which versions of flwr are supported.

from flwr.common.constant import HEARTBEAT_DEFAULT_INTERVAL, Status, SubStatus
from flwr.server.superlink.linkstate import linkstate_factory
from flwr.server.superlink.linkstate.in_memory_linkstate import InMemoryLinkState
from flwr.supercore.constant import NodeStatus
from flwr.supercore.run import RunStatus
from flwr.superlink.cli.flower_superlink import flower_superlink
from flwr.superlink.routers.fleet import node_auth

from .errors import REFUSED

POLL_S = 0.2
CLOCK_TOLERANCE_S = 300
SHORTEST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 60.0
# The caller's sign that starting this again is of no use.
BAD_INPUT = 2
# Names the file for the reason. No option, so that a program of another version can start this.
REFUSAL = "CHECKPOINT_STORE_REFUSAL"


class SharedNodes(InMemoryLinkState):
    """What a SuperLink knows, with SuperNodes that any other one knows by the same id."""

    current: SharedNodes | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        SharedNodes.current = self

    def create_node(self, owner_aid: str, owner_name: str, public_key: bytes, *args: Any, **kwargs: Any) -> int:
        with self.lock:
            random_id = super().create_node(owner_aid, owner_name, public_key, *args, **kwargs)
            # As wide as the ids of flwr, and none of those that it keeps for itself.
            node_id = int.from_bytes(hashlib.sha256(public_key).digest()[:8], "big") | 1 << 32
            node = self.nodes.pop(random_id)
            node.node_id = node_id
            self.nodes[node_id] = node
            self.node_public_key_to_node_id[public_key] = node_id
            self.owner_to_node_ids[owner_aid].remove(random_id)
            self.owner_to_node_ids[owner_aid].add(node_id)
            return node_id

    def get_node_id_by_public_key(self, public_key: bytes) -> int | None:
        """Every request of a SuperNode comes here, after its signature was verified."""
        with self.lock:
            if public_key not in self.node_public_key_to_node_id:
                self.create_node("", "", public_key, HEARTBEAT_DEFAULT_INTERVAL)
            node_id = super().get_node_id_by_public_key(public_key)
            if node_id is not None and self.nodes[node_id].status != NodeStatus.ONLINE:
                self.acknowledge_node_heartbeat(node_id, HEARTBEAT_DEFAULT_INTERVAL)
            return node_id

    def activate_node(self, node_id: int, heartbeat_interval: float) -> bool:
        # The request itself has brought the node online.
        return super().activate_node(node_id, heartbeat_interval) or self.acknowledge_node_heartbeat(
            node_id, heartbeat_interval
        )


def keep_running(app: Path, run_config: list[str], address: str) -> str | None:
    """Run `app` until a run of it is complete: what fails is started again, and goes on from the last checkpoint.

    Returns why, if that is of no use before somebody has changed something.
    """
    while not _answers(address):
        time.sleep(POLL_S)
    with tempfile.TemporaryDirectory() as home:
        Path(home, "config.toml").write_text(f'[superlink.here]\naddress = "{address}"\ninsecure = true\n')
        # Its script may be anywhere.
        command = [sys.executable, "-c", "from flwr.cli.app import app; app()", "run", str(app), "here"]
        for change in run_config:
            command += ["--run-config", change]
        pause_s = SHORTEST_PAUSE_S
        while True:
            started = subprocess.run(command, env={**os.environ, "FLWR_HOME": home}, stdin=subprocess.DEVNULL)
            if started.returncode != 0:
                return f"flwr does not take the app in {app}, and has said why"
            begun = time.monotonic()
            outcome = _outcome_of_newest_run()
            if outcome.sub_status == SubStatus.COMPLETED:
                return None
            _, refused, reason = outcome.details.partition(REFUSED)
            if refused:
                return reason
            if time.monotonic() - begun > LONGEST_PAUSE_S:
                pause_s = SHORTEST_PAUSE_S
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)


def _answers(address: str) -> bool:
    try:
        with urlopen(f"http://{address}/docs", timeout=POLL_S * 10):
            return True
    except (URLError, OSError):
        return False


def _outcome_of_newest_run() -> RunStatus:
    state = SharedNodes.current
    assert state is not None, "a SuperLink that answers has a state"
    while True:
        status = state.get_run_info(order_by="pending_at", ascending=False, limit=1)[0].status
        if status.status == Status.FINISHED:
            return status
        time.sleep(POLL_S)


def main() -> None:
    """Serve until killed."""
    parser = argparse.ArgumentParser(prog="python -m checkpoint_store.superlink", description=__doc__.split("\n")[0])
    parser.add_argument("--host", default="127.0.0.1", help="address of the SuperLink [default: %(default)s]")
    parser.add_argument("--port", type=int, default=8000, help="its port [default: %(default)s]")
    parser.add_argument("--app", type=Path, required=True, help="folder of the Flower app")
    parser.add_argument("--run-config", action="append", default=[], help="as for `flwr run`; repeatable")
    given = parser.parse_args()
    linkstate_factory.InMemoryLinkState = SharedNodes  # type: ignore[attr-defined]
    address = f"{given.host}:{given.port}"
    # Boards without a clock of their own may be minutes apart. A SuperNode that is refused for that ends.
    node_auth.SYSTEM_TIME_TOLERANCE = CLOCK_TOLERANCE_S  # type: ignore[attr-defined]

    def run() -> None:
        try:
            reason = keep_running(given.app, given.run_config, address)
            if reason is not None:
                if REFUSAL in os.environ:
                    Path(os.environ[REFUSAL]).write_text(reason)
                os._exit(BAD_INPUT)
        except BaseException:
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()
    sys.argv = ["flower-superlink", "--insecure", "--host", given.host, "--port", str(given.port)]
    flower_superlink()


if __name__ == "__main__":
    main()
