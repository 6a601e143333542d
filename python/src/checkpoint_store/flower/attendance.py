"""Records who was asked in a round and what came back. It only observes: the app gets every reply as it is."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from .forms import Form, differences
from .nodes import daemon_id, name_of
from .packing import Json


@dataclass
class _Site:
    """A machine that was asked. SecAgg+ asks it several times in one step."""

    unanswered: int = 0
    is_unreachable: bool = False
    error: str | None = None
    # That of its reply to the latest message.
    form: Form | None = None

    @property
    def outcome(self) -> str:
        if self.error is not None:
            return "failed"
        return "silent" if self.unanswered else "answered"


@dataclass
class Step:
    """The messages of one kind ("train", "evaluate" or "query") in one round. All ids are Flower's node ids.

    `offline` has the machines that the app could not ask when the step began.
    """

    round: int
    kind: str
    offline: set[int]
    _sites: dict[int, _Site] = field(default_factory=dict)

    def ask(self, node_id: int) -> None:
        site = self._sites.setdefault(node_id, _Site())
        site.unanswered += 1
        site.form = None

    def answer(self, node_id: int, form: Form) -> None:
        self._sites[node_id].unanswered -= 1
        self._sites[node_id].form = form

    def fail(self, node_id: int, error: str) -> None:
        self._sites[node_id].error = error

    def lose(self, node_id: int) -> None:
        self._sites[node_id].is_unreachable = True

    def report(self) -> Json:
        """Return the daemon's `Attendance` (daemon/src/jobs/history/attendance.rs)."""
        outcomes = dict.fromkeys(self.offline, "offline")
        outcomes |= {node_id: site.outcome for node_id, site in self._sites.items()}

        machines: dict[str, list[int]] = {}
        for node_id, outcome in sorted(outcomes.items()):
            machines.setdefault(outcome, []).append(daemon_id(node_id))
        return {"round": self.round, "step": self.kind, "machines": machines}

    def differences(self) -> Iterator[str]:
        """Yield a line for each way in which the sites' replies differ."""
        yield from differences({node_id: site.form for node_id, site in self._sites.items() if site.form})
        for node_id, site in sorted(self._sites.items()):
            if site.error is not None:
                yield f"{name_of(node_id)} sent an error ({site.error})"
            elif site.unanswered:
                yield f"{name_of(node_id)} did not reply"


def is_undisturbed(steps: Iterable[Step]) -> bool:
    """Return whether replies have arrived in `steps`, and no machine was lost."""
    sites = [site for step in steps for site in step._sites.values()]
    has_reply = any(site.outcome != "silent" for site in sites)
    return has_reply and not any(site.is_unreachable for site in sites)
