"""The socket between this Python process and the daemon.

Each frame is a line of JSON, `[message, [[name, size], ...]]`, followed by the bytes of the listed files.

The messages are listed in daemon/src/flower/protocol.rs.
"""

from __future__ import annotations

import json
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import TypeAlias

from .packing import Files, Json
from .spool import PART_BYTES, File, Stream, keep, parts_of

PROTOCOL = 4

# Sends or receives one message with its files.
Port: TypeAlias = Callable[[Json, Files], None]


class Channel:
    """The connection to the daemon, over the socket that the daemon passes as standard input.

    When the daemon closes the socket, this process and its children are killed. Large files that arrive are spooled
    in `folder`.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        socket = os.dup(0)
        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, 0)
        # Close the socket in forked children, such as data loaders. If a child kept it open, the daemon would
        # not notice when this process dies.
        os.register_at_fork(after_in_child=lambda: os.dup2(nothing, socket))
        self._reader = os.fdopen(socket, "rb", closefd=False)
        self._writer = os.fdopen(socket, "wb", closefd=False)
        self._sending = threading.Lock()
        self._inbox: SimpleQueue[tuple[Json, Files]] = SimpleQueue()
        threading.Thread(target=self._read, name="checkpoint-store channel", daemon=True).start()

    def send(self, message: Json, files: Files) -> None:
        """Send a frame. Any thread may call this."""
        line = json.dumps([message, [[name, len(data)] for name, data in files.items()]]).encode() + b"\n"
        with self._sending:
            for file in (line, *files.values()):
                self._writer.writelines(parts_of(file))
            self._writer.flush()

    def receive(self) -> tuple[Json, Files]:
        """Wait for the next frame."""
        return self._inbox.get()

    def _read(self) -> None:
        try:
            while line := self._reader.readline():
                message, files = json.loads(line)
                self._inbox.put((message, {name: self._read_file(size) for name, size in files}))
        finally:
            os.killpg(0, signal.SIGKILL)

    def _read_file(self, size: int) -> File:
        def parts() -> Iterator[bytes]:
            for done in range(0, size, PART_BYTES):
                if len(part := self._reader.read(wanted := min(PART_BYTES, size - done))) < wanted:
                    raise EOFError
                yield part

        return keep(Stream(size, parts), self._folder)
