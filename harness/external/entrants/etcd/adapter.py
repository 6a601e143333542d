"""etcd as a checkpoint store.

The key `lease` is attached to an etcd lease, and the revision that created it is the token. Its value
is the holder and the Raft term of the grant.

A put writes chunks under a name of its own. One fenced transaction then replaces `version`, `manifest` and
`head` (the first bytes, so that a small checkpoint takes a single write), and deletes all older chunks.
"""

import json
import math
import os
import sys

import grpc
from etcd3aio._protobuf import rpc_pb2 as pb
from etcd3aio._protobuf import rpc_pb2_grpc as stubs

sys.path.insert(0, "..")
import protocol

CHANNEL_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
]
MAX_ELECTION_MS = 50_000
COMPACT_AFTER_BYTES = 16_000_000


def call(request, method, message):
    # Without a leader, fail at once instead of waiting for the deadline.
    return method(message, timeout=request.left_s(), metadata=[("hasleader", "true")])


def put_op(key, value, lease=0):
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def get_op(key):
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def created_at(key, revision):
    return pb.Compare(key=key, target=pb.Compare.CREATE, result=pb.Compare.EQUAL, create_revision=revision)


def chunk_key(version, index):
    return b"chunk/%s/%08d" % (version, index)


def equivalent_timeout_ms(low_ms: int, high_ms: int, nodes: int) -> int:
    """Returns etcd's timeout T. Its followers draw from T to 2T, and the first should fire as with the given range.

    The least of `nodes - 1` uniform values is, on average, at `1 / nodes` of their range.
    """
    return (low_ms * nodes + high_ms - low_ms) // (nodes + 1)


class Etcd:
    def configure(self, request):
        self.node = request.node
        self.ttl_s = math.ceil(request.lease_ms / 1000)
        self.transfer = protocol.Transfer(request.lease_ms)
        self.leader_first = protocol.LeaderFirst(request.lease_ms)
        self.lease_ids = {}
        self.uncompacted_bytes = 0
        clients = {n["node"]: f"{n['address']}:{request.ports['client']}" for n in request.nodes}
        peers = {n["node"]: f"http://{n['address']}:{request.ports['peer']}" for n in request.nodes}
        # The local member lives and dies with this adapter, so there is no other to fall back on.
        local = clients.pop(self.node)
        channel = grpc.insecure_channel(local, CHANNEL_OPTIONS)
        self.kv = stubs.KVStub(channel)
        self.leases = stubs.LeaseStub(channel)
        self.maintenance = stubs.MaintenanceStub(channel)

        data = os.path.join(request.dir, "etcd")
        rejoins = not os.path.isdir(os.path.join(data, "member", "wal")) and request.retry(
            grpc.RpcError, lambda: self.replace_member(request, clients.values(), peers[self.node])
        )
        election_ms = min(equivalent_timeout_ms(*request.election_timeout_ms, len(request.nodes)), MAX_ELECTION_MS)
        options = {
            "name": f"node{self.node}",
            "data-dir": data,
            "listen-client-urls": f"http://{local}",
            "advertise-client-urls": f"http://{local}",
            "listen-peer-urls": peers[self.node],
            "initial-advertise-peer-urls": peers[self.node],
            "initial-cluster": ",".join(f"node{node}={url}" for node, url in peers.items()),
            "initial-cluster-state": "existing" if rejoins else "new",
            "election-timeout": election_ms,
            # etcd refuses a longer one.
            "heartbeat-interval": min(request.heartbeat_ms, election_ms // 5),
            "quota-backend-bytes": 8 << 30,
            # The log stays in memory, and the defaults assume small entries.
            "snapshot-count": 100,
            "experimental-snapshot-catchup-entries": 100,
            "log-level": "warn",
        }
        return {"servers": [["etcd", *(f"--{name}={value}" for name, value in options.items())]]}

    def replace_member(self, request, others, url):
        """Gives a member that lost its data a new identity, as Raft requires. False in a new cluster."""
        for other in others:
            with grpc.insecure_channel(other, CHANNEL_OPTIONS) as channel:
                cluster = stubs.ClusterStub(channel)
                try:
                    members = cluster.MemberList(pb.MemberListRequest(), timeout=1).members
                except grpc.RpcError:
                    continue
                old = next((member for member in members if url in member.peerURLs), None)
                if old and not old.clientURLs:
                    # It has never run. Founding members have a name, and added ones do not.
                    return not old.name
                # A change that is forwarded to a dead leader is never answered, not even with an error.
                if old:
                    cluster.MemberRemove(pb.MemberRemoveRequest(ID=old.ID), timeout=1)
                cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[url]), timeout=1)
                return True
        return False

    def txn(self, request, **fields):
        return call(request, self.kv.Txn, pb.TxnRequest(**fields))

    def connect(self, request):
        # A comparison with a missing key always fails, so `version` must exist before the first put.
        self.txn(request, compare=[created_at(b"version", 0)], success=[put_op(b"version", b"0")])

    def is_leader(self, request):
        status = call(request, self.maintenance.Status, pb.StatusRequest())
        return status.leader == status.header.member_id

    def acquire(self, request):
        found = call(request, self.kv.Range, pb.RangeRequest(key=b"lease"))
        lease = found.kvs[0] if found.kvs else None
        term = found.header.raft_term
        is_outdated = lease is not None and json.loads(lease.value)["term"] < term
        if self.leader_first.may_take(lease is None, is_outdated, lambda: self.is_leader(request)):
            if lease is not None:
                call(request, self.leases.LeaseRevoke, pb.LeaseRevokeRequest(ID=lease.lease))
            granted = call(request, self.leases.LeaseGrant, pb.LeaseGrantRequest(TTL=self.ttl_s))
            value = json.dumps({"holder": self.node, "term": granted.header.raft_term}).encode()
            result = self.txn(
                request,
                compare=[created_at(b"lease", 0)],
                success=[put_op(b"lease", value, granted.ID)],
                failure=[get_op(b"lease")],
            )
            if result.succeeded:
                self.lease_ids = {result.header.revision: granted.ID}
                return {"holder": self.node, "token": result.header.revision, "acquired": True}
            lease = result.responses[0].response_range.kvs[0]
        if lease is None:
            return protocol.NO_LEASE
        return {"holder": json.loads(lease.value)["holder"], "token": lease.create_revision, "acquired": False}

    def renew(self, request):
        lease_id = self.lease_ids.get(request.token)
        if lease_id is None:
            return {"held": False}
        (answer,) = call(request, self.leases.LeaseKeepAlive, iter([pb.LeaseKeepAliveRequest(ID=lease_id)]))
        return {"held": answer.TTL > 0}

    def put(self, request):
        version = request.version().encode()
        fence = created_at(b"lease", request.token)

        def write(index, data):
            # An election can discard a proposal. Repeating it is safe, because each chunk has a key of its own.
            chunk = put_op(chunk_key(version, index), data)
            request.retry(grpc.RpcError, lambda: self.txn(request, compare=[fence], success=[chunk]))

        with open(request.file, "rb") as file:
            head = file.read(self.transfer.SMALL_BYTES)
            chunks = len(self.transfer.upload(request, file, write))
            self.uncompacted_bytes += file.tell() + len(request.record)
        newer = pb.Compare(key=b"version", target=pb.Compare.VALUE, result=pb.Compare.LESS, value=version)
        older_chunks = pb.DeleteRangeRequest(key=b"chunk/", range_end=b"chunk/" + version)
        manifest = json.dumps({"record": request.record, "chunks": chunks}).encode()
        result = self.txn(
            request,
            compare=[fence, newer],
            success=[
                put_op(b"version", version),
                put_op(b"manifest", manifest),
                put_op(b"head", head),
                pb.RequestOp(request_delete_range=older_chunks),
            ],
            failure=[get_op(b"lease")],
        )
        if not result.succeeded:
            leases = result.responses[0].response_range.kvs
            if leases and leases[0].create_revision == request.token:
                raise RuntimeError("a later put overtook this one")
        elif self.uncompacted_bytes >= COMPACT_AFTER_BYTES:
            self.uncompacted_bytes = 0
            compaction = pb.CompactionRequest(revision=result.header.revision)
            protocol.in_background(lambda: self.kv.Compact(compaction, timeout=60))
        return {"stored": result.succeeded}

    def latest(self, request):
        # A compaction can remove the revision that is being read. Then there is a newer checkpoint.
        return request.retry(grpc.RpcError, lambda: self.read(request))

    def read(self, request):
        result = self.txn(request, success=[get_op(b"version"), get_op(b"manifest"), get_op(b"head")])
        found = [kv.value for response in result.responses for kv in response.response_range.kvs]
        if len(found) < 3:
            return {"record": None}
        version = found[0]
        manifest = json.loads(found[1])
        head = found[2]

        def read_chunk(index):
            # The member has applied this revision, so it need not ask the leader again.
            key = chunk_key(version, index)
            revision = result.header.revision
            query = pb.RangeRequest(key=key, revision=revision, serializable=True)
            return call(request, self.kv.Range, query).kvs[0].value

        with request.output() as file:
            file.write(head)
            self.transfer.download(request, file, manifest["chunks"], read_chunk)
        return {"record": manifest["record"]}


protocol.serve(Etcd())
