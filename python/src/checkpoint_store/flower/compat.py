"""Wraps every use of flwr's private API, which can change between releases. Tested with flwr 1.22, 1.30 and 1.47."""

from __future__ import annotations

import functools
import importlib
import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import flwr
from flwr.app import Error, Message, Metadata, RecordDict
from flwr.common import Parameters, config
from flwr.server import LegacyContext
from flwr.server.workflow import DefaultWorkflow

NEWEST_TESTED = (1, 47)
VERSION = tuple(map(int, flwr.__version__.split(".")[:2]))

SERVER_NODE_ID = 1
# Values of `flwr.common.constant.ErrorCode`.
CLIENT_APP_RAISED_EXCEPTION = 2
MESSAGE_UNAVAILABLE = 3
NODE_UNAVAILABLE = 5


def read_project(app_dir: Path) -> dict[str, Any]:
    """Read and validate the app's pyproject.toml."""
    return config.get_project_config(app_dir)


def build_bundle(app_dir: Path) -> bytes:
    """Return the zip archive that `flwr build` would write."""
    build = importlib.import_module("flwr.cli.build")
    settings = read_project(app_dir)["tool"]["flwr"]["app"]
    for key in ("fab-include", "fab-exclude"):
        if key in settings and not hasattr(build, "FAB_EXCLUDE_KEY"):
            raise ValueError(
                f"flwr {flwr.__version__} would ignore {key} in pyproject.toml; "
                "name a --python with flwr 1.30 or newer, or replace that key with --exclude"
            )

    if hasattr(build, "build_fab_from_disk"):
        return bytes(build.build_fab_from_disk(app_dir))
    return bytes(build.build_fab(app_dir)[0])


def parse_config(changes: list[str]) -> dict[str, Any]:
    """Parse the values of `--node-config`."""
    return dict(config.parse_config_args(changes))


def run_config(app_dir: Path, overrides: dict[str, Any]) -> dict[str, Any]:
    """Return the app's run config with `overrides` applied."""
    return dict(config.get_fused_config_from_dir(app_dir, overrides))


def set_identity(run_id: int, node_id: int) -> None:
    """Set the run and node id that flwr 1.38 and later use as the sender of each new `Message`."""
    with suppress(ImportError):
        identity = importlib.import_module("flwr.supercore.task_identity").TaskIdentity
        identity.task_id = 1
        identity.run_id = run_id
        identity.node_id = node_id


def make_run(run_id: int) -> Any:
    """Build the value of `Grid.run`."""
    try:
        module = importlib.import_module("flwr.supercore.run")
    except ImportError:
        module = importlib.import_module("flwr.common.typing")
    return module.Run.create_empty(run_id)


def make_message(
    body: RecordDict | Error,
    run_id: int,
    route: tuple[int, int],
    ids: tuple[str, str],
    kind: str,
    group_id: str,
    ttl_s: float,
) -> Message:
    """Build a received message.

    `route` is (sender, receiver); `ids` is (message id, id of the message it replies to).
    """
    metadata = Metadata(
        run_id=run_id,
        message_id=ids[0],
        src_node_id=route[0],
        dst_node_id=route[1],
        reply_to_message_id=ids[1],
        group_id=group_id,
        # Use the local clock, because the sender may be a single-board computer whose clock is off by years.
        created_at=time.time(),
        ttl=ttl_s,
        message_type=kind,
    )
    create: Callable[..., Message] = Message
    return create(body, metadata=metadata)


def set_message_id(message: Message, message_id: str) -> None:
    """Set the message id, as Flower's own `Grid` does when it sends a message."""
    vars(message.metadata)["_message_id"] = message_id


def on_new_workflow(callback: Callable[[LegacyContext], None]) -> None:
    """Call `callback` with every `LegacyContext`, the state of a legacy workflow, that is created from now on."""
    initialize = LegacyContext.__init__

    def observed(context: LegacyContext, /, *args: Any, **kwargs: Any) -> None:
        initialize(context, *args, **kwargs)
        callback(context)

    LegacyContext.__init__ = observed  # type: ignore[method-assign, assignment]


def around_workflows(wrap: Callable[[str, Any], Any]) -> None:
    """From now on, have `DefaultWorkflow` run what `wrap` makes of the phase and the workflow of each step."""
    run = DefaultWorkflow.__call__

    def observed(whole: DefaultWorkflow, /, *args: Any, **kwargs: Any) -> None:
        fit = whole.fit_workflow
        evaluate = whole.evaluate_workflow
        whole.fit_workflow = wrap("train", fit)
        whole.evaluate_workflow = wrap("evaluate", evaluate)
        try:
            run(whole, *args, **kwargs)
        finally:
            whole.fit_workflow = fit
            whole.evaluate_workflow = evaluate

    DefaultWorkflow.__call__ = observed  # type: ignore[method-assign, assignment]


def on_legacy_grid(callback: Callable[[Any], None]) -> None:
    """Call `callback` with the `Grid` of every run of the legacy API from now on, before its first round."""
    names = vars(importlib.import_module("flwr.server.compat.app_utils"))
    update = names["_update_client_manager"]

    def observed(grid: Any, *args: Any) -> None:
        callback(grid)
        update(grid, *args)

    names["_update_client_manager"] = observed


@contextmanager
def around_polling(wrapper: Callable[..., list[Message]]) -> Iterator[None]:
    """Have `Strategy.start()` call `wrapper` with its function that polls for replies, and with that one's arguments.

    Older flwr has no such function, and calls `Grid.send_and_receive()`.
    """
    names = vars(importlib.import_module("flwr.serverapp.strategy.strategy"))
    poll = names.get("send_and_receive")
    names["send_and_receive"] = functools.partial(wrapper, poll)
    try:
        yield
    finally:
        names["send_and_receive"] = poll


def workflow_model(context: LegacyContext) -> Parameters:
    """Return the global model of a legacy workflow."""
    workflows = importlib.import_module("flwr.server.workflow.default_workflows")
    record = context.state.array_records[workflows.MAIN_PARAMS_RECORD]
    model: Parameters = workflows.compat.arrayrecord_to_parameters(record, True)
    return model


def set_workflow_model(context: LegacyContext, model: Parameters) -> None:
    """Replace the global model of a legacy workflow."""
    workflows = importlib.import_module("flwr.server.workflow.default_workflows")
    context.state.array_records[workflows.MAIN_PARAMS_RECORD] = workflows.compat.parameters_to_arrayrecord(model, True)


def legacy_failure(content: RecordDict) -> str | None:
    """Return the status in a reply of the legacy API if Flower counts it as a failure, and otherwise None."""
    for name, status in content.config_records.items():
        if name.endswith("res.status") and status.get("code"):
            return f"status {status['code']!r}: {status.get('message')!r}"
    return None


def color_only_terminals() -> None:
    """Disable colours unless the output is a terminal. Flower would write escape sequences to files too."""
    for handler in logging.getLogger("flwr").handlers:
        if hasattr(handler, "colored"):
            handler.colored = sys.stderr.isatty()
