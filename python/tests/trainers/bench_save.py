"""Measures how long a save blocks training, against `torch.save` to a local file.

Both are measured in turns on an idle store, as when checkpoints are further apart than an upload takes.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

from checkpoint_store.torch import resumable
from daemon import Cluster


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=250)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--nodes", type=int, default=3)
    given = parser.parse_args()
    model = torch.nn.ParameterList(torch.randn(250_000) for _ in range(given.megabytes))
    times_s: dict[str, list[float]] = {"torch.save": [], "training blocked": [], "replicated after": []}
    with Cluster(given.nodes) as cluster, tempfile.TemporaryDirectory() as folder:
        store = cluster.store("bench")
        steps = resumable(range(given.repeats + 1), store, model=model)
        next(steps)
        for _ in range(given.repeats):
            for parameter in model:
                parameter.data.normal_()
            path = Path(folder, "local.pt")
            begun = time.perf_counter()
            torch.save(model.state_dict(), path)
            times_s["torch.save"].append(time.perf_counter() - begun)
            # Overwriting a file would make the local save slower.
            path.unlink()
            begun = time.perf_counter()
            next(steps)
            times_s["training blocked"].append(time.perf_counter() - begun)
            store.wait()
            times_s["replicated after"].append(time.perf_counter() - begun)
        del steps
    for name, values in times_s.items():
        print(f"{name:17} median {statistics.median(values):.3f} s, from {min(values):.3f} to {max(values):.3f} s")
    ratio = statistics.median(times_s["training blocked"]) / statistics.median(times_s["torch.save"])
    print(f"blocked / torch.save: {ratio:.2f}")


if __name__ == "__main__":
    main()
