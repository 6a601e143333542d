"""Valkey with Sentinel as a checkpoint store.

The lease is a key that expires, and a counter gives the tokens. A put writes chunks into a hash of its own.
A script then checks the token, points `current` at the hash, and deletes older ones. A write counts only
once WAITAOF reports that a majority has flushed it.
"""

import hashlib
import os
import re
import sys

import valkey
from valkey.backoff import NoBackoff
from valkey.retry import Retry

sys.path.insert(0, "..")
import protocol

SERVICE = "checkpoints"
# A sentinel reconnects only once a second, so with its final timeout it would depose a primary that merely
# started later. `connect` lowers this one.
PATIENCE = f"sentinel down-after-milliseconds {SERVICE} 5000"

# The arguments are the node, the duration, the primary, and the token of a lease that may be replaced.
ACQUIRE = """
local lease = server.call('HMGET', 'lease', 'holder', 'token')
if lease[1] and lease[2] ~= ARGV[4] then return {lease[1], lease[2], 0} end
local token = server.call('INCR', 'token')
server.call('HSET', 'lease', 'holder', ARGV[1], 'token', token, 'primary', ARGV[3])
server.call('PEXPIRE', 'lease', ARGV[2])
return {ARGV[1], token, 1}
"""
RENEW = """
if server.call('HGET', 'lease', 'token') ~= ARGV[1] then return 0 end
return server.call('PEXPIRE', 'lease', ARGV[2])
"""
PUBLISH = """
local token, key, fields = ARGV[1], ARGV[2], tonumber(ARGV[3])
if server.call('GET', 'token') ~= token then return 0 end
if (server.call('GET', 'current') or '') > key then return server.error_reply('overtaken by a later put') end
if server.call('HLEN', key) ~= fields then return server.error_reply('a failover lost chunks') end
server.call('SET', 'current', key)
for _, old in ipairs(server.call('ZRANGEBYLEX', 'attempts', '-', '(' .. key)) do
    server.call('UNLINK', old)
    server.call('ZREM', 'attempts', old)
end
return 1
"""
# A write that changes something, so that WAITAOF proves that the primary still has a majority.
BARRIER = ("INCR", "barrier")


class Sentinel(valkey.Sentinel):
    def discover_master(self, service_name):
        # The library's own query names a promoted primary only once the other replicas follow it.
        host, port = self.sentinels[0].execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", service_name)
        return host.decode(), int(port)


class Valkey:
    def configure(self, request):
        self.node = request.node
        self.lease_ms = request.lease_ms
        self.down_after_ms = request.election_timeout_ms[0]
        self.confirmations = len(request.nodes) // 2
        self.transfer = protocol.Transfer(request.lease_ms)
        self.leader_first = protocol.LeaderFirst(request.lease_ms)
        # Repeating a write on another connection would hide it from WAITAOF.
        self.options = {"password": request.secret, "retry": Retry(NoBackoff(), 0)}
        self.options.update(socket_connect_timeout=1, socket_timeout=request.lease_ms / 1000 + 0.5)
        addresses = {n["node"]: n["address"] for n in request.nodes}
        self.address = address = addresses[self.node]
        # The local sentinel lives and dies with this adapter, so there is no other to fall back on.
        self.sentinel = Sentinel([(address, request.ports["sentinel"])], sentinel_kwargs=self.options)
        self.primary = self.sentinel.master_for(SERVICE, **self.options)

        paths = [os.path.join(request.dir, name) for name in ("valkey.conf", "sentinel.conf")]
        # Both servers record failovers in their configuration files, so a restart must keep those.
        if all(map(os.path.exists, paths)):
            with open(paths[1]) as file:
                protocol.write_private(paths[1], re.sub("sentinel down-after-.*", PATIENCE, file.read()))
        else:
            others = [other for other in addresses.values() if other != address]
            primary = request.retry(LookupError, lambda: self.find_primary(request, address, others))
            configs = self.configs(request, address, others, primary or addresses[min(addresses)])
            for path, lines in zip(paths, configs, strict=True):
                protocol.write_private(path, "\n".join(lines) + "\n")
        # Without the umask, the rewritten files would show the password to everybody.
        server = ["sh", "-c", 'umask 077 && exec valkey-server "$@"', "sh"]
        return {"servers": [[*server, paths[0]], [*server, paths[1], "--sentinel"]]}

    def find_primary(self, request, address, others):
        """Returns the primary of a cluster that is in use, or None for a new cluster."""
        in_use = False
        for other in others:
            try:
                with valkey.Valkey(other, request.ports["data"], **self.options) as peer:
                    if peer.exists("barrier"):
                        in_use = True
                        if peer.role()[0] == b"master":
                            return other
            except valkey.ValkeyError:
                continue
        if in_use:
            # If this node came back as an empty primary, the replicas would copy its emptiness.
            raise LookupError(f"{address} has lost its data, and no other node is the primary yet")
        return None

    def configs(self, request, address, others, primary):
        port = request.ports["data"]
        sentinel_port = request.ports["sentinel"]
        secret = request.secret
        common = [f"bind {address}", f"bind-source-addr {address}", f"requirepass {secret}"]
        server = [
            f"port {port}",
            f"primaryauth {secret}",
            f"replica-announce-ip {address}",
            "appendonly yes",
            "appendfsync always",
            'save ""',
            f"min-replicas-to-write {self.confirmations}",
            "repl-diskless-sync-delay 0",
        ]
        if primary != address:
            server.append(f"replicaof {primary} {port}")

        def identity(host):
            return hashlib.sha1(host.encode()).hexdigest()

        sentinel = [
            f"port {sentinel_port}",
            f"sentinel myid {identity(address)}",
            f"sentinel announce-ip {address}",
            f"sentinel monitor {SERVICE} {primary} {port} {self.confirmations + 1}",
            f"sentinel auth-pass {SERVICE} {secret}",
            PATIENCE,
            f"sentinel failover-timeout {SERVICE} {2 * self.lease_ms}",
        ]
        # Discovery takes up to ten seconds, during which no failover would be possible.
        for host in [address, *others]:
            if host != primary:
                sentinel.append(f"sentinel known-replica {SERVICE} {host} {port}")
            if host != address:
                sentinel.append(f"sentinel known-sentinel {SERVICE} {host} {sentinel_port} {identity(host)}")
        return common + server, common + sentinel

    def send(self, request, *batches):
        """Pipelines each list of commands to the primary, on one connection, and returns all results."""
        request.left_s()
        pool = self.primary.connection_pool
        results = []
        connection = pool.get_connection("")
        try:
            for batch in batches:
                connection.send_packed_command(connection.pack_commands(batch))
                results += [connection.read_response() for _ in batch]
            return results
        except Exception:
            # This and the idle connections may lead to a former primary. New ones ask the sentinel.
            connection.disconnect()
            pool.disconnect(inuse_connections=False)
            raise
        finally:
            pool.release(connection)

    def write(self, request, *commands):
        """Returns the result of the last command, once a majority has flushed all of them."""
        # A replica that gets a write together with WAITAOF's query answers before it flushes, and then not
        # again for up to a second. WAIT holds the query back until the write has arrived.
        arrived = ("WAIT", self.confirmations, self.lease_ms)
        flushed = ("WAITAOF", 1, self.confirmations, self.lease_ms)
        # Pipelining the two makes the connection hang now and then.
        *results, _, (local, replicas) = self.send(request, [*commands, arrived], [flushed])
        if local < 1 or replicas < self.confirmations:
            self.primary.connection_pool.disconnect(inuse_connections=False)
            raise valkey.ValkeyError(f"only {local + replicas} of the nodes flushed the write")
        return results[-1]

    def connect(self, request):
        self.write(request, BARRIER)
        self.sentinel.sentinel_set(SERVICE, "down-after-milliseconds", self.down_after_ms)

    def acquire(self, request):
        # Polling only reads, so that it costs no flush.
        poll = ("HMGET", "lease", "holder", "token", "primary")
        ((holder, token, granted_by),) = request.hedge(lambda: self.send(request, [poll]))
        # If the primary has changed, this also closes the idle connections to the old one.
        primary, _ = self.primary.connection_pool.get_master_address()
        acquired = False
        if self.leader_first.may_take(holder is None, granted_by != primary.encode(), lambda: primary == self.address):
            take = ("EVAL", ACQUIRE, 0, self.node, self.lease_ms, primary, token or "")
            holder, token, acquired = self.write(request, take)
        if holder is None:
            return protocol.NO_LEASE
        return {"holder": int(holder), "token": int(token), "acquired": bool(acquired)}

    def renew(self, request):
        return {"held": bool(self.write(request, ("EVAL", RENEW, 0, request.token, self.lease_ms)))}

    def put(self, request):
        key = f"checkpoint:{request.version()}"
        # Listing the attempt lets a later put delete it, even if it is never finished.
        register = ("ZADD", "attempts", 0, key)

        def write_chunk(index, data):
            self.write(request, register, ("HSET", key, index, data))

        with open(request.file, "rb") as file:
            head = file.read(self.transfer.SMALL_BYTES)
            chunks = len(self.transfer.upload(request, file, write_chunk))
        manifest = ("HSET", key, "record", request.record, "chunks", chunks, "head", head)
        publish = ("EVAL", PUBLISH, 0, request.token, key, chunks + 3)
        return {"stored": bool(self.write(request, register, manifest, publish))}

    def latest(self, request):
        return request.retry(valkey.ValkeyError, lambda: self.read(request))

    def read(self, request):
        key = self.write(request, BARRIER, ("GET", "current"))
        if key is None:
            return {"record": None}

        def field(name):
            (value,) = self.send(request, [("HGET", key, name)])
            if value is None:
                raise valkey.ValkeyError("a later put deleted the checkpoint that was being read")
            return value

        record = field("record").decode()
        with request.output() as file:
            file.write(field("head"))
            self.transfer.download(request, file, int(field("chunks")), field)
        return {"record": record}


protocol.serve(Valkey())
