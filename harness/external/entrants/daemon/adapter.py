"""Our own daemon as a checkpoint store, measured in the same way as the other systems.

The lease is that of a job, and a renewal is a report of progress. Only its holder learns the daemon's fencing
token, so the token that all nodes report is the number of trainers that the job has had. A checkpoint is one
file: the bytes, the record, and the record's length.

Like `checkpoint-store run`, a standby keeps a request for the lease open. The daemon alone decides when the
lease passes on.
"""

import contextlib
import fcntl
import http.client
import ipaddress
import itertools
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import threading

sys.path.insert(0, "..")
import protocol

JOB = "/v1/jobs/benchmark"
LENGTH_BYTES = 4
ROUNDS_PER_TOKEN = 10**9


class DaemonError(Exception):
    """The daemon has answered with an error."""


class LeaseLost(DaemonError):
    """The request's lease has ended."""


def checked(response):
    """Returns `response` if it is successful."""
    if response.status < 300:
        return response
    problem = json.load(response)
    error = LeaseLost if problem["error"] == "lease_lost" else DaemonError
    raise error(problem["reason"])


class Claim:
    """A request for the lease, which waits and then holds it for as long as its connection is open."""

    def __init__(self, connection, response):
        self.fencing_token = None
        self.has_ended = False
        self.decided = threading.Event()
        threading.Thread(target=self.follow, args=(connection, response), daemon=True).start()

    def follow(self, connection, response):
        try:
            for state in map(json.loads, response):
                if state["state"] == "held":
                    self.fencing_token = state["token"]
                    self.decided.set()
        finally:
            self.has_ended = True
            self.decided.set()
            connection.close()


class Lease:
    """A claim that `acquire` has reported as granted."""

    def __init__(self, claim, token):
        self.claim = claim
        self.token = token
        self.query = f"?lease={claim.fencing_token}"
        # The daemon refuses older rounds, so a put that timed out cannot replace its successor.
        self.rounds = itertools.count(token * ROUNDS_PER_TOKEN)


class Daemon:
    def configure(self, request):
        self.node = request.node
        self.lease_s = request.lease_ms / 1000
        self.leader_first = protocol.LeaderFirst(request.lease_ms)
        self.claim = None
        self.lease = None

        (address,) = (node["address"] for node in request.nodes if node["node"] == self.node)
        # The API listens only on loopback, which the nodes of `harness check` share.
        host = address if ipaddress.ip_address(address).is_loopback else "127.0.0.1"
        self.api = f"{host}:{request.ports['api']}"

        path = os.path.join(request.dir, "cluster.toml")
        # The daemon maintains this file, so a restart must keep it.
        if not os.path.exists(path):
            shared = self.create_cluster(request)
            shutil.copy(shared / f"node-{self.node}.key", request.dir)
            protocol.write_private(path, self.with_options((shared / "cluster.toml").read_text(), request))
        return {"servers": [["checkpoint-store", "serve", "--node", str(self.node), "--listen", self.api]]}

    def create_cluster(self, request):
        """Returns the folder with the cluster file and the keys, which the first node writes."""
        shared = pathlib.Path(request.shared_dir)
        with open(shared / "cluster.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (shared / "cluster.toml").exists():
                command = ["checkpoint-store", "cluster", *(node["address"] for node in request.nodes)]
                subprocess.run(command, cwd=shared, check=True, stdout=subprocess.DEVNULL)
        return shared

    def with_options(self, text, request):
        for plane in ("replication", "learning"):
            text = re.sub(rf"{plane}_port = \d+", f"{plane}_port = {request.ports[plane]}", text)

        options = f'heartbeat_ms = {request.heartbeat_ms}\ncompression = "{request.compression}"\n'
        # A timeout that is not set would adapt to the network, which those of the other systems cannot.
        options += f"election_timeout_ms = {request.election_timeout_ms}\n"
        return text.replace("[store]\n", f"[store]\n{options}")

    def open(self, request):
        return contextlib.closing(http.client.HTTPConnection(self.api, timeout=request.left_s()))

    def post(self, connection, path, body):
        connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
        return checked(connection.getresponse())

    def get(self, request, path):
        with self.open(request) as connection:
            connection.request("GET", path)
            return json.load(checked(connection.getresponse()))

    def status(self, request):
        """Returns the job's status, which the leader confirms with a majority. It is empty for a new store."""
        return next(iter(self.get(request, "/v1/status/jobs")), {})

    def current_lease(self, request):
        status = self.status(request)
        if status.get("host") is None:
            return protocol.NO_LEASE
        return {"holder": status["host"], "token": status["restarts"] + 1, "acquired": False}

    def own_lease(self, request):
        lease = self.lease
        if lease is None or lease.token != request.token:
            raise LeaseLost
        return lease

    def connect(self, request):
        self.status(request)

    def acquire(self, request):
        current = self.current_lease(request)
        is_free = current["holder"] is None
        may_take = self.leader_first.may_take(is_free, False, lambda: self.get(request, "/v1/leader")["here"])
        if (self.claim is None or self.claim.has_ended) and (may_take or current["holder"] not in (None, self.node)):
            connection = http.client.HTTPConnection(self.api)
            self.claim = Claim(connection, self.post(connection, f"{JOB}/lease", {"progress_timeout_s": self.lease_s}))

        claim = self.claim
        is_reported = self.lease is not None and self.lease.claim is claim
        if current["holder"] != self.node or claim is None or is_reported:
            return current
        if not claim.decided.wait(request.left_s()) or claim.has_ended:
            return current

        lease = Lease(claim, current["token"])
        # The grant may be older than this request, from which the lease must last.
        self.report_progress(request, lease)
        self.lease = lease
        return {**current, "acquired": True}

    def report_progress(self, request, lease):
        with self.open(request) as connection:
            self.post(connection, f"{JOB}/progress{lease.query}", {})

    def renew(self, request):
        try:
            self.report_progress(request, self.own_lease(request))
        except LeaseLost:
            return {"held": False}
        # A daemon that is cut off lets its trainer continue, so ask the leader too.
        return {"held": self.current_lease(request)["token"] == request.token}

    def put(self, request):
        record = request.record.encode()
        trailer = record + len(record).to_bytes(LENGTH_BYTES, "big")
        headers = {"content-length": os.path.getsize(request.file) + len(trailer)}
        try:
            lease = self.own_lease(request)
            with self.open(request) as connection, open(request.file, "rb") as file:
                connection.request("PUT", f"{JOB}/checkpoints/{next(lease.rounds)}{lease.query}", headers=headers)
                connection.sock.sendfile(file)
                connection.send(trailer)
                checked(connection.getresponse())
        except LeaseLost:
            return {"stored": False}
        return {"stored": True}

    def latest(self, request):
        return request.retry(DaemonError, lambda: self.read(request))

    def read(self, request):
        newest_round = self.status(request).get("round")
        if newest_round is None:
            return {"record": None}

        with self.open(request) as connection, request.output() as file:
            connection.request("GET", f"{JOB}/checkpoints/{newest_round}")
            response = checked(connection.getresponse())
            shutil.copyfileobj(response, file)
            if response.length:
                raise DaemonError("the download ended early")

            record_end = file.seek(-LENGTH_BYTES, os.SEEK_END)
            record_bytes = int.from_bytes(file.read(), "big")
            record_start = file.seek(record_end - record_bytes)
            record = file.read(record_bytes).decode()
            file.truncate(record_start)
        return {"record": record}


protocol.serve(Daemon())
