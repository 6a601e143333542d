"""Scripts that name no job."""

from __future__ import annotations

import os
import subprocess
import sys
import unittest

from daemon import Cluster
from launcher import TIMEOUT_S

# Prints the newest checkpoint, and stores the next one.
SCRIPT = """
from contextlib import nullcontext
from checkpoint_store import Store

store = Store()
with {lease}:
    saved = store.latest()
    print(saved and saved.data.decode())
    store.put("next", b"{data}")
"""
CATS = SCRIPT.format(lease="store.acquire()", data="cats")


class UnnamedTest(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = self.enterContext(Cluster(1))

    def python(self, *arguments: str, **variables: str) -> str:
        """Return the last line that Python prints."""
        environment = {**os.environ, "CHECKPOINT_STORE_URL": self.cluster.url(), **variables}
        done = subprocess.run(
            [sys.executable, *arguments], env=environment, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        return (done.stderr or done.stdout).splitlines()[-1]

    def script(self, folder: str, text: str, *arguments: str, **variables: str) -> str:
        path = self.cluster.folder / folder / "train.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return self.python(str(path), *arguments, **variables)

    def test_copies_of_a_script_share_a_job_and_others_are_told_its_name(self) -> None:
        self.assertEqual([self.script("one", CATS), self.script("two", CATS)], ["None", "cats"])

        refusals = {
            self.script("dogs", SCRIPT.format(lease="store.acquire()", data="dogs")),
            self.script("dogs", SCRIPT.format(lease="nullcontext()", data="dogs")),
            self.script("one", CATS, "--data=dogs"),
            self.script("one", f"{CATS}# An edit."),
        }
        [refusal] = refusals
        self.assertRegex(refusal, "Refused: .*job 'unnamed-\\w+' is from another script.*CHECKPOINT_STORE_JOB")

        self.assertEqual(self.script("one", f"{CATS}# An edit.", CHECKPOINT_STORE_JOB=refusal.split("'")[1]), "cats")
        self.assertEqual(self.script("one", CATS), "cats")

    def test_the_default_job_of_the_first_release_is_neither_taken_nor_overlooked(self) -> None:
        self.cluster.store("job").put(1, b"old")
        self.assertRegex(self.script("one", CATS), "Refused: .*job 'job' is from")
        self.assertEqual(self.script("one", CATS, CHECKPOINT_STORE_JOB="job"), "old")

    def test_a_program_without_a_file_must_name_its_job(self) -> None:
        self.assertRegex(self.python("-c", CATS), "Refused: .*name its job")


if __name__ == "__main__":
    unittest.main()
