"""A checkpoint or a backup from somebody else names no library's class, and no path that the runtime uses."""

from __future__ import annotations

import collections
import json
import re
import statistics
import subprocess
import sys
import unittest
import uuid
from collections.abc import Callable

from flwr.common import Code, Status

from checkpoint_store import plain
from checkpoint_store.flower.effects import Variables
from checkpoint_store.flower.state import StatePacker, StateUnpacker, Tracker, pack_error, unpack_error
from daemon import BINARY, Cluster
from flower_hosts import Hosts

Pair = collections.namedtuple("Pair", "first second")


class Derived(uuid.UUID):
    """A class of the app that has the code of a library."""


class NamesTest(unittest.TestCase):
    def test_only_the_apps_classes_and_a_short_list_are_created(self) -> None:
        value = [Pair(1, 2), Status(Code.OK, ""), collections.defaultdict(list, a=[1])]
        self.assertEqual(StateUnpacker().unpack(StatePacker().pack(value, "")), value)

        foreign = ["uuid:UUID", f"{__name__}:uuid.UUID", "checkpoint_store.flower.checkpoints:Entry"]
        cases = [(kind, name) for kind in ("object", "defaultdict", "namedtuple", "enum") for name in foreign]
        for kind, name in [*cases, ("object", f"{__name__}:Derived")]:
            with self.subTest(kind, name=name), self.assertRaisesRegex(LookupError, "may not name"):
                StateUnpacker().unpack({kind: [name, []]})

    def test_what_would_be_refused_is_reported_when_it_is_stored(self) -> None:
        with self.assertRaises(TypeError):
            StatePacker().pack(statistics.linear_regression([1, 2], [1, 2]), "")

    def test_the_error_of_a_library_is_created_only_if_the_app_names_it(self) -> None:
        packed = pack_error(statistics.StatisticsError("empty"))
        self.assertIs(type(unpack_error(packed, lambda _: False)), ValueError)
        self.assertIs(type(unpack_error(packed, lambda _: True)), statistics.StatisticsError)

    def test_the_import_path_of_a_module_is_never_restored(self) -> None:
        unrestored: dict[str, str] = {}
        tracker = Tracker(self.fail, unrestored)
        tracker.add_mapping("variables", Variables())
        tracker.restore({"variables": {"kinds.__path__": ["marker"]}}, StateUnpacker())
        self.assertIn("variables.kinds.__path__", unrestored)

        module = sys.modules["kinds"]
        plain._set_attributes(module, {**(plain.attributes_of(module) or {}), "__path__": ["marker"]})
        self.assertNotIn("marker", module.__path__)


class ProcessTest(unittest.TestCase):
    def resume_edited(self, hosts: Hosts, name: str, edit: Callable[[bytes], bytes]) -> None:
        """Resume the job from a copy of its checkpoint in which `edit` has changed the file `name`."""
        hosts.wait_for("call 3")
        hosts.command(1, "stop", "--job", "kinds")
        store = hosts.store("kinds")
        edited = hosts.folder / "edited"
        store.download(edited)
        (edited / name).write_bytes(edit((edited / name).read_bytes()))

        store.rollback(1)
        store.put(2, edited)
        hosts.hold.unlink()
        hosts.command(1, "resume", "--job", "kinds")

    def test_a_checkpoint_does_not_name_the_runtimes_files(self) -> None:
        def edit(data: bytes) -> bytes:
            return re.sub(rb'"run_id":\d+', b'"run_id":"../../marker"', data)

        with Hosts(1, run_config="nodes=1 hold='hold'") as hosts:
            self.resume_edited(hosts, "run.json", edit)
            hosts.wait_for("ValueError.*marker")
            self.assertEqual(list(hosts.folder.glob("marker*")), [])

    def test_a_checkpoint_does_not_name_the_class_of_a_library(self) -> None:
        def edit(data: bytes) -> bytes:
            lines = [json.loads(line) for line in data.splitlines()]
            for details in (line[4] for line in lines if isinstance(line, list)):
                details.update({name: {"object": ["argparse:Namespace", []]} for name in details.keys() - {"file"}})
            return "".join(f"{json.dumps(line)}\n" for line in lines).encode()

        with Hosts(1, run_config="nodes=1 hold='hold'") as hosts:
            self.resume_edited(hosts, "results-0.jsonl", edit)
            hosts.wait_for("may not name the class 'argparse:Namespace'")

    def test_no_link_leads_out_of_a_backup(self) -> None:
        with Cluster(1) as cluster:
            cluster.store("a").put(1, b"1")
            cluster.command(1, "backup", "saved")
            outside = (cluster.folder / "saved/jobs/a").rename(cluster.folder / "outside")
            (cluster.folder / "saved/jobs/a").symlink_to(outside)
            (outside / ".checkpoint-marker").touch()

            for action in ("backup", "restore"):
                command = [BINARY, action, "saved", "--url", cluster.url()]
                ended = subprocess.run(command, cwd=cluster.folder, capture_output=True, text=True)
                self.assertTrue((outside / ".checkpoint-marker").exists())
                self.assertIn("saved/jobs/a is a link", ended.stderr)


if __name__ == "__main__":
    unittest.main()
