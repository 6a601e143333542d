# mypy: disable-error-code="import-not-found"
"""Carries the best models of Lightning's `ModelCheckpoint` in the job's checkpoints, to the host that resumes it."""

from __future__ import annotations

import filecmp
import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from . import files

# The folder of a checkpoint that has these files.
FOLDER = "best"
_PATH_KEYS = ("best_model_path", "kth_best_model_path", "last_model_path")

_log = logging.getLogger("checkpoint_store")


def describe(callbacks: list[Any], is_last: bool) -> tuple[dict[str, Path], dict[str, Any]]:
    """Return the local files that the next checkpoint includes, by their names in it, and a record for `restore()`."""
    best = []
    for callback in callbacks:
        # Without `monitor`, the newest model counts as the best, and a resumed job would soon replace it.
        if callback.monitor is not None or is_last:
            best += [callback.best_model_path, *(callback.best_k_models if callback.save_top_k > 0 else ())]
    names = {path: f"{FOLDER}/{index}.ckpt" for index, path in enumerate(dict.fromkeys(filter(os.path.isfile, best)))}

    # A ranked model needs no stamp: it is included, is never deleted, or is missing and may be copied by hand.
    ranked = {path for callback in callbacks for path in callback.best_k_models}
    stamps = {path: _stamp(path) for each in callbacks for path in _paths_in(each.state_dict()) if path not in ranked}
    return {name: Path(path) for path, name in names.items()}, {"names": names, "stamps": stamps}


def restore(state: dict[str, Any], callback: Any, checkpoint: Path, record: dict[str, Any]) -> dict[str, Any]:
    """Copy the files that `state` names from `checkpoint` to the folder of `callback`, and return the new state.

    Lightning itself would forget the scores if that folder has changed, as it does with each version of a logger, and
    so take a worse model for the best.
    """
    names = {path: str(path).removeprefix(str(state["dirpath"])) for path in _paths_in(state)}
    # The callback later deletes these files, so a checkpoint must not be able to name any other.
    if foreign := [path for path, name in names.items() if not _is_below(name, path)]:
        _log.warning("ModelCheckpoint forgets its earlier files, because %r is not in its dirpath", foreign[0])
        return {**state, **dict.fromkeys(_PATH_KEYS, ""), "best_k_models": {}}

    targets = {path: f"{callback.dirpath}{name}" for path, name in names.items()}
    if "://" not in str(callback.dirpath):
        _place(targets, Path(callback.dirpath), checkpoint, record)
    return {
        **state,
        **{key: targets.get(state.get(key, ""), "") for key in _PATH_KEYS},
        "best_k_models": {targets[path]: score for path, score in state["best_k_models"].items()},
        "dirpath": callback.dirpath,
    }


def _place(targets: dict[str, str], folder: Path, checkpoint: Path, record: dict[str, Any]) -> None:
    """Leave only this job's files at `targets`, which are new paths by old path. The callback will replace them."""
    included = {f"{FOLDER}/{file.name}": file for file in (checkpoint / FOLDER).glob("*")}
    sources = {path: included[name] for path, name in record.get("names", {}).items() if name in included}

    def is_own(path: str, target: str) -> bool:
        if path in sources:
            return os.path.isfile(target) and filecmp.cmp(sources[path], target, shallow=False)
        return path not in record.get("stamps", {}) or record["stamps"][path] == _stamp(target)

    existing = {path: target for path, target in targets.items() if os.path.lexists(target)}
    files.set_aside(folder, [Path(target) for path, target in existing.items() if not is_own(path, target)])

    for path, target in targets.items():
        if path in sources and not os.path.lexists(target):
            Path(target).parent.mkdir(parents=True, exist_ok=True)
            files.write(Path(target), files.read(sources[path]).pieces, folder=False)


def _paths_in(state: dict[str, Any]) -> list[str]:
    return [path for path in dict.fromkeys([*map(state.get, _PATH_KEYS), *state["best_k_models"]]) if path]


def _stamp(path: str) -> tuple[int, int] | None:
    """Return what tells a file from another of the same name."""
    with suppress(OSError):
        status = os.lstat(path)
        return status.st_size, status.st_mtime_ns
    return None


def _is_below(name: str, path: str) -> bool:
    return name != path and name.startswith("/") and name == os.path.normpath(name) and "::" not in name
