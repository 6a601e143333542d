"""NATS JetStream as a checkpoint store.

Chunks are messages in a stream, as in JetStream's object store, whose Python client waits for each chunk.
One key of a key-value bucket holds both the lease and the name of the current checkpoint, so that a
compare-and-set fences a put. The key must not expire. Instead, as in Kubernetes' leader election, a node
takes the lease once it has seen no renewal for `lease_ms` on its own clock.
"""

import asyncio
import json
import os
import sys
import threading
import time

import nats
from nats.js import errors

sys.path.insert(0, "..")
import protocol

STREAM = "chunks"
EMPTY = {"holder": None, "token": 0, "leader": None, "renewals": 0, "checkpoint": None}
# A request that was sent to a dead server is never answered. This is the client library's default.
CHUNK_TIMEOUT_S = 5
COMPRESSION = {"off": "off", "auto": "s2_auto", "on": "s2_fast"}


class Nats:
    def configure(self, request):
        self.node = request.node
        self.secret = request.secret
        self.replicas = min(len(request.nodes), 5)
        self.lease_s = request.lease_ms / 1000
        self.transfer = protocol.Transfer(request.lease_ms)
        self.leader_first = protocol.LeaderFirst(request.lease_ms)
        self.client = None
        self.state = EMPTY
        self.revision = 0
        self.renewed_at = time.monotonic()
        self.polled_at = time.monotonic()
        self.updating = threading.Lock()
        self.putting = threading.Lock()
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

        others = {n["node"]: n["address"] for n in request.nodes}
        address = others.pop(self.node)
        port = request.ports["route"]
        self.server = f"{address}:{request.ports['client']}"
        config = {
            "server_name": f"node{self.node}",
            "listen": self.server,
            "authorization": {"token": self.secret},
            "jetstream": {"store_dir": request.dir, "sync_interval": "always"},
            "cluster": {
                "name": "checkpoints",
                "listen": f"{address}:{port}",
                "authorization": {"user": "route", "password": self.secret},
                "routes": [f"nats://route:{self.secret}@{other}:{port}" for other in others.values()],
                # The local server lives and dies with this adapter, so there is no other to fall back on.
                "no_advertise": True,
                "compression": COMPRESSION[request.compression],
            },
        }
        path = os.path.join(request.dir, "nats.conf")
        protocol.write_private(path, json.dumps(config, indent=2))
        return {"servers": [["nats-server", "--config", path]]}

    def run(self, timeout_s, function, *arguments, **options):
        call = asyncio.wait_for(function(*arguments, **options), timeout_s)
        return asyncio.run_coroutine_threadsafe(call, self.loop).result()

    def ask(self, request, read, name):
        return request.hedge(lambda: self.run(min(request.left_s(), self.lease_s / 2), read, name))

    def connect(self, request):
        if self.client is None:
            options = {"token": self.secret, "max_reconnect_attempts": -1, "reconnect_time_wait": 0.1}
            self.client = self.run(request.left_s(), nats.connect, self.server, error_cb=log, **options)
        # Every call has its request's deadline instead of the library's.
        self.js = self.client.jetstream(timeout=3600)
        # Creating needs all replicas to be up, so look first.
        try:
            self.kv = self.run(min(request.left_s(), 1), self.js.key_value, "state")
        except errors.BucketNotFoundError:
            stream = {"name": STREAM, "subjects": ["chunk.>"], "allow_direct": True}
            self.run(request.left_s(), self.js.add_stream, num_replicas=self.replicas, **stream)
            bucket = {"bucket": "state", "replicas": self.replicas, "direct": False}
            self.kv = self.run(request.left_s(), self.js.create_key_value, **bucket)

    def observe(self, state, revision):
        if (state["token"], state["renewals"]) != (self.state["token"], self.state["renewals"]):
            self.renewed_at = time.monotonic()
        self.state = state
        self.revision = revision

    def refresh(self, request):
        try:
            entry = self.ask(request, self.kv.get, "state")
        except errors.KeyNotFoundError:
            return
        if entry.revision > self.revision:
            self.observe(json.loads(entry.value), entry.revision)

    def update(self, request, change, read_first=False):
        """Writes the fields `change(state)` by compare-and-set, unless they are None.

        Returns whether it wrote, and the resulting state.
        """
        with self.updating:
            fresh = read_first
            if fresh:
                self.refresh(request)
            while True:
                fields = change(self.state)
                if fields is None and fresh:
                    return False, self.state
                if fields is not None:
                    state = {**self.state, **fields}
                    value = json.dumps(state).encode()
                    timeout_s = min(request.left_s(), self.lease_s)
                    try:
                        self.observe(state, self.run(timeout_s, self.kv.update, "state", value, self.revision))
                        return True, state
                    except errors.KeyWrongLastSequenceError:
                        pass
                self.refresh(request)
                fresh = True

    def stream_leader(self, request):
        leader = self.ask(request, self.js.stream_info, STREAM).cluster.leader
        if not leader:
            raise LookupError("the stream of chunks has no leader")
        return leader

    def acquire(self, request):
        def take(state):
            silence_s = time.monotonic() - self.renewed_at
            is_free = state["holder"] is None or silence_s >= self.lease_s
            # Asking for the leader costs traffic, so it is left out while all is well.
            is_in_doubt = is_free or max(silence_s, time.monotonic() - self.polled_at) > self.lease_s / 4
            leader = self.stream_leader(request) if is_in_doubt else state["leader"]
            self.polled_at = time.monotonic()
            if self.leader_first.may_take(is_free, leader != state["leader"], lambda: leader == f"node{self.node}"):
                return {"holder": self.node, "token": state["token"] + 1, "leader": leader}
            return None

        acquired, state = self.update(request, take, read_first=True)
        if state["holder"] is None:
            return protocol.NO_LEASE
        return {"holder": state["holder"], "token": state["token"], "acquired": acquired}

    def renew(self, request):
        def extend(state):
            return {"renewals": state["renewals"] + 1} if state["token"] == request.token else None

        return {"held": self.update(request, extend)[0]}

    def put(self, request):
        version = request.version()

        def write(name, data):
            timeout_s = min(request.left_s(), CHUNK_TIMEOUT_S)
            return self.run(timeout_s, self.js.publish, f"chunk.{version}.{name}", data).seq

        def publish(state):
            if state["token"] != request.token:
                return None
            if state["checkpoint"] and state["checkpoint"]["version"] > version:
                raise RuntimeError("a later put overtook this one")
            return {"checkpoint": {"version": version, "chunks": len(sequences)}}

        # One put at a time, because the purge takes all earlier messages for garbage.
        with self.putting, open(request.file, "rb") as file:
            # The record travels with the first bytes, to keep renewals and small puts cheap.
            head = json.dumps(request.record).encode() + b"\n" + file.read(self.transfer.SMALL_BYTES)
            first = write("head", head)
            sequences = self.transfer.upload(request, file, write)
            stored, _ = self.update(request, publish)
        if stored:
            protocol.in_background(lambda: self.run(60, self.js.purge_stream, STREAM, seq=first))
        return {"stored": stored}

    def latest(self, request):
        # A later put can purge the chunks that are being read.
        return request.retry((nats.errors.Error, TimeoutError), lambda: self.read(request))

    def read(self, request):
        # A deposed leader still answers reads. Writing the state back proves that it is current.
        checkpoint = self.update(request, lambda state: {}, read_first=True)[1]["checkpoint"]
        if checkpoint is None:
            return {"record": None}

        direct = True

        def read_chunk(name):
            nonlocal direct
            subject = f"chunk.{checkpoint['version']}.{name}"
            if direct:
                try:
                    return self.run(self.lease_s, self.js.get_last_msg, STREAM, subject, direct=True).data
                except (nats.errors.Error, TimeoutError):
                    # Direct reads go to any replica, even one that lags or is cut off. The leader has every
                    # chunk, but sends it in Base64.
                    direct = False
            return self.run(CHUNK_TIMEOUT_S, self.js.get_last_msg, STREAM, subject).data

        record, _, head = read_chunk("head").partition(b"\n")
        with request.output() as file:
            file.write(head)
            self.transfer.download(request, file, checkpoint["chunks"], read_chunk)
        return {"record": json.loads(record)}


async def log(error):
    print(protocol.describe(error), file=sys.stderr)


protocol.serve(Nats())
