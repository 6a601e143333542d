"""Finishes a round without the replies that differ from the others, if they make the ServerApp fail.

A reply that differs is never left out while the app accepts it, because some apps expect different forms.

If a strategy's aggregation fails, `Aggregator` undoes its changes and calls it again. Other code, such as secure
aggregation or a custom loop, cannot be called again. It resumes from the last checkpoint instead; see `Suspects`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

from flwr.app import Message

from ..errors import StoreError
from .calls import Call, Fit
from .compat import APP_ERRORS
from .fidelity import log
from .forms import INVALID_WEIGHT, ZERO_WEIGHT, Form, consensus, difference, escape, form_of, shapes_of
from .nodes import name_of
from .undo import Undo

# How many selections of replies are tried before all but those with the most common form are left out.
_MAX_SELECTIONS = 32


@dataclass(eq=False)
class _Group:
    """The replies that have one form."""

    form: Form
    replies: list[Any]
    # Whether their arrays have the shapes of the model that was sent.
    fits_model: bool


class Aggregator:
    """Calls the `aggregate_*` methods of strategies. `run` makes one call."""

    def __init__(self, run: Callable[[Call], Any]) -> None:
        self._run = run
        # By method: the most common form that its last call has accepted, and the forms that were left out.
        self._accepted: dict[str, Form] = {}
        self._rejected: dict[str, list[Form]] = {}
        # By method: the nodes whose last reply was left out.
        self._blamed: dict[str, set[int]] = {}
        # How many nodes train, if the caller knows.
        self.node_count = 0

    def aggregate(self, fit: Fit, call: Call, replies: list[Any], save: Callable[[], Undo]) -> tuple[Any, list[int]]:
        """Return the result of `call`, and the positions of the `replies` that it has used.

        At most half of the results, or those of half of all nodes, are left out.
        `save` records the state that the call may change.
        """
        groups = self._group(fit, call, replies)
        positions = list(range(len(replies)))
        unexpected = self._unexpected_majority(fit, call, groups)
        blamed = self._blamed.setdefault(call.name, set())
        blamed -= _senders(fit, groups)
        if len(groups) < 2 and not unexpected:
            self._accepted[call.name] = groups[0].form if groups else {}
            return self._run(call), positions

        replies = list(replies)
        undo = save()
        undo.add([reply[1] if fit.is_legacy else vars(reply) for reply in replies])
        failure = None
        for omitted in self._omissions(call, groups, unexpected):
            left_out = {id(reply) for group in omitted for reply in group.replies}
            used = [at for at in positions if id(replies[at]) not in left_out]
            kept = [group for group in groups if group not in omitted]
            try:
                result = self._attempt(fit, call, [replies[at] for at in used], kept)
            except APP_ERRORS as error:
                failure = failure or escape(f"{type(error).__name__}: {error}")
                undo.restore()
                continue

            if kept:
                self._accepted[call.name] = kept[0].form
            if omitted:
                self._rejected[call.name] = [group.form for group in omitted]
            blamed |= _senders(fit, omitted)
            for group in omitted:
                _report(fit, group, self._accepted.get(call.name), f"{call.name}() failed with {failure}")
            return result, used

        # No minority is to blame, so let the app see the outcome of its own call.
        return self._run(call), positions

    def _unexpected_majority(self, fit: Fit, call: Call, groups: list[_Group]) -> tuple[_Group, ...]:
        """Return the groups that differ from earlier rounds, if they are most of this sample but few of all nodes."""
        accepted = self._accepted.get(call.name)
        any_fits = any(group.fits_model for group in groups)

        def is_expected(group: _Group) -> bool:
            if {ZERO_WEIGHT, INVALID_WEIGHT} & set(group.form.values()):
                return False
            return group.form == accepted if accepted else group.fits_model or not any_fits

        unexpected = tuple(group for group in groups if not is_expected(group))
        senders = _senders(fit, unexpected)
        is_most_of_sample = 2 * len(senders) > len(_senders(fit, groups))
        is_few_of_all = 2 * len(senders | self._blamed.get(call.name, set())) <= self.node_count
        return unexpected if is_most_of_sample and is_few_of_all else ()

    def _attempt(self, fit: Fit, call: Call, replies: list[Any], groups: list[_Group]) -> Any:
        # Flower raises no error in these two cases, but returns a model that nobody can train.
        if any(INVALID_WEIGHT in group.form.values() for group in groups):
            raise ValueError(f"a weight is {INVALID_WEIGHT}")
        has_only_misfits = len(groups) == 1 and not groups[0].fits_model and call.name != "aggregate_evaluate"
        if has_only_misfits and groups[0].form in self._rejected.get(call.name, ()):
            raise ValueError("all replies have a form that has failed before")

        attempt = Call(call.name, call.method, list(call.args), dict(call.kwargs))
        attempt.set(replies, 1, "replies", "results")
        result = self._run(attempt)

        # NumPy may broadcast the usual replies to an unusual shape. Such a model would be stored, and make the honest
        # clients fail in every later round.
        has_misfit = {group.fits_model for group in groups} == {True, False}
        if has_misfit and result and result[0] and any(map(_is_broadcast, shapes_of(fit.model), shapes_of(result[0]))):
            raise ValueError("the aggregate no longer has the shape or type of the model")
        return result

    def _group(self, fit: Fit, call: Call, replies: list[Any]) -> list[_Group]:
        """Group the results among `replies`, the most credible group first."""
        model = shapes_of(fit.model) if call.name != "aggregate_evaluate" else []
        groups: dict[tuple[tuple[str, str], ...], _Group] = {}
        for reply in replies:
            if fit.is_legacy or reply.has_content():
                content = reply[1] if fit.is_legacy else reply.content
                form = form_of(content)
                # The order counts, because some strategies pair arrays by their position.
                key = tuple(form.items())
                if key not in groups:
                    groups[key] = _Group(form, [], bool(model) and shapes_of(content) == model)
                groups[key].replies.append(reply)

        usual = consensus([group.form for group in groups.values() for _ in group.replies]) if len(groups) > 1 else {}

        def credibility(group: _Group) -> tuple[int, ...]:
            is_usual = difference(group.form, usual) is None
            was_accepted = group.form == self._accepted.get(call.name)
            return is_usual, len(group.replies), group.fits_model, was_accepted, -len(group.form)

        return sorted(groups.values(), key=credibility, reverse=True)

    def _omissions(
        self, call: Call, groups: list[_Group], unexpected: Collection[_Group]
    ) -> Iterator[Collection[_Group]]:
        """Yield the sets of groups to leave out in turn: none, the `unexpected`, then few, then many."""
        yield ()
        if unexpected:
            yield unexpected

        forms = [group.form for group in groups for _ in group.replies]
        usual = consensus(forms)
        minorities = [group for group in reversed(groups) if 2 * len(group.replies) <= len(forms)]
        subsets = (
            subset for size in range(1, len(minorities) + 1) for subset in itertools.combinations(minorities, size)
        )
        candidates = [
            tuple(group for group in minorities if group.form in self._rejected.get(call.name, ())),
            *itertools.islice(subsets, _MAX_SELECTIONS),
            tuple(group for group in minorities if difference(group.form, usual)),
            tuple(reversed(groups[1:])),
        ]
        for omitted in dict.fromkeys(candidates):
            if 0 < 2 * sum(len(group.replies) for group in omitted) <= len(forms):
                yield omitted


def _is_broadcast(old: tuple[int, ...] | None, new: tuple[int, ...] | None) -> bool:
    """Return whether NumPy's arithmetic can have changed an array so. Only a strategy's own code makes it longer."""
    if old is None or old == new:
        return False
    if new is None:
        return True
    axes = zip(reversed(old), reversed(new), strict=False)
    return len(new) >= len(old) and all(before in (1, after) for before, after in axes)


def _senders(fit: Fit, groups: Collection[_Group]) -> set[int]:
    replies = (reply for group in groups for reply in group.replies)
    return {reply[0].node_id if fit.is_legacy else reply.metadata.src_node_id for reply in replies}


def _report(fit: Fit, group: _Group, usual: Form | None, failure: str) -> None:
    how = "its weight is not positive"
    if usual:
        how = difference(group.form, consensus([usual, usual, group.form])) or "its values are in another order"

    for name in map(name_of, sorted(_senders(fit, [group]))):
        log.warning("Round %s continues without the reply of %s: %s. %s", fit.job_round, name, how, failure)


class UnusualReplies(StoreError):
    """The ServerApp has failed right after the nodes `node_ids` sent replies that differ from the others."""

    def __init__(self, reason: str, node_ids: list[int]) -> None:
        super().__init__(reason)
        self.node_ids = node_ids


class Suspects:
    """Leaves out the unusual replies of `node_ids`, after whose replies an earlier ServerApp has failed."""

    def __init__(self, node_ids: Collection[int]) -> None:
        self._node_ids = node_ids
        # How the replies of other nodes have differed, since the app has last shown that it accepts them.
        self._unusual: dict[int, str] = {}

    def screen(self, replies: list[Message]) -> list[Message]:
        """Return those of the replies to one broadcast that the app should see."""
        forms = {at: form_of(reply.content) for at, reply in enumerate(replies) if reply.has_content()}
        usual = consensus(forms.values())

        kept = []
        for at, reply in enumerate(replies):
            node_id = reply.metadata.src_node_id
            how = difference(forms[at], usual) if at in forms else None
            if reply.has_error() and 2 * len(forms) > len(replies):
                how = f"it is an error ({reply.error.reason})"

            if how and node_id in self._node_ids:
                log.warning("The round continues without the reply of %s: %s", name_of(node_id), how)
                continue
            if how:
                self._unusual[node_id] = how
            kept.append(reply)
        return kept

    def acquit(self) -> None:
        """Record that the app has aggregated the replies so far."""
        self._unusual.clear()

    def blame(self, error: BaseException) -> None:
        """Raise `UnusualReplies` if such replies may have caused the app's `error`."""
        if self._unusual:
            replies = "; ".join(f"{name_of(node_id)}: {how}" for node_id, how in self._unusual.items())
            failure = escape(f"{type(error).__name__}: {error}")
            reason = f"the ServerApp failed with {failure} after unusual replies ({replies})"
            raise UnusualReplies(reason, list(self._unusual)) from error
