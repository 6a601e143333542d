"""Tells the user where a replay differs from the original run: in which rounds, why, and what to do about it."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable

from .packing import Json

log = logging.getLogger("flwr.checkpoint_store")

# Each cause is followed by its remedy.
NOT_KEPT = (
    "their models were not kept, so the app gets a later model in their place, and they are not evaluated again. "
    "A job frees them when it finishes. To keep more rounds until then, raise {option} and leave the disks half empty"
)
FAST = (
    "the replay is fast, so the app's evaluation is not run again. "
    "It returns its recorded results, but writes no files and changes no variables. "
    "Use {option} if the app depends on that"
)
READS_MESSAGES = (
    "{place} handles the messages or the single replies of a round, which are not stored, so whatever it counts or "
    "collects misses these rounds. "
    "Do that in the strategy's configure_* and aggregate_* methods, and keep the result in an attribute"
)
SENDS_MESSAGES = (
    "the app sends messages of its own, so the clients answer them again, from their present state. "
    "Send them in the strategy's configure_* or aggregate_* methods, and keep the result in an attribute"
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
OTHER_EVALUATION = (
    "the app's evaluation gives other results than it did before. It returns the earlier ones, but its files and "
    "variables have the new ones. Give all hosts the same test data, and seed the evaluation from the round number"
)
OTHER_MODEL = (
    "the app's loop computes another model from the aggregate than it did before, so the training may continue from a "
    "different model. Compute it in the strategy's aggregate_* method, or checkpoint the loop with restore() and save()"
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


class Fidelity:
    """Collects and logs the causes of an unfaithful replay.

    `foreseen` has those that were found while the rounds were recorded, each with its first and last round and some
    examples. It is stored with every checkpoint.
    """

    def __init__(self, foreseen: Json) -> None:
        self.foreseen: dict[str, list[Json]] = foreseen
        self.has_warned = False
        self._found: dict[str, list[int]] = {}

    def foresee(self, cause: str, server_round: int, examples: Iterable[str] = ()) -> None:
        """Note a cause in a round that is being recorded."""
        first, _, known = self.foreseen.get(cause, (server_round, 0, []))
        known = list(dict.fromkeys([*known, *examples]))[: _MAX_EXAMPLES + 1]
        if cause not in self.foreseen:
            log.warning("After a failover, a replay would not be faithful: %s", with_examples(cause, known))
        self.foreseen[cause] = [first, server_round, known]

    def begin_replay(self) -> None:
        """Report the foreseen causes."""
        for cause, (first, last, examples) in self.foreseen.items():
            self.report(with_examples(cause, examples), range(first, last + 1))

    def find(self, cause: str, server_round: int, examples: Iterable[str] = ()) -> None:
        """Report a cause in a round that is being replayed. Further rounds are reported when the replay ends."""
        if cause not in self._found:
            self.report(with_examples(cause, list(examples)), [server_round])
        self._found.setdefault(cause, []).append(server_round)

    def end_replay(self) -> None:
        """Report all rounds of the causes that were found in more than one."""
        for cause, rounds in self._found.items():
            if len(set(rounds)) > 1:
                self.report(cause, rounds)
        self._found.clear()

    def report(self, cause: str, rounds: Iterable[int]) -> None:
        """Warn that the replay of `rounds`, if there are any, is not faithful."""
        if described := describe_rounds(rounds):
            self.has_warned = True
            log.warning("The replay of %s is not faithful: %s", described, cause)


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
