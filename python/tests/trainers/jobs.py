"""Tiny training jobs with dropout, shuffling, Adam and a schedule, so that any lost state changes their weights.

Each takes a `Store`, or None to train without an adapter, and calls `on_step` with the number of each step before it.
As a program, it is one host of test_failover.py.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import logging
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from checkpoint_store import Store

OnStep = Callable[[int], object]
STEPS_PER_EPOCH = 4
EPOCHS = 4
STEPS = STEPS_PER_EPOCH * EPOCHS

torch.set_num_threads(1)


class Killed(Exception):
    """Simulates a kill when the job runs inside the test process."""


def kill_at(victim: int) -> OnStep:
    def on_step(step: int) -> None:
        if step == victim:
            raise Killed

    return on_step


def signal_at(victim: int, number: int = signal.SIGTERM) -> OnStep:
    return lambda step: step == victim and signal.raise_signal(number)


class Stream(IterableDataset):
    """Yields `items` for `passes` passes, or endlessly, and has no length."""

    def __init__(self, items: Any, passes: int | None) -> None:
        self.items = items
        self.passes = passes

    def __iter__(self) -> Iterator[Any]:
        return itertools.chain.from_iterable(itertools.repeat(self.items, *filter(None, [self.passes])))


def reseed_by_rank() -> None:
    """Give each process its own noise, so that a resumed job needs the random state of each."""
    seed = int(os.environ.get("LOCAL_RANK", "0"))
    random.seed(seed)
    np.random.seed(seed)


def digest(model: torch.nn.Module) -> str:
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())).hexdigest()


def begin() -> tuple[torch.nn.Module, TensorDataset]:
    reseed_by_rank()
    torch.manual_seed(0)
    inputs = torch.randn(4 * STEPS_PER_EPOCH, 3)
    network = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1))
    return network, TensorDataset(inputs, inputs.sum(dim=1, keepdim=True))


def loss_of(network: torch.nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    noise = 0.1 * (random.random() + np.random.normal())
    return torch.nn.functional.mse_loss(network(inputs + noise), targets)


def cosine_of(step: int) -> Any:
    return np.cos(step / 20)


def take_exact(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the adapter's option from those of a trainer. The adapters of samples.py may be too old to know it."""
    return {"exact": options.pop("exact")} if "exact" in options else {}


def plain(
    store: Store | None,
    on_step: OnStep,
    workers: int = 0,
    epochs: int = EPOCHS,
    cosine: bool = False,
    unfreeze: bool = False,
    **options: Any,
) -> str:
    from checkpoint_store.torch import resumable

    model, data = begin()
    first = model[0].requires_grad_(not unfreeze)
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    shuffle = torch.Generator().manual_seed(1 + int(os.environ.get("RANK", "0")))
    loader = DataLoader(
        data,
        batch_size=4,
        shuffle=True,
        generator=shuffle,
        num_workers=workers,
        multiprocessing_context="fork" if workers else None,
    )
    optimizer = torch.optim.Adam([parameter for parameter in model.parameters() if parameter.requires_grad], lr=0.05)
    schedule = (
        torch.optim.lr_scheduler.LambdaLR(optimizer, cosine_of)
        if cosine
        else torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    )
    objects = {"model": model, "optimizer": optimizer, "schedule": schedule, "shuffle": shuffle}
    for epoch in range(epochs) if store is None else resumable(range(epochs), store, **objects, **options):
        if unfreeze and epoch == 1:
            optimizer.add_param_group({"params": first.requires_grad_().parameters(), "lr": 0.01})
        for step, batch in enumerate(loader, epoch * STEPS_PER_EPOCH + 1):
            on_step(step)
            optimizer.zero_grad()
            loss_of(model, *batch).backward()
            optimizer.step()
            schedule.step()
    return digest(model)


def lightning(
    store: Store | None,
    on_step: OnStep,
    stateful: bool = False,
    workers: int = 0,
    validate: bool = False,
    every_n_steps: int | None = None,
    stream: Callable[[Any], Any] | None = None,
    hyperparameter: object = None,
    own_generator: bool = False,
    averaged: bool = False,
    make_callbacks: Callable[[], list[Any]] = list,
    **options: Any,
) -> str:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import BatchSizeFinder
    from torchdata.stateful_dataloader import StatefulDataLoader

    from checkpoint_store.lightning import fit

    class Model(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = network
            self.backbone = network[0]
            self.hparams["value"] = hyperparameter
            self.lr = 0.05
            self.batch_size = 4

        def train_dataloader(self) -> Any:
            return DataLoader(data, batch_size=self.batch_size, shuffle=True)

        def training_step(self, batch: Any, index: int) -> torch.Tensor:
            on_step(self.global_step + 1)
            # Never improves, so the plateau schedule changes the rate after every epoch but the first.
            self.log("plateau", 1.0)
            return loss_of(self.network, *batch)

        def validation_step(self, batch: Any, index: int) -> None:
            loss_of(self.network, *batch)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.Adam(
                [parameter for parameter in self.parameters() if parameter.requires_grad], lr=self.lr
            )
            # Weight averaging accepts only one schedule.
            if averaged:
                return optimizer
            schedules = [
                {"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"},
                {
                    "scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0),
                    "monitor": "plateau",
                },
            ]
            return [optimizer], schedules

    accepted = take_exact(options)
    network, data = begin()
    if averaged:
        network.insert(1, torch.nn.BatchNorm1d(8))
    model = Model()
    shuffling = {"shuffle": not stream, "generator": torch.Generator().manual_seed(1) if own_generator else None}
    loaders = [
        (StatefulDataLoader if stateful else DataLoader)(
            stream(list(data)) if stream else data, batch_size=4, num_workers=workers, **shuffling
        )
    ]
    loaders += [DataLoader(data, batch_size=8)] * validate
    with tempfile.TemporaryDirectory() as folder:
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        trainer = Trainer(
            **{
                "accelerator": "cpu",
                "default_root_dir": folder,
                "max_epochs": EPOCHS,
                "callbacks": make_callbacks(),
                **quiet,
                **options,
            }
        )
        if any(isinstance(callback, BatchSizeFinder) for callback in trainer.callbacks):
            loaders = []
        if store is None:
            trainer.fit(model, *loaders)
        else:
            fit(trainer, model, *loaders, job=store, every_n_steps=every_n_steps, **accepted)
    return digest(model)


def huggingface(
    store: Store | None,
    on_step: OnStep,
    make_callbacks: Callable[[], list[Any]] = list,
    stream: Callable[[Any], Any] | None = None,
    cosine: bool = False,
    **options: Any,
) -> str:
    from transformers import GPT2Config, GPT2LMHeadModel, PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from checkpoint_store.huggingface import train

    class Steps(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            on_step(state.global_step + 1)

    def metrics(_: Any) -> dict[str, float]:
        return {"distance": abs(trainer.state.global_step - 4)}

    accepted = take_exact(options)
    begin()
    model = GPT2LMHeadModel(
        GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    )
    data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(16, (4 * STEPS_PER_EPOCH, 8))]
    # Each run has a folder of its own, as it would on another host.
    with tempfile.TemporaryDirectory() as folder:
        defaults = {
            "output_dir": folder,
            "num_train_epochs": EPOCHS,
            "per_device_train_batch_size": 4,
            "learning_rate": 0.05,
            "save_steps": 2,
        }
        args = TrainingArguments(**{**defaults, "use_cpu": True, "disable_tqdm": True, "report_to": "none", **options})
        optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
        trainer = Trainer(
            model,
            args,
            train_dataset=stream(data) if stream else data,
            eval_dataset=data[:4],
            compute_metrics=metrics,
            callbacks=[Steps(), *make_callbacks()],
            optimizers=(optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, cosine_of)) if cosine else (None, None),
        )
        trainer.remove_callback(PrinterCallback)
        if store is None:
            trainer.train()
        else:
            output = train(trainer, store, **accepted)
            with redirect_stdout(StringIO()):
                trainer.log_metrics("train", output.metrics)
    return digest(model)


def main() -> None:
    """Arguments: the job's function, its options as JSON, and a step. Prints each step, then the digest.

    Before that step, the first process waits until a file `go` exists. Without CHECKPOINT_STORE_URL, no adapter is
    used.
    """
    name, options, pause_at = sys.argv[1:]
    is_first = os.environ.get("LOCAL_RANK", "0") == "0"

    def on_step(step: int) -> None:
        if is_first:
            print(f"step {step} in process {os.getpid()}", flush=True)
            while step == int(pause_at) and not Path("go").exists():
                time.sleep(0.01)

    weights = globals()[name](
        Store(name) if "CHECKPOINT_STORE_URL" in os.environ else None, on_step, **json.loads(options)
    )
    if is_first:
        print(f"weights {weights}", flush=True)
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    logging.basicConfig()
    logging.getLogger("checkpoint_store").setLevel(logging.INFO)
    main()
