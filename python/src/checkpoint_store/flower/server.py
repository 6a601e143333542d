"""Runs a ServerApp, and implements Flower's `Grid` for it by sending its messages through the daemon."""

from __future__ import annotations

import copy
import functools
import itertools
import json
import math
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

from flwr.app import Context, Error, Message, Metadata, RecordDict
from flwr.serverapp import Grid

from ..errors import StoreError
from . import compat, fidelity, metrics, recorder
from .attendance import Step, is_undisturbed
from .channel import Port
from .checkpoints import Storage
from .exchanges import Ticket
from .forms import escape, form_of
from .nodes import daemon_id, flower_id, name_of
from .packing import MODEL, Files, Json, Packer, Unpacker, why_too_large
from .recorder import METHODS, Recorder, log
from .replay import Options
from .state import STRATEGIES, is_app_code
from .streams import Collector
from .versions import Version, VersionIndex

_GUARANTEES = """\
After a failover, the ServerApp starts from its first line, and replays the stored rounds without the clients.
If that could change the result, the job stops. A warning names other differences. \
A loop without a strategy stores nothing, unless it calls save()."""
_OWN_LOOP = (
    "This app sends training messages without a strategy, so nothing is stored, "
    "and a failover starts it again from round 1. "
    "Add restore() and save() of checkpoint_store.flower to its loop."
)
# A message that was still unanswered at the checkpoint is sent again, if it is from one of this many last rounds. Each
# of them keeps a model in memory.
_RESENT_ROUNDS = 4


class Undeliverable(StoreError):
    """The runtime cannot pass on a message or a reply. The job fails, because its result would lack that site."""


@dataclass
class _Pending:
    """A message whose reply has not been pulled."""

    node_id: int
    metadata: Metadata
    expires_at: float
    step: Step
    ticket: Ticket | None
    reply: tuple[Json, Files] | None = None


@dataclass
class _Replayed:
    """A message that a replay has not sent, and whose reply has not been pulled."""

    ticket: Ticket
    metadata: Metadata
    # None if it is too old to be sent again after the replay.
    message: Message | None


class Server(Grid):
    """Runs a ServerApp, resuming from the checkpoint in `files`, and serves as the app's `Grid`.

    `start` is the daemon's first message. Pass every later message from the daemon to `receive()`.
    """

    def __init__(self, job: str, run_config: dict[str, Any], start: Json, files: Files, send: Port) -> None:
        self._run_config = run_config
        self._send = send
        self._token = start["token"]
        self._attempt = start["attempt"]
        self._session = secrets.randbits(48)
        self._changed = threading.Condition()
        self._sending = threading.Lock()
        self._pending: dict[str, _Pending] = {}
        self._replayed: dict[str, _Replayed] = {}
        # The key in `_pending` of each replayed message that was sent after all, by the id that the app knows.
        self._resent: dict[str, str] = {}
        self._ids = itertools.count(1)
        self._last_sources: dict[str, Any] = {}
        # The daemon's answer to the last `save`, `load` or `list_rounds`.
        self._answer: tuple[Json, Files] | None = None
        self._has_warned = False
        # The steps of the latest round that has sent messages, by kind.
        self._steps: dict[str, Step] = {}
        # The steps that have changed since they were reported, by round and kind.
        self._unreported: dict[tuple[int, str], Step] = {}
        self._undeliverable: Undeliverable | None = None
        self._collector = Collector()
        options = Options(
            start["settings"]["replay_budget_bytes"],
            start["settings"]["replay"] == "fast",
            set(start["accepted"]).__contains__,
        )
        self._recorder = Recorder(job, Storage(start["stored"], files, self._load, self._write), options)
        self._recorder.before_checkpoint = self._conclude_steps
        # Metadata that is stored with every checkpoint. `partitions` has the node id that trains on each data
        # partition. `versions` names the `Context.state` of each client.
        self._notes = self._recorder.notes = self._recorder.notes or {
            "run_id": secrets.randbits(63),
            "versions": {},
            "partitions": [flower_id(node) for node in start["trainers"]],
        }
        self._versions = VersionIndex(self._notes["versions"])
        self._recorder.on_result = self._report
        self._recorder.fidelity.on_warning = lambda text: self._send({"type": "warning", "text": escape(text)}, {})
        self._recorder.empty_rounds.available = lambda: self._ready
        self.unrepeated_files = self._recorder.unrepeated_files
        # The latest round's evaluations of which the daemon has only a summary, by round and method.
        self._evaluations: dict[tuple[int, str], Json] = {}
        self._run = compat.make_run(int(self._notes["run_id"]))
        self._ready: list[int] = []
        self._offline: set[int] = set()
        self.is_resumed = bool(self._recorder.stored_round)
        if self.is_resumed:
            log.info("Job %s resumes after round %s", job, self._recorder.stored_round)
        else:
            log.info("Job %s has no checkpoint: starting with round 1", job)
        for line in _GUARANTEES.splitlines():
            log.info("%s", line)
        self._set_nodes(start)

    def run_app(self, app: Callable[[Grid, Context], None]) -> None:
        """Run `app` to completion. Its exceptions propagate."""
        _intercept_strategies()
        context = Context(self._run.run_id, compat.SERVER_NODE_ID, {}, RecordDict(), dict(self._run_config))
        compat.set_identity(context.run_id, context.node_id)
        self._recorder.track(context)
        recorder.active = self._recorder

        # The previous server may have died before these reached the job's history.
        for report in self._recorder.checkpoints.reports():
            if "step" in report:
                self._send({"type": "attendance", **report}, {})

        try:
            with compat.around_polling(self._poll_once):
                app(self, context)
            self._recorder.close()
        except SystemExit as error:
            if not error.code:
                self._recorder.store_postponed()
            raise
        except Exception as error:
            self._recorder.explain(error)
            raise
        finally:
            self._recorder.abandon()
            recorder.active = None
            for report in self._evaluations.values():
                self._send({"type": "metrics", **report}, {})
            self._conclude_steps()
            # The app may have turned the error into another one.
            self._recorder.fidelity.raise_if_stopped()

    @property
    def is_failure_final(self) -> bool:
        """Whether an exception of the app fails the job, instead of restarting the app.

        A restart could sample other clients, and so get past replies that the app has refused. It is safe if the app
        has seen no replies, and needed if the loss of a machine may be the cause.
        """
        with self._changed:
            is_stopped = self._undeliverable is not None or self._recorder.fidelity.error is not None
            return is_stopped or is_undisturbed(self._steps.values())

    def differences(self) -> Iterator[str]:
        """Yield a line for each way in which the replies of the latest round differ."""
        for step in reversed(list(self._steps.values())):
            for difference in step.differences():
                yield f"round {step.round} ({step.kind}): {difference}"

    def receive(self, message: Json, files: Files) -> None:
        """Record a message from the daemon: a new node list, the answer to a request, or a client's reply.

        Any thread may call this.
        """
        self._collector.count(*files.values())
        with self._changed:
            if message["type"] == "nodes":
                self._set_nodes(message)
            elif message["type"] in ("saved", "loaded", "rounds"):
                self._answer = message, files
            elif pending := self._pending.get(str(message["id"])):
                pending.reply = message, files
            self._changed.notify_all()

    # Flower's `Grid`.

    @property
    def run(self) -> Any:
        return self._run

    def set_run(self, run: Any) -> None:
        """Do nothing: there is only one run."""

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        # Flower's legacy server polls this in a thread, and always needs the present nodes.
        is_app = is_app_code(sys._getframe(1).f_code.co_filename)
        return self._recorder.on_node_ids(list(self._ready)) if is_app else list(self._ready)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        ids: list[str] = []

        def unless_replayed() -> Iterator[tuple[int, Message, Ticket | None]]:
            for message in messages:
                key = next(self._ids)
                ids.append(str(key))
                compat.set_message_id(message, str(key))
                ticket = self._recorder.take_ticket(message)
                if ticket is None or not self._recorder.is_replaying:
                    yield key, message, ticket
                    continue
                is_recent = self._recorder.stored_round - self._recorder.round < _RESENT_ROUNDS
                self._replayed[str(key)] = _Replayed(
                    ticket, copy.copy(message.metadata), message if is_recent else None
                )

        self._send_messages(unless_replayed())
        return ids

    def _send_messages(self, messages: Iterable[tuple[int, Message, Ticket | None]]) -> None:
        """Send each message under the number that comes with it. These numbers must increase."""
        # Group consecutive messages with equal arrays into one batch, so that the arrays are passed to the
        # daemon only once.
        batches: list[tuple[Packer, list[Json]]] = []
        content = packed = None
        for key, message, ticket in messages:
            if message.content is not content or not batches:
                content = message.content
                packer = Packer()
                packed = packer.pack(content, "")
                if not batches or packer.sources != batches[-1][0].sources:
                    batches.append((packer, []))
            batches[-1][1].append(self._register(key, message, ticket, packed))
        with self._sending:
            for packer, outgoing in batches:
                sources = packer.sources
                is_same = bool(sources) and sources == self._last_sources
                files: Files = {MODEL: packer.take_file()} if sources and not is_same else {}
                self._last_sources = sources or self._last_sources
                self._send({"type": "send", "messages": outgoing, "same_arrays": is_same}, files)
                self._collector.count(*files.values())
        # The server now waits for its clients, so this delays nothing.
        self._collector.collect()

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> list[Message]:
        """Return the replies that have come: to these messages, or else to all. Older flwr has only `message_ids`."""
        if reply_to_message_ids is not None and message_ids is not None:
            raise ValueError("pull_messages() takes either reply_to_message_ids or message_ids")
        named = message_ids if reply_to_message_ids is None else reply_to_message_ids
        wanted = None if named is None else list(named)
        replayed = self._pull_replayed(list(self._replayed) if wanted is None else wanted)

        with self._changed:
            now = time.monotonic()
            ids = list(self._pending) if wanted is None else [self._resent.get(key, key) for key in wanted]
            known = {key: self._pending[key] for key in ids if key in self._pending}
            due = {
                key: self._pending.pop(key)
                for key, pending in known.items()
                if pending.reply or pending.expires_at <= now
            }
        if not known and not replayed:
            self._recorder.on_pull()
        self._cancel({key: pending for key, pending in due.items() if pending.reply is None})

        replies = [self._reply(key, due[key]) for key in sorted(due, key=lambda key: due[key].node_id)]
        if self._undeliverable is not None:
            raise self._undeliverable
        return sorted(replayed + replies, key=lambda reply: reply.metadata.src_node_id)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        ids = self.push_messages(messages)
        self._await_replies(ids, _deadline_after(timeout))
        replies = self.pull_messages(ids)
        self._end_exchange(ids)
        return replies

    def _poll_once(
        self, poll: Callable[..., list[Message]], grid: Grid, messages: Iterable[Message], timeout: float
    ) -> list[Message]:
        """Run Flower's `poll` on the app's `grid`, but let its first pull wait as `send_and_receive()` does.

        By itself, it sleeps a second between two pulls, and leaves a client that hangs running.
        """
        deadline = _deadline_after(timeout)
        awaited: list[str] = []

        def pull(ids: Iterable[str]) -> Iterable[Message]:
            awaited.extend(ids)
            self._await_replies(ids, deadline)
            return grid.pull_messages(ids)

        # Without nodes, it does not wait in a replay for a reply that has never come.
        node_ids = list if self._recorder.is_replaying else grid.get_node_ids
        patient = SimpleNamespace(push_messages=grid.push_messages, pull_messages=pull, get_node_ids=node_ids)
        replies = poll(patient, messages, timeout)
        self._end_exchange(awaited)
        return replies

    def _await_replies(self, ids: Iterable[str], deadline: float) -> None:
        with self._changed:
            for pending in [self._pending[key] for key in ids if key in self._pending]:
                while pending.reply is None and (left_s := min(deadline, pending.expires_at) - time.monotonic()) > 0:
                    self._changed.wait(min(left_s, threading.TIMEOUT_MAX))

    def _end_exchange(self, ids: list[str]) -> None:
        for key in ids:
            self._replayed.pop(key, None)
        with self._changed:
            late = {key: self._pending.pop(key) for key in ids if key in self._pending}
        self._cancel(late)
        if not self._recorder.is_recording:
            self._conclude_steps()

    def _step_of(self, message_type: str) -> Step:
        """Return the step to which a new message belongs."""
        category = message_type.partition(".")[0]
        kind = category if category in ("train", "evaluate") else "query"
        server_round = self._recorder.round
        if any(step.round != server_round for step in self._steps.values()):
            self._steps = {}
        return self._steps.setdefault(kind, Step(server_round, kind, self._offline))

    def _conclude_steps(self) -> None:
        """Report who has answered, to the daemon and in the next checkpoint.

        Raises an earlier `Undeliverable` again, because the app may have caught it, as Flower's legacy server does.
        """
        with self._changed:
            reports = [step.report() for step in self._unreported.values()]
            self._unreported = {}
        for report in reports:
            self._recorder.checkpoints.add_report(report)
            self._send({"type": "attendance", **report}, {})

        if self._undeliverable is not None:
            raise self._undeliverable

    def _register(self, key: int, message: Message, ticket: Ticket | None, content: Json) -> Json:
        metadata = message.metadata
        now = time.monotonic()
        node_id = metadata.dst_node_id
        trains = metadata.message_type.startswith("train")
        if trains and not self._recorder.is_recording and not self._has_warned:
            self._has_warned = True
            log.warning(_OWN_LOOP)
        self._recorder.on_message(trains)
        with self._changed:
            # Drop long-expired messages, because some apps never pull their replies. `_pending` is ordered
            # oldest first.
            while (
                self._pending
                and (oldest := next(iter(self._pending.items())))[1].expires_at + oldest[1].metadata.ttl < now
            ):
                del self._pending[oldest[0]]
            step = self._step_of(metadata.message_type)
            step.ask(node_id)
            self._unreported[step.round, step.kind] = step
            self._pending[str(key)] = _Pending(node_id, copy.copy(metadata), now + metadata.ttl, step, ticket)
            versions = self._versions.of(node_id)
            partitions = self._notes["partitions"]
            defaults = (
                {"partition-id": partitions.index(node_id), "num-partitions": len(partitions)}
                if node_id in partitions
                else {}
            )
        header = {
            "id": str(key),
            "node_id": node_id,
            "run_id": self._run.run_id,
            "token": self._token,
            "attempt": self._attempt,
            "round": self._recorder.stored_round,
            "session": self._session,
            "versions": versions,
            "ttl_s": metadata.ttl,
            "task": {"kind": metadata.message_type, "group_id": metadata.group_id, "content": content},
            "run_config": self._run_config,
            "node_config": defaults,
        }
        text = json.dumps(header, separators=(",", ":"))
        if problem := why_too_large(text):
            self._undeliverable = Undeliverable(f"the message to {name_of(node_id)} cannot be sent: {problem}")
            raise self._undeliverable
        return {"id": key, "node": daemon_id(node_id), "trains": trains, "header": text}

    def _pull_replayed(self, ids: list[str]) -> list[Message]:
        """Return the recorded replies to these messages. After the replay, send those that are still unanswered."""
        replies = []
        for key in ids:
            if (sent := self._replayed.get(key)) is None:
                continue
            if (body := self._recorder.exchanges.take_reply(sent.ticket)) is not None:
                replies.append(self._reply_to(sent.metadata, body))
            elif self._recorder.is_replaying:
                continue
            elif sent.message is None:
                error = Error(compat.MESSAGE_UNAVAILABLE, "the reply was lost in a failover")
                replies.append(self._deliver(sent.metadata, error, sent.ticket))
            else:
                number = next(self._ids)
                self._resent[key] = str(number)
                self._send_messages([(number, sent.message, sent.ticket)])
            del self._replayed[key]
        return replies

    def _cancel(self, late: dict[str, _Pending]) -> None:
        if late:
            log.warning("No reply in time from %s", ", ".join(name_of(pending.node_id) for pending in late.values()))
            self._send({"type": "cancel", "ids": list(map(int, late))}, {})

    def _reply(self, key: str, pending: _Pending) -> Message:
        body = self._body(int(key), pending)
        self._note_reply(pending, body)
        return self._deliver(pending.metadata, body, pending.ticket)

    def _deliver(self, sent: Metadata, body: RecordDict | Error, ticket: Ticket | None) -> Message:
        reply = self._reply_to(sent, body)
        if ticket is not None:
            self._recorder.exchanges.add_reply(ticket, reply)
        return reply

    def _reply_to(self, sent: Metadata, body: RecordDict | Error) -> Message:
        route = sent.dst_node_id, compat.SERVER_NODE_ID
        ids = f"{sent.message_id}-reply", sent.message_id
        return compat.make_message(body, self._run.run_id, route, ids, sent.message_type, sent.group_id, sent.ttl)

    def _note_reply(self, pending: _Pending, body: RecordDict | Error) -> None:
        step = pending.step
        node_id = pending.node_id
        # Only the daemon can say so. A client that claimed it could have a round repeated without end.
        is_unreachable = pending.reply is not None and pending.reply[0].get("cause") == "unreachable"
        form = form_of(body) if isinstance(body, RecordDict) else {}
        error = compat.legacy_failure(body) if isinstance(body, RecordDict) else str(body.reason)

        with self._changed:
            self._unreported[step.round, step.kind] = step
            if error is None:
                step.answer(node_id, form)
                return
            self._recorder.errors[node_id] = f"{name_of(node_id)}: {escape(error)}", not is_unreachable
            if is_unreachable:
                step.lose(node_id)
            elif pending.reply is not None:
                step.fail(node_id, escape(error))

    def _body(self, message_id: int, pending: _Pending) -> RecordDict | Error:
        if pending.reply is None:
            return Error(compat.MESSAGE_UNAVAILABLE, "no reply within the message's time to live")

        message, files = pending.reply
        match message.get("cause"):
            case "unreachable":
                return Error(compat.NODE_UNAVAILABLE, message["reason"])
            case "crash":
                return Error(compat.CLIENT_APP_RAISED_EXCEPTION, message["reason"])
            case "unusable":
                return self._refuse(pending.node_id, message["reason"])

        try:
            header = json.loads(message["header"])
            if "unusable" in header:
                return self._refuse(pending.node_id, str(header["unusable"]))
            if "version" in header:
                self._follow_state(pending.node_id, message_id, header)
            if "error" in header:
                return Error(int(header["error"][0]), escape(str(header["error"][1])))
            unpacker = Unpacker(*files.values(), is_lazy=True, reply_bytes=len(message["header"]))
            content = unpacker.unpack(header["content"])
        except Exception as error:
            return self._refuse(pending.node_id, f"it is malformed ({type(error).__name__}: {error})")
        return content if isinstance(content, RecordDict) else self._refuse(pending.node_id, "it has no records")

    def _refuse(self, node_id: int, problem: str) -> Error:
        """Fail the job because of a reply, once the other replies have been recorded."""
        reason = escape(f"the reply of {name_of(node_id)} cannot be used: {problem}")
        self._undeliverable = self._undeliverable or Undeliverable(reason)
        return Error(compat.CLIENT_APP_RAISED_EXCEPTION, reason)

    def _follow_state(self, node_id: int, message_id: int, reply: Json) -> None:
        with self._changed:
            self._versions.record(node_id, message_id, self._recorder.stored_round, Version.parse(reply["version"]))

        if substitute := Version.parse(reply.get("substitute")):
            log.warning(
                "The ClientApp on %s no longer has its Context.state of round %s, and continues with that of round %s, "
                "so the result may differ. Clients keep the states of the retained rounds only: "
                "see `checkpoint-store retain` and `pin`",
                name_of(node_id),
                self._recorder.stored_round,
                substitute.round + 1,
            )
            cause = fidelity.OTHER_CLIENT_STATE
            self._recorder.fidelity.note(cause, f"after round {self._recorder.stored_round}, {cause}", is_harmful=True)
        elif "substitute" in reply:
            # So does a restarted SuperNode of Flower. One site's new disk must not stop all the others.
            text = f"The ClientApp on {name_of(node_id)} has lost its Context.state, and continues with an empty one"
            log.warning("%s", text)
            self._recorder.fidelity.on_warning(text)

    def _set_nodes(self, message: Json) -> None:
        """Update the list of available nodes, and assign a data partition to each new node.

        A new node inherits the `partition-id` of a removed node, or gets a new one if no node was removed.
        """
        partitions = self._notes["partitions"]
        trainers = set(map(flower_id, message["trainers"]))
        ready = list(map(flower_id, message["ready"]))
        for node_id in ready:
            if node_id not in partitions:
                place = next(
                    (place for place, owner in enumerate(partitions) if owner not in trainers), len(partitions)
                )
                partitions[place : place + 1] = [node_id]
                log.info(
                    "The default node config of %s is partition-id=%s num-partitions=%s",
                    name_of(node_id),
                    place,
                    len(partitions),
                )
        self._ready = ready
        self._offline = trainers.difference(ready)

    def _report(self, server_round: int, method: str, result: Any) -> None:
        if method.startswith("aggregate"):
            self._conclude_steps()
        if (shown := metrics.summary(server_round, method, result)) is None:
            return
        self._send({"type": "metrics", **shown}, {})

        # `get` takes the evaluation of the last round from the daemon, and needs all of it.
        self._evaluations = {key: report for key, report in self._evaluations.items() if key[0] == server_round}
        if method != "aggregate_train" and (whole := metrics.report(server_round, method, result)) != shown:
            self._evaluations[server_round, method] = whole

    def _write(self, server_round: int, pack: Callable[[], Files], keep: dict[str, str], forget: list[str]) -> int:
        self._send({"type": "save", "round": server_round, "keep": keep, "forget": forget}, pack())
        room_bytes = int(self._await_answer()[0]["room_bytes"])

        if self._versions.entries:
            self._send({"type": "list_rounds"}, {})
            retained = self._await_answer()[0]["rounds"]
            with self._changed:
                self._versions.retain(retained)
        return room_bytes

    def _load(self, paths: list[str]) -> Files:
        self._send({"type": "load", "paths": paths}, {})
        self._collector.collect()
        return self._await_answer()[1]

    def _await_answer(self) -> tuple[Json, Files]:
        with self._changed:
            while self._answer is None:
                self._changed.wait()
            answer = self._answer
            self._answer = None
            return answer


def _deadline_after(timeout_s: float | None) -> float:
    return time.monotonic() + (math.inf if timeout_s is None else timeout_s)


@functools.cache
def _intercept_strategies() -> None:
    """Route the method calls of all Flower strategies through the active `Recorder`.

    Replaces `__getattribute__` on the base classes. This also covers methods that come from mixins or are set
    on instances, without modifying subclasses.
    """

    def lookup(strategy: Any, name: str) -> Any:
        value = object.__getattribute__(strategy, name)
        if name in METHODS and recorder.active is not None and callable(value):
            return recorder.active.wrap(strategy, name, value)
        return value

    def remember(workflow: Any) -> None:
        if recorder.active is not None:
            recorder.active.workflow = workflow

    def remember_grid(grid: Grid) -> None:
        if recorder.active is not None:
            recorder.active.legacy_grid = grid

    def wrap(phase: str, workflow: Any) -> Any:
        return workflow if recorder.active is None else recorder.active.wrap_workflow(phase, workflow)

    for base in STRATEGIES:
        cast(Any, base).__getattribute__ = lookup
    compat.on_new_workflow(remember)
    compat.on_legacy_grid(remember_grid)
    compat.around_workflows(wrap)
