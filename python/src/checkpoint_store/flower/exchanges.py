"""Records the messages of one `configure_*` call and their replies, for an app whose own code looks at them.

A replay then shows the app the same nodes, metrics, configs, errors and sizes. Only the values of the arrays are not
stored: zeros stand in for them.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Error, Message, RecordDict

from .calls import copy_of
from .state import is_small

# The node and the type of a message.
_Route = tuple[int, str]
# The name, the dtype and the shape of each array of a record.
_Layout = tuple[tuple[str, str, tuple[int, ...]], ...]


class Recording:
    """The `messages` that a strategy has made of `model`, and the replies that the app has received so far."""

    def __init__(self, messages: list[Message], model: ArrayRecord) -> None:
        # The number of each layout. The model's is the first, and is not stored.
        self._layouts = {_layout_of(model): 0}
        self._routes = set(map(_route_of, messages))
        self._messages = [
            [*_route_of(message), message.metadata.group_id, message.metadata.ttl, self._describe(message, model)]
            for message in messages
        ]
        self._replies: list[list[Any]] = []

    def add(self, reply: Message) -> None:
        """Record `reply`, if it may answer one of the messages."""
        if (route := (reply.metadata.src_node_id, reply.metadata.message_type)) in self._routes:
            self._replies.append([*route, self._describe(reply)])

    def result(self) -> list[Any] | None:
        """Return what `Playback` needs, or None if a message or a reply cannot be stored."""
        is_storable = all(body is not None for *_, body in (*self._messages, *self._replies))
        return [self._messages, self._replies, list(self._layouts)[1:]] if is_storable else None

    def _describe(self, message: Message, model: ArrayRecord | None = None) -> Any:
        """A record of arrays becomes the number of its layout, or None if it is the `model` itself."""
        if message.has_error():
            return [message.error.code, message.error.reason]
        body: dict[str, Any] = dict(message.content)
        for name, record in message.content.array_records.items():
            if record is model:
                body[name] = None
            elif all(array.stype == "numpy.ndarray" for array in record.values()):
                body[name] = self._layouts.setdefault(_layout_of(record), len(self._layouts))
            else:
                return None
        return copy.deepcopy(body) if is_small(body) else None


@dataclass
class Playback:
    """The `messages` of a recording, and its replies."""

    messages: list[Message] = field(default_factory=list)
    _replies: dict[_Route, list[RecordDict | Error]] = field(default_factory=dict)

    @classmethod
    def of(cls, recorded: list[Any], model: ArrayRecord, on_read: Callable[[], None]) -> Playback:
        """`recorded` comes from `Recording.result()`. `on_read` is called if the app reads values that stand in."""
        messages, replies, other_layouts = recorded
        layouts = [_layout_of(model), *other_layouts]

        @functools.cache
        def zeros(number: int) -> dict[str, Array]:
            return {name: Array(np.zeros(shape, dtype)) for name, dtype, shape in layouts[number]}

        def record_of(stored: Any) -> Any:
            if not isinstance(stored, int):
                return copy_of(model) if stored is None else stored
            # The constructor would make new arrays of these.
            record = ArrayRecord()
            record.update({name: _watched(array, on_read) for name, array in zeros(stored).items()})
            return record

        def content_of(body: dict[str, Any]) -> RecordDict:
            return RecordDict({name: record_of(stored) for name, stored in body.items()})

        playback = cls()
        for node, kind, group_id, ttl_s, body in messages:
            playback.messages.append(Message(content_of(body), node, kind, ttl=ttl_s, group_id=group_id))
            playback._replies[node, kind] = []
        for node, kind, body in replies:
            reply = Error(*body) if isinstance(body, list) else content_of(body)
            playback._replies[node, kind].append(reply)
        return playback

    def has(self, message: Message) -> bool:
        """Return whether `message` stands for a recorded one, and so must not be sent."""
        return _route_of(message) in self._replies

    def take_reply(self, message: Message) -> RecordDict | Error | None:
        """Return the recorded reply to `message`, if there was one."""
        replies = self._replies[_route_of(message)]
        return replies.pop(0) if replies else None


def _route_of(message: Message) -> _Route:
    return message.metadata.dst_node_id, message.metadata.message_type


def _layout_of(record: ArrayRecord) -> _Layout:
    return tuple((name, array.dtype, tuple(array.shape)) for name, array in record.items())


def _watched(array: Array, on_read: Callable[[], None]) -> Array:
    def numpy() -> Any:
        on_read()
        return array.numpy()

    watched = copy.copy(array)
    vars(watched)["numpy"] = numpy
    return watched
