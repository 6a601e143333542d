"""Finishes a round without the replies that differ from the others, if they fail the ServerApp or spoil its model.

A reply that differs is not left out while the app handles it, because some apps expect different forms.

If a strategy's aggregation fails, `Aggregator` undoes its changes and calls it again. Other code, such as a custom
loop, cannot be called again. It resumes from the last checkpoint instead; see `Suspects`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

from flwr.app import Message

from ..errors import StoreError
from . import privacy
from .calls import Call, Fit
from .compat import APP_ERRORS
from .damage import can_broadcast, differs_only_in_precision, find_damage, is_narrower, layouts_of, tensors_of
from .fidelity import log
from .forms import (
    INVALID_WEIGHT,
    ZERO_WEIGHT,
    Form,
    array_paths,
    consensus,
    count_not_finite,
    difference,
    escape,
    form_of,
    shapes_of,
)
from .nodes import name_of
from .packing import Layout, Numbers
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
    """Calls the `aggregate_*` methods of strategies. `run` makes one call.

    `on_left_out` receives the sender of each reply that is left out, and the reason.
    """

    def __init__(self, run: Callable[[Call], Any], on_left_out: Callable[[int, str], None]) -> None:
        self._run = run
        self._on_left_out = on_left_out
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
            return privacy.aggregate(fit, call, self._run), positions

        replies = list(replies)
        undo = save()
        undo.add([reply[1] if fit.is_legacy else vars(reply) for reply in replies])
        usual = next((group.form for group in groups if group not in unexpected), self._accepted.get(call.name, {}))

        # Flower takes the dtypes and the order of the arrays from the first reply, so others do no harm at the end.
        late = {id(reply) for group in groups if _must_not_lead(group.form, usual) for reply in group.replies}
        order = sorted(positions, key=lambda at: id(replies[at]) in late)

        failure = None
        for omitted in self._omissions(call, groups, unexpected):
            left_out = {id(reply) for group in omitted for reply in group.replies}
            used = [at for at in order if id(replies[at]) not in left_out]
            kept = [group for group in groups if group not in omitted]
            try:
                result = self._attempt(fit, call, [replies[at] for at in used], kept, usual)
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
                how = _explain(group.form, self._accepted.get(call.name))
                for node_id in sorted(_senders(fit, [group])):
                    self._on_left_out(node_id, f"{how}. {call.name}() failed with {failure}")
            return result, used

        # No minority is to blame, so let the app see the outcome of its own call.
        return privacy.aggregate(fit, call, self._run), positions

    def _unexpected_majority(self, fit: Fit, call: Call, groups: list[_Group]) -> tuple[_Group, ...]:
        """Return the groups that differ from earlier rounds, if they are most of this sample but few of all nodes."""
        accepted = self._accepted.get(call.name)
        any_fits = any(group.fits_model for group in groups)

        def is_expected(group: _Group) -> bool:
            if {ZERO_WEIGHT, INVALID_WEIGHT} & set(group.form.values()):
                return False
            not_finite = count_not_finite(group.form)
            if not accepted and not_finite and not_finite > count_not_finite(form_of(fit.model, reads_arrays=True)):
                return False
            if not accepted:
                return group.fits_model or not any_fits
            # An app may switch all of its clients to another precision.
            is_unanimous = len(groups) == 1 and len(group.replies) > 1
            return group.form == accepted or (is_unanimous and differs_only_in_precision(group.form, accepted))

        unexpected = tuple(group for group in groups if not is_expected(group))
        senders = _senders(fit, unexpected)
        is_most_of_sample = 2 * len(senders) > len(_senders(fit, groups))
        is_few_of_all = 2 * len(senders | self._blamed.get(call.name, set())) <= self.node_count
        return unexpected if is_most_of_sample and is_few_of_all else ()

    def _attempt(self, fit: Fit, call: Call, replies: list[Any], groups: list[_Group], usual: Form) -> Any:
        trains = call.name != "aggregate_evaluate"

        # Flower raises no error in these cases, but returns a model that nobody can train.
        if any(INVALID_WEIGHT in group.form.values() for group in groups):
            raise ValueError(f"a weight is {INVALID_WEIGHT}")
        has_only_misfits = len(groups) == 1 and not groups[0].fits_model and trains
        if has_only_misfits and groups[0].form in self._rejected.get(call.name, ()):
            raise ValueError("all replies have a form that has failed before")
        # Only an app's own aggregation can give a meaning to a smaller array.
        if trains and any(can_broadcast(group.form, usual) for group in groups) and _is_built_in(fit, call.name):
            raise ValueError("an array would be repeated to fill the shape of the others")

        attempt = call.copy()
        attempt.set(replies, 1, "replies", "results")
        result = privacy.aggregate(fit, attempt, self._run)

        if trains and result and result[0]:
            before = layouts_of(tensors_of(fit.model))
            after = tensors_of(result[0])
            for group in groups:
                if damage := find_damage(before, after, group.form, usual):
                    raise ValueError(damage)
        return result

    def _group(self, fit: Fit, call: Call, replies: list[Any]) -> list[_Group]:
        """Group the results among `replies`, the most credible group first."""
        model = shapes_of(fit.model) if call.name != "aggregate_evaluate" else []
        groups: dict[tuple[tuple[str, str | Layout], ...], _Group] = {}
        for reply in replies:
            if fit.is_legacy or reply.has_content():
                content = reply[1] if fit.is_legacy else reply.content
                form = form_of(content, reads_arrays=True)
                # The order counts, because some strategies pair arrays by their position.
                key = tuple(form.items())
                if key not in groups:
                    groups[key] = _Group(form, [], bool(model) and shapes_of(content) == model)
                groups[key].replies.append(reply)

        if len(groups) < 2:
            return list(groups.values())

        usual = consensus([group.form for group in groups.values() for _ in group.replies])
        layouts = set(layouts_of(tensors_of(fit.model)).values())

        def credibility(group: _Group) -> tuple[int, ...]:
            is_usual = difference(group.form, usual) is None
            was_accepted = group.form == self._accepted.get(call.name)
            likeness = group.fits_model, was_accepted, layouts <= set(group.form.values())
            return is_usual, -count_not_finite(group.form), len(group.replies), *likeness, -len(group.form)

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


def _must_not_lead(form: Form, usual: Form) -> bool:
    """Return whether the model would get narrower or reordered arrays if a reply of `form` came first."""
    paths = array_paths(form)
    usual_paths = array_paths(usual)
    is_reordered = paths != usual_paths and set(paths) == set(usual_paths)
    return is_reordered or is_narrower(form, usual)


def _is_built_in(fit: Fit, method: str) -> bool:
    """Return whether all of the aggregation is Flower's own code."""
    methods = (getattr(strategy, method, None) for strategy in fit.strategies())
    return all(str(getattr(each, "__module__", "")).startswith("flwr.") for each in methods)


def _senders(fit: Fit, groups: Collection[_Group]) -> set[int]:
    replies = (reply for group in groups for reply in group.replies)
    return {reply[0].node_id if fit.is_legacy else reply.metadata.src_node_id for reply in replies}


def _explain(form: Form, usual: Form | None) -> str:
    if usual:
        return difference(form, consensus([usual, usual, form])) or "its values are in another order"
    return "it has NaN or infinity" if count_not_finite(form) else "its weight is not positive"


class UnusualReplies(StoreError):
    """The ServerApp has failed, or spoiled its model, right after unusual replies of the nodes `node_ids`."""

    def __init__(self, reason: str, node_ids: list[int]) -> None:
        super().__init__(reason)
        self.node_ids = node_ids


class Suspects:
    """Leaves out the unusual replies of `node_ids`, after whose replies an earlier ServerApp has failed."""

    def __init__(self, node_ids: Collection[int], on_left_out: Callable[[int, str], None]) -> None:
        self._node_ids = node_ids
        self._on_left_out = on_left_out
        # How the replies of other nodes have differed, since the app has last shown that it accepts them.
        self._unusual: dict[int, str] = {}
        # The differences that it has accepted, by node. They do not explain a later error. If such an error
        # recurs, the next ServerApp has accepted nothing yet, and blames them.
        self._accepted: dict[int, str] = {}
        # In a custom loop: the value that it has last restored or saved. The sender and the form of each unusual
        # result since then, with the usual form.
        self._model: dict[str, Layout] | None = None
        self._results: list[tuple[int, Form, Form]] = []
        self._warned: set[int] = set()

    def screen(self, replies: list[Message]) -> list[Message]:
        """Return those of the replies to one broadcast that the app should see."""
        # For a strategy, `Aggregator` reads the arrays.
        is_loop = self._model is not None
        forms = {at: form_of(reply.content, is_loop) for at, reply in enumerate(replies) if reply.has_content()}
        usual = consensus(forms.values())

        kept = []
        for at, reply in enumerate(replies):
            node_id = reply.metadata.src_node_id
            how = difference(forms[at], usual) if at in forms else None
            if reply.has_error() and 2 * len(forms) > len(replies):
                how = f"it is an error ({reply.error.reason})"

            if how and node_id in self._node_ids:
                self._on_left_out(node_id, how)
                continue
            if how:
                self._unusual[node_id] = how
            if how and at in forms:
                self._note_result(node_id, forms[at], usual)
            kept.append(reply)
        return kept

    def _note_result(self, node_id: int, form: Form, usual: Form) -> None:
        if self._model is not None:
            self._results.append((node_id, form, usual))
        if node_id not in self._warned and can_broadcast(form, usual):
            self._warned.add(node_id)
            how = difference(form, usual)
            log.warning("NumPy may repeat a smaller array of %s without an error: %s", name_of(node_id), how)

    def check(self, model: dict[str, Numbers]) -> None:
        """Raise `UnusualReplies` if they have spoiled the `model` that a custom loop restores or is about to save."""
        culprits = {
            node_id: f"{damage} after an unusual reply ({name_of(node_id)}: {difference(form, usual)})"
            for node_id, form, usual in self._results
            if (damage := find_damage(self._model or {}, model, form, usual))
        }
        if culprits:
            raise UnusualReplies("; ".join(culprits.values()), list(culprits))

        self._model = layouts_of(model)
        self._results.clear()
        self.acquit()

    def acquit(self) -> None:
        """Record that the app has aggregated the replies so far."""
        self._accepted.update(self._unusual)
        self._unusual.clear()

    def blame(self, error: BaseException) -> None:
        """Raise `UnusualReplies` if such replies may have caused the app's `error`."""
        new = {node_id: how for node_id, how in self._unusual.items() if how != self._accepted.get(node_id)}
        if new:
            replies = "; ".join(f"{name_of(node_id)}: {how}" for node_id, how in new.items())
            failure = escape(f"{type(error).__name__}: {error}")
            reason = f"the ServerApp failed with {failure} after unusual replies ({replies})"
            raise UnusualReplies(reason, list(new)) from error
