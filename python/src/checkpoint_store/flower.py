"""Flower jobs that survive the host of their ServerApp: `Replicated(FedAvg(...), job="plates")`."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from logging import INFO, WARN
from zlib import crc32

import flwr

if flwr.__version__.split(".")[:2] != ["1", "42"]:
    raise ImportError(
        f"checkpoint_store.flower runs rounds as flwr 1.42 does, and this is flwr {flwr.__version__}: "
        "pip install 'flwr>=1.42,<1.43'"
    )

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.common import log
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy
from flwr.serverapp.strategy.strategy_utils import log_strategy_start_info

from .errors import DiskFull, NotLeader, Refused
from .job import CannotKeep, Job, OtherJob
from .store import Store

__all__ = ["CannotKeep", "OtherJob", "Replicated"]

# Appended to the job's name for the checkpoints of what its evaluations gave.
EVALUATED = ".evaluated"
MAX_JOB_NAME = 64 - len(EVALUATED)
DISK_FULL_PAUSE_S = 10.0
# Pauses between two looks for replies. They grow with the time that nodes take, of which they are a tenth.
SHORTEST_POLL_S = 0.5
LONGEST_POLL_S = 3.0
PARENT_POLL_S = 1.0


class Replicated:
    """A strategy whose rounds count once their outcome is in the store, and which continues from there.

    `start()` is used like that of the strategy. It raises `NotLeader` when another host has taken over.
    `ignore` names attributes of the strategy that need not be kept. For the rest see `Store`.
    """

    def __init__(
        self,
        strategy: Strategy,
        job: str,
        url: str | None = None,
        timeout_s: float = 60.0,
        ignore: Iterable[str] = (),
    ) -> None:
        if type(strategy).start is not Strategy.start:
            raise CannotKeep(
                f"{type(strategy).__name__} has a start() of its own, which would not be called: "
                "move what it does to evaluate_fn or to aggregate_train()"
            )
        if len(job) > MAX_JOB_NAME:
            raise Refused(f"job {job!r}: longer than {MAX_JOB_NAME} characters; choose a shorter name")
        self.strategy = strategy
        self.store = Store(job, url, timeout_s)
        # Small, and apart: the model is saved before it is evaluated, and is not saved again.
        self._evaluations = Store(job + EVALUATED, url, timeout_s)
        self._ignore = tuple(ignore)

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None,
    ) -> Result:
        """Train until the job has `num_rounds` rounds, those of earlier processes included.

        The loop is that of `Strategy.start()`, which cannot begin at a later round.
        """
        train_config = ConfigRecord() if train_config is None else train_config
        evaluate_config = ConfigRecord() if evaluate_config is None else evaluate_config
        job = Job(self.strategy, initial_arrays, train_config, evaluate_config, self._ignore)
        self._lead()
        log(INFO, "Starting %s strategy, replicated as job %s:", type(self.strategy).__name__, self.store.job)
        log_strategy_start_info(num_rounds, initial_arrays, train_config, evaluate_config)
        self.strategy.summary()
        rounds_done = self._restore(job, num_rounds)
        result = job.result

        # A round is evaluated after it was saved. Where that was cut off, the last saved one is evaluated again.
        is_evaluated = self._restore_evaluation(job, rounds_done)
        for current_round in range(rounds_done + is_evaluated, num_rounds + 1):
            if current_round > rounds_done:
                log(INFO, "")
                log(INFO, "[ROUND %s/%s]", current_round, num_rounds)
                messages = self.strategy.configure_train(current_round, job.arrays, train_config, grid)
                replies = self._ask(grid, messages, timeout)
                arrays, metrics = self.strategy.aggregate_train(current_round, replies)
                if arrays is not None:
                    job.arrays = result.arrays = arrays
                if metrics is not None:
                    log(INFO, "\t└──> Aggregated MetricRecord: %s", metrics)
                    result.train_metrics_clientapp[current_round] = metrics
                self._save(f"round {current_round}", self.store, current_round, job.to_bytes(num_rounds))

            if current_round > 0:
                messages = self.strategy.configure_evaluate(current_round, job.arrays, evaluate_config, grid)
                replies = self._ask(grid, messages, timeout)
                metrics = self.strategy.aggregate_evaluate(current_round, replies)
                if metrics is not None:
                    log(INFO, "\t└──> Aggregated MetricRecord: %s", metrics)
                    result.evaluate_metrics_clientapp[current_round] = metrics

            if evaluate_fn:
                metrics = evaluate_fn(current_round, job.arrays)
                log(INFO, "Global evaluation of round %s: %s", current_round, metrics)
                if metrics is not None:
                    result.evaluate_metrics_serverapp[current_round] = metrics

            evaluation = job.evaluation_to_bytes(current_round)
            if current_round > 0 and evaluation:
                self._save(f"the evaluation of round {current_round}", self._evaluations, current_round, evaluation)
            if current_round == rounds_done + 1 and current_round < num_rounds:
                # Otherwise the next round would be trained before what the evaluation has added is refused.
                job.check()

        log(INFO, "")
        log(INFO, "Final results:\n%s", result)
        return result

    def _lead(self) -> None:
        # `harness serve --flower` starts the app on every host beforehand, so that a successor has nothing to load.
        if os.environ.get("CHECKPOINT_STORE_STANDBY") == "1":
            _end_with_parent()
            log(INFO, "Job %s: standing by until this host leads", self.store.job)
            leader = self.store.wait_until_leading()
        else:
            leader = self.store.lead()
        self._evaluations.write_in(leader)

    def _restore(self, job: Job, num_rounds: int) -> int:
        """Continue from the last saved round, and return its number: 0 if there is none."""
        name = self.store.job
        saved = self.store.latest()
        if saved is None:
            self._evaluations.forget()
            return 0
        try:
            job.restore(saved.data)
        except OtherJob as error:
            raise OtherJob(
                f"round {saved.round} of job {name} cannot be continued: {error.reason}. "
                f'Choose another job name, or remove its checkpoints with Store("{name}").forget()'
            ) from None
        if saved.round < num_rounds:
            log(INFO, "Job %s continues after round %s", name, saved.round)
        else:
            log(INFO, "Job %s has all of its %s rounds", name, saved.round)
            log(INFO, 'To train on, raise num_rounds; to train anew, Store("%s").forget()', name)
        return saved.round

    def _restore_evaluation(self, job: Job, current_round: int) -> bool:
        """Take over how the last saved round was evaluated, if that is known and all that follows from it."""
        known = current_round > 0 and not job.learns_from_evaluation
        saved = self._evaluations.latest() if known else None
        if saved is None or saved.round != current_round:
            return False
        job.restore_evaluation(current_round, saved.data)
        return True

    def _ask(self, grid: Grid, messages: Iterable[Message], timeout_s: float) -> list[Message]:
        """`grid.send_and_receive()` without three of its ways in flwr 1.42.

        It looks for replies every 3 s, which is most of a round of a small model. It returns them as they came, so that
        sums of floats, and with them the model, differ from run to run. And it waits for an hour where the nodes have
        gone over to another host, or this one is cut off from them.
        """
        begun = time.monotonic()
        # What could not be sent has no id, and no reply.
        waiting = {message_id for message_id in grid.push_messages(messages) if message_id}
        replies: list[Message] = []
        while True:
            new = list(grid.pull_messages(waiting))
            replies += new
            waiting -= {reply.metadata.reply_to_message_id for reply in new}
            waited_s = time.monotonic() - begun
            if not waiting or waited_s > timeout_s:
                return sorted(replies, key=_by_content)
            time.sleep(min(max(SHORTEST_POLL_S, waited_s / 10), LONGEST_POLL_S))
            self.store.check_leadership()

    def _save(self, what: str, store: Store, current_round: int, data: bytes) -> None:
        told = False
        while True:
            try:
                store.put(current_round, data)
                return
            except NotLeader as error:
                raise NotLeader(
                    f"{what} does not count, because this host no longer leads: {error}. "
                    "The next leader continues after the last saved round",
                    error.leader,
                ) from None
            except DiskFull as error:
                # The round is in memory only. Giving up would lose it, and the next start would meet the same disk.
                if not told:
                    log(WARN, "%s waits until it can be saved. Make room on the disk: %s", what.capitalize(), error)
                told = True
                time.sleep(DISK_FULL_PAUSE_S)


def _by_content(reply: Message) -> int:
    """The same for the same arrays, whichever node they are from: ids of nodes are random."""
    checksum = 0
    if reply.has_content():
        for record in reply.content.array_records.values():
            for array in record.values():
                checksum = crc32(array.data, checksum)
    return checksum


def _end_with_parent() -> None:
    """End this process once the SuperLink that started it is gone: flwr 1.42 can wait for its answer for ever."""
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_S)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
