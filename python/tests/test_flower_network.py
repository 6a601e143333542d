"""Trainers of `checkpoint-store serve --flower` on a network that fails, on real processes."""

from __future__ import annotations

import math
import re
import selectors
import signal
import socket
import threading
import unittest
from contextlib import ExitStack, suppress

from flower_hosts import Hosts, uninterrupted
from launcher import wait_until

LEARNING_PORT = 8080
AWAITED = "is unreachable; waiting up to"


class Nat:
    """Forwards the datagrams between one trainer and the hosts. Like a NAT, it rejects those of other senders.

    Create it before the trainer starts, because it rewrites the hosts' addresses in the trainer's file.
    """

    def __init__(self, hosts: Hosts, number: int) -> None:
        # Bytes that each host has sent to the trainer.
        self.received = dict.fromkeys(hosts.nodes, 0)
        # Bytes that may still pass, to and from the trainer. If either is used up, the trainer is cut off.
        self.down = math.inf
        self.up = math.inf
        self._selector = selectors.DefaultSelector()
        self._closed = False
        self._routes: dict[int, tuple[socket.socket, str]] = {}
        self._outer: dict[int, socket.socket] = {}
        self._needs_new_ports = False
        file = hosts.folder / f"trainer-{number}.toml"
        # A high position keeps the trainer from adopting the hosts' real addresses.
        text = re.sub(r"position = .*", "position = [9, 9]", file.read_text())
        for node, host in zip(hosts.nodes, re.findall(r'"(127[\d.]+)"', text), strict=True):
            self._routes[node] = (inner := self._open(node, host)), host
            text = text.replace(f'"{host}"', f'"{host}:{inner.getsockname()[1] - 1}"')
        file.write_text(text)
        self._thread = threading.Thread(target=self._forward)
        self._thread.start()

    def cut(self) -> None:
        self.down = 0

    def mend(self, up: float = math.inf) -> None:
        """End the cut. The trainer has a new address afterwards."""
        self._needs_new_ports = True
        self.down = math.inf
        self.up = up

    def __enter__(self) -> Nat:
        return self

    def __exit__(self, *_: object) -> None:
        self._closed = True
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.data[1].close()
        self._selector.close()

    def _open(self, node: int, host: str) -> socket.socket:
        sock = socket.socket(type=socket.SOCK_DGRAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        sock.bind((host, 0))
        self._selector.register(sock, selectors.EVENT_READ, (node, sock))
        return sock

    def _forward(self) -> None:
        trainer = None
        while not self._closed:
            for node, sock in (key.data for key, _ in self._selector.select(0.05)):
                inner, host = self._routes[node]
                # A host that is down is reported as a refused connection.
                with suppress(OSError):
                    data, sender = sock.recvfrom(1 << 16, socket.MSG_DONTWAIT)
                    # An empty datagram probes whether the port is closed, and comes from another socket.
                    if not data or min(self.down, self.up) <= 0:
                        continue
                    if self._needs_new_ports:
                        self._needs_new_ports = False
                        self._outer = {}
                    if sock is inner:
                        if node not in self._outer:
                            self._outer[node] = self._open(node, host)
                            self._outer[node].connect((host, LEARNING_PORT))
                        trainer = sender
                        self.up = self.up - len(data)
                        self._outer[node].send(data)
                    elif sock is self._outer.get(node) and trainer:
                        self.down -= len(data)
                        self.received[node] += len(data)
                        inner.sendto(data, trainer)


class ReconnectTest(unittest.TestCase):
    def test_a_cut_at_any_point_changes_no_result(self) -> None:
        config = "hold='hold' size=100000 nodes=2"
        with (
            Hosts(1, trainers=3, run_config=config, start=False) as hosts,
            Nat(hosts, 1) as one,
            Nat(hosts, 2) as two,
            Nat(hosts, 3) as three,
        ):
            hosts.start(1, options=hosts.options)
            hosts.wait_for("waiting up to .* for trainer 1")
            # Between two messages: the first round starts while trainer 3 is away.
            hosts.start_trainer(3)
            hosts.wait_for("trainer 3 is ready to train")
            three.cut()
            hosts.wait_for(f"trainer 3 {AWAITED} 60 s")
            # During a download, and during an upload. For trainer 3, that is the second cut in one round.
            one.down = 200_000
            hosts.start_trainer(1)
            hosts.start_trainer(2)
            self.assertEqual(hosts.wait_for(r"configure_train: Sampled (\d)"), ["3"])
            three.mend(up=200_000)
            hosts.wait_for(f"trainer 1 {AWAITED}")
            self.assertNotIn("trains, call", hosts.log("trainer-1"))
            one.mend()
            hosts.wait_for(f"trainer 3 {AWAITED}", count=2)
            self.assertIn("trains, call 1", hosts.log("trainer-3"))
            three.mend()
            # During the training: trainer 2 returns while it still trains, and trainer 1 when it has finished.
            hosts.wait_for("call 3", count=3)
            one.cut()
            two.cut()
            hosts.wait_for(f"trainer 1 {AWAITED}", count=2)
            hosts.wait_for(f"trainer 2 {AWAITED}")
            two.mend()
            hosts.wait_for("trainer 2 has reconnected")
            hosts.hold.unlink()
            one.mend()
            self.assertEqual(hosts.outcome(), uninterrupted(size=100000))
            for number in (1, 2, 3):
                self.assertEqual(re.findall(r"call (\d)", hosts.log(f"trainer-{number}")), list("1234"))
            self.assertNotRegex(hosts.log(), "excluded|restarting")

    def test_a_silent_trainer_is_awaited_once_and_one_that_is_certainly_gone_is_not(self) -> None:
        with (
            Hosts(1, trainers=5, run_config="hold='hold' nodes=1", start=False) as hosts,
            Nat(hosts, 2) as silent,
            Nat(hosts, 3),
            Nat(hosts, 4),
        ):
            for number in range(1, 6):
                hosts.start_trainer(number)
            hosts.start(1, options=[*hosts.options, "--reconnect-timeout=1"])
            hosts.wait_for("call 3", count=5)
            silent.cut()
            hosts.process("trainer-3").terminate()
            hosts.command(1, "trainer", "remove", "4")
            hosts.kill("trainer-5")
            wait_until(lambda: hosts.process("trainer-3").poll() is not None, "trainer 3 to stop")
            hosts.hold.unlink()
            hosts.outcome()
            self.assertEqual(re.findall(rf"trainer (\d) {AWAITED}", hosts.log(1)), ["2"])
            self.assertRegex(hosts.log(1), "trainer 2 .* excluded from training: it did not reconnect within 1 s")
            self.assertEqual(hosts.wait_for(r"configure_train: Sampled (\d)"), list("5551"))


class SharingTest(unittest.TestCase):
    def test_the_hosts_share_the_downloads_and_a_failed_one_costs_no_result(self) -> None:
        size = 270_000
        with (
            Hosts(3, trainers=6, run_config=f"hold='hold' kind='own-loop' size={size} nodes=6", start=False) as hosts,
            ExitStack() as stack,
        ):
            nats = [stack.enter_context(Nat(hosts, number)) for number in range(1, 7)]
            for number in range(1, 7):
                hosts.start_trainer(number)
            for number in range(1, 7):
                hosts.wait_for("connecting to the hosts", f"trainer-{number}")
            hosts.start(*hosts.nodes, options=hosts.options)
            hosts.wait_for("call 3", count=6)
            # Each trainer has downloaded three models.
            sent = [sum(nat.received[node] for nat in nats) for node in hosts.nodes]
            self.assertLess(max(sent), 0.5 * sum(sent), hosts.log(*hosts.nodes))
            self.assertLess(sum(sent), 6 * 3 * 4 * size * 1.1)
            helper = hosts.server() % 3 + 1
            hosts.process(helper).send_signal(signal.SIGSTOP)
            hosts.hold.unlink()
            self.assertEqual(hosts.outcome(), uninterrupted(kind="own-loop", size=size, nodes=6))


class CompressionTest(unittest.TestCase):
    def test_a_trainer_obeys_the_setting_of_its_hosts_in_both_directions(self) -> None:
        size = 270_000
        model_bytes = 4 * size
        allowance = 10**9
        for setting in ("on", "off"):
            config = f"hold='hold' kind='own-loop' size={size} nodes=1"
            with Hosts(1, trainers=1, run_config=config, start=False) as hosts, Nat(hosts, 1) as nat:
                file = hosts.folder / "cluster-1.toml"
                file.write_text(file.read_text().replace("\n[store]\n", f'\n[store]\ncompression = "{setting}"\n'))
                nat.up = allowance
                hosts.start(1, options=hosts.options)
                hosts.start_trainer(1)

                # The trainer has sent two models. It has received only the first, because the others are its own.
                hosts.wait_for("call 3")
                self.assertEqual(allowance - nat.up < 2 * model_bytes, setting == "on")
                self.assertEqual(nat.received[1] < model_bytes, setting == "on")


if __name__ == "__main__":
    unittest.main()
