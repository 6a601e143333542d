"""Prints awkward output, and reports 100 metrics for 10,000 rounds without training them."""

from __future__ import annotations

import math
import os

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from checkpoint_store.flower import recorder, restore, save

ROUNDS = 10_000
app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    assert recorder.active is not None
    report = recorder.active.on_result
    restore(0)
    for at in range(1, ROUNDS + 1):
        metrics = {
            "<script>document.title='\"&</script>\udc80" * 9: at,
            "a list": [at, -at],
            "all NaN": math.nan,
            "text": "7",
            "constant": 1,
        }
        metrics["diverges"] = math.inf if 4000 < at < 6000 else 1.7e308 * math.sin(at / 500)
        report(at, "evaluate", metrics | {f"metric {index}": 1 / (index + at) for index in range(94)})
    save(ROUNDS, 0)
    for _ in range(50):
        print("chatter\n" * 2000, end="")
    os.write(2, b"not UTF-8: \xff\n\r 10%\r100%\n")
    print("no newline", end="")
