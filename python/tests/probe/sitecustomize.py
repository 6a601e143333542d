"""Loaded by every Python process of `compatibility.py --app`, to observe a ServerApp that it cannot change.

Writes what the app's fits return to files in the working directory. If HOLD_ROUND is set, waits after storing that
round while the file HOLD_FILE exists.
"""

import itertools
import os
import sys
import time
from pathlib import Path


def observe() -> None:
    from flwr.server import Server

    from checkpoint_store.flower.recorder import Recorder
    from checkpoint_store.flower.state import StatePacker

    numbers = itertools.count(1)

    def writing(method, select):  # type: ignore[no-untyped-def]
        def observed(*args, **kwargs):  # type: ignore[no-untyped-def]
            result = method(*args, **kwargs)
            packer = StatePacker()
            try:
                content = bytes(packer.take_file(packer.pack(select(result), "")))
            except TypeError:
                content = repr(select(result)).encode()
            Path(f"return-value-{next(numbers)}").write_bytes(content)
            return result

        return observed

    def store(recorder, server_round, *args):  # type: ignore[no-untyped-def]
        dropped = unheld(recorder, server_round, *args)
        while str(server_round) == os.environ.get("HOLD_ROUND") and os.path.exists(os.environ["HOLD_FILE"]):
            time.sleep(0.02)
        return dropped

    unheld = Recorder._store
    Recorder._store = store
    Recorder._start = writing(Recorder._start, lambda result: result)
    # The second value is the time taken.
    Server.fit = writing(Server.fit, lambda result: vars(result[0]))


if "server" in sys.orig_argv:
    observe()
