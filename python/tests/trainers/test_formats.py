"""The checkpoints that released adapters have written still resume, to the weights of an uninterrupted run."""

from __future__ import annotations

import json
import tarfile
import unittest
from pathlib import Path

import torch

import jobs
import samples
from daemon import DaemonTest

ARCHIVES = sorted(Path(__file__).with_name("formats").glob("*.tar.gz"))


class FormatsTest(DaemonTest):
    def check_resumes(self, name: str, only_file: str = "") -> None:
        self.assertTrue(ARCHIVES)
        for archive in ARCHIVES:
            with self.subTest(name, archive=archive.name):
                with tarfile.open(archive) as tar:
                    tar.extractall(self.folder / archive.name, filter="data")
                folder = self.folder / archive.name / name
                sample = json.loads((folder / "sample.json").read_text())
                self.store.forget()
                for entry in sample["rounds"]:
                    self.store.put(data=folder / str(entry["round"]) / only_file, **entry)

                result = samples.train(name, self.job, self.cluster.url())

                self.assertEqual(result["steps"], list(range(samples.SAMPLES[name].resumes_at, jobs.STEPS + 1)))
                # Another processor may round differently than the one that wrote the sample.
                torch.testing.assert_close(result["weights"], sample["weights"], rtol=0, atol=1e-4)

    def test_every_saved_form_resumes(self) -> None:
        for name in samples.SAMPLES:
            self.check_resumes(name)

    def test_a_file_that_was_put_by_hand_resumes(self) -> None:
        for name in ("torch", "lightning"):
            self.check_resumes(name, "checkpoint.pt")


if __name__ == "__main__":
    unittest.main()
