"""The socket between this Python process and the daemon.

Each frame is a line of JSON, `[message, [[name, size], ...]]`, followed by the bytes of the listed files.
The daemon lends a large file instead, as `[name, size, loan]`.

The messages are listed in daemon/src/flower/protocol.rs, and loans are explained in lender.rs.
"""

from __future__ import annotations

import json
import os
import signal
import struct
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from socket import AF_UNIX, MSG_WAITALL, socket
from typing import TypeAlias

from .packing import Files, Json
from .streams import Borrowed, File, parts_of

PROTOCOL = 6

# Sends or receives one message with its files.
Port: TypeAlias = Callable[[Json, Files], None]


class Channel:
    """The connection to the daemon, over the socket that the daemon passes as standard input.

    When the daemon closes the socket, this process and its children are killed. `configs` is its first message.
    """

    def __init__(self) -> None:
        descriptor = os.dup(0)
        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, 0)
        # Close the socket in forked children, such as data loaders. If a child kept it open, the daemon would
        # not notice when this process dies.
        os.register_at_fork(after_in_child=lambda: os.dup2(nothing, descriptor))
        self._reader = os.fdopen(descriptor, "rb", closefd=False)
        self._writer = os.fdopen(descriptor, "wb", closefd=False)
        self.configs, _ = json.loads(self._reader.readline())
        self._loans = _Loans(self.configs["lender"])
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
                self._inbox.put((message, {name: self._read_file(*listed) for name, *listed in files}))
        finally:
            os.killpg(0, signal.SIGKILL)

    def _read_file(self, size: int, loan: int | None = None) -> File:
        if loan is not None:
            return self._loans.open(loan, size)
        if len(data := self._reader.read(size)) < size:
            raise EOFError
        return data


class _Loans:
    """Reads the files that the daemon at `address` has lent, from any thread or forked child."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._idle: list[socket] = []
        self._files: weakref.WeakValueDictionary[int, Borrowed] = weakref.WeakValueDictionary()
        # For each thread that is forking: a pipe that the child keeps open, and the files that it inherits.
        self._forks: dict[int, tuple[int, int, list[Borrowed | None]]] = {}
        os.register_at_fork(
            before=self._prepare_fork, after_in_parent=self._keep_for_child, after_in_child=self._idle.clear
        )
        # A finalizer can run anywhere, so it leaves the request to a thread. A forked child lacks that thread.
        self._ended: SimpleQueue[int] = SimpleQueue()
        threading.Thread(target=self._return_ended, name="checkpoint-store loans", daemon=True).start()

    def open(self, loan: int, size: int) -> Borrowed:
        """Return the file of `loan`. The daemon keeps it until the result is freed."""
        file = self._files[loan] = Borrowed(size, partial(self._request, loan))
        weakref.finalize(file, self._ended.put, loan)
        return file

    def _prepare_fork(self) -> None:
        if files := [reference() for reference in self._files.valuerefs()]:
            self._forks[threading.get_ident()] = *os.pipe(), files

    def _keep_for_child(self) -> None:
        """Keep the files that a forked child has inherited until it exits."""

        def keep(reader: int, _files: object) -> None:
            os.read(reader, 1)
            os.close(reader)

        if fork := self._forks.pop(threading.get_ident(), None):
            reader, writer, files = fork
            os.close(writer)
            threading.Thread(target=keep, args=(reader, files), name="checkpoint-store child", daemon=True).start()

    def _return_ended(self) -> None:
        while True:
            with suppress(OSError):
                self._request(self._ended.get(), 0, memoryview(b""))

    def _request(self, loan: int, offset: int, target: memoryview) -> None:
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = socket(AF_UNIX)
            # The app may have set a default timeout.
            connection.settimeout(None)
            connection.connect(self._address)

        connection.sendall(struct.pack("!3Q", loan, offset, len(target)))
        done = 0
        while done < len(target):
            if not (count := connection.recv_into(target[done:], 0, MSG_WAITALL)):
                raise OSError("the daemon cannot read an array from its store; see its log")
            done += count
        self._idle.append(connection)
