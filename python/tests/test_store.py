"""Writes, reads, history, retries and leadership."""

from __future__ import annotations

import itertools
import math
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

from checkpoint_store import (
    DiskFull,
    NoCheckpoint,
    NoDaemon,
    NotLeader,
    OldRound,
    Refused,
    Store,
    TooLarge,
    Unavailable,
)
from daemon import Cluster, DaemonTest
from launcher import TIMEOUT_S, wait_until


class StoreTest(DaemonTest):
    def test_every_host_can_write_and_read(self) -> None:
        self.assertIsNone(self.latest())
        for node in self.cluster.nodes:
            stored = self.cluster.store(self.job, node).put(node, bytes(range(256)) * node)
            self.assertEqual((stored.round, stored.bytes), (node, 256 * node))
            self.assertEqual(self.latest(), (node, bytes(range(256)) * node))
        self.store.forget()
        self.assertIsNone(self.latest())

    def test_a_unix_socket_serves_leases_and_checkpoints(self) -> None:
        store = self.enterContext(Cluster(1, unix=True)).store("plates")
        with store.acquire():
            store.put(1, bytes(1 << 20))
            self.assertEqual(self.latest(store), (1, bytes(1 << 20)))

    def test_next_is_stored_once_when_its_response_is_lost(self) -> None:
        self.store.put(4, b"four")
        self.proxy.cuts = [(0, None)]
        self.assertEqual(self.store.put("next", b"five").round, 5)
        self.assertEqual((self.proxy.count("PUT"), self.cluster.rounds(self.job)), (3, [5, 4]))

    def test_a_retention_setting_that_is_left_out_stays_as_it_is(self) -> None:
        self.store.set_retention(last=3, best=1, mode="max")
        for round in range(1, 7):
            self.store.put(round, bytes(round), metric=0.9 if round == 2 else 0.1)
        self.store.set_retention(every_round=True)
        self.assertEqual(self.cluster.rounds(self.job), [6, 5, 4, 2])
        self.store.set_retention(best=0)
        self.assertEqual(self.cluster.rounds(self.job), [6, 5, 4])

    def test_retention_keeps_the_last_the_best_and_the_pinned(self) -> None:
        self.store.set_retention(last=1, best=1, mode="max")
        self.store.put(1, b"1", metric=-1e-7)
        self.store.pin(1)
        for round, metric in [(2, 1e20), (3, None), (4, None)]:
            self.store.put(round, bytes(round), metric=metric)
        history = [(entry.round, entry.metric, entry.pinned) for entry in self.store.history()]
        self.assertEqual(history, [(4, None, False), (2, 1e20, False), (1, -1e-7, True)])
        with self.assertRaises(NoCheckpoint):
            self.store.pin(3)
        self.store.unpin(1)
        self.store.put(5, b"5")
        self.assertEqual(self.cluster.rounds(self.job), [5, 2])

    def test_after_a_rollback_the_later_round_can_be_written_again(self) -> None:
        self.store.put(1, b"good")
        self.store.put(2, b"NaN")
        self.store.rollback(1)
        self.assertEqual(self.latest(), (1, b"good"))
        self.store.put(2, b"better")
        self.assertEqual(self.latest(), (2, b"better"))

    def test_refusals_are_typed_and_are_not_retried(self) -> None:
        self.store.put(5, b"five")
        with self.assertRaises(OldRound) as caught:
            self.store.put(5, b"another five")
        self.assertEqual(caught.exception.newest, 5)
        self.proxy.refusals = [(507, "disk_full")]
        with self.assertRaisesRegex(DiskFull, "because of disk_full"):
            self.store.put(6, b"six")
        self.assertEqual(self.proxy.count("PUT"), 3)

    def test_a_refusal_before_the_body_was_read_is_received(self) -> None:
        self.proxy.refusals = [(413, "too_large")]
        with self.assertRaises(TooLarge):
            self.store.put(1, bytes(32 << 20))

    def test_a_metric_that_is_not_finite_is_sent_and_not_ranked(self) -> None:
        for number, metric in enumerate((math.nan, math.inf, -math.inf), 1):
            with self.assertLogs("checkpoint_store", "WARNING"):
                self.assertIsNone(self.store.put(number, b"model", metric=metric).metric)
            self.assertEqual(self.proxy.count(f"PUT /v1/jobs/{self.job}/checkpoints/{number}?metric={metric}"), 1)

    def test_bad_input_is_refused_with_a_remedy_before_any_request(self) -> None:
        store: Any = self.store
        calls: list[tuple[Callable[[], object], str]] = [
            (lambda: store.put(0, b""), "add 1"),
            (lambda: store.put(1.0, b""), "use an integer"),
            (lambda: store.set_retention(last=0), "last >= 1"),
            (lambda: store.set_retention(mode="best"), '"min" or "max"'),
            (lambda: store.acquire(progress_timeout_s=0), "positive number"),
            (store.progress, r"call acquire\(\) first"),
            (store.finish, r"call acquire\(\) first"),
        ]
        for call, remedy in calls:
            with self.assertRaisesRegex(Refused, remedy):
                call()
        self.assertEqual(self.proxy.requests, [])
        for job in ("", "a/b", "a" * 65):
            with self.assertRaisesRegex(Refused, "1 to 64 characters"):
                Store(job)
        for url in ("localhost:9465", "https://a", "http://a:port", "http://a/v1", "unix:relative.sock"):
            with self.assertRaisesRegex(Refused, "use one like http://127.0.0.1:9465 or unix:/"):
                Store("a", url)

    def test_job_and_url_come_from_the_arguments_then_the_environment_then_the_defaults(self) -> None:
        with patch.dict("os.environ", {"CHECKPOINT_STORE_JOB": "b", "CHECKPOINT_STORE_URL": "http://localhost:2"}):
            stores = [Store("a", "http://localhost:1"), Store()]
        with patch.dict("os.environ", clear=True):
            stores.append(Store("c"))
        expected = [("a", "http://localhost:1"), ("b", "http://localhost:2"), ("c", "http://127.0.0.1:9465")]
        self.assertEqual([(store.job, store.url) for store in stores], expected)


class RetryTest(DaemonTest):
    def test_unavailable_is_retried_until_the_timeout(self) -> None:
        self.proxy.refusals = [(503, "unavailable")] * 3
        self.store.put(1, b"one")
        self.assertEqual(self.proxy.count("PUT"), 4)
        self.store.timeout_s = 0.05
        self.proxy.refusals = [(503, "unavailable")] * 1000
        with self.assertRaisesRegex(Unavailable, "because of unavailable"):
            self.store.put(2, b"two")

    def test_time_with_progress_does_not_count_and_is_left_for_retries(self) -> None:
        self.enterContext(self.cluster.busy())
        self.store.timeout_s = 2
        self.proxy.delays_s = [2.5]
        self.proxy.refusals = [(503, "unavailable")]
        self.store.put(1, b"one")
        self.assertEqual(self.proxy.count("PUT"), 2)

    def test_a_request_times_out_if_there_is_no_progress_or_it_is_unknown(self) -> None:
        self.store.timeout_s = 1
        for answers in ([True], [False], [True, False]):
            self.proxy.passes_poll = itertools.cycle(answers).__next__
            self.proxy.delays_s = [TIMEOUT_S]
            with self.assertRaisesRegex(Unavailable, "no progress"):
                self.store.put(1, b"one")
        self.assertEqual(self.proxy.count("PUT"), 3)

    def test_fast_requests_do_not_poll_for_progress(self) -> None:
        with patch("checkpoint_store.transport.PROGRESS_POLL_S", TIMEOUT_S):
            self.store.put(1, b"one")
        self.assertEqual(self.proxy.count("GET /v1/progress"), 0)

    def test_a_daemon_that_restarts_is_waited_for(self) -> None:
        cluster = self.enterContext(Cluster(1))
        store = cluster.store("plates")
        store.put(1, b"one")
        cluster.kill(1)
        cluster.start(1, wait=False)
        self.assertEqual(self.latest(store), (1, b"one"))

    def test_a_daemon_that_never_answered_is_not_waited_for(self) -> None:
        for url in ("http://127.0.0.1:1", f"unix:{self.folder}/missing.sock"):
            store = Store("plates", url, timeout_s=math.inf)
            for ask in (store.acquire, store.wait_until_leading):
                with self.assertRaisesRegex(NoDaemon, f"{url}: start `checkpoint-store serve`"):
                    ask()

    def test_a_client_waits_for_a_daemon_that_is_just_starting(self) -> None:
        cluster = self.enterContext(Cluster(1, start=False))
        store = cluster.store("plates")
        pause = store._transport.pause
        starts = iter([(1,)])

        def start_after_the_first_attempt(*args: Any) -> None:
            pause(*args)
            cluster.start(*next(starts, ()), wait=False)

        with (
            patch("checkpoint_store.transport.STARTUP_WAIT_S", TIMEOUT_S),
            patch.object(store._transport, "pause", start_after_the_first_attempt),
        ):
            store.acquire().release()

    def test_a_standby_waits_beyond_its_timeout_for_a_daemon_that_is_not_ready(self) -> None:
        self.cluster.elect(1)
        self.proxy.refusals = [(503, "not_ready")] * 2
        self.assertTrue(Store(self.job, self.proxy.url, timeout_s=0.1).wait_until_leading().here)
        self.proxy.refusals = [(503, "not_ready")] * 2
        with Store(self.job, self.proxy.url, timeout_s=0.1).acquire() as lease:
            self.assertTrue(lease.held)


class LeadershipTest(DaemonTest):
    def test_a_process_that_was_cut_off_cannot_write_even_when_its_host_leads_again(self) -> None:
        self.store.lead()
        self.store.put(1, b"")
        self.cluster.elect(2)
        self.cluster.elect(1)
        with self.assertRaises(NotLeader) as caught:
            self.store.put(2, b"")
        self.assertEqual(caught.exception.leader, self.store.leader())
        self.store.lead()
        self.store.put(2, b"")

    def test_after_stepping_down_writes_are_refused_and_stepping_down_again_does_nothing(self) -> None:
        self.store.lead()
        leader = self.store.step_down(to=3)
        self.assertEqual((leader.node, leader.here), (3, False))
        self.assertEqual(self.store.step_down(), leader)
        with self.assertRaises(NotLeader):
            self.store.put(1, b"")

    def test_a_standby_returns_once_its_host_leads(self) -> None:
        self.cluster.elect(2)
        standby = self.enterContext(ThreadPoolExecutor()).submit(self.store.wait_until_leading)
        wait_until(lambda: self.proxy.count("GET /v1/leader?follow"), "the standby to wait")
        self.cluster.elect(1)
        self.assertEqual(standby.result(TIMEOUT_S), self.store.leader())


if __name__ == "__main__":
    unittest.main()
