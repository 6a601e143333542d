# mypy: disable-error-code="import-not-found"
"""Reads and writes PyTorch's files, and captures the state of training that no `state_dict()` includes."""

from __future__ import annotations

import argparse
import math
import pathlib
import pickle
import random
import re
import sys
import tarfile
import tempfile
import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import IO, Any

import torch

from . import files
from .errors import Refused


def harmless_types() -> AbstractContextManager[object]:
    """Let `torch.load(weights_only=True)` accept plain data that often ends up in schedulers and hyperparameters."""
    types: list[Any] = [pathlib.PosixPath, pathlib.PurePosixPath, argparse.Namespace]
    with suppress(ImportError):
        import numpy

        types += [numpy.dtype, numpy.ndarray, numpy.float64().__reduce__()[0], numpy.empty(0).__reduce__()[0]]
        # Numbers only: an array of objects could hold anything.
        types += {type(numpy.dtype(code)) for code in "?" + numpy.typecodes["AllInteger"] + numpy.typecodes["AllFloat"]}
    # PyTorch removes the types afterwards, even those that the program itself has allowed.
    allowed = torch.serialization.get_safe_globals()
    context: AbstractContextManager[object] = torch.serialization.safe_globals(
        [kind for kind in types if kind not in allowed]
    )
    return context


def load(path: Path, mmap: bool = False) -> Any:
    """Load a file with `weights_only`, so that a malicious checkpoint cannot run code on this host."""
    with harmless_types():
        return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)


def require_loadable(path: Path) -> None:
    """Raise `Refused` if `load()` cannot read the file. The data of its tensors is not read, so this is fast."""
    try:
        load(path, mmap=True)
    except pickle.UnpicklingError as error:
        found = re.search(r"GLOBAL (\S+)|but got <class '(.+?)'>", str(error))
        kind = found[1] or found[2] if found else "an unknown type"
        remedy = (
            "replace that value by a number, string, list or tensor, "
            "or allow its type with torch.serialization.add_safe_globals()"
        )
        # PyTorch fills only the built-in containers, even if another type is allowed.
        if kind in ("collections.deque", "collections.defaultdict") or re.search(
            "Can only (append|extend|SETITEM)", str(error)
        ):
            remedy = "convert that value to a plain list or dict"
        raise Refused(f"no host could load this checkpoint, because it holds {kind}: {remedy}") from error


def stage(state: object, check: bool) -> IO[bytes]:
    """Serialize `state` to a file without a name, so that even a killed process leaves nothing behind.

    A growing buffer in memory would take almost twice as long. With `check`, the file is loaded as a test.
    """
    file = tempfile.TemporaryFile(dir=files.staging_folder())  # noqa: SIM115 (the caller closes it)
    try:
        # Pass the open file rather than its path. Reopening would truncate the file, and ext4 then flushes the
        # file to disk when it is closed, which would slow down the save.
        torch.save(state, file)
        file.flush()
        if check:
            require_loadable(path_of(file))
    except BaseException as error:
        with suppress(OSError):
            file.close()
        if isinstance(error, (pickle.PicklingError, AttributeError, TypeError)):
            raise Refused(f"this checkpoint cannot be serialized ({error}): keep that value out of it") from error
        # After a failed write, PyTorch raises an error of its own that hides the cause.
        if isinstance(error, RuntimeError) and isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise
    return file


def path_of(file: IO[bytes]) -> Path:
    """Return a path under which any process of this user can open `file`."""
    return Path("/proc/self").resolve() / "fd" / str(file.fileno())


def file_name(rank: int) -> str:
    """Return the name, in a checkpoint's folder, of the file that process `rank` saves."""
    return f"rank-{rank}.pt" if rank else "checkpoint.pt"


class StagedFolder:
    """A folder of open files, which can be sent even after their names are deleted."""

    def __init__(self) -> None:
        self._parts: list[tuple[bytes, files.Body, bytes]] = []

    def open(self, paths: dict[str, Path]) -> None:
        """Add the files `paths`, under their keys."""
        for name, path in paths.items():
            file = path.open("rb")
            weakref.finalize(self, file.close)
            content = files.read(path_of(file))
            entry = tarfile.TarInfo(name)
            entry.size = content.length
            entry.mtime = int(time.time())
            self._parts.append((entry.tobuf(tarfile.GNU_FORMAT), content, bytes(-content.length % tarfile.BLOCKSIZE)))

    def body(self) -> files.Body:
        length = sum(len(header) + content.length + len(padding) for header, content, padding in self._parts)
        return files.Body(files.FOLDER_TYPE, length + len(files.END_OF_ARCHIVE), self)

    def __iter__(self) -> Iterator[bytes]:
        for header, content, padding in self._parts:
            yield header
            yield from content.pieces
            yield padding
        yield files.END_OF_ARCHIVE


def random_state() -> dict[str, Any]:
    """Return the state of the global random generators, in types that `torch.load(weights_only=True)` accepts."""
    state: dict[str, Any] = {"python": random.getstate(), "torch": torch.get_rng_state()}
    if "numpy" in sys.modules:
        name, keys, *rest = sys.modules["numpy"].random.get_state()
        state["numpy"] = (name, keys.tolist(), *rest)
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state_all()
    return state


def set_random_state(state: dict[str, Any]) -> None:
    """Restore what `random_state()` returned."""
    random.setstate(state["python"])
    torch.set_rng_state(state["torch"].cpu())
    if "numpy" in state and "numpy" in sys.modules:
        sys.modules["numpy"].random.set_state(state["numpy"])
    # This host may have fewer devices than the one that saved.
    for device, device_state in enumerate(state.get("cuda", [])[: torch.cuda.device_count()]):
        torch.cuda.set_rng_state(device_state.cpu(), device)


def metric_of(models: Iterable[torch.nn.Module]) -> float | None:
    """Return NaN if training has diverged, so that the store keeps a round from before, and otherwise None."""

    def extremes(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
        for tensor in tensors:
            # This fails for integers of some widths, and for sparse, empty and uninitialized tensors.
            with suppress(RuntimeError, ValueError, TypeError):
                yield torch.stack(torch.aminmax(tensor.detach())).cpu()

    for model in models:
        if not all(pair.isfinite().all() for pair in extremes(model.parameters())):
            return math.nan
        # A buffer, such as a mask, may be infinite on purpose.
        if any(pair.isnan().any() for pair in extremes(model.buffers())):
            return math.nan
    return None


def set_gradients(parameters: Iterable[Any], gradients: Iterable[Any]) -> None:
    for parameter, gradient in zip(parameters, gradients, strict=False):
        parameter.grad = None if gradient is None else gradient.to(parameter.device)


class Freezing:
    """Tracks which parts of a model are frozen, unfrozen or switched between `train()` and `eval()` from now on."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._initial = {key: getattr(part, key[1]) for key, part in self._parts().items()}

    def changes(self) -> dict[tuple[str, str], bool]:
        now = {key: getattr(part, key[1]) for key, part in self._parts().items()}
        return {key: value for key, value in now.items() if value != self._initial.get(key)}

    def apply(self, changes: dict[tuple[str, str], bool]) -> None:
        for key, part in self._parts().items():
            if key in changes:
                setattr(part, key[1], changes[key])

    def _parts(self) -> dict[tuple[str, str], Any]:
        parameters = {(name, "requires_grad"): parameter for name, parameter in self._model.named_parameters()}
        flags = ("training", "track_running_stats")
        return {
            **parameters,
            **{
                (name, flag): module
                for name, module in self._model.named_modules()
                for flag in flags
                if hasattr(module, flag)
            },
        }
