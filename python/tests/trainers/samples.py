"""One job for each form in which an adapter saves. `samples.py write ARCHIVE` records their checkpoints.

For a release, run that with its package and its daemon, and name the archive formats/VERSION.tar.gz.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections import deque
from collections.abc import Callable
from contextlib import chdir, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

import jobs
from checkpoint_store import Store
from checkpoint_store.torch import resumable
from daemon import Cluster

KILLED_AT = 11


def plain_data(store: Store | None, on_step: jobs.OnStep) -> Any:
    """Saves a variable, nested collections, and gradients that are not applied yet."""
    model, data = jobs.begin()
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)
    scale = 1.0
    state = {"recent": deque([0.0], maxlen=2), "optimizer": optimizer}
    steps = range(1, jobs.STEPS + 1)
    for step in resumable(steps, store, model=model, scale=scale, state=state) if store else steps:
        on_step(step)
        loss = jobs.loss_of(model, *data.tensors)
        (loss * scale / (1 + sum(state["recent"]))).backward()
        state["recent"].append(loss.item())
        scale *= 0.9
        if step % 4 == 0:
            optimizer.step()
            optimizer.zero_grad()
    return jobs.digest(model)


def pruning() -> list[Any]:
    from lightning.pytorch.callbacks import ModelPruning

    return [ModelPruning("l1_unstructured", amount=0.2)]


@dataclass(frozen=True)
class Sample:
    train: Callable[[Store | None, jobs.OnStep], Any]
    resumes_at: int
    processes: int = 1


# Relative folders keep the writer's paths out of the checkpoints.
lightning = partial(jobs.lightning, default_root_dir="output")
# With the default epsilon, Adam would magnify the rounding in which processors differ.
huggingface = partial(jobs.huggingface, output_dir="output", adam_epsilon=1e-2)
stream = partial(jobs.Stream, passes=1)
SAMPLES = {
    "torch": Sample(partial(jobs.plain, unfreeze=True), 9),
    "torch-plain-data": Sample(plain_data, 11),
    "torch-two-processes": Sample(jobs.plain, 9, processes=2),
    "lightning": Sample(partial(lightning, own_generator=True, make_callbacks=pruning), 9),
    "lightning-within-epoch": Sample(partial(lightning, stateful=True, every_n_steps=1), 11),
    "lightning-stream": Sample(partial(lightning, stream=stream, every_n_steps=1), 11),
    "lightning-two-processes": Sample(
        partial(lightning, devices=2, strategy="ddp", use_distributed_sampler=False), 9, processes=2
    ),
    "huggingface-best": Sample(
        partial(
            huggingface,
            eval_strategy="steps",
            eval_steps=2,
            load_best_model_at_end=True,
            metric_for_best_model="distance",
            greater_is_better=False,
        ),
        11,
    ),
    "huggingface-stream": Sample(partial(huggingface, stream=stream, max_steps=jobs.STEPS), 11),
}


def train_here(name: str, job: str, url: str, killed_at: int) -> dict[str, Any]:
    def on_step(step: int) -> None:
        jobs.kill_at(killed_at)(step)
        result["steps"].append(step)

    def weights(model: torch.nn.Module) -> list[float]:
        return torch.cat([tensor.flatten() for tensor in model.state_dict().values()]).tolist()

    result: dict[str, Any] = {"steps": []}
    with patch("jobs.digest", weights), suppress(jobs.Killed):
        result["weights"] = SAMPLES[name].train(Store(job, url) if job else None, on_step)
    return result


def train(name: str, job: str = "", url: str = "", killed_at: int = 0) -> dict[str, Any]:
    """Train a sample in an empty folder, and return its steps and weights. Without `job`, no adapter is used."""
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        if (processes := SAMPLES[name].processes) == 1:
            return train_here(name, job, url, killed_at)
        launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={processes}"]
        done = subprocess.run([*launcher, __file__, name, job, url, str(killed_at)], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return json.loads(Path("result.json").read_text())


def write(archive: Path) -> None:
    """Record each sample's newest, pinned and best rounds, and the weights of its uninterrupted run."""

    def anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        return entry.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)

    with Cluster(1) as cluster, tarfile.open(archive, "w:gz") as tar:
        for name in SAMPLES:
            folder = cluster.folder / name
            folder.mkdir()
            train(name, name, cluster.url(), KILLED_AT)

            store = cluster.store(name)
            newest, *older = store.history()
            kept = [*(entry for entry in reversed(older) if entry.pinned or entry.metric is not None), newest]
            for entry in kept:
                store.download(folder / str(entry.round), entry.round)
            rounds = [{"round": entry.round, "pin": entry.pinned, "metric": entry.metric} for entry in kept]
            (folder / "sample.json").write_text(json.dumps({"rounds": rounds, "weights": train(name)["weights"]}))
            tar.add(folder, name, filter=anonymous)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["write", archive]:
            write(Path(archive))
        case [name, job, url, killed_at]:
            result = train_here(name, job, url, int(killed_at))
            if os.environ["RANK"] == "0":
                Path("result.json").write_text(json.dumps(result))
            torch.distributed.destroy_process_group()
        case _:
            sys.exit(__doc__)
