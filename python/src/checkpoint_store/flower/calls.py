"""What the recording and the replay know about the app's fits and its calls of their methods."""

from __future__ import annotations

import copy
import threading
import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from flwr.app import ArrayRecord
from flwr.common import Parameters

from .checkpoints import Key
from .packing import Json
from .state import StateUnpacker, Tracker


@dataclass
class Fit:
    """A series of consecutive rounds of one strategy: one `start()` call, or one run of the legacy API."""

    index: int
    name: str
    strategy: Callable[[], Any]
    is_legacy: bool
    thread: threading.Thread = field(default_factory=threading.current_thread)
    tracker: Tracker | None = None
    round: int = 0
    # The number of `round` among the rounds of all fits.
    job_round: int = 0
    # How often each method was called in `round`.
    calls: Counter[str] = field(default_factory=Counter)
    # The first checkpoint after the last aggregation.
    checkpoint: int = 0
    # The model that the clients are training. It is stored if the aggregation returns none.
    model: Any = None
    # The checksum of the model after the last aggregation.
    checksum: int | None = None
    # The clients that were asked in a round that is not aggregated yet.
    awaited: set[int] = field(default_factory=set)
    has_initial_model: bool = False
    # The state of `random` before Flower samples a client for the initial model.
    random_state: Any = None
    has_ended: bool = False
    # Whether the app's own code receives the results of a legacy round.
    has_own_server: bool = False
    # The strategy's changed scalar attributes, such as an early-stop flag. They outlast the kept rounds.
    flags: Json = None
    # `is_replayed`: the training of `round` was replayed. `is_exact`: the app has the model that it had originally.
    is_replayed: bool = False
    is_exact: bool = True

    def pack_flags(self) -> Json:
        """Update and return `flags`. This also warns of attributes that cannot be stored."""
        if self.tracker is not None:
            self.flags = self.tracker.pack_flags(self.name)
        return self.flags

    def restore(self, state: Json, unpacker: StateUnpacker) -> None:
        """Restore attributes of the strategy."""
        if self.tracker is not None:
            self.tracker.restore(state, unpacker)

    def key(self, name: str) -> Key:
        """Return the key of the next call of the method `name`."""
        return self.index, self.round, name, self.calls[name]

    def reported_as(self, method: str) -> str:
        """Return the name for `metrics.report()`. Until it trains, a later fit has the last round of the one before."""
        shares_round = self.job_round and not self.round and not self.calls["configure_train"]
        return "evaluate_initial" if method == "evaluate" and shares_round else method

    def take_key(self, name: str) -> Key:
        """Like `key()`, and count the call."""
        key = self.key(name)
        self.calls[name] += 1
        return key


@dataclass
class Call:
    """An intercepted call of a strategy's method.

    Arguments are looked up by position as well as by name, because a subclass may rename the parameters.
    """

    name: str
    method: Callable[..., Any]
    args: list[Any]
    kwargs: dict[str, Any]

    def _key(self, position: int, names: tuple[str, ...]) -> str:
        return (
            next((name for name in names if name in self.kwargs), None) or list(self.kwargs)[position - len(self.args)]
        )

    def get(self, position: int, *names: str) -> Any:
        return self.args[position] if position < len(self.args) else self.kwargs[self._key(position, names)]

    def set(self, value: Any, position: int, *names: str) -> None:
        if position < len(self.args):
            self.args[position] = value
        else:
            self.kwargs[self._key(position, names)] = value


def sort_replies(call: Call, is_legacy: bool, is_in_apps_order: Callable[[list[Any]], bool]) -> None:
    """Sort the replies by client, so that the rounding of the aggregate does not depend on their order of arrival.

    An order that the app has chosen stays, because its strategy may select by it.
    """
    replies = list(call.get(1, "replies", "results"))
    if not is_in_apps_order(replies):
        replies.sort(key=lambda reply: str(reply[0].cid) if is_legacy else reply.metadata.src_node_id)
    call.set(replies, 1, "replies", "results")


def receiver_of(instruction: Any) -> int:
    """Return the node id to which an item of the result of a `configure_*` method goes."""
    holder = instruction[0] if isinstance(instruction, (tuple, list)) else getattr(instruction, "metadata", None)
    return getattr(holder, "dst_node_id", getattr(holder, "node_id", 0))


def checksum_of(model: Any) -> int:
    """Return a checksum of a model's arrays."""
    checksum = 0
    for data in (
        (array.data for array in model.values()) if isinstance(model, ArrayRecord) else getattr(model, "tensors", ())
    ):
        checksum = zlib.crc32(data, checksum)
    return checksum


def copy_of(model: Any) -> Any:
    """Return a shallow copy of a model, which shares the bytes of its arrays.

    The copy is needed because Flower empties records and `Parameters` when it converts them.
    """
    if isinstance(model, ArrayRecord):
        return ArrayRecord({name: copy.copy(array) for name, array in model.items()})
    return Parameters(list(model.tensors), model.tensor_type) if isinstance(model, Parameters) else model
