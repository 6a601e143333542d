"""Times what users call on inputs of growing size, beside rsync.

rsync makes as many copies as the operation, and its time includes one sync of the file system.
"""

import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from .cluster import Bench, Cluster, Cost, Sample, cost, flush, run, write_random

# The job that the operations on a single job use.
JOB = "job-0"
MAX_RETAINED = 50
CURL = "curl --silent --show-error --fail --noproxy '*'"

# An operation, its cost, and that of rsync if it does the same.
Timing = tuple[str, Cost, Cost | None]


@dataclass(frozen=True)
class Input:
    bytes: int = 1000
    # With 0, a checkpoint is a file.
    files: int = 0
    jobs: int = 1
    rounds: int = 1


# Each case multiplies the field of its name.
INPUTS = {
    "bytes": Input(bytes=2_500_000),
    "files": Input(files=100),
    "jobs": Input(jobs=10),
    "rounds": Input(rounds=5),
}


class Checkpoints:
    """A folder with the checkpoints that the cluster retains, as JOB/ROUND."""

    def __init__(self, folder: Path, shape: Input) -> None:
        self.folder = folder
        self.shape = shape
        self.retained = min(max(shape.rounds, 2), MAX_RETAINED)

    def add(self, job: str, round: int) -> Path:
        path = self.folder / job / str(round)
        files = [path / f"part-{number}" for number in range(self.shape.files)] or [path]
        files[0].parent.mkdir(parents=True, exist_ok=True)
        for file in files:
            write_random(file, self.shape.bytes)
        return path

    def prune(self) -> None:
        rounds = sorted((self.folder / JOB).iterdir(), key=lambda path: int(path.name))
        run("rm", "--recursive", "--force", *rounds[: -self.retained])


def shell(script: str, *arguments: str | Path) -> None:
    run("bash", "-eo", "pipefail", "-c", script, "bash", *arguments)


def rsync(source: Path, targets: list[Path], *options: str) -> Cost:
    def copy() -> None:
        for target in targets:
            run("rsync", "--archive", *options, f"{source}/" if source.is_dir() else source, target)
        flush(targets[0])

    flush(source)
    return cost(copy)


def three_copies(source: Path, work: Path) -> Cost:
    targets = [work / f"copy-{number}" for number in range(3)]
    took = rsync(source, targets)
    run("rm", "--recursive", *targets)
    return took


def transfers(cluster: Cluster, is_folder: bool) -> dict[str, tuple[Callable[[Path], object], ...]]:
    """Returns the put and the get of each interface."""
    url = f"{cluster.url()}/v1/jobs/{JOB}/checkpoints"
    if is_folder:
        upload = f'tar -cC "$2" . | {CURL} -T - -H "content-type: application/x-tar" "$1/next"'
        download = f'mkdir "$2"; {CURL} "$1/latest" | tar -xC "$2"; sync --file-system "$2"'
    else:
        upload = f'{CURL} -T "$2" "$1/next"'
        download = f'{CURL} -o "$2" "$1/latest"; sync "$2"'

    store = cluster.store(JOB)
    return {
        "command": (partial(cluster.cli, "put", "--job", JOB), partial(cluster.cli, "get", "--job", JOB)),
        "HTTP": (partial(shell, upload, url), partial(shell, download, url)),
        "Python": (partial(store.put, "next"), store.download),
    }


def fill(cluster: Cluster, checkpoints: Checkpoints) -> Iterator[Timing]:
    shape = checkpoints.shape
    cluster.store(JOB).set_retention(last=checkpoints.retained)
    names = [(f"job-{job}", round + 1) for job in range(shape.jobs) for round in range(shape.rounds)]
    paths = [(job, round, checkpoints.add(job, round)) for job, round in names]
    flush(checkpoints.folder)

    took = cluster.cost(lambda: [cluster.store(job).put(round, path) for job, round, path in paths])
    if len(paths) > 1:
        yield "put of all, Python", took, None
    cluster.await_quiet()


def put_and_get(cluster: Cluster, checkpoints: Checkpoints, work: Path) -> Iterator[Timing]:
    interfaces = transfers(cluster, is_folder=checkpoints.shape.files > 0)
    for round, (interface, (put, get)) in enumerate(interfaces.items(), checkpoints.shape.rounds + 1):
        source = checkpoints.add(JOB, round)
        plain = three_copies(source, work)
        flush(work)
        yield f"put, {interface}", cluster.cost(partial(put, source)), plain
        cluster.await_quiet()

        plain = rsync(source, [work / "plain"])
        yield f"get, {interface}", cluster.cost(partial(get, work / "got")), plain
        run("diff", "--recursive", "--brief", source, work / "got")
        run("rm", "--recursive", work / "got", work / "plain")
        checkpoints.prune()


def small_requests(cluster: Cluster) -> Iterator[Timing]:
    store = cluster.store(JOB)
    newest = store.history()[0].round
    for command in ["status", "ls", "jobs", f"ls --job {JOB}", f"jobs --job {JOB}"]:
        yield f"{command.removesuffix(' ' + JOB)}, command", cluster.cost(partial(cluster.cli, *command.split())), None
    for path in ["/v1/status/jobs", "/metrics", "/"]:
        yield f"GET {path}, HTTP", cluster.cost(partial(shell, f'{CURL} "$1"', cluster.url() + path)), None

    yield "history, Python", cluster.cost(store.history), None
    yield "pin and unpin, Python", cluster.cost(lambda: (store.pin(newest), store.unpin(newest))), None
    yield "acquire and release, Python", cluster.cost(lambda: store.acquire().release()), None


def timings(bench: Bench, shape: Input, work: Path) -> Iterator[Timing]:
    checkpoints = Checkpoints(work / "checkpoints", shape)
    backup = work / "backup"
    with bench.cluster() as cluster:
        yield from fill(cluster, checkpoints)
        yield from put_and_get(cluster, checkpoints, work)
        yield from small_requests(cluster)

        # An update verifies what the backup has.
        for name, options in [("backup", []), ("unchanged backup", ["--checksum"])]:
            plain = rsync(checkpoints.folder, [work / "plain"], *options)
            yield f"{name}, command", cluster.cost(partial(cluster.cli, "backup", backup)), plain
        shutil.rmtree(work / "plain")
        newest = checkpoints.folder / JOB / str(cluster.store(JOB).history()[0].round)

    plain = three_copies(checkpoints.folder, work)
    with bench.cluster() as cluster:
        flush(work)
        yield "restore, command", cluster.cost(partial(cluster.cli, "restore", backup)), plain
        cluster.store(JOB).download(work / "got")
        run("diff", "--recursive", "--brief", newest, work / "got")
        yield "rm, command", cluster.cost(partial(cluster.cli, "rm", "--job", JOB)), None


def measure(dimension: str, bench: Bench) -> Iterator[Sample]:
    for scale in bench.options.scales:
        size = scale * getattr(INPUTS[dimension], dimension)
        label = f"{size / 1e6:g} MB" if dimension == "bytes" else f"{size:,}"
        work = bench.work / "input"
        for name, took, plain in timings(bench, replace(INPUTS[dimension], **{dimension: size}), work):
            yield name, f"{label}: ms", took.elapsed_ms
            yield name, f"{label}: processor-ms", took.cpu_ms
            yield name, f"{label}: times rsync", took.elapsed_ms / plain.elapsed_ms if plain else None
        shutil.rmtree(work)
