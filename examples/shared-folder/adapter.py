"""Stores checkpoints as files in a folder that all nodes share. The smallest example for docs/ADD-A-SYSTEM.md.

One file, `state.json`, has the lease and the name of the newest checkpoint. It is changed only under a file lock.
"""

import contextlib
import fcntl
import json
import os
import shutil
import sys
import threading
import time
import uuid
from pathlib import Path


def flush(path):
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


class Adapter:
    def configure(self, request):
        self.node = request["node"]
        self.dir = Path(request["shared_dir"])
        self.lease_s = request["lease_ms"] / 1000
        return {"servers": []}

    @contextlib.contextmanager
    def state(self):
        """Locks the state, and saves it if the caller has changed it."""
        with open(self.dir / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            file = self.dir / "state.json"
            before = json.loads(file.read_text()) if file.exists() else {"token": 0, "expires": 0, "record": None}
            state = dict(before)
            yield state
            if state != before:
                temporary = self.dir / "state.new"
                temporary.write_text(json.dumps(state))
                flush(temporary)
                temporary.rename(file)
                flush(self.dir)

    def connect(self, request):
        return {}

    def acquire(self, request):
        with self.state() as state:
            is_free = state["expires"] < time.time()
            if is_free:
                state.update(holder=self.node, token=state["token"] + 1, expires=time.time() + self.lease_s)
            return {"holder": state["holder"], "token": state["token"], "acquired": is_free}

    def renew(self, request):
        with self.state() as state:
            held = state["token"] == request["token"] and state["expires"] >= time.time()
            if held:
                state["expires"] = time.time() + self.lease_s
            return {"held": held}

    def put(self, request):
        name = uuid.uuid4().hex
        shutil.copyfile(request["file"], self.dir / name)
        flush(self.dir / name)
        with self.state() as state:
            stored = state["token"] == request["token"]
            unused = state.get("file") if stored else name
            if stored:
                state.update(file=name, record=request["record"])
        if unused:
            (self.dir / unused).unlink()
        return {"stored": stored}

    def latest(self, request):
        with self.state() as state:
            if state["record"] is None:
                return {"record": None}
            # An open file can still be read after a later put has deleted it.
            source = (self.dir / state["file"]).open("rb")
        with source, open(request["file"], "wb") as target:
            shutil.copyfileobj(source, target)
        return {"record": state["record"]}


adapter = Adapter()
output = threading.Lock()


def respond(request):
    try:
        response = getattr(adapter, request["op"])(request)
    except OSError as error:
        response = {"error": str(error)}
    with output:
        print(json.dumps({"id": request["id"], **response}), flush=True)


for line in sys.stdin:
    threading.Thread(target=respond, args=[json.loads(line)], daemon=True).start()
