"""Records the messages of each step and their replies, for an app whose own code looks at them.

A *step* lasts from a strategy's `configure_*` call to its `aggregate_*` call. The steps of several strategies may
overlap. The journal has the replies under the last such call before their arrival, so a replay shows the app the same
nodes, metrics, configs, errors and sizes at the same point. The values of the arrays are not stored: zeros stand in for
them, and the job stops if the app reads these.
"""

from __future__ import annotations

import copy
import functools
import itertools
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Error, Message, RecordDict

from . import fidelity
from .calls import copy_of
from .checkpoints import Checkpoints, Entry, Key
from .fidelity import Fidelity
from .reads import watch
from .state import is_small

# The node and the type of a message.
_Route = tuple[int, str]
# The name, the dtype and the shape of each array of a record.
_Layout = tuple[tuple[str, str, tuple[int, ...]], ...]


@dataclass(eq=False)
class Step:
    """A step that the app looks at: in its loop, or else only in a wrapper of the `Grid`."""

    key: Key
    job_round: int
    # The app's function that looks at it.
    place: str
    # Whether that function keeps what it has seen where no checkpoint can store it, as in a loop's variables.
    is_in_loop: bool
    is_recorded: bool = True
    # That of the model.
    layout: _Layout = ()
    # How many messages the app has sent on each route of the strategy's messages.
    sent: Counter[_Route] = field(default_factory=Counter)
    # The ids of the replies that the app has received, in that order.
    received: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Ticket:
    """Identifies a message that the app has sent in `step`. A replay gives it the same `label`."""

    step: Step
    label: str


class Exchanges:
    """Records steps in the journal of `checkpoints`, and replays them from there."""

    def __init__(self, checkpoints: Checkpoints, report: Fidelity) -> None:
        self._checkpoints = checkpoints
        self._fidelity = report
        # The steps that have not ended, by fit and method, oldest first.
        self._open: dict[tuple[int, str], Step] = {}
        # The key of the replies that arrive now. None during a call.
        self._key: Key | None = None
        self._arrived: list[tuple[Ticket, Any]] = []
        self._layouts: dict[_Layout, int] = {}
        # In a replay, the replies that have arrived, by label, each with the layouts that it refers to.
        self._due: dict[str, tuple[Any, list[_Layout]]] = {}
        self._zeros = functools.cache(_zeros)

    @property
    def has_open_step(self) -> bool:
        """Whether the app may be looking at messages or replies now."""
        return bool(self._open)

    @property
    def unrecorded_step(self) -> Step | None:
        """A step that the app may be looking at now, and whose messages a replay will lack."""
        return next((step for step in self._open.values() if not step.is_recorded), None)

    def before_call(self, fit_index: int, phase: str) -> None:
        """Call this before each `configure_*` and `aggregate_*` method. It ends that fit's step of that phase."""
        replies = {ticket.label: body for ticket, body in self._arrived if ticket.step.is_recorded}
        if self._key is not None and replies:
            self._checkpoints.add(self._key, result=[replies, list(self._layouts)])
        self._key = None
        self._arrived = []
        self._layouts = {}
        self._zeros.cache_clear()
        self._open.pop((fit_index, f"messages_{phase}"), None)

    def after_call(self, key: Key, recorded: Entry | None) -> None:
        """Call this after each such method. In a replay, `recorded` is the journal's entry of `key`."""
        self._key = key
        if recorded is not None:
            replies, layouts = recorded.get("result")
            self._due |= {label: (body, layouts) for label, body in replies.items()}

    def record(self, step: Step, messages: list[Message], model: Any) -> None:
        """Begin `step`, whose `messages` the strategy has made of `model`. Without a model, it is not recorded."""
        self._open[step.key[0], step.key[2]] = step
        if not isinstance(model, ArrayRecord):
            self._give_up(step)
            return

        step.layout = _layout_of(model)
        step.sent.update(dict.fromkeys(map(_route_of, messages), 0))
        layouts: dict[_Layout, int] = {}
        described = [
            [
                *_route_of(message),
                message.metadata.group_id,
                message.metadata.ttl,
                _describe(message, step, layouts, model),
            ]
            for message in messages
        ]
        # A wrapper may read any array of a message, and a replay has only the model.
        records = (record for message in messages for record in message.content.array_records.values())
        is_complete = step.is_in_loop or all(record is model for record in records)
        if is_complete and all(body is not None for *_, body in described):
            self._checkpoints.add(step.key, result=[described, list(layouts)])
        else:
            self._give_up(step)

    def replay(self, step: Step, recorded: Entry | None, model: ArrayRecord) -> list[Message]:
        """Begin `step` and return its messages, if the journal has `recorded` it."""
        self._open[step.key[0], step.key[2]] = step
        if recorded is None or (result := recorded.get("result")) is None:
            step.is_recorded = False
            return []
        described, layouts = result
        step.layout = _layout_of(model)
        messages = [
            Message(self._content_of(body, step, layouts, model), node, kind, ttl=ttl_s, group_id=group_id)
            for node, kind, group_id, ttl_s, body in described
        ]
        step.sent.update(dict.fromkeys(map(_route_of, messages), 0))
        return messages

    def take_ticket(self, message: Message) -> Ticket | None:
        """Count a message that the app sends, if it stands for one of a strategy. The app may have made it anew."""
        route = _route_of(message)
        step = next((step for step in reversed(self._open.values()) if route in step.sent), None)
        if step is None:
            return None
        step.sent[route] += 1
        return Ticket(step, " ".join(map(str, (*step.key, *route, step.sent[route]))))

    def add_reply(self, ticket: Ticket, reply: Message) -> None:
        """Record `reply`, which the app is about to receive."""
        step = ticket.step
        step.received.append(reply.metadata.message_id)
        # The replay skips a strategy's method, and so whatever that has pulled.
        if not step.is_recorded or self._key is None:
            return
        if (body := _describe(reply, step, self._layouts)) is None:
            self._give_up(step)
            return
        self._arrived.append((ticket, body))
        if reply.has_content():
            for name, record in list(reply.content.array_records.items()):
                reply.content[name] = watch(record, lambda: self._on_read(step))

    def is_reordered(self, replies: list[Any]) -> bool:
        """Return whether the app has received `replies` in another order."""
        received = (key for step in self._open.values() for key in step.received)
        places = {key: place for place, key in enumerate(received)}
        order = [places.get(reply.metadata.message_id) for reply in replies if isinstance(reply, Message)]
        return any(first > second for first, second in itertools.pairwise(at for at in order if at is not None))

    def take_reply(self, ticket: Ticket) -> RecordDict | Error | None:
        """Return the recorded reply to a message, if it has arrived by this point of the replay."""
        if ticket.label not in self._due:
            return None
        body, layouts = self._due.pop(ticket.label)
        return Error(*body) if isinstance(body, list) else self._content_of(body, ticket.step, layouts)

    def _give_up(self, step: Step) -> None:
        step.is_recorded = False
        if step.sent:
            # This replaces the entry with its messages.
            self._checkpoints.add(step.key)
        cause = fidelity.READS_MESSAGES if step.is_in_loop else fidelity.OTHER_MESSAGES
        self._fidelity.foresee(cause.format(place=step.place), step.job_round)

    def _on_read(self, step: Step) -> None:
        # After its step, a reply's record may be the strategy's aggregate or attribute, which is stored.
        if self._key is None or step not in self._open.values():
            return
        if step.is_in_loop:
            self._fidelity.foresee(fidelity.READS_ARRAYS, step.job_round)
        elif step.is_recorded:
            # A replay skips the wrapper, and restores its state instead.
            self._give_up(step)

    def _content_of(
        self, body: dict[str, Any], step: Step, layouts: list[_Layout], model: ArrayRecord | None = None
    ) -> RecordDict:
        """The inverse of `_describe()`."""

        def record_of(stored: Any) -> Any:
            if not isinstance(stored, int):
                return copy_of(model) if stored is None else stored
            layout = [step.layout, *layouts][stored]
            return watch(self._zeros(layout), lambda: self._fidelity.stop_for(fidelity.READS_ARRAYS, step.job_round))

        return RecordDict({name: record_of(stored) for name, stored in body.items()})


def _describe(message: Message, step: Step, layouts: dict[_Layout, int], model: ArrayRecord | None = None) -> Any:
    """Return what is stored of `message`, or None if it cannot be stored.

    A record of arrays becomes None if it is the `model`, 0 if it has that layout, and else its number in `layouts`.
    """
    if message.has_error():
        return [message.error.code, message.error.reason]
    body: dict[str, Any] = dict(message.content)
    for name, record in message.content.array_records.items():
        layout = _layout_of(record)
        if record is model:
            body[name] = None
        elif any(array.stype != "numpy.ndarray" for array in record.values()):
            return None
        else:
            body[name] = 0 if layout == step.layout else layouts.setdefault(layout, len(layouts) + 1)
    return copy.deepcopy(body) if is_small(body) else None


def _route_of(message: Message) -> _Route:
    return message.metadata.dst_node_id, message.metadata.message_type


def _layout_of(record: ArrayRecord) -> _Layout:
    return tuple((name, array.dtype, tuple(array.shape)) for name, array in record.items())


def _zeros(layout: _Layout) -> ArrayRecord:
    return ArrayRecord({name: Array(np.zeros(shape, dtype)) for name, dtype, shape in layout})
