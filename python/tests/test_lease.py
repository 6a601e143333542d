"""Leases, and the saves under them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
import unittest
from concurrent.futures import Future
from functools import partial
from unittest.mock import patch

from checkpoint_store import JobFinished, Lease, Leased, LeaseLost, OldRound, Refused, Store, Unavailable
from checkpoint_store.store import _error_of
from checkpoint_store.transport import Transport
from daemon import BINARY, Cluster, DaemonTest
from launcher import TIMEOUT_S, stop, wait_until


class LeaseTest(DaemonTest):
    def standby(self, store: Store) -> Future[Lease]:
        """Claim the lease in a thread, and return once the daemon has answered `waiting`."""
        claim: Future[Lease] = Future()

        def acquire() -> None:
            try:
                claim.set_result(store.acquire())
            except Exception as error:
                claim.set_exception(error)

        with self.assertLogs("checkpoint_store", "INFO") as logs:
            threading.Thread(target=acquire, daemon=True).start()
            wait_until(lambda: logs.records, "the standby to wait")
        return claim

    def python(self, code: str) -> subprocess.Popen[str]:
        """Run `code` in a process of its own, with `store`."""
        start = f"import os, sys; from checkpoint_store import Store; store = Store({self.job!r}, {self.proxy.url!r})\n"
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            [sys.executable, "-c", start + code], stdin=pipe, stdout=pipe, stderr=pipe, text=True
        )
        self.addCleanup(stop, process)
        return process

    def under_run(self, code: str, *options: str) -> subprocess.CompletedProcess[str]:
        """Run `code` under `checkpoint-store run --dir ckpt`, with `store`."""
        start = (
            "import os, sys, time; from pathlib import Path; from checkpoint_store import *; store = Store(); "
            "ckpt = Path('ckpt')\n"
        )
        command = [
            str(BINARY),
            "run",
            "--job",
            self.job,
            "--dir",
            "ckpt",
            *options,
            "--",
            sys.executable,
            "-c",
            start + code,
        ]
        environment = {**os.environ, "CHECKPOINT_STORE_URL": self.cluster.url()}
        return subprocess.run(
            command, env=environment, cwd=self.folder, capture_output=True, text=True, timeout=TIMEOUT_S
        )

    def test_a_standby_on_another_host_takes_over_and_the_old_holder_is_fenced(self) -> None:
        other = self.cluster.store(self.job, 2)
        with self.store.acquire() as first:
            with self.assertRaisesRegex(Refused, "already holds"):
                self.store.acquire()
            claim = self.standby(other)
            with self.assertRaises(Leased):
                self.cluster.store(self.job, 3).put(1, b"without the lease")
            self.store.put(1, b"one")
            self.assertFalse(claim.done())
        with claim.result(TIMEOUT_S) as second:
            self.assertGreater(second.token, first.token)
            self.assertEqual(self.latest(other), (1, b"one"))
        # The write is fenced even while the lease is free.
        with self.assertRaisesRegex(LeaseLost, "released"):
            self.store.put(2, b"late")
        self.assertEqual(self.latest(), (1, b"one"))

    def test_the_daemon_fences_a_holder_that_has_not_heard_of_its_loss(self) -> None:
        with self.store.acquire() as lease, patch.object(lease, "check"):
            self.store.put(1, b"one", wait=True)
            self.cluster.store(self.job, 2).rollback(1)
            for call in (lambda: self.store.put(2, b"late", wait=True), self.store.latest, self.store.finish):
                with self.assertRaises(LeaseLost):
                    call()
            wait_until(lambda: not lease.held, "the stream to report the loss")

    def test_a_lease_survives_a_change_of_leader(self) -> None:
        self.cluster.elect(2)
        with self.store.acquire() as lease:
            self.cluster.elect(3)
            self.store.put(1, b"one")
            self.assertTrue(lease.held)

    def test_a_lease_is_lost_with_its_daemon(self) -> None:
        cluster = self.enterContext(Cluster(1))
        store = cluster.store("plates")
        lease = store.acquire()
        cluster.kill(1)
        wait_until(lambda: not lease.held, "the loss")
        with self.assertRaisesRegex(LeaseLost, r"call acquire\(\)"):
            store.progress()
        with self.assertRaises(LeaseLost):
            store.history()
        cluster.start(1, wait=False)
        with store.acquire() as again:
            self.assertGreater(again.token, lease.token)
            store.put(1, b"one")

    def test_a_lease_outlasts_a_suspended_daemon(self) -> None:
        cluster = self.enterContext(Cluster(1))
        store = cluster.store("plates")
        silence_s = 1.0
        with patch("checkpoint_store.lease.SILENCE_S", silence_s), store.acquire():
            cluster.process(1).send_signal(signal.SIGSTOP)
            time.sleep(2 * silence_s)  # The length of the fault.
            cluster.process(1).send_signal(signal.SIGCONT)
            store.put(1, b"one")

    def test_a_lease_beyond_the_limit_of_its_host_is_refused(self) -> None:
        cluster = self.enterContext(Cluster(1))
        for _ in range(256):
            self.enterContext(
                Transport(cluster.url(), TIMEOUT_S, _error_of).open("POST", "/v1/jobs/cups/lease", {}, TIMEOUT_S)
            )
        with self.assertRaisesRegex(Refused, "limit of 256 clients"):
            cluster.store("plates").acquire()

    def test_progress_keeps_a_lease_and_a_hung_holder_loses_it(self) -> None:
        with self.store.acquire(progress_timeout_s=1.5):
            claim = self.standby(self.cluster.store(self.job, 2))
            # Training, for twice the timeout.
            for _ in range(300):
                self.store.progress()
                time.sleep(0.01)
            self.assertFalse(claim.done())
            self.assertLess(self.proxy.count(f"POST /v1/jobs/{self.job}/progress"), 150)
            with claim.result(TIMEOUT_S), self.assertRaises(LeaseLost):
                self.store.put(1, b"late")

    def test_a_finished_job_is_not_started_again_until_it_is_resumed(self) -> None:
        with self.store.acquire():
            claim = self.standby(self.cluster.store(self.job, 2))
            self.store.put(1, b"one")
            self.store.finish()
            self.store.finish()
        self.assertIsInstance(claim.exception(TIMEOUT_S), JobFinished)
        self.assertEqual(self.latest(), (1, b"one"))
        with self.assertRaisesRegex(JobFinished, rf"`checkpoint-store resume --job {self.job}`.*forget\(\)"):
            self.store.acquire()
        for remedy in (
            partial(self.cluster.command, 1, "resume", "--job", self.job),
            partial(self.store.rollback, 1),
            self.store.forget,
        ):
            remedy()
            with self.store.acquire():
                self.store.finish()

    def test_a_forked_child_does_not_keep_the_lease_of_its_dead_parent(self) -> None:
        holder = self.python("store.acquire()\nif os.fork() == 0: print('forked', flush=True)\nsys.stdin.read()")
        assert holder.stdout is not None
        self.assertEqual(holder.stdout.readline(), "forked\n")
        claim = self.standby(self.cluster.store(self.job, 2))
        # The child lives until its input is closed.
        holder.kill()
        claim.result(TIMEOUT_S).release()

    def test_a_forked_child_that_exits_does_not_release_the_lease(self) -> None:
        holder = self.python(
            "with store.acquire():\n"
            "    if os.fork() == 0: sys.exit()\n"
            "    assert os.wait()[1] == 0\n"
            "    store.put(1, b'one')\n"
            "    store.finish()"
        )
        self.assertEqual(holder.wait(TIMEOUT_S), 0, holder.communicate()[1])

    def test_a_command_under_run_uses_its_lease_for_its_job_only(self) -> None:
        run = self.under_run(
            "with store.acquire():\n"
            "    (ckpt / 'model').write_text('one')\n"
            "    store.put(1, ckpt)\n"
            "    store.finish()\n"
            "with Store(store.job + '-other').acquire() as other: assert not other.inherited\n"
            "Store(store.job + '-other').put(1, b'anything')",
            "--explicit-finish",
        )
        self.assertEqual(run.returncode, 0, run.stderr)
        self.assertEqual((self.cluster.rounds(self.job), self.cluster.status(self.job)["state"]), ([1], "finished"))

    def test_the_folder_of_run_stands_for_a_download_only_while_it_is_the_newest_round(self) -> None:
        self.under_run("(ckpt / 'model').write_text('one'); store.put(1, ckpt)")
        for change in ("(ckpt / 'model').write_text('two')", "store.put(2, ckpt)"):
            self.cluster.control(self.job, "resume")
            show = "print(store._restored_by_run() is not None)"
            run = self.under_run(f"{show}; {change}; {show}")
            self.assertEqual(run.stdout.split(), ["True", "False"], run.stderr)

    def test_puts_that_run_could_not_restore_are_refused(self) -> None:
        run = self.under_run(
            "def refused(data):\n"
            "    try: store.put(1, data)\n"
            "    except Refused as error: print(error)\n"
            "refused(ckpt)\n"
            "for folder in (ckpt / 'checkpoint-500', Path('other')): folder.mkdir(); "
            "(folder / 'model.pt').write_text('x')\n"
            "for data in (b'x', ckpt / 'checkpoint-500/model.pt', ckpt / 'checkpoint-500', Path('other')): "
            "refused(data)\n"
            "assert not store.history()\n"
            "store.put(1, Path('other/../ckpt'))"
        )
        self.assertEqual(run.returncode, 0, run.stderr)
        self.assertEqual(["save into" in line for line in run.stdout.splitlines()], [True] * 5, run.stdout)
        self.assertEqual(self.cluster.rounds(self.job), [1])

    def test_a_progress_timeout_applies_under_run(self) -> None:
        run = self.under_run("store.acquire(progress_timeout_s=0.3); time.sleep(600)", "--max-failures=1")
        self.assertEqual(run.returncode, 1, run.stderr)
        self.assertIn("progress", run.stderr)

    def test_a_block_that_ends_without_finish_does_not_finish_the_job_under_run(self) -> None:
        # The second start, if `run` makes one, ends the test.
        code = (
            "if store.history(): sys.exit(1)\n"
            "with store.acquire(): (ckpt / 'model').write_text('x'); store.put(1, ckpt)"
        )
        run = self.under_run(code, "--max-failures=1")
        self.assertEqual(self.cluster.rounds(self.job), [1], run.stderr)
        self.assertNotEqual(self.cluster.status(self.job)["state"], "finished")

    def test_the_operator_sees_how_a_lease_has_ended(self) -> None:
        ends: list[tuple[BaseException, str]] = [
            (KeyboardInterrupt(), "stopped"),
            (SystemExit(0), "stopped"),
            (ValueError("a NaN"), "failed"),
        ]
        for error, state in ends:
            with self.assertRaises(type(error)), self.store.acquire():
                raise error
            self.assertEqual(self.cluster.status(self.job)["state"], state)
        self.assertEqual(self.cluster.status(self.job)["last_error"], "ValueError: a NaN")

    def test_the_holder_is_told_to_stop_and_can_still_save(self) -> None:
        with self.store.acquire() as lease:
            self.assertFalse(lease.stop_requested)
            self.cluster.control(self.job, "stop")
            wait_until(lambda: lease.stop_requested, "the request to stop")
            self.store.put(1, b"one")
        self.assertEqual(self.cluster.status(self.job)["state"], "stopped")

    def test_without_a_quorum_a_deferred_save_is_stored_later(self) -> None:
        cluster = self.enterContext(Cluster(3))
        store = cluster.store("plates")
        with store.acquire(progress_timeout_s=TIMEOUT_S):
            cluster.kill(2)
            cluster.kill(3)
            for round in (1, 2):
                store.put(round, bytes([round]))
            store.timeout_s = 0.1
            for call in (store.wait, partial(store.put, 2, b"\2", wait=True), store.finish):
                self.assertRaises(Unavailable, call)
            store.timeout_s = TIMEOUT_S
            cluster.start(2)
            store.finish()
        self.assertEqual(self.latest(cluster.store("plates", 2)), (2, b"\2"))

    def test_a_standby_waits_for_the_lease_timeout_of_the_holder(self) -> None:
        cluster = self.enterContext(Cluster(3))
        cluster.elect(2)
        cluster.store("patient").acquire(lease_timeout_s=2 * TIMEOUT_S)
        cluster.store("plain").acquire()
        patient, plain = (self.standby(cluster.store(job, 2)) for job in ("patient", "plain"))
        cluster.process(1).send_signal(signal.SIGSTOP)
        plain.result(TIMEOUT_S).release()
        self.assertEqual(cluster.status("patient", 2)["host"], 1)
        # Let the standby's thread end before the cluster does.
        cluster.store("patient", 2).forget()
        patient.result(TIMEOUT_S).release()

    def test_training_on_several_hosts_is_refused(self) -> None:
        with patch.dict(os.environ, {"GROUP_WORLD_SIZE": "2"}):
            with self.assertRaisesRegex(Refused, "2 nodes.*train on one host"):
                self.store.acquire()
            self.assertIn("train on one host", self.under_run("store.put(1, ckpt)", "--max-failures=1").stderr)

    def test_a_save_is_numbered_and_checked_at_once_and_stored_before_the_lease_ends(self) -> None:
        self.store.set_retention(last=3, every_round=True)
        with self.store.acquire():
            saves = [self.store.put("next", bytes([round]), pin=round == 1) for round in range(1, 6)]
            self.assertEqual([(save.round, save.epoch) for save in saves], [(round, None) for round in range(1, 6)])
            with self.assertRaises(OldRound):
                self.store.put(4, b"four")
        self.assertEqual(self.cluster.rounds(self.job), [5, 4, 3, 1])

    def test_a_put_that_waits_is_replicated(self) -> None:
        with self.store.acquire():
            self.assertIsNotNone(self.store.put(1, b"one", wait=True).epoch)
            self.assertEqual(self.cluster.rounds(self.job), [1])

    def test_a_program_that_dies_right_after_a_save_loses_nothing(self) -> None:
        self.python("store.acquire(); store.put(2, b'two'); os.kill(os.getpid(), 9)").wait(TIMEOUT_S)
        with (other := self.cluster.store(self.job, 2)).acquire():
            self.assertEqual(self.latest(other), (2, b"two"))


if __name__ == "__main__":
    unittest.main()
