"""Network namespaces, and daemons that run in them."""

import ctypes
import os
import signal
from contextlib import contextmanager

from launcher import PORT, Daemons

from .tools import run

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1


def check_errno(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class Namespace:
    """A network namespace without a name. The kernel removes it when this script and its children have ended."""

    CURRENT = "/proc/thread-self/ns/net"

    def __init__(self):
        with self._returning():
            check_errno(LIBC.unshare(CLONE_NEWNET))
            self.descriptor = os.open(self.CURRENT, os.O_RDONLY)
        self.path = f"/proc/{os.getpid()}/fd/{self.descriptor}"

    @contextmanager
    def _returning(self):
        with open(self.CURRENT, "rb") as original:
            try:
                yield
            finally:
                check_errno(LIBC.setns(original.fileno(), CLONE_NEWNET))

    @contextmanager
    def entered(self):
        """Sockets and processes that are created in this context belong to the namespace."""
        with self._returning():
            check_errno(LIBC.setns(self.descriptor, CLONE_NEWNET))
            yield

    def run(self, *command):
        with self.entered():
            run(*command)

    def limit(self, device, bits_per_s):
        # Without segmentation offload, the counters include the headers of every packet.
        self.run("ip", "link", "set", "dev", device, "gso_max_segs", 1)
        self.run(
            "tc",
            "qdisc",
            "add",
            "dev",
            device,
            "root",
            "tbf",
            "rate",
            f"{bits_per_s}bit",
            "burst",
            "25000b",
            "latency",
            "50ms",
        )

    def close(self):
        os.close(self.descriptor)


class NamespacedDaemons(Daemons):
    """Runs each daemon in the one of `namespaces` with its index, and lets the kernel kill it with this script."""

    def __init__(self, program, namespaces, store_options, work):
        self.namespaces = namespaces
        addresses = [f"10.0.0.{node}" for node in range(1, len(namespaces) + 1)]
        super().__init__(program, addresses, store_options=store_options, parent=work)

    def url(self, node=1):
        return f"http://127.0.0.1:{PORT}"

    def _spawn(self, name, command, log):
        def die_with_parent():
            LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)

        with self.namespaces[name - 1].entered():
            return super()._spawn(name, command, log, preexec_fn=die_with_parent)
