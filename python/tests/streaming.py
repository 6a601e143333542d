"""Files, folders, history, ranges and deletion against three real `harness serve` processes on loopback.

Needs only the standard library; the client is taken from this checkout.
"""

from __future__ import annotations

import argparse
import io
import json
import random
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

from checkpoint_store import Refused, Store, Unavailable
from test_files import read_tree, write_tree

HOSTS = ["127.77.4.1", "127.77.4.2", "127.77.4.3"]
PORT = 9465
TIMEOUT_S = 60.0
# Several chunks, and not a multiple of any block size.
DATA = random.Random(1).randbytes(9_000_001)
TREE = {"model.bin": DATA[:3_000_001], "empty": b"", "nested/größe 1.json": b"{}", f"{'long' * 30}/block": bytes(512)}


def store(job: str, node: int) -> Store:
    return Store(job, f"http://{HOSTS[node - 1]}:{PORT}", TIMEOUT_S)


def leading(job: str) -> Store:
    leader = store(job, 1)
    leader.lead()
    return leader


def request(node: int, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> tuple[int, bytes]:
    with closing(HTTPConnection(HOSTS[node - 1], PORT, timeout=TIMEOUT_S)) as connection:
        connection.request(method, f"/v1/jobs/{path}", body, headers or {})
        response = connection.getresponse()
        return response.status, response.read()


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_S} s for {what}")
        time.sleep(0.05)


def await_rounds(job: str, rounds: list[int]) -> None:
    """Wait until every host lists these rounds. A follower may learn of a write after it was acknowledged."""
    for node in (1, 2, 3):
        wait_until(lambda: [entry.round for entry in store(job, node).history()] == rounds, f"rounds {rounds} of {job} on node {node}")


def knows_leader(node: int) -> bool:
    try:
        return store("any", node).leader().node is not None
    except Unavailable:
        return False


def start_cluster(harness: str, folder: Path, stack: ExitStack) -> None:
    cluster = folder / "cluster.toml"
    subprocess.run([harness, "cluster", *HOSTS, "--out", str(cluster)], check=True, stdout=subprocess.DEVNULL)
    for node in (1, 2, 3):
        command = [harness, "serve", "--cluster", str(cluster), "--node", str(node), "--store", str(folder / f"store-{node}")]
        with open(folder / f"{node}.log", "wb") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        stack.callback(process.wait)
        stack.callback(process.kill)
    wait_until(lambda: all(map(knows_leader, (1, 2, 3))), "a leader")


def check_file(work: Path) -> None:
    (work / "source").write_bytes(DATA)
    leading("file").put(1, work / "source")
    await_rounds("file", [1])
    for node in (1, 2, 3):
        saved = store("file", node).download(work / "copy")
        assert saved and (saved.round, saved.bytes, saved.folder) == (1, len(DATA), False), saved
        assert [saved] == store("file", node).history()
        assert (work / "copy").read_bytes() == DATA


def check_folder(work: Path) -> None:
    leader = leading("folder")
    leader.put(1, write_tree(work / "source", TREE))
    # As after a lost response: the same write again is accepted.
    leader.put(1, work / "source")
    await_rounds("folder", [1])
    saved = store("folder", 2).download(work / "copy")
    assert saved and saved.folder and leader.history()[0].folder, saved
    assert read_tree(work / "copy") == TREE
    listed = json.loads(request(3, "GET", "folder/checkpoints/1/files")[1])
    assert {entry["path"]: entry["bytes"] for entry in listed} == {name: len(data) for name, data in TREE.items()}, listed
    for name, data in TREE.items():
        assert request(3, "GET", f"folder/checkpoints/latest/files/{quote(name)}") == (200, data), name
    try:
        leader.latest()
    except Refused as error:
        assert "download" in error.reason
    else:
        raise AssertionError("latest() returned a folder")


def check_unsafe_folders(_: Path) -> None:
    leader = leading("unsafe")
    path = f"unsafe/checkpoints/1?epoch={leader.leader().epoch}"
    for name, kind in [("../a", tarfile.REGTYPE), ("/a", tarfile.REGTYPE), ("a", tarfile.SYMTYPE), ("a", tarfile.LNKTYPE)]:
        entry = tarfile.TarInfo(name)
        entry.type = kind
        status, answer = request(1, "PUT", path, entry.tobuf() + bytes(1024), {"content-type": "application/x-tar"})
        assert status == 400, (name, kind, status, answer)
    assert leader.history() == []


def check_history(work: Path) -> None:
    leader = leading("history")
    leader.put(1, b"one")
    leader.put(2, b"two")
    # A body of unknown length is sent with chunked encoding.
    status, answer = request(1, "PUT", f"history/checkpoints/5?epoch={leader.leader().epoch}", io.BytesIO(b"five"))
    assert status == 200, answer
    await_rounds("history", [5, 2])
    follower = store("history", 2)
    assert follower.download(work / "2", round=2) == follower.history()[1]
    assert follower.download(work / "5") == follower.history()[0]
    assert follower.download(work / "1", round=1) is None
    assert follower.download(work / "6", round=6) is None
    assert read_tree(work) == {"2": b"two", "5": b"five"}


def check_ranges(work: Path) -> None:
    leader = leading("ranges")
    leader.put(1, DATA)
    leader.put(2, write_tree(work, TREE))
    await_rounds("ranges", [2, 1])
    for path, data in [("1", DATA), ("latest/files/model.bin", TREE["model.bin"])]:
        for first, last in [(0, 0), (1000, len(data) - 1000), (len(data) - 1, len(data) - 1)]:
            status, part = request(2, "GET", f"ranges/checkpoints/{path}", headers={"range": f"bytes={first}-{last}"})
            assert (status, part) == (206, data[first : last + 1]), (path, first, last, status, len(part))


def check_forget(work: Path) -> None:
    kept, forgotten = leading("kept"), leading("forgotten")
    kept.put(1, DATA)
    forgotten.put(7, DATA)
    await_rounds("forgotten", [7])
    forgotten.forget()
    await_rounds("forgotten", [])
    assert forgotten.download(work / "copy") is None
    survivor = store("kept", 3).latest()
    assert survivor and survivor.data == DATA, "a job with the same chunks keeps them"
    forgotten.put(1, b"again")
    await_rounds("forgotten", [1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("harness", help="the program")
    given = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        try:
            start_cluster(given.harness, folder, stack)
            for check in (check_file, check_folder, check_unsafe_folders, check_history, check_ranges, check_forget):
                check(Path(tempfile.mkdtemp(dir=folder)))
                print(f"{check.__name__}: ok")
        except Exception:
            for log in sorted(folder.glob("*.log")):
                print(f"--- {log.name}\n{log.read_text()[-1000:]}")
            raise


if __name__ == "__main__":
    main()
