"""HTTP requests to the local daemon, over TCP or a Unix socket, with retries and timeouts that suit slow transfers."""

from __future__ import annotations

import json
import selectors
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from typing import Any, TypeVar
from urllib.parse import urlsplit

from . import files, peer
from .errors import NoDaemon, Refused, StoreError, Unavailable

_T = TypeVar("_T")
# Bytes and paths are checkpoints; a dictionary is sent as JSON.
Payload = bytes | bytearray | memoryview | files.Body | dict[str, Any] | None

DEFAULT_URL = "http://127.0.0.1:9465"
RETRY_PAUSE_S = 0.25
# How long the client waits for a daemon that has never answered, which may have been started just before it.
STARTUP_WAIT_S = 5.0
# While a response is outstanding, the client asks the daemon at this interval whether checkpoint data is
# still moving. This is also the timeout of each such request.
PROGRESS_POLL_S = 1.0
# Timeout for streaming responses. The daemon repeats the stream's last line every 5 s, so after three missed
# lines it is considered hung.
SILENCE_S = 15.0


class Deadline:
    """A deadline on the monotonic clock that is extended while a transfer makes progress."""

    def __init__(self, timeout_s: float) -> None:
        self.started = time.monotonic()
        self.at = self.started + timeout_s
        self._furthest_bytes = 0

    def postponed_by(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Yield `pieces`, and extend the deadline by the time spent on new data.

        Data that an earlier attempt already transferred earns no extension, so a transfer that keeps failing at the
        same point still times out.
        """
        position = 0
        left_s = self.at - time.monotonic()
        for piece in pieces:
            position += len(piece)
            if position > self._furthest_bytes:
                self._furthest_bytes = position
                self.at = max(self.at, time.monotonic() + left_s)
            left_s = self.at - time.monotonic()
            yield piece


class _PatientSocket(socket.socket):
    """A socket that calls `wait` before each send and receive, so that `wait` decides when to time out."""

    def __init__(self, connected: socket.socket, wait: Callable[[socket.socket, int], None]) -> None:
        timeout_s = connected.gettimeout()
        super().__init__(fileno=connected.detach())
        self.settimeout(timeout_s)
        self._wait = wait

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        rest = memoryview(data)
        while rest:
            self._wait(self, selectors.EVENT_WRITE)
            rest = rest[self.send(rest, flags) :]

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        self._wait(self, selectors.EVENT_READ)
        return super().recv_into(buffer, nbytes, flags)


class Transport:
    """Sends requests to one daemon. `error_of` turns the status and body of an error response into an exception."""

    def __init__(self, url: str, timeout_s: float, error_of: Callable[[int, bytes], StoreError]) -> None:
        self.url = url
        self.timeout_s = timeout_s
        self._address = _address(url)
        self._error_of = error_of
        self._has_answered = False

    def request(self, method: str, path: str, body: Payload = None, timeout_s: float | None = None) -> bytes:
        """Send a request and return the response body. `timeout_s` replaces the transport's timeout."""
        return self.exchange(method, path, body, lambda response, _: response.read(), timeout_s)

    def exchange(
        self,
        method: str,
        path: str,
        body: Payload,
        receive: Callable[[HTTPResponse, Deadline], _T],
        timeout_s: float | None = None,
    ) -> _T:
        """Retry the request until `receive` gets a complete response. Every request of this API is safe to repeat."""
        deadline = Deadline(self.timeout_s if timeout_s is None else timeout_s)
        while True:
            try:
                with self.open(method, path, body, max(deadline.at - time.monotonic(), 1.0), deadline) as response:
                    return receive(response, deadline)
            except _LocalError as local:
                raise local.error from None
            except Unavailable as error:
                self.pause(error, deadline)

    def pieces(self, response: HTTPResponse) -> Iterator[bytes]:
        """Yield the body of `response`. Raises `Unavailable` if it is truncated."""
        with self._network_errors():
            while piece := response.read(files.PIECE_BYTES):
                yield piece
            # When `read` is given a size, it does not raise on a lost connection but returns no bytes. So
            # check whether part of the body is still missing.
            if response.length:
                raise IncompleteRead(b"", response.length)

    def pause(self, error: Unavailable, deadline: Deadline) -> None:
        """Sleep before the next attempt, or raise if retrying is pointless or the deadline has passed."""
        # A daemon that has responded before may be restarting. Any other was probably never started.
        never_there = (
            isinstance(error, NoDaemon)
            and not self._has_answered
            and time.monotonic() > deadline.started + STARTUP_WAIT_S
        )
        if never_there or time.monotonic() + RETRY_PAUSE_S > deadline.at:
            raise error
        time.sleep(RETRY_PAUSE_S)

    def _progress(self) -> int | None:
        """Return a counter that changes while the daemon transfers checkpoint data, or None if it cannot be read."""
        try:
            with self.open("GET", "/v1/progress", None, PROGRESS_POLL_S) as response:
                return int(json.loads(response.read())["progress"])
        except (StoreError, ValueError, TypeError, KeyError):
            return None

    def _await_socket(self, sock: socket.socket, event: int, timeout_s: float, deadline: Deadline) -> None:
        """Wait until `sock` is ready for `event`, or raise `TimeoutError` after `timeout_s`.

        Time in which the daemon transfers checkpoint data counts towards neither `timeout_s` nor `deadline`.
        """
        interval_s = min(PROGRESS_POLL_S, timeout_s / 4)
        previous: int | None = None
        polled = time.monotonic()
        with selectors.DefaultSelector() as selector:
            selector.register(sock, event)
            while not selector.select(min(interval_s, timeout_s)):
                if timeout_s <= 0:
                    raise TimeoutError("no response and no progress")
                counter = self._progress()
                now = time.monotonic()
                if counter is not None and previous is not None and counter != previous:
                    deadline.at += now - polled
                else:
                    timeout_s -= now - polled
                polled = now
                if counter is not None:
                    previous = counter

    @contextmanager
    def _network_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, HTTPException) as error:
            raise Unavailable(f"{self.url} did not send a complete response: {error!r}") from error

    def connect(self, timeout_s: float) -> socket.socket:
        """Open a connection to the daemon. Raises `Refused` if it is another user's."""
        try:
            with ExitStack() as on_error:
                if isinstance(self._address, str):
                    sock = on_error.enter_context(socket.socket(socket.AF_UNIX))
                    sock.settimeout(timeout_s)
                    sock.connect(self._address)
                else:
                    sock = on_error.enter_context(socket.create_connection(self._address, timeout_s))
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

                peer.check_owner(sock, self.url)
                on_error.pop_all()
                return sock
        except PermissionError as error:
            raise Refused(
                f"no permission to connect to {self.url}: run as the user of `checkpoint-store serve`"
            ) from error
        except OSError as error:
            raise NoDaemon(
                f"no daemon is listening at {self.url}: start `checkpoint-store serve` on this host, "
                "or set CHECKPOINT_STORE_URL to its address"
            ) from error

    @contextmanager
    def open(
        self,
        method: str,
        path: str,
        body: Payload,
        timeout_s: float,
        deadline: Deadline | None = None,
        sock: socket.socket | None = None,
    ) -> Iterator[HTTPResponse]:
        """Send one request, on `sock` or on a new connection, and yield the response.

        If `deadline` is given, the timeout is extended for as long as the daemon keeps transferring checkpoint data.
        """
        content = _body(body)
        pieces = content.pieces
        host, port = ("localhost", None) if isinstance(self._address, str) else self._address
        with closing(HTTPConnection(host, port)) as connection, self._network_errors():
            connection.sock = sock or self.connect(timeout_s)
            if deadline is not None:
                connection.sock = _PatientSocket(
                    connection.sock, lambda sock, event: self._await_socket(sock, event, timeout_s, deadline)
                )
                pieces = deadline.postponed_by(pieces)
            # Ignore a failed send. The daemon may reject a request before it has read the whole body, and its
            # error response can still be read.
            with suppress(BrokenPipeError, ConnectionResetError):
                connection.request(
                    method, path, pieces, {"content-type": content.content_type, "content-length": str(content.length)}
                )
            with connection.getresponse() as response:
                self._has_answered = True
                if response.status >= 400:
                    raise self._error_of(response.status, response.read())
                yield response


class _LocalError(Exception):
    """Wraps an `OSError` of the local file system, so that it is not retried as a network error."""

    def __init__(self, error: OSError) -> None:
        self.error = error


@contextmanager
def local_errors() -> Iterator[None]:
    """Mark any `OSError` in the block as a file system error, so that `Transport.exchange()` raises it instead of
    retrying.
    """
    try:
        yield
    except OSError as error:
        raise _LocalError(error) from error


def _local_pieces(pieces: Iterable[bytes]) -> Iterator[bytes]:
    with local_errors():
        yield from pieces


def _body(data: Payload) -> files.Body:
    if data is None or isinstance(data, dict):
        text = b"" if data is None else json.dumps(data).encode()
        return files.Body("application/json", len(text), [text])
    if isinstance(data, files.Body):
        return replace(data, pieces=_local_pieces(data.pieces))
    view = memoryview(data).cast("B")
    pieces = (bytes(view[start : start + files.PIECE_BYTES]) for start in range(0, len(view), files.PIECE_BYTES))
    return files.Body(files.FILE_TYPE, len(view), pieces)


def _address(url: str) -> str | tuple[str, int]:
    """Parse `url` into either the path of a Unix socket, or a host and port."""
    if url.startswith("unix:/"):
        return "/" + url.removeprefix("unix:").lstrip("/")
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme == "http" and parts.hostname and parts.path in ("", "/"):
            return parts.hostname, parts.port or 80
    raise Refused(f"url {url!r} (or CHECKPOINT_STORE_URL): use one like {DEFAULT_URL} or unix:/absolute/path.sock")
