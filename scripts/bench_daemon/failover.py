"""Times how long a job pauses when a host or a training program fails."""

import http.client
import json
import signal
import time
from collections.abc import Iterator

from launcher import PORT

from .cluster import Bench, Cluster, Sample

# Long enough for the allocator to release the memory freed after start-up.
IDLE_S = 10


def request(cluster: Cluster, node: int, method: str, path: str, body: bytes = b"{}") -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection(cluster.addresses[node - 1], PORT, timeout=30)
    connection.request(method, path, body, {"content-type": "application/json"})
    return connection.getresponse()


def roles(cluster: Cluster) -> tuple[int, ...]:
    """Returns the leader and the two followers."""
    leader = json.load(request(cluster, 1, "GET", "/v1/leader"))["node"]
    return leader, *(node for node in cluster.nodes if node != leader)


def next_put_ms(cluster: Cluster, stop: signal.Signals) -> float:
    """Measures the time from signalling the leader until a follower has stored a checkpoint under the next leader."""
    leader, follower, _ = roles(cluster)
    begun = time.monotonic()
    cluster.process(leader).send_signal(stop)
    while True:
        response = request(cluster, follower, "PUT", "/v1/jobs/puts/checkpoints/next", b"%d" % time.monotonic_ns())
        if response.status == 200 and not json.load(response)["epoch"].endswith(f"@{leader}"):
            break

    elapsed_ms = 1000 * (time.monotonic() - begun)
    cluster.kill(leader)
    return elapsed_ms


def takeover_ms(cluster: Cluster, what: str) -> float:
    """Measures the time from the failure of `what` until the standby holds the lease. SIGSTOP stands for power loss."""
    leader, follower, standby = roles(cluster)
    node = leader if what == "leader" else follower
    with request(cluster, node, "POST", "/v1/jobs/leases/lease") as held:
        next(line for line in held if b'"held"' in line)
        with request(cluster, standby, "POST", "/v1/jobs/leases/lease") as waiting:
            begun = time.monotonic()
            if what == "program":
                held.close()
            else:
                cluster.process(node).send_signal(signal.SIGSTOP)
            next(line for line in waiting if b'"held"' in line)
            elapsed_ms = 1000 * (time.monotonic() - begun)

    if what != "program":
        cluster.kill(node)
    return elapsed_ms


def measure(bench: Bench) -> Iterator[Sample]:
    with bench.cluster() as cluster:
        time.sleep(IDLE_S)
        idle_mib = max(cluster.counters("status", "VmRSS")) / 1024

        for stop in (signal.SIGTERM, signal.SIGKILL):
            yield f"the next put after {stop.name} of the leader", "ms", next_put_ms(cluster, stop)
            cluster.heal()
        for what, row in [
            ("program", "a standby gets the lease after its holder dies"),
            ("follower", "the same after the holder's host stops responding"),
            ("leader", "the same if that host was the leader"),
        ]:
            yield row, "ms", takeover_ms(cluster, what)
            cluster.heal()
    yield "the memory of an idle host", "MiB", idle_mib
