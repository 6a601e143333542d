"""The two processes that `checkpoint-store serve --flower` starts: one for the ServerApp, one for the ClientApp."""

from __future__ import annotations

import argparse
import importlib
import importlib.metadata
import itertools
import json
import os
import re
import shlex
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import flwr
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from ..errors import Refused, StoreError
from . import compat, effects, recorder, requirements
from .channel import PROTOCOL, Channel
from .cleanup import JobFiles
from .client import Client, format_traceback
from .empty_rounds import RoundFailed
from .fidelity import Unfaithful
from .loopback import self_check
from .packing import Files, Json
from .recorder import log
from .server import Server

# The ClientApp runs at a lower priority, so that training does not delay the daemon's heartbeats on a host
# with few cores.
_CLIENT_NICENESS = 10
# The log lists this many differences between the replies of a failed round.
_MAX_DIFFERENCES = 20
# The job's last error is short, and must have room for the first difference.
_MAX_EXCEPTION_CHARS = 300


def main() -> None:
    """Import the app, tell the daemon whether that worked, and run the ServerApp or the ClientApp."""
    parser = argparse.ArgumentParser()
    parser.add_argument("role", choices=["server", "client", "check"])
    parser.add_argument("state_dir", type=Path)
    parser.add_argument("app_dir", type=Path, nargs="?")
    parser.add_argument("job", nargs="?")
    parser.add_argument("--work-dir", type=Path)
    given = parser.parse_args()
    # Hide these arguments from the app, which may parse the command line itself.
    del sys.argv[1:]
    channel = Channel()
    configs = channel.configs
    job_files = JobFiles(given.state_dir / f"{given.job}.files")
    compat.color_only_terminals()
    warning = None
    try:
        if given.role != "client":
            _check_version()
        with _blaming("--node-config"):
            node_config = compat.parse_config(configs["node_config"])
        if given.work_dir:
            _enter(given.work_dir)
        if given.role != "check":
            with _blaming(str(given.app_dir)):
                project = compat.read_project(given.app_dir)
                run_config = compat.run_config(given.app_dir, json.loads(configs["overrides"]))
            _list_outputs(given.app_dir, given.state_dir / f"{given.job}.outputs")
            with closing(job_files.guard_import()):
                app = _load(given.app_dir, project, given.role)
            if warning := requirements.warning(project["project"].get("dependencies", [])):
                log.warning("On this machine, %s", warning)
    except (Exception, SystemExit) as error:
        failure = _failure(error)
        if not isinstance(error, Refused):
            failure["reason"] = f"the app cannot be imported: {failure['reason']}"
        if given.work_dir and isinstance(error, FileNotFoundError):
            failure["details"] += f"\nRelative paths start at {os.getcwd()}, away from this machine's key"
        channel.send(failure, {})
    else:
        channel.send({"type": "ready", "protocol": PROTOCOL, "warning": warning}, {})
        if given.role == "client":
            _serve_client(channel, Client(app, node_config, given.state_dir / f"{given.job}.states"), job_files)
        if given.role == "server":
            channel.send(_run_server(channel, app, given.job, run_config, job_files), {})
    # Wait until the daemon terminates this process.
    threading.Event().wait()


def _enter(work_dir: Path) -> None:
    try:
        work_dir.mkdir(mode=0o700, exist_ok=True)
        os.chdir(work_dir)
    except OSError as error:
        raise Refused(
            f"apps do not start next to this machine's key, and {work_dir.absolute()} cannot be used "
            f"({error.strerror}); start the daemon in another folder"
        ) from None


def _list_outputs(app_dir: Path, listing: Path) -> None:
    """From now on, add the app's files that this process overwrites to `listing`.

    The daemon notices changes of the app's files, and must not mistake the app's own results for one.
    """
    prefix = os.path.join(os.path.realpath(app_dir), "")
    listed = {os.path.realpath(listing)}
    effects.runtime_files.add(os.path.abspath(listing))

    def observe(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.rename":
            target = arguments[1]
        elif event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            target = arguments[0]
        else:
            return
        with suppress(OSError, TypeError, ValueError):
            path = os.path.realpath(os.fsdecode(target))
            if path.startswith(prefix) and path not in listed and "__pycache__" not in path and os.path.isfile(path):
                listed.add(path)
                with listing.open("a") as file:
                    print(path.removeprefix(prefix), file=file)

    sys.addaudithook(observe)


def _check_version() -> None:
    if compat.VERSION <= compat.NEWEST_TESTED:
        return
    newest = ".".join(map(str, compat.NEWEST_TESTED))
    try:
        self_check()
    except Exception as error:
        raise Refused(
            f"flwr {flwr.__version__} fails the runtime's self-check ({error!r}); pip install 'flwr=={newest}.*'"
        ) from None
    log.warning(
        "flwr %s is newer than the last tested version, %s. It has passed a short self-check", flwr.__version__, newest
    )


@contextmanager
def _blaming(option: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise Refused(f"{option}: {error}") from None


def _load(app_dir: Path, project: dict[str, Any], role: str) -> Any:
    kind = ServerApp if role == "server" else ClientApp
    reference = project["tool"]["flwr"]["app"]["components"].get(f"{role}app", "")
    module, _, attribute = reference.partition(":")
    wrong = Refused(
        f"{app_dir}/pyproject.toml: {role}app = {reference!r} is not a {kind.__name__}; "
        "use the form 'package.module:app'"
    )
    if not (module and attribute):
        raise wrong
    sys.path.insert(0, str(app_dir))
    effects.searched_folders.append(str(app_dir))
    try:
        app: Any = importlib.import_module(module)
    except ImportError as error:
        if (error.name or "").partition(".")[0] == "flwr":
            raise Refused(
                f"the app needs another version of flwr than {flwr.__version__}, "
                "which has moved or removed a name that it imports "
                f"({str(error).partition(' (')[0]}); "
                "install the version that its pyproject.toml names, or update the app"
            ) from None
        if not isinstance(error, ModuleNotFoundError) or not error.name:
            raise
        if f"{module}.".startswith(f"{error.name}."):
            raise Refused(
                f"{app_dir}/pyproject.toml: {role}app = {reference!r}, but the app has no module {error.name}"
            ) from None
        missing = [
            requirement for requirement in project["project"].get("dependencies", []) if not _is_installed(requirement)
        ]
        remedy = (
            f"run `{shlex.join([sys.executable, '-m', 'pip', 'install', *missing])}`"
            if missing
            else "pyproject.toml does not list it, so install it there by hand"
        )
        raise Refused(
            f"the app imports {error.name}, which {sys.executable} lacks; {remedy}, or name another --python"
        ) from None
    for name in attribute.split("."):
        app = getattr(app, name, None)
    if not isinstance(app, kind):
        raise wrong
    return app


def _is_installed(requirement: str) -> bool:
    """Whether any version of the distribution that `requirement` names is installed."""
    return any(importlib.metadata.distributions(name=re.split(r"[^\w.-]", requirement.strip())[0]))


def _failure(error: BaseException) -> Json:
    if isinstance(error, RoundFailed) and not error.is_app_fault:
        return {"type": "interrupted", "reason": str(error)}
    if isinstance(error, Unfaithful):
        return {"type": "unfaithful", "reason": str(error), "causes": error.causes}
    if isinstance(error, StoreError):
        return {"type": "failed", "reason": str(error), "details": ""}
    return {"type": "failed", "reason": f"{type(error).__name__}: {error}", "details": format_traceback(error)}


def _server_failure(error: BaseException, server: Server) -> Json:
    failure = _failure(error) | {"is_final": server.is_failure_final}
    differences = list(itertools.islice(server.differences(), _MAX_DIFFERENCES))
    # The runtime's own errors name the machine already.
    if differences and not isinstance(error, StoreError):
        exception = failure["reason"][:_MAX_EXCEPTION_CHARS].rstrip(".")
        failure["reason"] = f"{exception}. The replies differ in {differences[0]}"
        failure["details"] += "".join(f"\nThe replies also differ in {line}" for line in differences[1:])
    return failure


def _serve_client(channel: Channel, client: Client, job_files: JobFiles) -> None:
    # Lower the priority of every thread, because Linux sets priorities per thread. The BLAS library has
    # already started threads, which busy-wait for the main thread.
    for thread in map(int, os.listdir("/proc/self/task")):
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, thread, _CLIENT_NICENESS)

    job_files.client_started()
    while True:
        message, files = channel.receive()
        if message["type"] == "kept":
            client.replace_last_reply(files)
            continue
        with job_files.client_at_work(json.loads(message["header"])["run_id"]):
            header, files = client.answer(message["header"], files)
        channel.send({"type": "reply", "header": header, "traceback": client.traceback}, files)


def _run_server(channel: Channel, app: ServerApp, job: str, run_config: dict[str, Any], job_files: JobFiles) -> Json:
    def forward() -> None:
        while True:
            server.receive(*channel.receive())

    def send(message: Json, files: Files) -> None:
        guard.put_back()
        # Once its rounds need the clients again, the app no longer repeats what it has done before.
        if message["type"] == "send" and recorder.active is not None and recorder.active.is_recording:
            guard.close()
        channel.send(message, files)

    try:
        server = Server(job, run_config, *channel.receive(), send)
    except Exception as error:
        return _failure(error)

    try:
        threading.Thread(target=forward, name="checkpoint-store replies", daemon=True).start()
        with closing(job_files.guard_server(server.run.run_id, server.is_resumed, server.unrepeated_files)) as guard:
            server.run_app(app)
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            return _server_failure(error, server)
    return {"type": "finished"}
