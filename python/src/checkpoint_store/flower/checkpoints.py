"""The files of a Flower job's checkpoints, and which rounds are kept for a replay.

A checkpoint is a folder:

    model.safetensors       the global model, under its own names
    state.safetensors       the strategy's state, and what else a replay needs of the calls since the last checkpoint
    optimizer.safetensors   the part of that state that is needed only to continue the training
    run.json                what is known about the run as a whole
    results-N.jsonl         the journal: one line for each call that has ended, with its result but without models,
                            and a JSON object for each report of metrics or attendance, which `get` turns into CSV
    .replay/N.*             the model and the state of the earlier checkpoint N, while the budget lasts and until
                            the job has finished
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, field
from typing import Any

from .packing import MODEL, Files, Json, about_of
from .state import StatePacker, StateUnpacker

FORMAT = 4
STATE = "state.safetensors"
OPTIMIZER = "optimizer.safetensors"
RUN = "run.json"
# `REPLAY_FOLDER` in daemon/src/jobs/catalog.rs.
KEPT = ".replay/"
# A new results file is started when the current one reaches this size. The full file no longer changes, so
# the store does not send its chunks again with every checkpoint.
_RESULTS_FILE_BYTES = 32 * 1024
# When the budget is exceeded, rounds are dropped until this share of it is used, because the daemon must list all
# kept files again after each drop.
_USED_AFTER_DROP = 0.95
# Each file takes whole pages of the disk.
_PAGE_BYTES = 4096

# Identifies a call: the index of its fit, the fit's round, the method, and the number of such calls before it.
Key = tuple[int, int, str, int]


@dataclass
class Storage:
    """Access to a job's checkpoints. `sizes` lists the files of the newest one, and `texts` has its JSON files.

    `load(paths)` returns files of the newest checkpoint. `save(round, pack, keep, forget)` durably stores the files
    that `pack()` returns, with the files in `KEPT` except `forget`. `keep` maps files of the previous checkpoint to new
    paths in `KEPT`. It returns how many bytes the disks can spare for that folder.
    """

    sizes: dict[str, int]
    texts: Files
    load: Callable[[list[str]], Files]
    save: Callable[[int, Callable[[], Files], dict[str, str], list[str]], int]


@dataclass
class Entry:
    """A call in the journal. `checkpoint` is the round of the first checkpoint after it."""

    details: dict[str, Json]
    checkpoint: int = 0

    def get(self, name: str) -> Any:
        """Return a new copy of the value `name` that was passed to `Checkpoints.add()`, or None."""
        files = [b64decode(self.details["file"])] if "file" in self.details else []
        return StateUnpacker(*files).unpack(self.details.get(name))


@dataclass
class Checkpoints:
    """Reads and writes the checkpoints in `storage`. The kept rounds take at most `budget_bytes`."""

    storage: Storage
    budget_bytes: int
    # The round of the newest checkpoint.
    round: int = 0
    # What the disks can spare, as of the last checkpoint.
    room_bytes: int | None = None
    # The sizes of the files of each checkpoint that can be read, by round and name.
    _sizes: dict[int, dict[str, int]] = field(default_factory=dict)
    _results: list[bytes] = field(default_factory=lambda: [b""])
    _open: tuple[int, Json, StateUnpacker] | None = None

    def resume(self, server_round: int) -> dict[Key, Entry]:
        """Continue after the newest checkpoint, which is that of `server_round`. Returns its journal."""
        self.round = server_round
        sizes = self.storage.sizes
        texts = self.storage.texts
        kept = {
            int(path.removeprefix(KEPT).partition(".")[0])
            for path in sizes
            if path.startswith(KEPT) and path.endswith(MODEL)
        }
        for at in sorted({*kept, server_round}):
            self._sizes[at] = {
                name: sizes[self._path(at, name)] for name in (MODEL, STATE, OPTIMIZER) if self._path(at, name) in sizes
            }
        self._results = [
            bytes(texts[f"results-{index}.jsonl"])
            for index in range(sum(path.startswith("results-") for path in texts))
        ] or [b""]
        entries = dict[Key, Entry]()
        unstored = list[Entry]()
        for line in (json.loads(line) for file in self._results for line in file.splitlines()):
            if isinstance(line, int):
                while unstored:
                    unstored.pop().checkpoint = line
            elif isinstance(line, list):
                unstored.append(Entry(line[4]))
                entries[line[0], line[1], line[2], line[3]] = unstored[-1]
        return entries

    def has(self, server_round: int) -> bool:
        """Return whether the checkpoint of `server_round` can be read."""
        return server_round in self._sizes

    def read(self, server_round: int) -> tuple[Json, StateUnpacker]:
        """Return the description and the tensors of a checkpoint. Only the last one that was read is held."""
        if self._open is None or self._open[0] != server_round:
            self._open = None
            files = self.storage.load([self._path(server_round, name) for name in self._sizes[server_round]])
            about = {
                key: value
                for path, file in files.items()
                if not path.endswith(MODEL)
                for key, value in about_of(file).items()
            }
            self._open = server_round, about, StateUnpacker(*files.values())
        return self._open[1:]

    def release(self) -> None:
        """Free what was read."""
        self._open = None
        self.storage.texts = {}

    def add(self, key: Key, **values: Any) -> None:
        """Add a call to the journal. Raises `TypeError` if a value cannot be stored."""
        packer = StatePacker()
        details = {name: packer.pack(value, name) for name, value in values.items() if value is not None}
        if packer.sources:
            details["file"] = b64encode(bytes(packer.take_file())).decode()
        self._append([*key, details])

    def add_report(self, report: Json) -> None:
        """Add a report of metrics or of attendance to the journal."""
        self._append(report)

    def reports(self) -> Iterator[Json]:
        """Yield the reports in the journal, oldest first."""
        return (json.loads(line) for file in self._results for line in file.splitlines() if line.startswith(b"{"))

    def supersede_optimizer(self) -> None:
        """Do not keep the optimizer's state of the newest checkpoint, because the next one has its successor."""
        self._sizes.get(self.round, {}).pop(OPTIMIZER, None)

    def write(
        self, server_round: int, run: Callable[[], Json], files: Files, needed: Container[int], final: Container[int]
    ) -> list[int]:
        """Store a checkpoint, and return the earlier rounds that are no longer kept.

        The oldest rounds are dropped first, but those in `final` last, and those in `needed` never.
        """
        limit = min(self.budget_bytes, self.budget_bytes if self.room_bytes is None else self.room_bytes)
        used = sum(map(_on_disk, self._sizes.values()))
        dropped = []
        forget = list[str]()
        if used > limit:
            for at in sorted((at for at in self._sizes if at not in needed), key=lambda at: (at in final, at)):
                if used > limit * (1 if at in final else _USED_AFTER_DROP):
                    used -= _on_disk(sizes := self._sizes.pop(at))
                    dropped.append(at)
                    forget += (_kept(at, name) for name in sizes if at != self.round)
        keep = {name: _kept(self.round, name) for name in self._sizes.get(self.round, ())}
        self._append(server_round)
        # The daemon leaves these files when it frees the kept rounds of a finished job.
        needed_files = [_kept(at, name) for at, sizes in self._sizes.items() if at in final for name in sizes]
        header = {
            "format": FORMAT,
            "round": server_round,
            "needed_files": needed_files,
        }

        def pack() -> Files:
            about = json.dumps(header | run(), separators=(",", ":")).encode()
            return {**files, **{f"results-{index}.jsonl": file for index, file in enumerate(self._results)}, RUN: about}

        self.room_bytes = self.storage.save(server_round, pack, keep, forget)
        self.round = server_round
        self._sizes[server_round] = {name: len(file) for name, file in files.items()}
        return dropped

    def _append(self, line: Json) -> None:
        if len(self._results[-1]) >= _RESULTS_FILE_BYTES:
            self._results.append(b"")
        self._results[-1] += json.dumps(line, separators=(",", ":")).encode() + b"\n"

    def _path(self, server_round: int, name: str) -> str:
        return name if server_round == self.round else _kept(server_round, name)


def _kept(server_round: int, name: str) -> str:
    return f"{KEPT}{server_round}.{name}"


def _on_disk(sizes: dict[str, int]) -> int:
    return sum(-(-size // _PAGE_BYTES) * _PAGE_BYTES for size in sizes.values())
