"""A job resumes from the Flower checkpoints that released versions have written.

`python python/tests/test_flower_formats.py` records the sample of the present format, unless it exists.
"""

from __future__ import annotations

import gzip
import tarfile
import unittest
from pathlib import Path

from checkpoint_store.flower.checkpoints import FORMAT
from flower_hosts import Hosts

SAMPLE_APP = Path(__file__).with_name("sample_app").absolute()
SAMPLES = Path(__file__).with_name("formats").absolute()
STORED_ROUND = 3
# Of the model of each round, as stock Flower computes them.
SUMS = "sums 1.500000000 2.966318601 3.801392695 4.236484521 4.457493989 4.568755643"


class FormatTest(unittest.TestCase):
    def test_a_job_resumes_from_format_4_to_the_right_model(self) -> None:
        with Hosts(1, app=SAMPLE_APP, start=False) as hosts, tarfile.open(SAMPLES / "flower-4.tar.gz") as sample:
            for member in filter(tarfile.TarInfo.isfile, sample):
                (file := hosts.folder / "checkpoint" / member.name).parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(sample.extractfile(member).read())
            hosts.start(1)
            hosts.store("sample").put(STORED_ROUND, hosts.folder / "checkpoint", wait=True)
            hosts.kill(1)

            hosts.start(1, options=hosts.options)
            log = hosts.command(1, "logs", "--job", "sample", "--follow")
            self.assertIn(f"resumes after round {STORED_ROUND}", log)
            self.assertIn(SUMS, log)
            self.assertNotIn("not faithful", log)


def record_sample() -> None:
    with Hosts(1, app=SAMPLE_APP, run_config=f"fail-after={STORED_ROUND}") as hosts:
        hosts.wait_for("giving up")
        # Unlike `get`, a backup has the kept rounds.
        hosts.command(1, "backup", "copy")
        (archive,) = hosts.folder.glob(f"copy/jobs/sample/{STORED_ROUND}-*.tar")
        with gzip.open(SAMPLES / f"flower-{FORMAT}.tar.gz", "xb") as sample:
            sample.write(archive.read_bytes())


if __name__ == "__main__":
    record_sample()
