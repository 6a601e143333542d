"""Runs a ClientApp, and keeps its `Context.state` consistent with the server's checkpoints."""

from __future__ import annotations

import hashlib
import json
import os
import traceback
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from flwr.app import Context, Message, RecordDict

from . import compat
from .packing import MODEL, Files, Json, Packer, Unpacker, about_of
from .recorder import log
from .spool import Collector, keep, parts_of

# Number of replies to cache. After a failover, the new server repeats up to two messages: the evaluation of
# the last stored round and the training of the next round.
_CACHED_REPLIES = 2


@dataclass(frozen=True)
class _State:
    """The ClientApp's serialized `Context.state`, with an older version to roll back to.

    An empty byte string stands for an empty state.
    """

    run_id: int = 0
    # The lease token of the server that sent the last message, and the round of that server's newest
    # checkpoint at the time.
    token: int = 0
    round: int = 0
    # `base` is the state as of that checkpoint. `current` is the state after the last message.
    base: bytes = b""
    current: bytes = b""

    def before(self, header: Json) -> _State:
        """Return the state that the ClientApp should see when it processes the message with `header`.

        After a failover, changes made since the old server's last checkpoint are rolled back.
        """
        now = replace(self, run_id=header["run_id"], token=header["token"], round=header["round"])
        if now.run_id != self.run_id:
            return replace(now, base=b"", current=b"")
        if now == self:
            return self
        lineage = header["lineage"]
        is_stored = any(token == self.token and self.round < stored for token, stored in lineage)
        # `lineage` has the last round that each recent server stored. A server that is too old to be listed
        # is assumed to have stored its round, so the changes made under it are kept.
        is_ancient = bool(lineage) and self.token < lineage[0][0]
        return replace(now, base=self.current) if is_stored or is_ancient else replace(now, current=self.base)


@dataclass
class _Reply:
    key: bytes
    token: int
    header: str
    files: Files
    state: bytes


class Client:
    """Runs the ClientApp `app` on the server's messages, and keeps the app's `Context.state`.

    If `path` is given, the state is stored in that file and survives a restart, and large replies are spooled in its
    folder.
    """

    def __init__(
        self, app: Callable[[Message, Context], Message], node_config: dict[str, Any], path: Path | None
    ) -> None:
        self._app = app
        self._node_config = node_config
        self._path = path
        self._state = self._read()
        self._replies: deque[_Reply] = deque(maxlen=_CACHED_REPLIES)
        # The traceback, if the app has raised an exception while it processed the last message.
        self.traceback: str | None = None
        self._collector = Collector()

    def answer(self, text: str, files: Files) -> tuple[str, Files]:
        """Return the reply to the message with header `text`.

        If the app raises, reply with an error and keep the old state.
        """
        header = json.loads(text)
        self.traceback = None
        state = self._state.before(header)
        key = hashlib.blake2b(
            json.dumps([header[part] for part in ("task", "run_id", "round", "run_config", "node_config")]).encode()
        )
        for file in (*files.values(), state.current):
            for part in parts_of(file):
                key.update(part)
        # If a new server repeats a message that was already answered for the old server, return the cached
        # reply instead of training again. Messages without arrays are always run again: they are cheap, and a
        # repeated round of secure aggregation must use new keys.
        is_cached = (
            reply for reply in self._replies if files and reply.key == key.digest() and reply.token != state.token
        )
        try:
            if (reply := next(is_cached, None)) is None:
                reply = _Reply(key.digest(), state.token, *self._execute(header, files, state.current))
                self._replies.append(reply)
            reply.token = state.token
            self._write(replace(state, current=reply.state))
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            self.traceback = format_traceback(error)
            return json.dumps({"error": [compat.CLIENT_APP_RAISED_EXCEPTION, reason]}), {}
        self._collector.count(*files.values(), *reply.files.values(), reply.state)
        self._collector.collect()
        return reply.header, reply.files

    def _execute(self, header: Json, files: Files, state: bytes) -> tuple[str, Files, bytes]:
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
        had_state = bool(state)
        state = bytes(packer.take_file(packer.pack(context.state, ""))) if context.state else b""
        if reply.has_error():
            return json.dumps({"error": [reply.error.code, reply.error.reason]}), {}, state
        packer = Packer(is_reply=True)
        text = json.dumps(
            {"content": packer.pack(reply.content, ""), "has_state": [had_state, bool(state)]}, separators=(",", ":")
        )
        return (
            text,
            {MODEL: keep(packer.take_file(), self._path and self._path.parent)} if packer.sources else {},
            state,
        )

    def _read(self) -> _State:
        if self._path is None or not self._path.exists():
            return _State()
        line, _, data = self._path.read_bytes().partition(b"\n")
        try:
            run_id, token, stored_round, base_bytes, digest = json.loads(line)
            if hashlib.blake2b(data).hexdigest() == digest:
                return _State(run_id, token, stored_round, data[:base_bytes], data[base_bytes:])
        except (ValueError, TypeError):
            pass
        log.warning("%s is damaged: the ClientApp starts with an empty Context.state", self._path)
        return _State()

    def _write(self, state: _State) -> None:
        # Write the file only if the state has changed and there is something to save or clear, so that a
        # stateless app never touches the disk.
        if (
            self._path is not None
            and state != self._state
            and (state.base or state.current or self._state.base or self._state.current)
        ):
            digest = hashlib.blake2b(state.base)
            digest.update(state.current)
            line = json.dumps([state.run_id, state.token, state.round, len(state.base), digest.hexdigest()])
            unfinished = self._path.with_suffix(".new")
            with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.writelines([line.encode(), b"\n", state.base, state.current])
                file.flush()
                os.fsync(file.fileno())
            unfinished.replace(self._path)
        self._state = state


def format_traceback(error: BaseException) -> str:
    """Format the traceback of `error` without the frames of this package and of `importlib`."""
    summary = traceback.TracebackException.from_exception(error)
    own = str(Path(__file__).parent), "<frozen importlib"
    summary.stack[:] = [
        frame for frame in summary.stack if not frame.filename.startswith(own) and frame.name != "import_module"
    ]
    return "".join(summary.format()).rstrip()
