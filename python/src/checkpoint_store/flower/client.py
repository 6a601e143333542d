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

# A new server repeats the evaluation of the last round and the training of the next.
_CACHED_REPLIES = 2


@dataclass(frozen=True)
class _State:
    """`Context.state` as packed files; empty bytes are an empty state."""

    run_id: int = 0
    # The server that sent the last message, and the round of its newest checkpoint then.
    token: int = 0
    round: int = 0
    # Before the first message since that checkpoint, and after the last one.
    base: bytes = b""
    current: bytes = b""

    def before(self, header: Json) -> _State:
        """The state in which the message of `header` begins. What no checkpoint includes is undone: it will be repeated."""
        now = replace(self, run_id=header["run_id"], token=header["token"], round=header["round"])
        if now.run_id != self.run_id:
            return replace(now, base=b"", current=b"")
        if now == self:
            return self
        lineage = header["lineage"]
        is_stored = any(token == self.token and self.round < stored for token, stored in lineage)
        # The lineage has only the last servers.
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
    """Answers messages with `app`. Its state is in the file `path`, if there is one, and so survives this process."""

    def __init__(self, app: Callable[[Message, Context], Message], node_config: dict[str, Any], path: Path | None) -> None:
        self._app, self._node_config, self._path = app, node_config, path
        self._state = self._read()
        self._replies: deque[_Reply] = deque(maxlen=_CACHED_REPLIES)
        self._last_error = ""

    def answer(self, text: str, files: Files) -> tuple[str, Files]:
        """The reply to the message with the header `text`. If the app raises, it is an error, and the state is unchanged."""
        header = json.loads(text)
        state = self._state.before(header)
        key = hashlib.blake2b(json.dumps([header[part] for part in ("task", "run_id", "round", "run_config", "node_config")]).encode())
        for data in (*files.values(), state.current):
            key.update(data)
        # A new server gets the result of training that was done for the old one. Messages without arrays are cheap, and
        # are run again: a repeated round of secure aggregation must have new keys.
        is_cached = (reply for reply in self._replies if files and reply.key == key.digest() and reply.token != state.token)
        try:
            if (reply := next(is_cached, None)) is None:
                reply = _Reply(key.digest(), state.token, *self._execute(header, files, state.current))
                self._replies.append(reply)
            reply.token = state.token
            self._write(replace(state, current=reply.state))
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            if reason != self._last_error:
                log.error("The ClientApp failed:\n%s", format_traceback(error))
            self._last_error = reason
            return json.dumps({"error": [compat.CLIENT_APP_RAISED_EXCEPTION, reason]}), {}
        return reply.header, reply.files

    def _execute(self, header: Json, files: Files, state: bytes) -> tuple[str, Files, bytes]:
        run_id, node_id, task = header["run_id"], header["node_id"], header["task"]
        compat.set_identity(run_id, node_id)
        content = Unpacker(*files.values()).unpack(task["content"])
        route = compat.SERVER_NODE_ID, node_id
        message = compat.make_message(content, run_id, route, (header["id"], ""), task["kind"], task["group_id"], header["ttl_s"])
        records = Unpacker(state).unpack(about_of(state)) if state else RecordDict()
        context = Context(run_id, node_id, header["node_config"] | self._node_config, records, header["run_config"])
        reply = self._app(message, context)
        if not isinstance(reply, Message):
            raise TypeError(f"the ClientApp returned {type(reply).__name__} instead of a Message")
        packer = Packer()
        had_state, state = bool(state), packer.take_file(packer.pack(context.state, "")) if context.state else b""
        if reply.has_error():
            return json.dumps({"error": [reply.error.code, reply.error.reason]}), {}, state
        packer = Packer()
        text = json.dumps({"content": packer.pack(reply.content, ""), "has_state": [had_state, bool(state)]}, separators=(",", ":"))
        return text, {MODEL: packer.take_file()} if packer.sources else {}, state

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
        data = state.base + state.current
        # An app without state never writes to its disk.
        if self._path is not None and state != self._state and (data or self._state.base or self._state.current):
            line = json.dumps([state.run_id, state.token, state.round, len(state.base), hashlib.blake2b(data).hexdigest()])
            unfinished = self._path.with_suffix(".new")
            with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.writelines([line.encode(), b"\n", data])
                file.flush()
                os.fsync(file.fileno())
            unfinished.replace(self._path)
        self._state = state


def format_traceback(error: BaseException) -> str:
    """The traceback of `error`, without the frames of this package and of `importlib`."""
    summary = traceback.TracebackException.from_exception(error)
    own = str(Path(__file__).parent), "<frozen importlib"
    summary.stack[:] = [frame for frame in summary.stack if not frame.filename.startswith(own) and frame.name != "import_module"]
    return "".join(summary.format()).rstrip()
