"""Real daemons on loopback for the tests, and a TCP proxy that injects faults between a client and its daemon."""

from __future__ import annotations

import atexit
import functools
import itertools
import json
import os
import socket
import tempfile
import threading
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

from checkpoint_store import NotLeader, Store, Unavailable
from launcher import TIMEOUT_S, Daemons, loopback_address, wait_until

BINARY = Path(
    os.environ.get("CHECKPOINT_STORE_BIN") or Path(__file__).parents[2] / "target/debug/checkpoint-store"
).absolute()

_jobs = itertools.count(1)


class Cluster(Daemons):
    """Daemons on loopback addresses that no other test process uses."""

    def __init__(self, size: int, unix: bool = False, trainers: int = 0, start: bool = True) -> None:
        if not BINARY.exists():
            raise FileNotFoundError(
                f"{BINARY} is missing: run `cargo build -p checkpoint-store`, or set CHECKPOINT_STORE_BIN"
            )
        self._unix = unix
        super().__init__(BINARY, [loopback_address() for _ in range(size)], trainers=trainers)
        try:
            self.start(*self.nodes if start else ())
        except BaseException:
            self.close()
            raise

    def next_address(self) -> str:
        """Choose the address of one more node."""
        self.addresses.append(loopback_address())
        return self.addresses[-1]

    def url(self, node: int = 1) -> str:
        return f"unix:{self.folder}/{node}.sock" if self._unix else super().url(node)

    def store(self, job: str, node: int = 1) -> Store:
        return Store(job, self.url(node), TIMEOUT_S)

    def rounds(self, job: str, node: int = 1) -> list[int]:
        return [entry.round for entry in self.store(job, node).history()]

    def status(self, job: str, node: int = 1) -> Any:
        """Return what `checkpoint-store jobs` knows about `job`."""
        return next(
            entry
            for entry in json.loads(self.store(job, node)._transport.request("GET", "/v1/status/jobs"))
            if entry["job"] == job
        )

    def control(self, job: str, action: str) -> None:
        """Stop or resume `job`."""
        self.store(job)._transport.request("POST", f"/v1/jobs/{job}/{action}", {})

    def elect(self, node: int) -> None:
        """Make `node` the leader, and wait until all nodes know."""
        leader = self.store("any", node).lead()
        wait_until(
            lambda: all(self.store("any", other).leader().epoch == leader.epoch for other in self.nodes),
            f"node {node} to lead",
        )

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Keep checkpoints of another job moving from node 1 to the others, so that its progress counter grows."""
        done = threading.Event()
        store = self.store("busy")

        def write() -> None:
            while not done.wait(0.05):
                with suppress(Unavailable, NotLeader):
                    store.put("next", os.urandom(300_000))

        writer = threading.Thread(target=write)
        writer.start()
        try:
            yield
        finally:
            done.set()
            writer.join()


@functools.cache
def shared_cluster() -> Cluster:
    """Return the three-node cluster shared by all tests that kill no node."""
    cluster = Cluster(3)
    atexit.register(cluster.close)
    return cluster


class Proxy:
    """Forwards connections to a daemon. The client sends one request per connection.

    Each request, except polls for progress, consumes the first entry of each of the lists of faults.
    """

    def __init__(self, url: str) -> None:
        self.requests: list[str] = []
        # How long a request is held back.
        self.delays_s: list[float] = []
        # Status and code of errors that a test cannot provoke in the daemon, such as a full disk. The request is not
        # forwarded.
        self.refusals: list[tuple[int, str]] = []
        # (Bytes, seconds): pause the response body at that offset. None drops the connection; at offset 0, before the
        # headers.
        self.cuts: list[tuple[int, float | None]] = []
        # Decides whether a progress poll is forwarded.
        self.passes_poll: Callable[[], bool] = lambda: True
        parts = urlsplit(url)
        self._target = (parts.hostname, parts.port)
        self._closed = threading.Event()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def count(self, start: str) -> int:
        return sum(request.startswith(start) for request in self.requests)

    def close(self) -> None:
        self._closed.set()
        self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with self._listener, suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            request = _head(client)
            line = request.partition(b" HTTP/")[0].decode()
            self.requests.append(line)
            cut = None
            if line == "GET /v1/progress":
                if not self.passes_poll():
                    return
            else:
                if self._closed.wait(self.delays_s.pop(0) if self.delays_s else 0):
                    return
                if self.refusals:
                    status, code = self.refusals.pop(0)
                    body = json.dumps({"error": code, "reason": f"because of {code}"}).encode()
                    client.sendall(b"HTTP/1.1 %d Refused\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body))
                    return
                cut = self.cuts.pop(0) if self.cuts else None
            with socket.create_connection(self._target) as daemon:
                for sock in (client, daemon):
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                daemon.sendall(request)
                upload = threading.Thread(target=_pipe, args=(client, daemon), daemon=True)
                upload.start()
                try:
                    self._respond(daemon, client, cut)
                finally:
                    with suppress(OSError):
                        client.shutdown(socket.SHUT_RDWR)
                    upload.join()

    def _respond(self, daemon: socket.socket, client: socket.socket, cut: tuple[int, float | None] | None) -> None:
        if cut is not None:
            response = _head(daemon)
            if cut == (0, None):
                return
            end = response.index(b"\r\n\r\n") + 4 + cut[0]
            while len(response) < end and (piece := daemon.recv(1 << 16)):
                response += piece
            client.sendall(response[:end])
            if cut[1] is None or self._closed.wait(cut[1]):
                return
            client.sendall(response[end:])
        _pipe(daemon, client)


def _head(sock: socket.socket) -> bytes:
    """Receive at least the headers of a message."""
    received = b""
    while b"\r\n\r\n" not in received:
        if not (piece := sock.recv(1 << 16)):
            raise ConnectionResetError
        received += piece
    return received


def _pipe(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while piece := source.recv(1 << 16):
            sink.sendall(piece)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)


class DaemonTest(unittest.TestCase):
    """`store` is a new job on node 1 of the shared cluster, behind `proxy`."""

    def setUp(self) -> None:
        self.enterContext(patch("checkpoint_store.transport.RETRY_PAUSE_S", 0.01))
        self.enterContext(patch("checkpoint_store.transport.STARTUP_WAIT_S", 0.05))
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.cluster = shared_cluster()
        self.proxy = Proxy(self.cluster.url())
        self.addCleanup(self.proxy.close)
        self.job = f"job-{next(_jobs)}"
        self.store = Store(self.job, self.proxy.url, TIMEOUT_S)

    def latest(self, store: Store | None = None) -> tuple[int, bytes] | None:
        saved = (store or self.store).latest()
        return None if saved is None else (saved.round, saved.data)
