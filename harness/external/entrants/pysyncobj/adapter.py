"""PySyncObj as a checkpoint store. It is a library, so it runs in the adapter's process.

One replicated object holds the lease and the checkpoint. A put appends pieces to an attempt, and the last
piece publishes it. Replicated methods must not read a clock. So, as with NATS, a node takes the lease once it
has seen no renewal for `lease_ms` on its own clock.
"""

import base64
import collections
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from pysyncobj import SyncObj, SyncObjConf, SyncObjConsumer, SyncObjException, replicated

sys.path.insert(0, "..")
import protocol

# Heartbeats wait behind a piece, so it must reach all followers well within an election timeout.
PIECE_BYTES = 64_000
BUFFER_BYTES = 1 << 20
COMPACT_AFTER_BYTES = 16_000_000

Lease = collections.namedtuple("Lease", "holder token term renewals")
Checkpoint = collections.namedtuple("Checkpoint", "record pieces")


class State(SyncObjConsumer):
    """The replicated state. Its methods report failures by their results, because an exception blocks the log."""

    def __init__(self):
        # Attributes that exist before the base class is initialised are not replicated.
        self.renewed_at = time.monotonic()
        self.uncompacted_bytes = 0
        super().__init__()
        self.lease = Lease(holder=None, token=0, term=0, renewals=0)
        self.checkpoint = None
        self.attempt = ""
        self.pieces = []

    @replicated
    def read(self):
        """Goes through the log, because a local read may be stale."""
        return self.checkpoint

    @replicated
    def take(self, expected, node, term):
        """Returns the new lease, or None if the current one is not `expected`."""
        if self.lease != expected:
            return None
        self.lease = Lease(node, expected.token + 1, term, renewals=0)
        self.renewed_at = time.monotonic()
        return self.lease

    @replicated
    def renew(self, token):
        if token != self.lease.token:
            return False
        self.lease = self.lease._replace(renewals=self.lease.renewals + 1)
        self.renewed_at = time.monotonic()
        return True

    @replicated
    def append(self, token, attempt, piece, record):
        """Returns whether the piece was accepted. Only the last piece has a `record`."""
        if token != self.lease.token or attempt < self.attempt:
            return False
        if attempt > self.attempt:
            self.attempt = attempt
            self.pieces = []
        self.pieces.append(piece)
        self.uncompacted_bytes += len(piece)

        if record is not None:
            self.checkpoint = Checkpoint(record, self.pieces)
            if self.uncompacted_bytes >= COMPACT_AFTER_BYTES:
                self.uncompacted_bytes = 0
                self._syncObj.forceLogCompaction()
        return True


class PySyncObj:
    def configure(self, request):
        self.node = request.node
        self.lease_s = request.lease_ms / 1000
        self.leader_first = protocol.LeaderFirst(request.lease_ms)
        # One command at a time: after each acknowledgement, the leader sends all later entries again.
        self.commands = ThreadPoolExecutor(1)

        others = {n["node"]: f"{n['address']}:{request.ports['raft']}" for n in request.nodes}
        local = others.pop(self.node)
        low_ms, high_ms = request.election_timeout_ms
        config = SyncObjConf(
            bindAddress=local,
            # Messages are pickles, so they must come from a member.
            password=request.secret,
            journalFile=os.path.join(request.dir, "journal"),
            # Without a dump, a compaction discards the state on disk.
            fullDumpFile=os.path.join(request.dir, "dump"),
            raftMinTimeout=low_ms / 1000,
            raftMaxTimeout=high_ms / 1000,
            appendEntriesPeriod=min(request.heartbeat_ms, low_ms / 4) / 1000,
            leaderFallbackTimeout=high_ms / 1000,
            autoTickPeriod=0.01,
            # Connections between followers are idle. If they time out, the first election fails.
            connectionTimeout=float("inf"),
            connectionRetryTime=self.lease_s / 8,
            commandsWaitLeader=False,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=BUFFER_BYTES,
            sendBufferSize=BUFFER_BYTES,
            recvBufferSize=BUFFER_BYTES,
        )
        self.state = State()
        # The library stops when the thread that created it ends.
        self.raft = self.commands.submit(SyncObj, local, others.values(), config, [self.state]).result()
        return {"servers": []}

    def apply(self, request, method, *arguments):
        """Returns the result of a replicated method, once this node has applied it."""

        def run():
            # A command that is lost with its leader is never answered, and must not block the next ones.
            return method(*arguments, sync=True, timeout=min(request.left_s(), self.lease_s))

        return self.commands.submit(run).result()

    def connect(self, request):
        self.apply(request, self.state.read)

    def silence_s(self):
        return time.monotonic() - self.state.renewed_at

    def acquire(self, request):
        # While renewals arrive, the local state is current.
        if self.silence_s() > self.lease_s / 4:
            self.apply(request, self.state.read)

        lease = self.state.lease
        term = self.raft.raftCurrentTerm
        is_free = lease.holder is None or self.silence_s() >= self.lease_s
        if self.leader_first.may_take(is_free, lease.term < term, self.raft._isLeader):
            if taken := self.apply(request, self.state.take, lease, self.node, term):
                return {"holder": self.node, "token": taken.token, "acquired": True}
        elif not is_free:
            return {"holder": lease.holder, "token": lease.token, "acquired": False}
        return protocol.NO_LEASE

    def renew(self, request):
        return {"held": self.apply(request, self.state.renew, request.token)}

    def put(self, request):
        size = os.path.getsize(request.file)
        record = None
        with open(request.file, "rb") as file:
            while record is None:
                # The library's pickles inflate bytes by more than its compression recovers, but leave ASCII alone.
                piece = base64.b64encode(file.read(PIECE_BYTES)).decode()
                record = request.record if file.tell() == size else None
                if not self.apply(request, self.state.append, request.token, request.version(), piece, record):
                    if self.state.lease.token == request.token:
                        raise RuntimeError("a later put overtook this one")
                    return {"stored": False}
        return {"stored": True}

    def latest(self, request):
        checkpoint = request.retry(SyncObjException, lambda: self.apply(request, self.state.read))
        if checkpoint is None:
            return {"record": None}
        with request.output() as file:
            file.writelines(map(base64.b64decode, checkpoint.pieces))
        return {"record": checkpoint.record}


protocol.serve(PySyncObj())
