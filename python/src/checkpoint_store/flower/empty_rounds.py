"""Decides when rounds in which no client returns a result fail the job."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..errors import StoreError
from .fidelity import describe_rounds

# Fewer rounds may be bad luck, even if the job has only one client.
_MAX_EMPTY_ROUNDS = 3

# For each client that failed, by node id: the reason, and whether the app was at fault.
Errors = dict[int, tuple[str, bool]]


class RoundFailed(StoreError):
    """No client returns a result any more. The rounds without one are not stored.

    `is_app_fault` is false if the clients were only unreachable.
    """

    def __init__(self, reason: str, is_app_fault: bool) -> None:
        super().__init__(reason)
        self.is_app_fault = is_app_fault


def main_error(errors: Errors) -> tuple[str, bool]:
    """Return the error that best explains a round's failure."""
    ordered = sorted(errors.items(), key=lambda entry: (not entry[1][1], entry[0]))
    return ordered[0][1] if ordered else ("none has replied in time", True)


class EmptyRounds:
    """The rounds since the last one that had a result.

    Flower goes on after such a round, and so does the job, unless it would end with a model that nobody trains.
    """

    def __init__(self) -> None:
        # Returns the clients that a strategy could ask.
        self.available: Callable[[], Iterable[int]] = tuple
        self._rounds: list[int] = []
        self._asked: set[int] = set()
        self._reason = ""

    def add(self, server_round: int, asked: set[int], errors: Errors) -> None:
        """Raises `RoundFailed` if the clients were unreachable, or if all of them keep failing."""
        self._reason, is_app_fault = main_error(errors)
        if not is_app_fault:
            raise RoundFailed(f"no client has returned a result in round {server_round}: {self._reason}", False)

        self._rounds.append(server_round)
        self._asked |= asked
        if len(self._rounds) >= _MAX_EMPTY_ROUNDS and self._asked.issuperset(self.available()):
            raise self._failure()

    def clear(self) -> None:
        """Note that a round has had a result."""
        self._rounds.clear()
        self._asked.clear()

    def close(self) -> None:
        """Raises `RoundFailed` if the job has not had any result."""
        if self._rounds[:1] == [1]:
            raise self._failure()

    def _failure(self) -> RoundFailed:
        return RoundFailed(f"no client has returned a result in {describe_rounds(self._rounds)}: {self._reason}", True)
