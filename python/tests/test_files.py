"""Files and folders as checkpoints."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
import time
import tracemalloc
import unittest
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

from checkpoint_store import Refused, Unavailable, files
from checkpoint_store.transport import Deadline
from daemon import BINARY, DaemonTest

DATA = os.urandom(2 * files.PIECE_BYTES + 1)
TREE = {"model.bin": DATA, "empty": b"", "nested/größe 1.json": b"{}", f"{'long' * 30}/block": bytes(512)}


def write_tree(folder: Path, tree: dict[str, bytes]) -> Path:
    for name, data in tree.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def read_tree(folder: Path) -> dict[str, bytes]:
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def archive_of(name: str, kind: bytes) -> bytes:
    entry = tarfile.TarInfo(name)
    buffer = io.BytesIO()
    entry.type = kind
    entry.linkname = "../.."
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.addfile(entry)
    return buffer.getvalue()


class FilesTest(DaemonTest):
    def setUp(self) -> None:
        super().setUp()
        self.source = write_tree(self.folder / "source", TREE)
        self.file = self.source / "model.bin"
        self.out = self.folder / "out"
        self.out.mkdir()

    def test_a_file_round_trips_and_replaces_the_destination(self) -> None:
        self.store.put(1, self.file)
        self.assertEqual(self.latest(), (1, DATA))
        (self.out / "model").write_bytes(b"old")
        self.assertEqual([self.store.download(self.out / "model")], self.store.history())
        self.assertEqual(read_tree(self.out), {"model": DATA})

    def test_a_folder_round_trips_but_not_through_latest(self) -> None:
        self.store.put(1, self.source)
        saved = self.store.download(self.out)
        assert saved is not None
        self.assertEqual((saved.round, saved.folder, saved.bytes), (1, True, sum(map(len, TREE.values()))))
        self.assertEqual(read_tree(self.out), TREE)
        with self.assertRaisesRegex(Refused, r"is a folder: call download\(path\)"):
            self.store.latest()

    def test_history_lists_the_rounds_that_can_be_downloaded(self) -> None:
        self.assertEqual(self.store.history(), [])
        self.assertIsNone(self.store.download(self.out / "none"))
        for round in (1, 2, 3):
            self.store.put(round, bytes(round))
        self.assertEqual([entry.round for entry in self.store.history()], [3, 2])
        self.assertIsNone(self.store.download(self.out / "1", round=1))
        self.store.download(self.out / "2", round=2)
        self.assertEqual(read_tree(self.out), {"2": bytes(2)})

    def test_a_repeated_put_reads_the_path_again(self) -> None:
        for round, path in enumerate((self.file, self.source), 1):
            self.proxy.cuts = [(0, None)] * 2
            self.store.put(round, path)
            # The daemon accepts the same round again only with the same bytes.
            self.store.put(round, path)
        self.assertEqual(self.proxy.count("PUT"), 8)
        self.store.download(self.out / "model", round=1)
        self.assertEqual(read_tree(self.out), {"model": DATA})

    def test_a_path_that_cannot_be_stored_fails_before_anything_is_sent(self) -> None:
        with self.assertRaises(FileNotFoundError):
            self.store.put(1, self.source / "missing")
        (self.source / "link").symlink_to("nested/../..")
        with self.assertRaisesRegex(OSError, "may lead out of the folder.*exclude=.*source/link"):
            self.store.put(1, self.source)
        self.assertEqual(self.proxy.count("PUT"), 0)
        self.store.put(1, self.source, exclude=["link"])

    def test_a_folder_keeps_times_modes_links_and_empty_folders_as_the_command_line_does(self) -> None:
        def listing(folder: Path) -> dict[Path, tuple[int, int]]:
            return {
                path.relative_to(folder): (path.lstat().st_mode, path.lstat().st_mtime_ns) for path in folder.rglob("*")
            }

        (self.source / "nested/empty").mkdir()
        (self.source / "latest").symlink_to("nested")
        (self.source / "nested/best").symlink_to(self.file)
        self.file.chmod(self.source.stat().st_mode)
        os.utime(self.file, ns=(1, 1_700_000_000_000_000_001))
        # Downloads are private.
        subprocess.run(["chmod", "-R", "go=", self.source], check=True)
        expected = listing(self.source)
        write_tree(self.source, {"lost+found/x": b"", ".checkpoint-ready": b"", "a.tmp": b"", "logs/x": b""})
        os.mkfifo(self.source / "pipe")
        with patch.dict(os.environ, {files.EXCLUDE_VARIABLE: "*.tmp\n/logs/\n"}):
            self.store.put(1, self.source)
            # The daemon accepts the same round again only with the same digest.
            put = [
                str(BINARY),
                "put",
                "--url",
                self.store.url,
                "--job",
                self.store.job,
                "--round",
                "1",
                str(self.source),
            ]
            subprocess.run(put, check=True, stdout=subprocess.DEVNULL)
        self.store.download(self.out)
        self.assertEqual(listing(self.out), expected)
        self.assertEqual(os.readlink(self.out / "nested/best"), "../model.bin")

    def test_a_log_may_grow_but_not_be_rewritten(self) -> None:
        log = self.source / "train.log"
        log.write_bytes(b"1")
        body = files.read(self.source)
        first = b"".join(body.pieces)
        log.write_bytes(b"12")
        self.assertEqual(b"".join(body.pieces), first)
        with self.assertRaisesRegex(OSError, "changed while.*train.log"):
            for piece in body.pieces:
                if piece == b"1":
                    log.write_bytes(b"345")

    def test_a_file_that_changes_aborts_the_upload(self) -> None:
        read = files.read

        def read_and_change(path: Path, exclude: list[str]) -> files.Body:
            body = read(path, exclude)
            self.file.write_bytes(self.file.read_bytes() + b"more")
            return body

        for path in (self.file, self.source):
            with patch.object(files, "read", read_and_change), self.assertRaisesRegex(OSError, "changed while"):
                self.store.put(1, path)
        self.assertEqual(self.store.history(), [])

    def test_a_download_that_is_cut_off_starts_again(self) -> None:
        self.store.put(1, self.file)
        self.store.put(2, self.source)
        self.proxy.cuts = [(1000, None)]
        self.store.download(self.out / "file", round=1)
        # At the border between two entries, a cut looks like the end of the archive.
        self.proxy.cuts = [(512, None), (len(DATA), None)]
        self.store.download(self.out / "folder")
        self.assertEqual(read_tree(self.out), {"file": DATA} | {f"folder/{name}": data for name, data in TREE.items()})

    def test_a_failed_download_leaves_the_destination_as_it_was(self) -> None:
        self.store.put(1, self.file)
        (self.out / "model").write_bytes(b"old")
        self.store.timeout_s = 0.1
        self.proxy.cuts = [(len(DATA) - 1, None)] * 1000
        with self.assertRaises(Unavailable):
            self.store.download(self.out / "model")
        self.assertEqual(os.listdir(self.out), ["model"])
        self.assertEqual(read_tree(self.out), {"model": b"old"})

    def test_local_errors_of_a_download_are_not_retried(self) -> None:
        self.store.put(1, self.source)
        with self.assertRaises(FileExistsError):
            self.store.download(self.source)
        with self.assertRaises(FileNotFoundError):
            self.store.download(self.out / "missing" / "folder")
        self.assertEqual(self.proxy.count("GET /v1/jobs"), 2)
        self.assertEqual(read_tree(self.source), TREE)

    def test_a_download_does_not_replace_a_special_file(self) -> None:
        self.store.put(1, b"model")
        os.mkfifo(self.out / "pipe")
        with self.assertRaisesRegex(FileExistsError, "device, pipe or socket"):
            self.store.download(self.out / "pipe")
        self.assertTrue((self.out / "pipe").is_fifo())

    def test_an_archive_cannot_write_outside_its_folder(self) -> None:
        paths = [
            (name, tarfile.REGTYPE) for name in ("../../escaped", "a/../../../escaped", str(self.out / "escaped"), ".")
        ]
        for name, kind in paths + [("a", kind) for kind in (tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.FIFOTYPE)]:
            # The daemon never sends such an archive, so it is unpacked directly.
            with self.assertRaisesRegex(tarfile.TarError, "not a file, folder or link inside the folder"):
                files.write(self.out / "folder", [archive_of(name, kind)], folder=True)
            self.assertEqual(os.listdir(self.out), [])

    def test_long_names_and_links_survive_and_a_damaged_archive_is_refused(self) -> None:
        long_name = next(name for name in TREE if len(name) > 100)
        (self.source / "link").symlink_to(long_name)
        for format in (tarfile.GNU_FORMAT, tarfile.PAX_FORMAT):
            os.link(self.source / long_name, self.source / f"same-{format}")
            buffer = io.BytesIO()
            with tarfile.open(fileobj=buffer, mode="w", format=format) as archive:
                archive.add(self.source, ".")
            data = buffer.getvalue()
            pieces = [data[start : start + 700] for start in range(0, len(data), 700)]
            files.write(self.out / str(format), pieces, folder=True)
            self.assertEqual(read_tree(self.out / str(format)), read_tree(self.source))

            for damaged in (data[:512], data[: len(DATA)], b"x" + data[1:]):
                with self.assertRaises(tarfile.ReadError):
                    files.write(self.out / "damaged", [damaged], folder=True)

    def test_many_files_share_one_sync_unless_the_file_system_may_ignore_that(self) -> None:
        tree = {f"part-{number}": bytes(number) for number in range(2 * files.MAX_SYNCS)}
        self.store.put(1, write_tree(self.folder / "many", tree))
        for kind, syncs in [("ext4", (files.MAX_SYNCS, 1)), ("fuse", (len(tree), 0))]:
            with (
                patch.object(files, "_file_system_type", return_value=kind.encode()),
                patch("os.fsync") as fsync,
                patch("ctypes.CDLL") as libc,
            ):
                libc().syncfs.return_value = 0
                self.store.download(self.out / kind)
            self.assertEqual((fsync.call_count, libc().syncfs.call_count), syncs)
            self.assertEqual(read_tree(self.out / kind), tree)

    def test_a_stream_that_stalls_outlasts_the_timeout_while_the_daemon_makes_progress(self) -> None:
        self.store.timeout_s = 1
        self.enterContext(self.cluster.busy())
        self.proxy.delays_s = [1.5]
        # More than the sockets buffer, so that sending blocks.
        os.truncate(self.file, 32 << 20)
        self.store.put(1, self.file)
        self.proxy.cuts = [(1000, 1.5)]
        self.store.download(self.out / "model")
        self.assertEqual((self.proxy.count("PUT"), self.proxy.count("GET /v1/jobs")), (1, 1))

    def test_only_a_transfer_that_gets_further_postpones_the_deadline(self) -> None:
        now = [0.0]

        def slow(count: int) -> Iterator[bytes]:
            for _ in range(count):
                now[0] += 10
                yield b"x"

        with patch.object(time, "monotonic", lambda: now[0]):
            deadline = Deadline(60)
            for count, left_s in [(3, 60), (3, 30), (1, 20)]:
                list(deadline.postponed_by(slow(count)))
                self.assertEqual(deadline.at - now[0], left_s)

    def test_memory_does_not_grow_with_the_size(self) -> None:
        os.truncate(self.file, 16 << 20)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        files.write(self.out / "file", files.read(self.file).pieces, folder=False)
        files.write(self.out / "folder", files.read(self.source).pieces, folder=True)
        self.assertLess(tracemalloc.get_traced_memory()[1], 4 << 20)
        self.assertEqual(read_tree(self.out / "folder"), read_tree(self.source))


class StagingTest(unittest.TestCase):
    def test_checkpoints_are_not_staged_in_memory_unless_the_user_asks_for_it(self) -> None:
        # /dev/shm stands for the /tmp of Debian 13.
        with patch("tempfile.tempdir", "/dev/shm"), patch.dict(os.environ):
            os.environ.pop("TMPDIR", None)
            self.assertEqual(files.staging_folder(), Path("/var/tmp"))
            os.environ["TMPDIR"] = "/dev/shm"
            self.assertEqual(files.staging_folder(), Path("/dev/shm"))


if __name__ == "__main__":
    unittest.main()
