"""Tells the user where a replay differs from the original run: in which rounds, why, and what to do about it.

A *harmful* difference can change the model or overwrite a user's file. It stops the job until a person accepts it.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterable

from ..errors import Refused
from .packing import Json

log = logging.getLogger("flwr.checkpoint_store")

# Each cause is followed by its remedy. Checkpoints have the text of the foreseen ones.
NOT_KEPT = (
    "their models were not kept, so the app gets a later model in their place, and they are not evaluated again. "
    "A job frees them when it finishes. To keep more rounds until then, raise {option} and leave the disks half empty"
)
NEEDS_ROUNDS = (
    "their models were not kept or were freed when the job finished, but the app remembers something of them that is "
    "not stored, such as its best model. Train under another job name, with all rounds and a sufficient {option}"
)
NEEDS_EVALUATIONS = "the replay is fast, but the app's evaluation changes variables that are not stored. Use {option}"
FAST = (
    "the replay is fast, so the app's evaluation is not run again. "
    "It returns its recorded results, but writes no files. "
    "Use {option} if the app depends on that"
)
READS_MESSAGES = (
    "{place} handles the messages or the single replies of a round, which are not stored, so whatever it counts or "
    "collects misses these rounds. "
    "Do that in the strategy's configure_* and aggregate_* methods, and keep the result in an attribute"
)
READS_ARRAYS = (
    "the app reads the arrays of single messages or replies, which are not stored, and gets zeros instead. "
    "Do that in the strategy's configure_* and aggregate_* methods, and keep the result in an attribute"
)
STATE_TOO_EARLY = (
    "a wrapper of the Grid is skipped, and the loop may use its state before the aggregation restores that. "
    "Let the aggregation be the next statement after send_and_receive()"
)
RUNS_IDLE = (
    "a wrapper of the Grid or a workflow gets no messages, and then changes values that it did not change before. "
    "Let it return at once if the list of messages or of clients is empty"
)
OTHER_MESSAGES = (
    "{place} does not get the messages of these rounds as they were. "
    "It keeps its state, but what it writes or prints about them differs"
)
SENDS_MESSAGES = (
    "the app sends messages of its own, so the clients answer them again, from their present state. "
    "Send them in the strategy's configure_* or aggregate_* methods, and keep the result in an attribute"
)
TRAINS_AGAIN = (
    "the app sends training messages of its own, so the clients would train twice. "
    "Checkpoint its loop with restore() and save()"
)
WRITES_FILES = (
    "{method}() writes files, but is not run again, so what it wrote is only in the files of the earlier run, "
    "on its host. Write them in evaluate_fn or after the training"
)
APPENDS = (
    "the app adds to {path}, which exists already, so this file may have these rounds twice. "
    "Let the app empty the file when it starts, or write a file per round"
)
UNSTORABLE = (
    "{method}() changes {name}, which cannot be stored, so it has its initial value again, "
    "and later rounds may give another model. "
    "Keep only numbers, text, arrays and collections in it, or give it state_dict() and load_state_dict()"
)
UNSTORABLE_RESULT = "{method}() returns metrics of an unknown type, so the app does not get them. Return only numbers"
NOT_RESTORED = "{name} was not restored, so later rounds may give another model: {reason}"
OTHER_CHOICE = (
    "the app's evaluation gives other results than it did before, and so may have kept or saved another model. "
    "Give all hosts the same test data, and seed the evaluation from the round number"
)
OTHER_SAVES = (
    "the app's workflow gets no clients, and saves files in other rounds than it did before. "
    "Decide what to save from the aggregated metrics"
)
OTHER_EVALUATION = (
    "the app's evaluation gives other results than it did before. It returns the earlier ones, but its files and "
    "variables have the new ones. Give all hosts the same test data, and seed the evaluation from the round number"
)
OTHER_MODEL = (
    "the app's loop computes another model from the aggregate than it did before, so the training may continue from a "
    "different model. Compute it in the strategy's aggregate_* method, or checkpoint the loop with restore() and save()"
)
OTHER_CLIENT_STATE = (
    "a ClientApp no longer has its Context.state of that round, and would continue with that of another. "
    "Resume from a round that the job has retained"
)
OTHER_CALLS = (
    "the app calls {method}(), which it did not do before, and gets no result. "
    "Checkpoint its loop with restore() and save()"
)
RESEEDED = (
    "the app has drawn from a seeded random generator in code that is not run again. "
    "The generator is now seeded by the system, so that no noise is used twice, "
    "and later draws differ from those of an uninterrupted run. "
    "Seed it from the round number if that matters"
)

_MAX_EXAMPLES = 3
# The job's last error must have room for the command that accepts it.
_MAX_REASON_CHARS = 420


class Unfaithful(Refused):
    """The job has stopped at its last stored round, because its result may be wrong for one of `causes`."""

    def __init__(self, reason: str, causes: list[str]) -> None:
        super().__init__(reason)
        self.causes = causes


class Fidelity:
    """Collects and logs the causes of an unfaithful replay, and stops the job for harmful ones.

    `foreseen` has those that were found while the rounds were recorded, each with its first and last round and some
    examples. It is stored with every checkpoint. A cause that `is_accepted` does not stop the job.
    """

    def __init__(self, foreseen: Json, is_accepted: Callable[[str], bool]) -> None:
        self.foreseen: dict[str, list[Json]] = foreseen
        self.has_warned = False
        # Receives the warnings for the job's status.
        self.on_warning: Callable[[str], None] = lambda _: None
        # Why the job must not go on. It is raised again and again, because the app may catch it.
        self.error: Refused | None = None
        self._is_accepted = is_accepted
        self._found: dict[str, list[int]] = {}
        # The description of each harmful cause that is not accepted.
        self._unaccepted: dict[str, str] = {}

    def foresee(self, cause: str, server_round: int, examples: Iterable[str] = ()) -> None:
        """Note a cause in a round that is being recorded."""
        first, _, known = self.foreseen.get(cause, (server_round, 0, []))
        known = list(dict.fromkeys([*known, *examples]))[: _MAX_EXAMPLES + 1]
        if cause not in self.foreseen:
            outcome = "the job would stop" if _is_harmful(cause) else "a replay would not be faithful"
            log.warning("After a failover, %s: %s", outcome, with_examples(cause, known))
        self.foreseen[cause] = [first, server_round, known]

    def begin_replay(self) -> None:
        """Report the foreseen causes."""
        for cause, (first, last, examples) in self.foreseen.items():
            self.report(cause, range(first, last + 1), examples, is_harmful=_is_harmful(cause))

    def find(self, cause: str, server_round: int, examples: Iterable[str] = (), is_harmful: bool = False) -> None:
        """Report a cause in a round that is being replayed. Further rounds are reported when the replay ends."""
        if cause not in self._found:
            self.report(cause, [server_round], examples, is_harmful)
        self._found.setdefault(cause, []).append(server_round)

    def stop_for(self, cause: str, server_round: int) -> None:
        """Stop the job for a harmful cause, unless it is accepted."""
        self.find(cause, server_round, is_harmful=True)
        self.stop_if_harmed()

    def end_replay(self) -> None:
        """Report all rounds of the causes that were found in more than one."""
        for cause, rounds in self._found.items():
            if len(set(rounds)) > 1:
                log.warning("The replay of %s is not faithful: %s", describe_rounds(rounds), cause)
        self._found.clear()

    def report(self, cause: str, rounds: Iterable[int], examples: Iterable[str] = (), is_harmful: bool = False) -> None:
        """Warn that the replay of `rounds`, if there are any, is not faithful. See also `stop_if_harmed()`."""
        if described := describe_rounds(rounds):
            self.has_warned = True
            text = with_examples(cause, list(examples))
            log.warning("The replay of %s is not faithful: %s", described, text)
            self.note(cause, f"in {described}, {text}", is_harmful)

    def note(self, cause: str, description: str, is_harmful: bool) -> None:
        """Put a cause that has been logged into the job's status, or keep it for `stop_if_harmed()`."""
        if is_harmful and not self._is_accepted(cause):
            self._unaccepted.setdefault(cause, description)
        else:
            self.on_warning(f"a replay was not faithful: {description}")

    def stop_if_harmed(self) -> None:
        """Raise `Unfaithful` if a harmful cause was reported and is not accepted, or else `raise_if_stopped()`."""
        if self._unaccepted and self.error is None:
            first, *others = self._unaccepted.values()
            reason = f"its result may be wrong after a replay: {first}"[:_MAX_REASON_CHARS]
            more = f". Its log has {len(others)} more such cause{'s' * (len(others) > 1)}" if others else ""
            self.error = Unfaithful(reason + more, list(self._unaccepted))
        self.raise_if_stopped()

    def raise_if_stopped(self) -> None:
        """Raise `error`, if there is one."""
        if self.error is not None:
            raise self.error


def _is_harmful(foreseen: str) -> bool:
    if foreseen in (READS_ARRAYS, STATE_TOO_EARLY) or foreseen.endswith(READS_MESSAGES.format(place="")):
        return True
    # Older checkpoints use this text for a method's metrics too.
    return foreseen.endswith(UNSTORABLE.partition("{name}")[2]) and "changes its result," not in foreseen


def describe_rounds(rounds: Iterable[int]) -> str:
    """Return a text such as "rounds 1 to 3, 7", which is empty if there are no rounds."""
    ordered = sorted(set(rounds))
    runs = [[at for _, at in run] for _, run in itertools.groupby(enumerate(ordered), lambda pair: pair[1] - pair[0])]
    texts = [f"{run[0]} to {run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]
    if len(texts) > 2 * _MAX_EXAMPLES:
        texts[_MAX_EXAMPLES:-_MAX_EXAMPLES] = ["..."]
    return f"round{'s' * (len(ordered) > 1)} {', '.join(texts)}" if ordered else ""


def with_examples(cause: str, examples: list[str]) -> str:
    """Return `cause`, followed by the first few `examples`."""
    listed = ", ".join(examples[:_MAX_EXAMPLES] + ["..."] * (len(examples) > _MAX_EXAMPLES))
    return f"{cause}. This concerns {listed}" if examples else cause
