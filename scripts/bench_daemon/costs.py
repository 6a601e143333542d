"""Measures the memory, processor time, traffic and disk writes of puts."""

import filecmp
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
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO

from launcher import wait_until

from .cluster import BLOCK_BYTES, MB, TIMEOUT_S, Bench, Cluster, Sample, cost, flush, run, write_random

JOB = "bench"
# Hosts flush the rows that nobody waits for every 5 s, and then record each other's flushes.
LAZY_FLUSH_S = 15
SMALL_BYTES = 2000
# How many of the newest, the best and the pinned checkpoints a job retains: the default, and the limits.
RETENTIONS = [(2, 0, 0), (50, 0, 0), (50, 50, 50)]


def large(bench: Bench) -> Iterator[Sample]:
    size = bench.options.large_bytes
    path = bench.work / "checkpoint"

    def step(name: str, action: Callable[[], object]) -> Iterator[Sample]:
        flush(bench.work)
        for node in filter(cluster.is_started, cluster.nodes):
            Path(f"/proc/{cluster.process(node).pid}/clear_refs").write_text("5")
        yield name, "ms", cost(action).elapsed_ms
        cluster.await_quiet()
        yield name, "peak memory of a host, MB", max(cluster.counters("status", "VmHWM")) * 1024 / MB

    def refill() -> None:
        def has_all() -> bool:
            host = json.loads(cluster.cli("status", "--json", "--wait", str(TIMEOUT_S)))["hosts"][2]
            return host["missing_bytes"] == 0 and JOB in host["rounds"]

        cluster.start(3, wait=False)
        wait_until(has_all, "the refill", TIMEOUT_S)

    with bench.cluster() as cluster:
        store = cluster.store(JOB)
        write_random(path, size)
        yield from step("put", partial(store.put, "next", path))
        write_random(path, size // 100, offset=size // 3)
        yield from step("put with 1 % changed", partial(store.put, "next", path))
        yield from step("get", partial(cluster.cli, "get", "--job", JOB, bench.work / "got"))
        (bench.work / "got").unlink()

        cluster.kill(3)
        shutil.rmtree(cluster.store_folder(3))
        yield from step("refill of a wiped host", refill)
        cluster.verify(JOB, path)


def write_weights(path: Path, size: int) -> None:
    """Writes a safetensors file of floats with eight exponents. Only their low halves differ between calls."""
    count = size // 4
    header = json.dumps({"weights": {"dtype": "F32", "shape": [count], "data_offsets": [0, 4 * count]}}).encode()
    exponents = bytes([0x3B, 0x3C, 0x3D, 0x3E, 0xBB, 0xBC, 0xBD, 0xBE]) * 32
    unchanging = random.Random(0)
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        for start in range(0, 4 * count, BLOCK_BYTES):
            block = bytearray(os.urandom(min(BLOCK_BYTES, 4 * count - start)))
            block[2::4] = unchanging.randbytes(len(block) // 4)
            block[3::4] = unchanging.randbytes(len(block) // 4).translate(exponents)
            file.write(block)
    flush(path)


def plain_tools_cpu_ms(path: Path, work: Path) -> float:
    """Sends a file twice over TLS on TCP, and writes, syncs and hashes three copies."""
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=a -addext subjectAltName=DNS:a"
    subprocess.run([*request.split(), "-keyout", "key", "-out", "cert"], cwd=work, check=True, capture_output=True)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(work / "cert", work / "key")
    client = ssl.create_default_context(cafile=work / "cert")

    def store(source: IO[bytes]) -> None:
        with source, tempfile.NamedTemporaryFile(dir=work, buffering=0) as copy:
            shutil.copyfileobj(source, copy, BLOCK_BYTES)
            os.fsync(copy.fileno())
            run("b3sum", "--num-threads=1", copy.name)

    def send(listener: socket.socket) -> None:
        with server.wrap_socket(listener.accept()[0], server_side=True) as link, path.open("rb") as file:
            while block := file.read(BLOCK_BYTES):
                link.sendall(block)

    def copy_three_times() -> None:
        store(path.open("rb"))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            for _ in range(2):
                threading.Thread(target=send, args=[listener], daemon=True).start()
                with client.wrap_socket(socket.create_connection(listener.getsockname()), server_hostname="a") as link:
                    store(link.makefile("rb"))

    return cost(copy_three_times).cpu_ms


def put_everywhere(cluster: Cluster, path: Path) -> None:
    cluster.store(JOB).put("next", path)
    cluster.await_quiet()


def cpu(bench: Bench) -> Iterator[Sample]:
    path = bench.work / "checkpoint"
    for compression in ("off", "on"):
        with bench.cluster(f'compression = "{compression}"\n') as cluster:
            write_weights(path, bench.options.large_bytes)
            put_everywhere(cluster, path)
            write_weights(path, bench.options.large_bytes)
            cpu_ms = cost(partial(put_everywhere, cluster, path), cluster.cpu_ms).cpu_ms
            cluster.verify(JOB, path)

        row = f"compression {compression}"
        yield row, "processor-ms", cpu_ms
        yield row, "times the plain tools", cpu_ms / plain_tools_cpu_ms(path, bench.work)


def real_pairs(folder: Path) -> list[tuple[Path, Path]]:
    """Returns the files or folders `folder`/CASE/{before,after}.EXT."""
    pairs = [(before, before.with_stem("after")) for before in sorted(folder.resolve().glob("*/before.*"))]
    return [(before, after) for before, after in pairs if after.exists()]


def new_bytes(before: Path, after: Path) -> int:
    """Returns the size of `after`. A folder gets no credit for the files that it has kept."""
    if after.is_dir():
        return sum(new_bytes(before / path.name, path) for path in after.iterdir() if not is_kept(before, path))
    return after.stat().st_size


def is_kept(folder: Path, file: Path) -> bool:
    return (folder / file.name).is_file() and filecmp.cmp(folder / file.name, file, shallow=False)


def rsync_bytes(before: Path, after: Path, copy: Path) -> int:
    """Returns what `rsync -z` sends in both directions to turn `before` into `after`."""
    run("cp", "--recursive", before, copy)
    source = f"{after}/" if after.is_dir() else after
    stats = run("rsync", "-rz", "--no-whole-file", "--ignore-times", "--stats", source, copy)
    run("rm", "--recursive", copy)
    return sum(int(count.replace(",", "")) for count in re.findall(r"Total bytes \w+: ([\d,]+)", stats))


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])


def wire(bench: Bench) -> Iterator[Sample]:
    for before, after in real_pairs(bench.options.real):
        # Pairs share tensors, so each one gets empty stores. Loopback is too fast for compression to start by itself.
        with bench.cluster('compression = "on"\n', uses_unix_sockets=True) as cluster:
            put_everywhere(cluster, before)
            earlier_bytes = loopback_bytes()
            put_everywhere(cluster, after)
            replica_bytes = (loopback_bytes() - earlier_bytes) / 2
            cluster.verify(JOB, after)

        row = after.parent.name + after.suffix
        size = new_bytes(before, after)
        yield row, "saved by rsync -z, %", 100 - 100 * rsync_bytes(before, after, bench.work / "copy") / size
        yield row, "saved by checkpoint-store, %", 100 - 100 * replica_bytes / size


def written_during(cluster: Cluster, action: Callable[[], object]) -> list[int]:
    before = cluster.written_bytes()
    action()
    return [after - earlier for earlier, after in zip(before, cluster.written_bytes(), strict=True)]


def put_small(cluster: Cluster, count: int, least_metric: int, pin: bool = False) -> None:
    for _ in range(count):
        cluster.store(JOB).put("next", os.urandom(SMALL_BYTES), metric=least_metric + random.random(), pin=pin)
        # Otherwise a host that lags would write several puts in one transaction, which a real job never allows.
        wait_until(lambda: not any(written_during(cluster, partial(time.sleep, 0.02))), "the hosts to write")


def wear(bench: Bench) -> Iterator[Sample]:
    puts = bench.options.puts
    for last, best, pins in RETENTIONS:
        with bench.cluster() as cluster:
            cluster.store(JOB).set_retention(last=last, best=best)
            put_small(cluster, pins, 1, pin=True)
            put_small(cluster, best, 0)
            put_small(cluster, last, 1)
            leader, *followers = written_during(cluster, partial(put_small, cluster, puts, 1))

        row = f"kB per put with {last + best + pins} checkpoints"
        yield row, "leader", leader / puts / 1000
        yield row, "follower", max(followers) / puts / 1000

    idle_s = bench.options.idle_seconds
    with bench.cluster() as cluster, cluster.store(JOB, node=3).acquire():
        time.sleep(LAZY_FLUSH_S)
        written = written_during(cluster, partial(time.sleep, idle_s))
    for host, count in zip(["leader", "follower", "lease holder"], written, strict=True):
        yield "MB per idle day", host, count / idle_s * 86_400 / MB
