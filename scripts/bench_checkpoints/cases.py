"""The measurements."""

import json
import os
import random
import re
import shutil
import socket
import ssl
import subprocess
import tempfile
import threading
import time
from contextlib import closing
from pathlib import Path

from .cluster import CHECKPOINTS, JOB, POLL_S, QUIET_POLLS, start_cluster
from .inputs import as_upload, file_sha256, files_of, is_kept, one_percent, write_random, write_weights
from .network import Namespace
from .table import CPU_TARGETS, megabytes, seconds
from .tools import BLOCK_BYTES, MB, Failure, cpu_ms, log, run

WIRE_BITS_PER_S = 100_000_000
# How long to wait for a catch-up that receives nothing, and for delayed garbage collection.
STALL_S = 30
COLLECTION_S = 180
# Hosts flush the rows that nobody waits for every 5 s, and then record each other's flushes.
LAZY_FLUSH_S = 15
SMALL_BYTES = 2000
# How many of the newest, the best and the pinned checkpoints a job retains: the default, and the limits.
RETENTIONS = [(2, 0, 0), (50, 0, 0), (50, 50, 50)]


def measure_puts(given, work, generator, regions):
    """Puts the same files into both clusters, in alternating order.

    Each differs from the last in `regions` places, or everywhere.
    """
    path = work / "checkpoint"
    everything = [(0, given.bytes)]
    result = {"bytes": given.bytes, "baseline": [], "program": []}
    write_random(path, everything, generator)
    with start_cluster(given.baseline_program, work) as baseline, start_cluster(given.program, work) as program:
        sides = [("baseline", baseline), ("program", program)]
        for _, cluster in sides:
            cluster.put(path)
        for _ in range(given.repetitions):
            write_random(path, one_percent(given.bytes, regions, generator) if regions else everything, generator)
            for name, cluster in sides:
                result[name].append(cluster.put(path))
                log(f"  {name}: {seconds(result[name][-1]['elapsed_ns'])}")
            sides.reverse()
        for _, cluster in sides:
            cluster.verify(path)
    return result


def await_received(host, total_bytes):
    """Waits until the host's interface has received `total_bytes`, or nothing but heartbeats for STALL_S."""
    progress = 0
    deadline = float("inf")
    while (received := host.counters()["received_bytes"]) < total_bytes and time.monotonic() < deadline:
        if received >= progress:
            progress = received + 2 * MB
            deadline = time.monotonic() + STALL_S
        time.sleep(POLL_S)


def measure_rejoin(cluster, host, size, digest):
    """Starts a host that lacks the newest checkpoint, and measures until the cluster is quiet."""
    for other in cluster.running():
        other.reset_peak_rss()
    before = host.traffic()["received_bytes"]
    began = time.monotonic_ns()
    host.start()
    host.await_ready()
    ready_ns = time.monotonic_ns() - began
    await_received(host, before + size)
    sample = {"ready_ns": ready_ns, "elapsed_ns": cluster.await_quiet() - began}
    sample["received_bytes"] = host.traffic()["received_bytes"] - before
    sample["peak_rss_bytes"] = [each.peak_rss_bytes() for each in cluster.hosts]
    # A host that has not caught up would fetch the rest during this get.
    return {**sample, "get": cluster.get(host, digest)}


def measure_disk(cluster, unique_bytes):
    """Waits until garbage collection has brought every store below the target, but at most COLLECTION_S."""
    limit = unique_bytes * 12 // 10 + 64 * MB
    began = time.monotonic_ns()
    while True:
        used = [host.disk_bytes() for host in cluster.hosts]
        waited = time.monotonic_ns() - began
        if max(used) <= limit or waited > COLLECTION_S * 10**9:
            return {"disk_bytes": used, "unique_bytes": unique_bytes, "limit_bytes": limit, "waited_ns": waited}
        time.sleep(1)


def measure_restart(host):
    host.kill()
    host.evict_store_from_cache()
    began = time.monotonic_ns()
    host.start()
    host.await_ready()
    return {"elapsed_ns": time.monotonic_ns() - began, "read_bytes": host.counters()["read_bytes"]}


def measure_large(given, work, generator, result):
    size = given.large_bytes
    path = work / "checkpoint"
    # The input, and two checkpoints on each of three hosts, with some room to spare.
    if shutil.disk_usage(work).free < 8 * size:
        raise Failure(f"{megabytes(8 * size)} must be free in {given.work}; use --work or --large-bytes")
    result["bytes"] = size
    write_random(path, [(0, size)], generator)
    with start_cluster(given.program, work) as cluster:
        _, second, third = cluster.hosts
        log("  put and get")
        result["put"] = cluster.put(path)
        result["get"] = cluster.get(second, file_sha256(path))

        log("  catch-up")
        third.kill()
        write_random(path, [(0, size)], generator)
        result["put_degraded"] = cluster.put(path)
        result["catch_up"] = measure_rejoin(cluster, third, size, file_sha256(path))

        log("  disk use")
        # With this third checkpoint the first one becomes garbage.
        write_random(path, one_percent(size, 1, generator), generator)
        result["put_changed"] = cluster.put(path)
        result["disk"] = measure_disk(cluster, size + size // 100)

        log("  restart and refill")
        result["restart"] = measure_restart(second)
        cluster.await_quiet()
        third.kill()
        shutil.rmtree(third.store)
        result["refill"] = measure_rejoin(cluster, third, size, file_sha256(path))


def rsync_bytes(before, after, work):
    """Returns what `rsync -z` sends in both directions to turn `before` into `after`."""
    with tempfile.TemporaryDirectory(dir=work) as temporary:
        copy = (shutil.copytree if before.is_dir() else shutil.copyfile)(before, Path(temporary) / "copy")
        source = f"{after}/" if after.is_dir() else after
        stats = run(
            "rsync",
            "-rz",
            "--no-whole-file",
            "--ignore-times",
            "--stats",
            source,
            copy,
            env=os.environ | {"LC_ALL": "C"},
        )
    return sum(
        int(re.search(rf"Total bytes {way}: ([\d,]+)", stats)[1].replace(",", "")) for way in ("sent", "received")
    )


def can_limit_links():
    with closing(Namespace()) as namespace:
        try:
            namespace.run("ip", "link", "add", "name", "left", "type", "veth", "peer", "name", "right")
            namespace.limit("left", WIRE_BITS_PER_S)
        except Failure as error:
            log(f"  using --compression on instead of a limited link: {error}")
            return False
    return True


def measure_wire(given, work, result):
    bits_per_s, options = (WIRE_BITS_PER_S, "") if can_limit_links() else (None, 'compression = "on"\n')
    result.update(bits_per_s=bits_per_s, pairs={})
    for name, before, after in given.real_pairs:
        log(f"  {name}")
        # A folder that keeps its last few checkpoints gets no credit for those that it has stored before.
        pair = {"bytes": sum(file.stat().st_size for file in files_of(after) if not is_kept(file, before, after))}
        pair["rsync_bytes"] = rsync_bytes(before, after, work)
        for side, program in given.sides.items():
            # Pairs share tensors, so each one gets empty stores.
            with start_cluster(program, work, options, bits_per_s) as cluster:
                cluster.put(as_upload(before, work))
                pair[side] = cluster.put(as_upload(after, work))
                cluster.verify(after)
        result["pairs"][name] = pair


def plain_tools_cpu_ms(path, work):
    """Sends a file twice over TLS on TCP, and writes, syncs and hashes three copies."""
    request = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=a -addext subjectAltName=DNS:a"
    run(*request.split(), cwd=work)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(work / "cert", work / "key")
    client = ssl.create_default_context(cafile=work / "cert")

    def store(source):
        with source, tempfile.NamedTemporaryFile(dir=work, buffering=0) as copy:
            shutil.copyfileobj(source, copy, BLOCK_BYTES)
            os.fsync(copy.fileno())
            run("b3sum", "--num-threads=1", copy.name)

    def send():
        with server.wrap_socket(listener.accept()[0], server_side=True) as link, path.open("rb") as file:
            while block := file.read(BLOCK_BYTES):
                link.sendall(block)

    own = Path("/proc/self/stat")
    before = cpu_ms(own)
    store(path.open("rb"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for _ in range(2):
            threading.Thread(target=send, daemon=True).start()
            with client.wrap_socket(socket.create_connection(listener.getsockname()), server_hostname="a") as link:
                store(link.makefile("rb"))
    return cpu_ms(own) - before


def measure_cpu(given, work, generator, result):
    path = work / "checkpoint"
    result.update(bytes=given.bytes, cpu={})
    for compression in CPU_TARGETS:
        samples = {side: [] for side in given.sides}
        for side, program in given.sides.items():
            log(f"  {side}: compression {compression}")
            with start_cluster(program, work, f'compression = "{compression}"\n') as cluster:
                write_weights(path, given.bytes, generator)
                cluster.put(path)
                for _ in range(given.repetitions):
                    write_weights(path, given.bytes, generator)
                    samples[side].append({**cluster.put(path), "plain_cpu_ms": plain_tools_cpu_ms(path, work)})
                cluster.verify(path)
        result["cpu"][compression] = samples


def measure_small_puts(cluster, retention, count, generator):
    """Fills the job's catalog, and returns the bytes that each host writes per put, averaged over `count` more puts."""
    (last, best, pins) = retention
    leader = cluster.hosts[0]

    def put(metric):
        cluster.round += 1
        leader.send(
            "PUT",
            f"{CHECKPOINTS}/{cluster.round}?metric={metric + generator.random()}",
            generator.randbytes(SMALL_BYTES),
        )

    def puts():
        for _ in range(count):
            put(1)
            # Otherwise a host that lags would write several puts in one transaction, which a real job never allows.
            cluster.await_written()
        return {}

    leader.send("PUT", f"{JOB}/retention", json.dumps({"last": last, "best": best}))
    for index in range(pins + best + last):
        put(0 if pins <= index < pins + best else 1)
        if index < pins:
            leader.send("PUT", f"{CHECKPOINTS}/{cluster.round}/pin")
    cluster.await_quiet()
    return [written / count for written in cluster.measure(puts)["written_bytes"]]


def measure_wear(given, work, generator, result):
    result.update(puts=given.puts, per_put={}, idle_per_s={})
    for side, program in given.sides.items():
        for retention in RETENTIONS:
            name = "+".join(map(str, retention))
            log(f"  {side}: {name}")
            with start_cluster(program, work) as cluster:
                result["per_put"].setdefault(name, {})[side] = measure_small_puts(
                    cluster, retention, given.puts, generator
                )
        log(f"  {side}: idle")
        with start_cluster(program, work) as cluster:
            time.sleep(LAZY_FLUSH_S)
            idle = cluster.measure(lambda: time.sleep(given.idle_seconds) or {})
            result["idle_per_s"][side] = [
                written / (given.idle_seconds + QUIET_POLLS * POLL_S) for written in idle["written_bytes"]
            ]


def measure_case(case, given):
    """Returns the samples of a case.

    After a failure they include "error", and the steps or pairs that were completed.
    """
    generator = random.Random(f"{given.seed} {case}")
    result = {}
    with tempfile.TemporaryDirectory(dir=given.work) as temporary:
        work = Path(temporary)
        try:
            if case == "large":
                measure_large(given, work, generator, result)
            elif case == "wire":
                measure_wire(given, work, result)
            elif case == "cpu":
                measure_cpu(given, work, generator, result)
            elif case == "wear":
                measure_wear(given, work, generator, result)
            else:
                result = measure_puts(given, work, generator, {"new": 0, "changed": 1, "scattered": 10}[case])
        except (Failure, OSError, subprocess.CalledProcessError) as error:
            log(f"{case} failed: {error}")
            result["error"] = str(error)
    return result
