"""The client and the daemon refuse another user of the machine."""

from __future__ import annotations

import os
import socket
import tempfile
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from checkpoint_store import Refused, Store, peer
from daemon import DaemonTest
from launcher import TIMEOUT_S

OTHER_UID = 61001


@contextmanager
def as_other_user() -> Iterator[None]:
    os.seteuid(OTHER_UID)
    try:
        yield
    finally:
        os.seteuid(0)


@unittest.skipUnless(os.geteuid() == 0, "needs root")
class PeerTest(DaemonTest):
    def assert_refused_unless_trusted(self, listener: socket.socket, url: str) -> None:
        store = Store("j", url=url)
        with self.assertRaisesRegex(Refused, f"belongs to user {OTHER_UID}"):
            store.put(1, b"marker")
        with listener.accept()[0] as accepted:
            self.assertEqual(accepted.recv(1), b"")

        for variable in (peer.OWNER_VARIABLE, "SUDO_UID"):
            with patch.dict(os.environ, {variable: str(OTHER_UID)}):
                store._transport.connect(TIMEOUT_S).close()

    def test_nothing_is_sent_to_the_port_of_another_user(self) -> None:
        with as_other_user():
            listener = socket.create_server(("127.0.0.1", 0))
        with listener:
            self.assert_refused_unless_trusted(listener, f"http://127.0.0.1:{listener.getsockname()[1]}")

    def test_each_source_alone_tells_the_user(self) -> None:
        for missing in ("_uid_from_sock_diag", "_uid_from_proc"):
            with self.subTest(missing), patch.object(peer, missing, side_effect=OSError):
                self.test_nothing_is_sent_to_the_port_of_another_user()

    def test_nothing_is_sent_to_the_unix_socket_of_another_user(self) -> None:
        with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{folder}/api.sock")
            with as_other_user():
                listener.listen()
            self.assert_refused_unless_trusted(listener, f"unix:{folder}/api.sock")

    def test_the_daemon_tells_another_user_why_it_refuses(self) -> None:
        store = Store(self.job, url=self.cluster.url())
        store.put(1, b"marker")
        with as_other_user(), self.assertRaisesRegex(Refused, f"--allow-user {OTHER_UID}"):
            store.put(2, bytes(20_000_000))
