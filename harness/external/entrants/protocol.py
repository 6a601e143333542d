"""The adapter's side of docs/ADD-A-SYSTEM.md, and the transfer of checkpoints in chunks.

An adapter is an object with a method for each `op`, which takes a `Request` and returns the fields of the
response. Pass it to `serve`.
"""

import collections
import contextlib
import json
import math
import os
import queue
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

VERSION = 1
HEDGED_READS = 16
NO_LEASE = {"holder": None, "token": None, "acquired": False}


class LeaderFirst:
    """The failover rule: the lease belongs on the host of the system's own leader.

    That host takes a lease of an earlier leader at once, because the election has already waited for a timeout,
    and the token fences the old holder. Other hosts take only a lease that has been free for one lease duration.
    A put then needs no forwarding, and a fault of the aggregator is also a fault of the leader.
    """

    def __init__(self, lease_ms):
        self.lease_s = lease_ms / 1000
        self.free_since = None

    def may_take(self, is_free, is_outdated, is_leader):
        """Call this on every `acquire`.

        `is_outdated` says whether the lease was granted under an earlier leader. `is_leader` is a function, which
        is called only for a free or outdated lease.
        """
        if not is_free:
            self.free_since = None
            return is_outdated and is_leader()

        if not is_leader():
            self.free_since = self.free_since or time.monotonic()
            if time.monotonic() < self.free_since + self.lease_s:
                return False
        self.free_since = None
        return True


class Request:
    """A request, with its fields as attributes."""

    def __init__(self, fields, sequence):
        self.__dict__.update(fields)
        self.sequence = sequence
        # The margin lets an error arrive before the harness gives up.
        timeout_s = self.timeout_ms / 1000
        self.deadline = time.monotonic() + timeout_s - min(timeout_s / 20, 0.05)

    def left_s(self):
        """Returns the time to the deadline, or raises TimeoutError, so that abandoned work stops."""
        left_s = self.deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError(f"no answer within {self.timeout_ms} ms")
        return left_s

    def version(self):
        """Returns a name for this put that sorts after those of all earlier puts.

        A put that timed out can reach the system after its successor, and must not replace it.
        """
        return f"{self.token:020}-{self.sequence:020}"

    def retry(self, errors, attempt):
        """Returns `attempt()`, which is repeated until the deadline while it raises one of `errors`."""
        while True:
            try:
                return attempt()
            except errors:
                if self.deadline - time.monotonic() < 0.2:
                    raise
                time.sleep(0.05)

    def hedge(self, read):
        """Returns the first outcome of `read()`, which is started again and again while none has ended.

        A read that went to a dead leader is never answered. Waiting for its timeout would add to the failover,
        and a short timeout would fail on a slow link.
        """
        ended = queue.SimpleQueue()
        threads = ThreadPoolExecutor(HEDGED_READS)
        try:
            while True:
                pause_s = min(self.left_s(), self.timeout_ms / 1000 / HEDGED_READS)
                threads.submit(read).add_done_callback(ended.put)
                with contextlib.suppress(queue.Empty):
                    return ended.get(timeout=pause_s).result()
        finally:
            threads.shutdown(wait=False)

    @contextlib.contextmanager
    def output(self):
        """Opens the file of a `latest`, which appears only if it is complete and in time."""
        temporary = f"{self.file}.{self.sequence}.tmp"
        try:
            with open(temporary, "w+b") as file:
                yield file
            self.left_s()
            os.replace(temporary, self.file)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.remove(temporary)


class Transfer:
    """Moves checkpoints in pipelined chunks.

    A fixed window would either leave a fast link idle, or queue so much on a slow one that heartbeats and
    renewals time out. So the window follows the measured rate, and queues for an eighth of the lease.
    """

    # etcd and NATS limit messages to 1.5 MiB and 1 MiB.
    MIN_CHUNK_BYTES = 64_000
    MAX_CHUNK_BYTES = 1_000_000
    MAX_CHUNKS = 8
    # A checkpoint up to this size is not worth splitting.
    SMALL_BYTES = 256 * 1024

    def __init__(self, lease_ms):
        self.queue_s = lease_ms / 8000
        self.fastest_s = math.inf
        self.window_bytes = self.SMALL_BYTES
        self.threads = ThreadPoolExecutor(2 * self.MAX_CHUNKS)

    def upload(self, request, file, write):
        """Calls `write(index, data)` concurrently for the rest of `file`, and returns the results."""

        def timed(index, data, ahead_bytes):
            start = time.monotonic()
            result = write(index, data)
            took_s = time.monotonic() - start
            self.fastest_s = min(self.fastest_s, took_s)
            fits = int((ahead_bytes + len(data)) / took_s * (self.fastest_s + self.queue_s))
            limit = min(self.window_bytes + len(data), self.MAX_CHUNKS * self.MAX_CHUNK_BYTES)
            self.window_bytes = max(min(fits, limit), self.MIN_CHUNK_BYTES)
            return result

        results = []
        pending = collections.deque()
        pending_bytes = 0
        while True:
            data = file.read(min(max(self.window_bytes // 4, self.MIN_CHUNK_BYTES), self.MAX_CHUNK_BYTES))
            while pending and (not data or pending_bytes + len(data) > self.window_bytes):
                future, size = pending.popleft()
                results.append(future.result(request.left_s()))
                pending_bytes -= size
            if not data:
                return results
            index = len(results) + len(pending)
            pending.append((self.threads.submit(timed, index, data, pending_bytes), len(data)))
            pending_bytes += len(data)

    def download(self, request, file, count, read):
        """Appends `read(0)` to `read(count - 1)` to `file`, reading a few chunks ahead."""
        pending = collections.deque()
        for index in range(count):
            pending.append(self.threads.submit(read, index))
            while pending and (len(pending) == 4 or index == count - 1):
                file.write(pending.popleft().result(request.left_s()))


def write_private(path, content):
    """Atomically writes text or bytes to a file that only its owner can read."""
    temporary = f"{path}.tmp"
    with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(content.encode() if isinstance(content, str) else content)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)


def describe(error):
    return " ".join(f"{type(error).__name__}: {error}".split()).removesuffix(":")[:500]


def in_background(work):
    """Runs a clean-up off the critical path. A failure is only logged, as the next one makes up for it."""

    def run():
        try:
            work()
        except Exception as error:
            print(f"clean-up failed: {describe(error)}", file=sys.stderr)

    threading.Thread(target=run, daemon=True).start()


def serve(adapter):
    """Answers requests concurrently, each by its deadline, and exits at the end of the input."""
    output = threading.Lock()

    def handle(request, responses):
        try:
            if request.op not in ("configure", "connect", "acquire", "renew", "put", "latest"):
                raise ValueError(f"unknown op {request.op!r}")
            if request.op == "configure" and request.protocol != VERSION:
                raise ValueError(f"this adapter speaks protocol {VERSION}, not {request.protocol}")
            responses.append(getattr(adapter, request.op)(request) or {})
        except Exception as error:
            responses.append({"error": describe(error)})

    def answer(request):
        responses = []
        handler = threading.Thread(target=handle, args=(request, responses), daemon=True)
        handler.start()
        handler.join(request.deadline - time.monotonic())
        response = responses[0] if responses else {"error": f"no answer within {request.timeout_ms} ms"}
        with output:
            print(json.dumps({"id": request.id, **response}), flush=True)

    # Starting from the clock keeps sequence numbers increasing across restarts.
    for sequence, line in enumerate(sys.stdin.buffer, time.time_ns()):
        threading.Thread(target=answer, args=(Request(json.loads(line), sequence),), daemon=True).start()
    # A normal exit would wait for threads that are blocked in a client library.
    with output:
        os._exit(0)
