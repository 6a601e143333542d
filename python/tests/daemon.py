"""A stand-in for `harness serve`: the same interface, one host, everything in memory."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

LIMIT_BYTES = 1 << 20


class Daemon:
    """Node 1 of a cluster whose other nodes exist by name only. `failures` are answered before anything else is."""

    def __init__(self, port: int = 0) -> None:
        self.leader: tuple[int, int] | None = None
        self.checkpoints: dict[str, tuple[int, str, bytes]] = {}
        # By job: the checkpoint before the newest. And the (job, round) of all that were put as folders.
        self.previous: dict[str, tuple[int, str, bytes]] = {}
        self.folders: set[tuple[str, int]] = set()
        # For the next checkpoints that are read: after how many bytes the body stops, and for how long (None: for good).
        self.interruptions: list[tuple[int, float | None]] = []
        self.failures: list[tuple[int, str]] = []
        self.requests: list[str] = []
        # Answers GET /v1/progress; None stands for a 404.
        self.progress: Callable[[], int | None] = lambda: 0
        # How long the next requests wait before they are handled, and the pause before each MiB of a body is read.
        self.delays_s: list[float] = []
        self.read_pause_s = 0.0
        self.limit_bytes = LIMIT_BYTES
        self.changed = threading.Condition()
        self._counter = 0
        self._server = _Server(("127.0.0.1", port), _Handler)
        self._server.daemon_of_tests = self
        self.port: int = self._server.server_address[1]
        self.url = f"http://127.0.0.1:{self.port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True)
        self._thread.start()

    def elect(self, node: int) -> None:
        """Begin an epoch of `node`."""
        with self.changed:
            self._counter += 1
            self.leader = (self._counter, node)
            self.changed.notify_all()

    def stop(self) -> None:
        """End it, and connections with it."""
        self._server.shutdown()
        self._server.server_close()
        with self.changed:
            self._server.stopped = True
            self.changed.notify_all()
        self._thread.join()

    def wait_for_request(self, text: str) -> None:
        """Wait until somebody has asked for `text`."""
        with self.changed:
            assert self.changed.wait_for(lambda: any(text in request for request in self.requests), 10)

    def leadership(self) -> dict[str, Any]:
        if self.leader is None:
            return {"epoch": None, "node": None, "here": False}
        counter, node = self.leader
        return {"epoch": f"{counter}@{node}", "node": node, "here": node == 1}


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False
    daemon_of_tests: Daemon
    stopped = False


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def handle(self) -> None:
        # The client may have timed out.
        with suppress(ConnectionError):
            super().handle()

    def _handle(self) -> None:
        daemon = self.server.daemon_of_tests
        url = urlsplit(self.path)
        with daemon.changed:
            daemon.requests.append(f"{self.command} {self.path}")
            daemon.changed.notify_all()
        if url.path == "/v1/progress":
            counter = daemon.progress()
            if counter is None:
                return self._answer(404, b"")
            return self._answer(200, json.dumps({"progress": counter}).encode())
        with daemon.changed:
            if daemon.delays_s:
                daemon.changed.wait_for(lambda: self.server.stopped, daemon.delays_s.pop(0))
            if daemon.failures:
                status, code = daemon.failures.pop(0)
                return self._refuse(status, code)
        length = int(self.headers.get("content-length", 0))
        if length > daemon.limit_bytes:
            return self._refuse(413, "too_large")
        pieces = []
        for start in range(0, length, 1 << 20):
            time.sleep(daemon.read_pause_s)
            pieces.append(self.rfile.read(min(1 << 20, length - start)))
        body = b"".join(pieces)
        if len(body) < length:
            raise ConnectionAbortedError
        parts = url.path.split("/")[2:]
        answer: dict[tuple[str, ...], Callable[[], None]] = {
            ("GET", "leader"): self._follow if url.query else self._say_who_leads,
            ("POST", "leader", "claim"): lambda: self._elect(1),
            ("POST", "leader", "step-down"): lambda: self._step_down(json.loads(body)),
        }
        if parts[0] == "jobs" and self.command == "GET":
            return self._read(parts[1], parts[-1])
        if parts[0] == "jobs":
            with daemon.changed:
                return self._job(parts[1], parts[-1], parse_qs(url.query).get("epoch", [""])[0], body)
        answer[(self.command, *parts)]()

    do_GET = do_PUT = do_POST = do_DELETE = _handle

    def _read(self, job: str, round_name: str) -> None:
        daemon = self.server.daemon_of_tests
        with daemon.changed:
            retained = [kept[job] for kept in (daemon.checkpoints, daemon.previous) if job in kept]
        described = [
            {
                "job": job,
                "round": round,
                "epoch": epoch,
                "digest": hashlib.sha256(data).hexdigest(),
                "bytes": len(data),
                "folder": (job, round) in daemon.folders,
                "holders": [],
            }
            for round, epoch, data in retained
        ]
        if round_name == "checkpoints":
            return self._answer(200, json.dumps(described).encode())
        for entry, (round, _, data) in zip(described, retained):
            if round_name in ("latest", str(round)):
                headers = {f"checkpoint-{name}": str(entry[name]) for name in ("round", "epoch", "digest")}
                headers["content-type"] = "application/x-tar" if entry["folder"] else "application/octet-stream"
                return self._answer(200, data, headers, *(daemon.interruptions.pop(0) if daemon.interruptions else (0, 0.0)))
        self._refuse(404, "no_checkpoint")

    def _job(self, job: str, round_name: str, epoch: str, body: bytes) -> None:
        daemon = self.server.daemon_of_tests
        saved = daemon.checkpoints.get(job)
        leadership = daemon.leadership()
        if not leadership["here"] or (self.command == "PUT" and epoch != leadership["epoch"]):
            return self._refuse(409, "not_leader", leader=leadership)
        if self.command == "DELETE":
            daemon.checkpoints.pop(job, None)
            daemon.previous.pop(job, None)
            return self._answer(204, b"")
        write = (int(round_name), epoch, body)
        if saved is not None and write != saved and write[0] <= saved[0]:
            return self._refuse(409, "old_round", newest=saved[0])
        if saved is not None and write != saved:
            daemon.previous[job] = saved
        if self.headers["content-type"] == "application/x-tar":
            daemon.folders.add((job, write[0]))
        daemon.checkpoints[job] = write
        self._answer(200, json.dumps({"job": job, "round": write[0], "holders": [1, 2, 3]}).encode())

    def _elect(self, node: int) -> None:
        self.server.daemon_of_tests.elect(node)
        self._say_who_leads()

    def _step_down(self, request: dict[str, int]) -> None:
        if not self.server.daemon_of_tests.leadership()["here"]:
            return self._refuse(409, "not_leader")
        self._elect(request.get("to", 2))

    def _say_who_leads(self) -> None:
        self._answer(200, json.dumps(self.server.daemon_of_tests.leadership()).encode())

    def _follow(self) -> None:
        self.send_response(200)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        daemon, said = self.server.daemon_of_tests, None
        with daemon.changed:
            while not self.server.stopped:
                if daemon.leadership() != said:
                    said = daemon.leadership()
                    line = json.dumps({**said, "a field of later versions": 1}).encode() + b"\n"
                    self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))
                daemon.changed.wait()
        self.close_connection = True

    def _refuse(self, status: int, code: str, **more: Any) -> None:
        # Like this a refusal may come before the body was read, and ends the connection.
        self.close_connection = True
        self._answer(status, json.dumps({"error": code, "reason": f"because of {code}", **more}).encode())

    def _answer(
        self, status: int, body: bytes, headers: dict[str, str] | None = None, stop_at: int = 0, pause_s: float | None = 0.0
    ) -> None:
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        if status != 204:
            self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[:stop_at])
        if pause_s is None:
            raise ConnectionAbortedError
        time.sleep(pause_s)
        self.wfile.write(body[stop_at:])
