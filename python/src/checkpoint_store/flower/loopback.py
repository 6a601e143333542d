"""Runs a Flower app's server and clients in one process, without a daemon, for tests and for `self_check()`."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from . import compat
from .checkpoints import KEPT
from .client import Client
from .packing import Files, Json
from .server import Server
from .streams import File


class Loopback:
    """Simulates the daemons of `nodes` hosts. `checkpoints` holds every stored checkpoint, by round.

    If `folder` is given, it has the clients' states.
    """

    def __init__(
        self,
        client_app: Callable[[Message, Context], Message],
        nodes: int,
        run_config: dict[str, Any],
        folder: Path | None = None,
    ) -> None:
        self.checkpoints: dict[int, Files] = {}
        self.clients = {
            node: Client(client_app, {}, folder and folder / f"{node}.states") for node in range(1, nodes + 1)
        }
        self._run_config = run_config
        self.settings = {"replay": "faithful", "replay_budget_bytes": 1 << 30}
        self.room_bytes = 1 << 40
        # The harmful causes of an unfaithful replay that a person has accepted.
        self.accepted: list[str] = []
        self._tokens = itertools.count(1)
        self._arrays: Files = {}
        self._lock = threading.Lock()

    def run(self, server_app: Callable[[Grid, Context], None]) -> None:
        """Run `server_app` from the newest checkpoint, as a new server would."""
        start: Json = {
            "token": next(self._tokens),
            "attempt": 0,
            "accepted": self.accepted,
            "trainers": list(self.clients),
            "ready": list(self.clients),
        }
        start |= {"settings": self.settings, "stored": {path: len(file) for path, file in self._newest().items()}}
        texts = {path: file for path, file in self._newest().items() if ".json" in path}
        self.server = Server("loopback", self._run_config, start, texts, self.send)
        self.server.run_app(server_app)

    def send(self, message: Json, files: Files) -> None:
        """Act as the daemon: store the server's checkpoint, or deliver its messages to the clients."""
        files = self._store(files)
        with self._lock:
            if message["type"] == "save":
                previous = self._newest()
                kept = {
                    path: file
                    for path, file in previous.items()
                    if path.startswith(KEPT) and path not in message["forget"]
                }
                self.checkpoints[message["round"]] = (
                    files | kept | {new: previous[old] for old, new in message["keep"].items()}
                )
                self.server.receive({"type": "saved", "room_bytes": self.room_bytes}, {})
            elif message["type"] == "load":
                self.server.receive({"type": "loaded"}, {path: self._newest()[path] for path in message["paths"]})
            elif message["type"] == "list_rounds":
                self.server.receive({"type": "rounds", "rounds": list(self.checkpoints)}, {})
            elif message["type"] == "send":
                arrays = self._arrays if message["same_arrays"] else files
                self._arrays = arrays or self._arrays
                for outgoing in message["messages"]:
                    header, reply = self.deliver(self.clients[outgoing["node"]], outgoing["header"], arrays)
                    self.server.receive({"type": "reply", "id": outgoing["id"], "header": header}, reply)
                compat.set_identity(self.server.run.run_id, compat.SERVER_NODE_ID)

    def deliver(self, client: Client, header: str, arrays: Files) -> tuple[str, Files]:
        """Return the reply of `client`, as the daemon has stored it."""
        header, reply = client.answer(header, arrays)
        if reply := self._store(reply):
            client.replace_last_reply(reply)
        return header, reply

    @staticmethod
    def keep(file: File) -> File:
        """Return what the daemon would hand out for `file`."""
        return bytes(file)

    def _store(self, files: Files) -> Files:
        return {name: self.keep(file) for name, file in files.items()}

    def _newest(self) -> Files:
        return self.checkpoints.get(max(self.checkpoints, default=0), {})


def self_check() -> None:
    """Check that checkpointing works with the installed flwr, and raise if it does not.

    Trains one round with FedAvg, then resumes from the checkpoint and trains two more.
    """
    results = []

    def add_one(message: Message, _: Context) -> Message:
        (values,) = message.content.array_records["arrays"].to_numpy_ndarrays()
        return Message(
            RecordDict({"arrays": ArrayRecord([values + 1]), "metrics": MetricRecord({"num-examples": 1})}),
            reply_to=message,
        )

    def train(rounds: int) -> Callable[[Grid, Context], None]:
        return lambda grid, _: results.append(
            FedAvg().start(grid, ArrayRecord([np.zeros(2)]), rounds).arrays.to_numpy_ndarrays()[0][0]
        )

    hosts = Loopback(add_one, 2, {})
    logging.disable(logging.INFO)
    try:
        hosts.run(train(1))
        hosts.run(train(3))
    finally:
        logging.disable(logging.NOTSET)
    if (results, list(hosts.checkpoints)) != ([1, 3], [1, 2, 3]):
        raise RuntimeError(f"three rounds gave {results}, with checkpoints of the rounds {list(hosts.checkpoints)}")
