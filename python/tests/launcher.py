"""Starts a cluster of real daemons on this machine, for the tests and the benchmarks."""

from __future__ import annotations

import errno
import functools
import itertools
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import Self

TIMEOUT_S = 60.0
PORT = 9465

_addresses = itertools.count(1)


def wait_until(condition: Callable[[], object], what: str, timeout_s: float | None = None) -> None:
    # Read now, because slow suites raise the default.
    timeout_s = timeout_s or TIMEOUT_S
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout_s} s for {what}")
        time.sleep(0.02)


def stop(process: subprocess.Popen[Any]) -> None:
    """Send SIGKILL and close the pipes."""
    with process:
        process.kill()


def loopback_address() -> str:
    """Return a new address, which no other process that calls this function uses."""
    high, low = divmod(os.getpid(), 256)
    return f"127.{128 + high % 127}.{low}.{next(_addresses)}"


class Daemons:
    """The hosts of a new cluster of `program`, numbered from 1. None runs at first.

    Their files are in a temporary folder inside `parent`. `store_options` are lines of the cluster file's `[store]`.
    """

    def __init__(
        self,
        program: Path,
        addresses: Sequence[str],
        *,
        trainers: int = 0,
        store_options: str = "",
        parent: Path | None = None,
    ) -> None:
        self.program = program
        self.addresses = list(addresses)
        self.nodes = range(1, len(addresses) + 1)
        self._processes: dict[int | str, subprocess.Popen[bytes]] = {}
        self._temporary = tempfile.TemporaryDirectory(dir=parent)
        self.folder = Path(self._temporary.name)
        try:
            self._write_cluster_files(trainers, store_options)
        except BaseException:
            self._temporary.cleanup()
            raise

    def _write_cluster_files(self, trainers: int, store_options: str) -> None:
        options = [f"--trainers={trainers}"] if trainers else []
        subprocess.run(
            [self.program, "cluster", *self.addresses, *options], cwd=self.folder, check=True, stdout=subprocess.DEVNULL
        )
        original = self.folder / "cluster.toml"
        original.write_text(original.read_text().replace("[store]\n", f"[store]\n{store_options}"))
        # Each daemon rewrites its cluster file.
        for node in self.nodes:
            shutil.copy(original, self.folder / f"cluster-{node}.toml")

    def url(self, node: int = 1) -> str:
        return f"http://{self.addresses[node - 1]}:{PORT}"

    def store_folder(self, node: int) -> Path:
        return self.folder / f"store-{node}"

    def workdir(self, name: int | str) -> Path:
        """The working directory of the process `name`."""
        return self.folder

    def start(self, *nodes: int, wait: bool = True, options: Sequence[str] = ()) -> None:
        for node in nodes:
            files = ["--cluster", f"{self.folder}/cluster-{node}.toml", "--store", str(self.store_folder(node))]
            self.serve(node, *files, "--node", str(node), "--listen", self.url(node).removeprefix("http://"), *options)
        for node in nodes if wait else ():
            wait_until(functools.partial(self._is_ready, node), f"node {node} to be ready")

    def serve(self, name: int | str, *options: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{name}.log").open("wb") as log:
            self._processes[name] = self._spawn(name, [str(self.program), "serve", *options], log)
        return self._processes[name]

    def _spawn(self, name: int | str, command: list[str], log: IO[bytes], **options: Any) -> subprocess.Popen[bytes]:
        """A subclass may wrap this, to start the process elsewhere or with further `options` of `Popen`."""
        return subprocess.Popen(
            command, cwd=self.workdir(name), stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options
        )

    def command(self, node: int, *arguments: str) -> str:
        """Run the command line against `node`, and return its output."""
        environment = {**os.environ, "CHECKPOINT_STORE_URL": self.url(node)}
        return subprocess.check_output([self.program, *arguments], cwd=self.folder, env=environment, text=True)

    def process(self, name: int | str) -> subprocess.Popen[bytes]:
        return self._processes[name]

    def is_started(self, name: int | str) -> bool:
        """Whether the process has been started, and has not been killed or seen to exit since."""
        return name in self._processes and self._processes[name].returncode is None

    def log(self, *names: int | str) -> str:
        """Return the output of the named processes (default: all) since their last start."""
        return "".join((self.folder / f"{name}.log").read_text() for name in names or self._processes)

    def kill(self, node: int | str) -> None:
        stop(self._processes[node])

    def close(self) -> None:
        for node in self._processes:
            self.kill(node)
        wait_until(self._remove_folder, "the daemons' children to stop writing")

    def _remove_folder(self) -> bool:
        """A killed daemon's Python processes may still create a file before they notice."""
        try:
            self._temporary.cleanup()
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
        return not os.path.exists(self._temporary.name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _is_ready(self, node: int) -> bool:
        log = self.log(node)
        assert self._processes[node].poll() is None, f"node {node} has exited:\n{log}"
        return "ready for jobs" in log
