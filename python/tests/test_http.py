"""Files, folders, ranges and deletion across three hosts, through parts of the HTTP API that the client omits."""

from __future__ import annotations

import io
import json
import random
import tarfile
import unittest
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from urllib.parse import quote

from daemon import DaemonTest
from launcher import TIMEOUT_S, wait_until
from test_files import archive_of, read_tree, write_tree

# Several chunks, and not a multiple of any block size.
DATA = random.Random(1).randbytes(9_000_001)
TREE = {"model.bin": DATA[:3_000_001], "empty": b"", "nested/größe 1.json": b"{}", f"{'long' * 30}/block": bytes(512)}


class HttpTest(DaemonTest):
    def request(
        self, node: int, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> tuple[int, bytes]:
        with closing(HTTPConnection(self.cluster.url(node).removeprefix("http://"), timeout=TIMEOUT_S)) as connection:
            connection.request(method, f"/v1/jobs/{self.job}/checkpoints/{path}", body, headers or {})
            response = connection.getresponse()
            return response.status, response.read()

    def await_rounds(self, rounds: list[int]) -> None:
        """A follower may learn of a write after it was acknowledged."""
        wait_until(
            lambda: all(self.cluster.rounds(self.job, node) == rounds for node in self.cluster.nodes),
            f"rounds {rounds}",
        )

    def test_a_large_file_written_on_a_follower_can_be_read_on_every_host(self) -> None:
        self.cluster.elect(2)
        stored = self.store.put(1, write_tree(self.folder, {"source": DATA}) / "source")
        self.await_rounds([1])
        for node in self.cluster.nodes:
            self.assertEqual(self.cluster.store(self.job, node).download(self.folder / "copy"), stored)
            self.assertTrue((self.folder / "copy").read_bytes() == DATA)

    def test_the_files_of_a_folder_can_be_listed_and_read_one_by_one(self) -> None:
        self.store.put(1, write_tree(self.folder / "source", TREE))
        self.await_rounds([1])
        self.cluster.store(self.job, 2).download(self.folder / "copy")
        self.assertTrue(read_tree(self.folder / "copy") == TREE)
        listed = json.loads(self.request(3, "GET", "1/files")[1])
        self.assertEqual(
            {entry["path"]: entry["bytes"] for entry in listed}, {name: len(data) for name, data in TREE.items()}
        )
        for name, data in TREE.items():
            self.assertTrue(self.request(3, "GET", f"latest/files/{quote(name)}") == (200, data), name)

    def test_unsafe_folders_are_refused(self) -> None:
        for name, kind in [
            ("../a", tarfile.REGTYPE),
            ("/a", tarfile.REGTYPE),
            ("a", tarfile.SYMTYPE),
            ("a", tarfile.LNKTYPE),
        ]:
            status, answer = self.request(1, "PUT", "1", archive_of(name, kind), {"content-type": "application/x-tar"})
            self.assertEqual(status, 400, (name, kind, answer))
        self.assertEqual(self.store.history(), [])

    def test_a_body_of_unknown_length_is_stored(self) -> None:
        self.assertEqual(self.request(1, "PUT", "5", io.BytesIO(b"five"))[0], 200)
        self.assertEqual(self.latest(), (5, b"five"))

    def test_ranges_of_a_file_and_of_a_file_in_a_folder(self) -> None:
        self.store.put(1, DATA)
        self.store.put(2, write_tree(self.folder, TREE))
        self.await_rounds([2, 1])
        for path, data in [("1", DATA), ("latest/files/model.bin", TREE["model.bin"])]:
            for first, last in [(0, 0), (1000, len(data) - 1000), (len(data) - 1, len(data) - 1)]:
                response = self.request(2, "GET", path, headers={"range": f"bytes={first}-{last}"})
                self.assertTrue(response == (206, data[first : last + 1]), (path, first, last, response[0]))

    def test_deleting_a_job_leaves_the_chunks_that_it_shares(self) -> None:
        self.cluster.store("kept").put(1, DATA)
        self.store.put(7, DATA)
        self.await_rounds([7])
        self.store.forget()
        self.await_rounds([])
        self.assertTrue(self.latest(self.cluster.store("kept", 3)) == (1, DATA))
        self.store.put(1, b"again")
        self.await_rounds([1])


if __name__ == "__main__":
    unittest.main()
