"""The two processes that `checkpoint-store serve --flower` starts: one for the ServerApp, one for the ClientApp."""

from __future__ import annotations

import argparse
import hashlib
import importlib
import json
import os
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import flwr
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from ..errors import Refused, StoreError
from . import compat
from .channel import PROTOCOL, Channel
from .client import Client, format_traceback
from .loopback import self_check
from .packing import Json
from .recorder import RoundFailed, log
from .server import Server

# The ClientApp runs at a lower priority, so that training does not delay the daemon's heartbeats on a host
# with few cores.
_CLIENT_NICENESS = 10


def main() -> None:
    """Import the app, tell the daemon whether that worked, and run the ServerApp or the ClientApp."""
    parser = argparse.ArgumentParser()
    parser.add_argument("role", choices=["server", "client"])
    parser.add_argument("app_dir", type=Path)
    parser.add_argument("state_dir", type=Path)
    parser.add_argument("--job")
    parser.add_argument("--run-config", action="append", default=[])
    parser.add_argument("--node-config", action="append", default=[])
    given = parser.parse_args()
    # Hide these arguments from the app, which may parse the command line itself.
    del sys.argv[1:]
    channel = Channel(given.state_dir)
    compat.color_only_terminals()
    try:
        if given.role == "server":
            _check_version()
        with _blaming(f"--flower {given.app_dir}"):
            project = compat.read_project(given.app_dir)
        with _blaming("--run-config"):
            run_config = compat.run_config(given.app_dir, given.run_config)
        with _blaming("--node-config"):
            node_config = compat.parse_config(given.node_config)
        job = given.job or re.sub(r"[^A-Za-z0-9._-]", "-", project["project"]["name"]).lstrip("._-")[:64] or "flower"
        code = digest_of(given.app_dir)
        app = _load(given.app_dir, project["tool"]["flwr"]["app"]["components"], given.role)
    except (Exception, SystemExit) as error:
        failure = _failure(error)
        if not isinstance(error, Refused):
            failure["reason"] = f"the app in {given.app_dir} cannot be imported: {failure['reason']}"
        channel.send(failure, {})
    else:
        ready = {"protocol": PROTOCOL, "code": {"job": job, "digest": code}, "run_config": json.dumps(run_config, sort_keys=True)}
        channel.send({"type": "ready", **ready}, {})
        if given.role == "client":
            _serve_client(channel, Client(app, node_config, given.state_dir / f"{job}.context"))
        channel.send(_run_server(channel, app, job, code, run_config), {})
    # Wait until the daemon terminates this process.
    threading.Event().wait()


def digest_of(app_dir: Path) -> str:
    """Hash the app's code, so that hosts can check that they run the same app.

    Covers pyproject.toml and the Python files, except those in hidden folders, virtual environments and build folders.
    """
    digest = hashlib.sha256()
    for folder, folders, names in os.walk(app_dir):
        is_foreign = (name for name in folders if name.startswith(".") or name == "build" or Path(folder, name, "pyvenv.cfg").exists())
        folders[:] = sorted(set(folders) - set(is_foreign))
        for path in (Path(folder, name) for name in sorted(names) if name.endswith(".py") or name == "pyproject.toml"):
            if not path.name.startswith("."):
                digest.update(repr((str(path.relative_to(app_dir)), path.read_bytes().splitlines())).encode())
    return digest.hexdigest()[:16]


def _check_version() -> None:
    if compat.VERSION <= compat.NEWEST_TESTED:
        return
    newest = ".".join(map(str, compat.NEWEST_TESTED))
    try:
        self_check()
    except Exception as error:
        raise Refused(f"flwr {flwr.__version__} fails the runtime's self-check ({error!r}); pip install 'flwr=={newest}.*'") from None
    log.warning("flwr %s is newer than the last tested version, %s. It has passed a short self-check", flwr.__version__, newest)


@contextmanager
def _blaming(option: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise Refused(f"{option}: {error}") from None


def _load(app_dir: Path, components: dict[str, str], role: str) -> Any:
    kind = ServerApp if role == "server" else ClientApp
    reference = components.get(f"{role}app", "")
    module, _, attribute = reference.partition(":")
    wrong = Refused(f"{app_dir}/pyproject.toml: {role}app = {reference!r} is not a {kind.__name__}; use the form 'package.module:app'")
    if not (module and attribute):
        raise wrong
    sys.path.insert(0, str(app_dir))
    try:
        app: Any = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if not error.name:
            raise
        if f"{module}.".startswith(f"{error.name}."):
            raise wrong from None
        raise Refused(
            f"the app imports {error.name}, which {sys.executable} lacks; run `{sys.executable} -m pip install {app_dir}`, or name another --python"
        ) from None
    for name in attribute.split("."):
        app = getattr(app, name, None)
    if not isinstance(app, kind):
        raise wrong
    return app


def _failure(error: BaseException) -> Json:
    if isinstance(error, RoundFailed) and not error.is_app_fault:
        return {"type": "interrupted", "reason": str(error)}
    if isinstance(error, StoreError):
        return {"type": "failed", "reason": str(error), "details": ""}
    return {"type": "failed", "reason": f"{type(error).__name__}: {error}", "details": format_traceback(error)}


def _serve_client(channel: Channel, client: Client) -> None:
    # Lower the priority of every thread, because Linux sets priorities per thread. The BLAS library has
    # already started threads, which busy-wait for the main thread.
    for thread in map(int, os.listdir("/proc/self/task")):
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, thread, _CLIENT_NICENESS)
    while True:
        message, files = channel.receive()
        header, files = client.answer(message["header"], files)
        channel.send({"type": "reply", "header": header}, files)


def _run_server(channel: Channel, app: ServerApp, job: str, code: str, run_config: dict[str, Any]) -> Json:
    def forward() -> None:
        while True:
            server.receive(*channel.receive())

    try:
        server = Server(job, code, run_config, *channel.receive(), channel.send)
        threading.Thread(target=forward, name="checkpoint-store replies", daemon=True).start()
        server.run_app(app)
    except (Exception, SystemExit) as error:
        if not isinstance(error, SystemExit) or error.code:
            return _failure(error)
    return {"type": "finished"}
