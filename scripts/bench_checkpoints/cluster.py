"""A cluster of three hosts, and what each of them reads, writes and sends."""

import json
import os
import re
import time
from collections import deque
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import quote

from launcher import PORT

from .inputs import file_sha256, files_of, sha256
from .network import Namespace, NamespacedDaemons
from .tools import Failure, cpu_ms, elapsed_ns, log

JOB = "/v1/jobs/bench"
CHECKPOINTS = f"{JOB}/checkpoints"
PUT_ATTEMPTS = 3
POLL_S = 0.1
TIMEOUT_S = 900
START_TIMEOUT_S = 120
# A cluster is quiet when no host sends or writes more than QUIET_BYTES during QUIET_POLLS polls. Heartbeats stay below
# that.
QUIET_POLLS = 20
QUIET_BYTES = 100_000


class Host:
    """One of the `daemons`, connected to a port of the bridge in the namespace `switch`."""

    def __init__(self, node, daemons, switch):
        self.node = node
        self.daemons = daemons
        self.switch = switch
        self.port = f"port{node}"
        self.address = daemons.addresses[node - 1]
        self.store = daemons.store_folder(node)
        self.namespace = daemons.namespaces[node - 1]

    def connect(self):
        self.switch.run(
            "ip", "link", "add", "name", self.port, "type", "veth", "peer", "name", "eth0", "netns", self.namespace.path
        )
        self.switch.run("ip", "link", "set", "dev", self.port, "addrgenmode", "none", "master", "bridge0", "up")
        self.namespace.run("ip", "address", "add", f"{self.address}/24", "dev", "eth0")
        self.namespace.run("ip", "link", "set", "dev", "eth0", "addrgenmode", "none", "up")
        self.namespace.run("ip", "link", "set", "dev", "lo", "up")

    def start(self):
        self.daemons.start(self.node, wait=False)

    def kill(self):
        self.daemons.kill(self.node)

    def proc(self, name):
        process = self.daemons.process(self.node)
        if process.poll() is not None:
            raise Failure(f"node {self.node} exited with code {process.returncode}")
        return Path(f"/proc/{process.pid}/{name}")

    def traffic(self):
        with self.namespace.entered():
            fields = Path("/proc/thread-self/net/dev").read_text().split("eth0:")[1].split()
        return {"received_bytes": int(fields[0]), "sent_bytes": int(fields[8]), "sent_packets": int(fields[9])}

    def counters(self):
        io = {name: int(value) for name, value in re.findall(r"(\w+): (\d+)", self.proc("io").read_text())}
        # `read_bytes` misses what was cached, and `rchar` what was mapped.
        return {
            **self.traffic(),
            "written_bytes": io["write_bytes"],
            "read_bytes": max(io["read_bytes"], io["rchar"]),
            "cpu_ms": cpu_ms(self.proc("stat")),
        }

    def peak_rss_bytes(self):
        return 1024 * int(re.search(r"VmHWM:\s*(\d+)", self.proc("status").read_text())[1])

    def reset_peak_rss(self):
        self.proc("clear_refs").write_text("5")

    def is_busy(self):
        """Whether a thread is runnable or waits for the disk."""
        for thread in self.proc("task").iterdir():
            try:
                if (thread / "stat").read_text().rpartition(") ")[2][:1] in ("R", "D"):
                    return True
            except (FileNotFoundError, ProcessLookupError):
                continue
        return False

    def store_files(self):
        return [path for path in self.store.rglob("*") if path.is_file()]

    def disk_bytes(self):
        return sum(512 * path.stat().st_blocks for path in self.store_files())

    def evict_store_from_cache(self):
        for path in self.store_files():
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    @contextmanager
    def request(self, method, path, body=None):
        """Yields a successful response.

        `body` is JSON text, bytes or the Path of a file. A .tar file is stored as a folder.
        """
        with closing(HTTPConnection("127.0.0.1", PORT, timeout=TIMEOUT_S)) as connection:
            try:
                with self.namespace.entered():
                    connection.connect()
                if isinstance(body, Path):
                    kind = "application/x-tar" if body.suffix == ".tar" else "application/octet-stream"
                    connection.request(
                        method, path, headers={"content-length": str(body.stat().st_size), "content-type": kind}
                    )
                    with body.open("rb") as file:
                        connection.sock.sendfile(file)
                else:
                    kind = "application/octet-stream" if isinstance(body, bytes) else "application/json"
                    connection.request(method, path, body, {"content-type": kind})
                response = connection.getresponse()
                if response.status not in (200, 204):
                    raise Failure(
                        f"node {self.node}: {method} {path}: "
                        f"{response.status} {response.read(500).decode(errors='replace')}"
                    )
                yield response
            except (OSError, HTTPException) as error:
                raise Failure(f"node {self.node}: {method} {path}: {error!r}") from error

    def send(self, method, path, body=None):
        with self.request(method, path, body) as response:
            response.read()

    def await_epoch(self, method, path, body=None):
        """Repeats a request about the leader until the answer names an epoch, and returns that."""
        deadline = time.monotonic() + TIMEOUT_S
        problem = "no leader"
        listening_by = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            self.proc("status")
            try:
                with self.request(method, path, body) as response:
                    if epoch := json.load(response)["epoch"]:
                        return epoch
            except Failure as error:
                problem = error
                if isinstance(error.__cause__, ConnectionRefusedError) and time.monotonic() > listening_by:
                    break
            time.sleep(POLL_S / 5)
        raise Failure(f"node {self.node} did not become ready: {problem}")

    def await_ready(self):
        self.await_epoch("GET", "/v1/leader")

    def lead(self):
        return self.await_epoch("POST", "/v1/leader/claim", "{}")

    def verify(self, digest, part=""):
        with self.request("GET", f"{CHECKPOINTS}/latest{part}") as response:
            if sha256(response) != digest:
                raise Failure(f"node {self.node} returned bytes that differ from those stored")


class Cluster:
    """Three hosts. Puts go to the first."""

    def __init__(self, hosts):
        self.hosts = hosts
        self.round = 0

    def running(self):
        return [host for host in self.hosts if host.daemons.is_started(host.node)]

    def await_quiet(self):
        """Waits until no host sends, writes or computes.

        Returns when that began, on the monotonic clock in nanoseconds.
        """
        deadline = time.monotonic() + TIMEOUT_S
        polls = deque(maxlen=QUIET_POLLS)
        while time.monotonic() < deadline:
            polls.append(
                (time.monotonic_ns(), [{**host.counters(), "busy": host.is_busy()} for host in self.running()])
            )
            if len(polls) == QUIET_POLLS and all(map(is_quiet, zip(*(hosts for _, hosts in polls), strict=False))):
                return polls[0][0]
            time.sleep(POLL_S)
        raise Failure(f"the hosts were not quiet after {TIMEOUT_S} s")

    def await_written(self):
        """Waits until no host has written anything for a moment."""
        before = None
        while (now := [host.proc("io").read_text().partition("write_bytes")[2] for host in self.running()]) != before:
            before = now
            time.sleep(POLL_S / 5)

    def measure(self, action):
        """Runs `action`, which returns a dict, and adds what each running host did until all were quiet again."""
        hosts = self.running()
        for host in hosts:
            host.reset_peak_rss()
        before = [host.counters() for host in hosts]
        sample = action()
        self.await_quiet()
        after = [host.counters() for host in hosts]
        for name in before[0]:
            sample[name] = [end[name] - start[name] for start, end in zip(before, after, strict=True)]
        return {**sample, "peak_rss_bytes": [host.peak_rss_bytes() for host in hosts]}

    def put(self, path):
        """Measures one put. If it has to be repeated, the time includes all attempts."""
        leader = self.hosts[0]
        self.round += 1

        def attempts(epoch):
            began = time.monotonic_ns()
            attempt = 0
            while True:
                attempt += 1
                try:
                    with leader.request("PUT", f"{CHECKPOINTS}/{self.round}?epoch={epoch}", path):
                        return {"elapsed_ns": time.monotonic_ns() - began, "attempts": attempt}
                except Failure as error:
                    if attempt == PUT_ATTEMPTS:
                        raise
                    log(f"repeating a put: {error}")
                    epoch = leader.lead()

        first_epoch = leader.lead()
        return self.measure(lambda: attempts(first_epoch))

    def get(self, host, digest):
        return self.measure(lambda: {"elapsed_ns": elapsed_ns(lambda: host.verify(digest))})

    def verify(self, path):
        for file in files_of(path):
            digest = file_sha256(file)
            for host in self.hosts:
                host.verify(digest, f"/files/{quote(str(file.relative_to(path)))}" if path.is_dir() else "")


def is_quiet(polls):
    """Whether one host was quiet during consecutive polls."""
    moved = max(polls[-1][name] - polls[0][name] for name in ("sent_bytes", "written_bytes"))
    # Heartbeats make a thread runnable now and then. Hashing or an fsync does so all the time.
    return moved <= QUIET_BYTES and sum(poll["busy"] for poll in polls) <= 0.75 * len(polls)


@contextmanager
def start_cluster(program, work, options="", bits_per_s=None):
    """Yields a new, quiet cluster, and removes its processes, namespaces and stores afterwards.

    `options` are lines of `[store]`.
    """
    with ExitStack() as stack:
        switch = stack.enter_context(closing(Namespace()))
        switch.run("ip", "link", "add", "name", "bridge0", "type", "bridge")
        switch.run("ip", "link", "set", "dev", "bridge0", "addrgenmode", "none", "up")
        namespaces = [stack.enter_context(closing(Namespace())) for _ in range(3)]
        daemons = stack.enter_context(NamespacedDaemons(program, namespaces, options, work))
        hosts = [Host(node, daemons, switch) for node in daemons.nodes]
        for host in hosts:
            host.connect()
            if bits_per_s:
                host.namespace.limit("eth0", bits_per_s)
                switch.limit(host.port, bits_per_s)
        for host in hosts:
            host.start()
        try:
            for host in hosts:
                host.await_ready()
            cluster = Cluster(hosts)
            hosts[0].lead()
            cluster.await_quiet()
            yield cluster
        except Failure:
            for host in hosts:
                log(f"--- node {host.node} of {program}\n{daemons.log(host.node)[-1500:]}")
            raise
