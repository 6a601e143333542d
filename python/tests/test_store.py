"""The client against a stand-in for the daemon."""

from __future__ import annotations

import itertools
import threading
import unittest
from unittest.mock import patch

from checkpoint_store import (
    Checkpoint,
    DiskFull,
    Leader,
    NoDaemon,
    NotLeader,
    OldRound,
    Store,
    StoreError,
    TooLarge,
    Unavailable,
)
from daemon import LIMIT_BYTES, Daemon


class StoreTest(unittest.TestCase):
    def setUp(self) -> None:
        patcher = patch("checkpoint_store.store.RETRY_PAUSE_S", 0.01)
        patcher.start()
        self.addCleanup(patcher.stop)
        self.daemon = Daemon()
        self.addCleanup(lambda: self.daemon.stop())
        self.store = Store("plates", self.daemon.url, timeout_s=10)

    def test_the_latest_round_comes_back_as_it_was(self) -> None:
        self.assertIsNone(self.store.latest())
        self.assertEqual(self.store.lead(), Leader("1@1", 1, here=True))
        self.store.put(1, b"one")
        self.store.put(2, bytes(range(256)))
        self.assertEqual(self.store.latest(), Checkpoint(2, "1@1", bytes(range(256))))
        self.store.forget()
        self.assertIsNone(self.store.latest())

    def test_without_lead_the_epoch_in_force_counts_if_this_host_leads(self) -> None:
        self.daemon.elect(2)
        with self.assertRaisesRegex(NotLeader, r"node 2 does\): call lead\(\)") as caught:
            self.store.put(1, b"")
        self.assertEqual(caught.exception.leader, Leader("1@2", 2, here=False))
        self.daemon.elect(1)
        self.store.put(1, b"")

    def test_a_process_that_was_cut_off_cannot_write_even_when_its_host_leads_again(self) -> None:
        self.store.lead()
        self.store.put(1, b"")
        self.daemon.elect(2)
        self.daemon.elect(1)
        for _ in range(2):
            with self.assertRaises(NotLeader) as caught:
                self.store.put(2, b"")
            self.assertEqual(caught.exception.leader, Leader("3@1", 1, here=True))
        self.store.lead()
        self.store.put(2, b"")

    def test_a_host_that_is_cut_off_notices_after_a_moment(self) -> None:
        self.store.lead()
        here = self.daemon.leader
        with patch("checkpoint_store.store.LEADERLESS_S", 0.0):
            for known in (None, here, None):
                self.daemon.leader = known
                self.store.check_leadership()
            with self.assertRaisesRegex(NotLeader, "cut off from the others"):
                self.store.check_leadership()

    def test_stepping_down_twice_is_stepping_down(self) -> None:
        self.store.lead()
        self.assertEqual(self.store.step_down(to=3), Leader("2@3", 3, here=False))
        self.assertEqual(self.store.step_down(), Leader("2@3", 3, here=False))

    def test_refusals_are_typed_and_are_not_repeated(self) -> None:
        self.store.lead()
        self.store.put(5, b"five")
        with self.assertRaises(OldRound) as caught:
            self.store.put(5, b"another five")
        self.assertEqual(caught.exception.newest, 5)
        for status, code, kind in [
            (507, "disk_full", DiskFull),
            (400, "bad_request", StoreError),
        ]:
            self.daemon.failures = [(status, code)]
            with self.assertRaisesRegex(kind, f"because of {code}"):
                self.store.put(6, b"six")

    def test_a_refusal_before_the_body_was_read_is_heard(self) -> None:
        self.store.lead()
        with self.assertRaises(TooLarge):
            self.store.put(1, bytes(32 * LIMIT_BYTES))

    def test_unavailable_is_repeated_with_the_same_write_until_the_timeout(self) -> None:
        self.store.lead()
        self.daemon.failures = [(503, "unavailable")] * 3
        self.store.put(1, b"one")
        self.assertEqual([request[:3] for request in self.daemon.requests], ["POS"] + 4 * ["PUT"])
        self.store.timeout_s = 0.05
        self.daemon.failures = [(503, "unavailable")] * 1000
        with self.assertRaisesRegex(Unavailable, "because of unavailable"):
            self.store.put(2, b"two")

    def puts(self) -> int:
        return sum(request.startswith("PUT") for request in self.daemon.requests)

    def test_a_transfer_that_makes_progress_outlasts_the_timeout_and_is_sent_once(self) -> None:
        self.store.lead()
        self.store.timeout_s = 1
        self.daemon.progress = itertools.count().__next__
        self.daemon.delays_s = [1.5, 1.5]
        self.store.put(1, b"one")
        self.assertEqual(self.puts(), 1)
        self.assertEqual(self.store.latest(), Checkpoint(1, "1@1", b"one"))

    def test_time_with_progress_is_left_for_retries(self) -> None:
        self.store.lead()
        self.store.timeout_s = 2
        self.daemon.progress = itertools.count().__next__
        self.daemon.delays_s, self.daemon.failures = [2.2], [(503, "unavailable")]
        self.store.put(1, b"one")
        self.assertEqual(self.puts(), 2)

    def test_a_transfer_times_out_if_progress_stops_or_is_unknown(self) -> None:
        self.store.lead()
        self.store.timeout_s = 1
        stalling, flapping = iter([1, 2]), itertools.cycle([7, None])
        for progress in (lambda: next(stalling, 2), lambda: None, lambda: next(flapping)):
            self.daemon.progress, self.daemon.delays_s = progress, [10]
            with self.assertRaisesRegex(Unavailable, "no progress"):
                self.store.put(1, b"one")
        self.assertEqual(self.puts(), 3)

    def test_a_slow_upload_outlasts_the_timeout(self) -> None:
        self.store.lead()
        self.store.timeout_s = 1
        self.daemon.limit_bytes, self.daemon.read_pause_s = 32 << 20, 0.08
        self.daemon.progress = itertools.count().__next__
        self.store.put(1, bytes(self.daemon.limit_bytes))
        self.assertEqual(self.puts(), 1)

    def test_fast_requests_do_not_poll_for_progress(self) -> None:
        self.store.lead()
        self.store.put(1, b"one")
        self.assertNotIn("GET /v1/progress", self.daemon.requests)

    def test_a_daemon_that_restarts_is_waited_for(self) -> None:
        self.store.lead()
        self.daemon.stop()
        checkpoints = self.daemon.checkpoints
        restart = threading.Timer(0.05, lambda: setattr(self, "daemon", Daemon(self.daemon.port)))
        restart.start()
        self.assertIsNone(self.store.latest())
        restart.join()
        self.assertEqual(checkpoints, {})

    def test_a_daemon_that_was_never_there_is_not(self) -> None:
        store = Store("plates", "http://127.0.0.1:1")
        for ask in (store.leader, store.lead, store.wait_until_leading):
            with self.assertRaisesRegex(NoDaemon, "http://127.0.0.1:1: start `harness serve`"):
                ask()

    def test_a_standby_hears_when_its_host_leads_and_survives_a_restart_of_the_daemon(self) -> None:
        self.daemon.elect(2)
        heard: list[Leader] = []
        standby = threading.Thread(target=lambda: heard.append(self.store.wait_until_leading()))
        standby.start()
        self.daemon.wait_for_request("follow")
        self.daemon.stop()
        self.daemon = Daemon(self.daemon.port)
        self.daemon.wait_for_request("follow")
        self.assertEqual(heard, [])
        self.daemon.elect(1)
        standby.join(10)
        self.assertEqual(heard, [Leader("1@1", 1, here=True)])
        self.store.put(1, b"one")

    def test_a_standby_waits_beyond_its_timeout_for_a_daemon_that_is_not_ready(self) -> None:
        self.daemon.elect(1)
        self.daemon.failures = [(503, "not_ready")] * 3
        self.assertTrue(Store("plates", self.daemon.url, timeout_s=0.1).wait_until_leading().here)

    def test_the_url_comes_from_the_argument_then_the_environment_then_the_default(self) -> None:
        with patch.dict("os.environ", {"CHECKPOINT_STORE_URL": "http://localhost:1"}):
            self.assertEqual(Store("a", "http://localhost:2").url, "http://localhost:2")
            self.assertEqual(Store("a").url, "http://localhost:1")
        with patch.dict("os.environ", clear=True):
            self.assertEqual(Store("a").url, "http://127.0.0.1:9465")

    def test_names_that_the_interface_does_not_know_are_refused(self) -> None:
        for job, url in [("", None), ("a/b", None), ("a" * 65, None), ("a", "localhost:9465"), ("a", "https://a")]:
            with self.assertRaises(ValueError):
                Store(job, url)


if __name__ == "__main__":
    unittest.main()
