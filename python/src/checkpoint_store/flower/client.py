"""Runs a ClientApp, and keeps its `Context.state` consistent with the server's checkpoints."""

from __future__ import annotations

import hashlib
import json
import traceback
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flwr.app import Context, Message, RecordDict

from . import compat
from .forms import escape
from .packing import MODEL, Files, Json, Packer, Unpacker, about_of, why_too_large
from .streams import Collector, parts_of
from .versions import VersionStore

# Number of replies to cache. After a failover, the new server repeats up to two messages: the evaluation of
# the last stored round and the training of the next round.
_CACHED_REPLIES = 2
# `resume` starts a new attempt. The operator may have repaired this machine's data before, so it trains again.
_CACHE_KEY = ("task", "run_id", "attempt", "round", "run_config", "node_config")


@dataclass
class _Reply:
    key: bytes
    session: int
    header: Json
    files: Files
    state: bytes


class Client:
    """Runs the ClientApp `app` on the server's messages, and keeps the app's `Context.state`.

    If `path` is given, the state is stored in that folder and survives a restart.
    """

    def __init__(
        self, app: Callable[[Message, Context], Message], node_config: dict[str, Any], path: Path | None
    ) -> None:
        self._app = app
        self._node_config = node_config
        self._versions = VersionStore(path)
        self._replies: deque[_Reply] = deque(maxlen=_CACHED_REPLIES)
        self._last: _Reply | None = None
        # The traceback, if the app has raised an exception while it processed the last message.
        self.traceback: str | None = None
        self._collector = Collector()

    def answer(self, text: str, files: Files) -> tuple[str, Files]:
        """Return the reply to the message with header `text`.

        If the app raises, reply with an error and keep the old state.
        """
        header = json.loads(text)
        self.traceback = None
        try:
            state = self._versions.load(header)
            reply = self._last = self._reply(header, files, state.data)
            version = self._versions.save(header, state, reply.state)
            substitute = {"substitute": state.version} if state.is_substitute else {}
            text = json.dumps({**reply.header, "version": version, **substitute}, separators=(",", ":"))
        except Exception as error:
            reason = escape(f"{type(error).__name__}: {error}")
            self.traceback = format_traceback(error)
            return json.dumps({"error": [compat.CLIENT_APP_RAISED_EXCEPTION, reason]}), {}
        self._collector.count(*files.values(), *reply.files.values(), reply.state)
        self._collector.collect()
        if problem := why_too_large(text):
            return json.dumps({"unusable": problem}), {}
        return text, reply.files

    def replace_last_reply(self, files: Files) -> None:
        """Cache the daemon's `files` of the last reply, and free the app's arrays."""
        if self._last is not None:
            self._last.files = files
        self._collector.count(*files.values())
        self._collector.collect()

    def _reply(self, header: Json, files: Files, state: bytes) -> _Reply:
        key = hashlib.blake2b(json.dumps([header[part] for part in _CACHE_KEY]).encode())
        for file in (*files.values(), state):
            for part in parts_of(file):
                key.update(part)

        # If a new server repeats a message that was already answered for the old server, return the cached
        # reply instead of training again. Messages without arrays are always run again: they are cheap, and a
        # repeated round of secure aggregation must use new keys.
        for reply in self._replies:
            if files and reply.key == key.digest() and reply.session != header["session"]:
                reply.session = header["session"]
                return reply

        reply = _Reply(key.digest(), header["session"], *self._execute(header, files, state))
        self._replies.append(reply)
        return reply

    def _execute(self, header: Json, files: Files, state: bytes) -> tuple[Json, Files, bytes]:
        run_id = header["run_id"]
        node_id = header["node_id"]
        task = header["task"]
        compat.set_identity(run_id, node_id)
        content = Unpacker(*files.values(), is_lazy=True).unpack(task["content"])
        route = compat.SERVER_NODE_ID, node_id
        message = compat.make_message(
            content, run_id, route, (header["id"], ""), task["kind"], task["group_id"], header["ttl_s"]
        )
        records = Unpacker(state).unpack(about_of(state)) if state else RecordDict()
        context = Context(run_id, node_id, header["node_config"] | self._node_config, records, header["run_config"])
        reply = self._app(message, context)
        if not isinstance(reply, Message):
            raise TypeError(f"the ClientApp returned {type(reply).__name__} instead of a Message")
        packer = Packer()
        state = bytes(packer.take_file(packer.pack(context.state, ""))) if context.state else b""
        if reply.has_error():
            return {"error": [reply.error.code, reply.error.reason]}, {}, state
        packer = Packer(is_reply=True)
        packed = packer.pack(reply.content, "")
        return {"content": packed}, {MODEL: packer.take_file()} if packer.sources else {}, state


def format_traceback(error: BaseException) -> str:
    """Format the traceback of `error` without the frames of this package and of `importlib`."""
    summary = traceback.TracebackException.from_exception(error)
    own = str(Path(__file__).parent), "<frozen importlib"
    summary.stack[:] = [
        frame for frame in summary.stack if not frame.filename.startswith(own) and frame.name != "import_module"
    ]
    return "".join(summary.format()).rstrip()
