"""Three hosts on loopback, and what an operation costs them."""

import argparse
import os
import re
import resource
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from checkpoint_store import Store
from launcher import Daemons, loopback_address, wait_until

MB = 1_000_000
BLOCK_BYTES = 1 << 20
TIMEOUT_S = 900
# The hosts are quiet if they use no more than this during QUIET_S. Heartbeats stay below that.
QUIET_S = 0.25
QUIET_CPU_MS = 25
QUIET_BYTES = 100_000
# One cluster runs at a time.
ADDRESSES = [loopback_address() for _ in range(3)]

# The row, the column and the value of a table's cell, which may be empty.
Sample = tuple[str, str, float | None]


@dataclass
class Cost:
    elapsed_ms: float
    cpu_ms: float


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, env=os.environ | {"LC_ALL": "C"})


def write_random(path: Path, size: int, offset: int = 0) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.seek(offset)
        for start in range(0, size, BLOCK_BYTES):
            file.write(os.urandom(min(BLOCK_BYTES, size - start)))


def flush(folder: Path) -> None:
    """Syncs the file system of `folder`."""
    run("sync", "--file-system", folder)


def own_cpu_ms() -> float:
    """Returns the processor time of this process, and of its children that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (time.process_time() + children.ru_utime + children.ru_stime)


def cost(action: Callable[[], object], cpu_ms: Callable[[], float] = own_cpu_ms) -> Cost:
    before_ms = cpu_ms()
    begun = time.monotonic()
    action()
    return Cost(1000 * (time.monotonic() - begun), cpu_ms() - before_ms)


class Cluster(Daemons):
    uses_unix_sockets = False

    def url(self, node: int = 1) -> str:
        return f"unix:{self.folder}/{node}" if self.uses_unix_sockets else super().url(node)

    def store(self, job: str, node: int = 1) -> Store:
        return Store(job, self.url(node), TIMEOUT_S)

    def cli(self, *arguments: str | Path) -> str:
        return self.command(1, *map(str, arguments))

    def heal(self) -> None:
        """Starts the hosts that are down, and waits until all are healthy."""
        self.start(*(node for node in self.nodes if not self.is_started(node)))
        for node in self.nodes:
            self.command(node, "status", "--wait", str(TIMEOUT_S))

    def counters(self, file: str, name: str) -> list[int]:
        """Returns the value `name` in /proc/PID/`file` of each host."""
        texts = (Path(f"/proc/{self.process(node).pid}/{file}").read_text() for node in self.nodes)
        return [int(re.findall(rf"^{name}:\s*(\d+)", text, re.MULTILINE)[0]) for text in texts]

    def written_bytes(self) -> list[int]:
        return self.counters("io", "write_bytes")

    def cpu_ms(self) -> float:
        # These are the ids that `clock_getcpuclockid` returns.
        clocks = (~self.process(node).pid << 3 | 2 for node in self.nodes)
        return 1000 * sum(map(time.clock_gettime, clocks))

    def cost(self, action: Callable[[], object]) -> Cost:
        """Returns the cost of `action`, with the processor time of all hosts."""
        return cost(action, lambda: own_cpu_ms() + self.cpu_ms())

    def await_quiet(self) -> None:
        def is_quiet() -> bool:
            before_ms = self.cpu_ms()
            before_bytes = sum(self.written_bytes())
            time.sleep(QUIET_S)
            return self.cpu_ms() - before_ms < QUIET_CPU_MS and sum(self.written_bytes()) - before_bytes < QUIET_BYTES

        wait_until(is_quiet, "the hosts to be quiet", TIMEOUT_S)

    def verify(self, job: str, expected: Path) -> None:
        """Reads the newest checkpoint from every host, and fails unless it equals `expected`."""
        copy = self.folder / "copy"
        for node in self.nodes:
            self.command(node, "get", "--job", job, str(copy))
            run("diff", "--recursive", "--brief", expected, copy)
            run("rm", "--recursive", copy)


@dataclass
class Bench:
    """One repetition of a case."""

    program: Path
    work: Path
    options: argparse.Namespace

    @contextmanager
    def cluster(self, store_options: str = "", uses_unix_sockets: bool = False) -> Iterator[Cluster]:
        """Yields a new cluster, whose leader is host 1."""
        with Cluster(self.program, ADDRESSES, store_options=store_options, parent=self.work) as cluster:
            cluster.uses_unix_sockets = uses_unix_sockets
            cluster.heal()
            cluster.store("leader").lead()
            yield cluster
