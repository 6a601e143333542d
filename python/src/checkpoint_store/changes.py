"""Finds what has changed in a program's objects since a snapshot, and repeats those changes in another process.

Only changes are saved. So each host keeps its own paths, settings, secrets and connections, even in an object of which
a counter is restored. An object is named by the path at which the snapshot has found it, such as `self.history[0]`.
"""

from __future__ import annotations

import datetime
import functools
import itertools
import operator
import sys
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from . import sampling
from .plain import attributes_of, has_state_dict, is_instance, is_own_module, leaf_accessors, refill
from .values import Unsavable, decode, encode

# A number this close to the current time is taken for a timestamp, which a resumed job should not get back.
_TIMESTAMP_RANGE_S = 30 * 86_400
_IMPORTED_AT = time.monotonic()
_MISSING = object()

# The path of an object, and the key of its item that has changed, or `_MISSING` for all its content.
_Place = tuple[str, Any]


@dataclass(frozen=True)
class Holder:
    """Reads and changes the items of a dict, the attributes of an object, or variables."""

    read: Callable[[], dict[Any, Any]]
    assign: Callable[[Any, Any], object]
    delete: Callable[[Any], object] | None = None
    has_attributes: bool = True
    # The only keys that can be assigned, if they are known.
    names: Collection[str] | None = None

    def path_of(self, path: str, key: Any) -> str:
        return f"{path}.{key}".removeprefix(".") if self.has_attributes else f"{path}[{_label(key)}]"


class Snapshot:
    """The objects that `variables` lead to, up to a limit, as they are now.

    What is saved along with `passed` is left out, and so are the paths `ignored`.
    """

    def __init__(self, variables: Holder, passed: dict[str, Any], ignored: Collection[str]) -> None:
        self.objects: dict[str, Any] = {}
        self._paths: dict[int, str] = {}
        self._ignored = set(ignored)
        # The loop may replace a passed value while another variable still refers to it, which is no change.
        self._first_passed = list(passed.values())
        self._holders = {"": (variables, variables.read())}
        self._sequences: dict[str, list[Any]] = {}
        self._samples: dict[str, object] = {}
        # The layers and parameters, which the `state_dict()` of their model includes.
        self._inside_models: set[str] = set()
        # Whatever has changed once stays saved, because sampling may miss that it still differs.
        self._changed: dict[_Place, None] = {}
        self._not_saved: set[_Place] = set()

        covered = sampling.ids_within(passed.values())
        roots = [*sorted(self._holders[""][1].items()), *((f"{name}=", value) for name, value in passed.items())]
        # An object with a variable of its own is named after that, wherever else it is found.
        roots.sort(key=lambda root: not self.is_ignored(root[0]))
        for root in self._add(roots):
            queue = [root]
            room = sampling.MAX_OBJECTS
            for path, value in queue:
                # Looking at the program's objects must never end its training.
                with suppress(Exception):
                    parts = () if self.is_ignored(path) else self._watch(path, value, covered)
                    if is_instance(value, "torch.nn", "Module"):
                        queue += self._add(parts)
                    else:
                        added = self._add(itertools.islice(parts, min(sampling.MAX_ITEMS, room)))
                        room -= len(added)
                        queue += added

    def is_ignored(self, path: str) -> bool:
        return any(path == name or path.startswith((f"{name}.", f"{name}[")) for name in self._ignored)

    def stateful(self) -> dict[str, Any]:
        """Return by path the objects that are saved as a whole once they change."""
        return {path: self.objects[path] for path in self._samples}

    def _add(self, found: Iterable[tuple[str, Any]]) -> list[tuple[str, Any]]:
        """Give each new object its path, and return those."""
        added: list[tuple[str, Any]] = []
        for path, value in found:
            if not sampling.is_scalar(value) and id(value) not in self._paths:
                # The keys of a dict may have the same label.
                unique = f"{path}#{len(added)}" if path in self.objects else path
                self.objects[unique] = value
                self._paths[id(value)] = unique
                added.append((unique, value))
        return added

    def _watch(self, path: str, value: Any, covered: Collection[int]) -> Iterator[tuple[str, Any]]:
        """Record the content of `value`, and return the objects in it."""
        is_covered = sampling.identity(value) in covered
        holder = _holder_of(value)
        is_model = is_instance(value, "torch.nn", "Module")
        if isinstance(value, (list, tuple, deque, set)):
            if not (is_covered or isinstance(value, tuple)):
                self._sequences[path] = list(value)
            return ((f"{path}[{index}]", item) for index, item in enumerate(() if isinstance(value, set) else value))

        parts: Iterator[tuple[str, Any]] = iter(())
        if holder:
            items = holder.read()
            if is_model or not is_covered:
                self._holders[path] = holder, items
            parts = ((holder.path_of(path, key), item) for key, item in items.items() if not sampling.is_scalar(item))
        if (is_model or not holder) and not is_covered and path not in self._inside_models and leaf_accessors(value):
            self._samples[path] = sampling.sample(value, covered)

        if is_model:
            members = [*value.named_children(), *value.named_parameters(recurse=False)]
            inside = [(f"{path}.{name}", member) for name, member in members]
            self._inside_models.update(name for name, _ in inside)
            return itertools.chain(inside, parts)
        if not holder and has_state_dict(type(value)):
            # For example, the `state_dict()` of a scheduler omits its optimizer.
            return ((f"{path}.{name}", item) for name, item in vars(value).items() if has_state_dict(type(item)))
        return parts

    def _find(self, passed: dict[str, Any]) -> list[_Place]:
        """Return the places whose content differs from the snapshot."""
        covered = sampling.ids_within([*self._first_passed, *passed.values()])
        places: list[_Place] = []
        for path, sample in self._samples.items():
            if (path, _MISSING) not in self._changed and sampling.sample(self.objects[path], covered) != sample:
                places.append((path, _MISSING))
        for path, first in self._sequences.items():
            if not _are_same(first, list(self.objects[path])):
                places.append((path, _MISSING))

        for path, (holder, before) in self._holders.items():
            with suppress(Exception):
                now = holder.read()
                if not (_are_same(before, now) and _are_same(before.values(), now.values())):
                    keys = [key for key in now if _differs(before.get(key, _MISSING), now[key])]
                    keys += [key for key in before if key not in now]
                    places += [(path, key) for key in keys]
        return places

    @contextmanager
    def not_saving(self, passed: dict[str, Any]) -> Iterator[None]:
        """Never save what changes for the first time within this block."""
        before = {*self._find(passed), *self._changed}
        yield
        self._not_saved |= set(self._find(passed)) - before

    def pack(self, passed: dict[str, Any]) -> tuple[list[Any], dict[str, Unsavable]]:
        """Return the changes, and by path those that cannot be saved."""
        self._changed |= dict.fromkeys(place for place in self._find(passed) if place not in self._not_saved)
        read = functools.cache(lambda path: self._holders[path][0].read())
        changes = []
        failures = {}
        for path, key in list(self._changed):
            name = path if key is _MISSING else self._holders[path][0].path_of(path, key)
            if self.is_ignored(name):
                continue
            value = self.objects[path] if key is _MISSING else read(path).get(key, _MISSING)
            if value is _MISSING and key not in self._holders[path][1]:
                del self._changed[path, key]
                continue

            try:
                change = self._pack_content(path) if key is _MISSING else self._pack_item(key, value)
                changes.append({"path": name, "object": path, **change})
            except Exception as error:
                # The value may also contain itself, or have a `state_dict()` that fails.
                failures[name] = failure = error if isinstance(error, Unsavable) else Unsavable(value)
                # A layer often keeps something of its last forward pass, such as a distribution.
                if key is not _MISSING and is_instance(self.objects.get(path), "torch.nn", "Module"):
                    failure.affects_training = callable(value)
        return changes, failures

    def _pack_item(self, key: Any, value: Any) -> dict[str, Any]:
        assigned = {} if value is _MISSING else {"value": encode(value, self._paths)}
        return {"key": encode(key, self._paths), **assigned}

    def _pack_content(self, path: str) -> dict[str, Any]:
        value = self.objects[path]
        if path not in self._sequences:
            accessors = leaf_accessors(value)
            assert accessors is not None
            # By value: these are the very objects whose content has to be saved.
            return {"content": encode(accessors.get(), {})}

        # A data set that is shuffled in place is saved as its new order.
        first = () if isinstance(value, set) else self._sequences[path]
        indices = {id(item): index for index, item in enumerate(first) if not isinstance(item, (int, float))}
        items = [(indices[id(item)],) if id(item) in indices else encode(item, self._paths) for item in list(value)]
        return {"items": items}

    def restore(self, changes: list[Any]) -> list[str]:
        """Repeat what `pack()` has returned, and return the paths that this program does not have."""
        missing = []
        for change in changes:
            if not self.is_ignored(change["path"]):
                try:
                    self._changed[self._restore(change["object"], change)] = None
                except LookupError:
                    missing.append(change["path"])
        return missing

    def _restore(self, path: str, change: dict[str, Any]) -> _Place:
        if "content" in change:
            if path not in self._samples or not (accessors := leaf_accessors(self.objects[path])):
                raise LookupError(path)
            accessors.set(decode(change["content"], self.objects))
            return path, _MISSING

        if "items" in change:
            first = self._sequences[path]
            items = [
                first[item[0]] if isinstance(item, tuple) and len(item) == 1 else decode(item, self.objects)
                for item in change["items"]
            ]
            refill(self.objects[path], items if isinstance(self.objects[path], set) else dict(enumerate(items)))
            return path, _MISSING

        holder, before = self._holders[path]
        key = decode(change["key"], self.objects)
        # The names come from a checkpoint, and attributes such as a module's `__path__` decide which code runs.
        if (holder.has_attributes and key.startswith("__")) or (holder.names is not None and key not in holder.names):
            raise LookupError(key)
        if "value" in change:
            holder.assign(key, decode(change["value"], self.objects))
        elif holder.delete and key in before:
            holder.delete(key)
        return path, key


def _holder_of(value: Any) -> Holder | None:
    if isinstance(value, dict):
        return Holder(lambda: dict(value), value.__setitem__, value.__delitem__, has_attributes=False)
    if is_instance(value, "torch.nn", "Module"):
        return Holder(functools.partial(_omitted_attributes, value), value.__setattr__)
    if is_instance(value, "torch.utils.data", "DataLoader"):
        # Even if it has a `state_dict()`: loading that would make the next epoch draw other random numbers.
        return Holder(lambda: {"generator": value.generator}, value.__setattr__)
    if has_state_dict(type(value)) or attributes_of(value) is None:
        return None

    # This bypasses the class's own __setattr__(), which a frozen dataclass uses to refuse.
    base: Any = type if isinstance(value, type) else object
    return Holder(
        lambda: attributes_of(value) or {},
        functools.partial(base.__setattr__, value),
        functools.partial(base.__delattr__, value),
    )


def _omitted_attributes(layer: Any) -> dict[str, Any]:
    """Return what `state_dict()` omits of a layer, such as a dropout rate. Of a library's layer, only the numbers."""
    is_own = is_own_module(type(layer).__module__)
    attributes = {name: layer._buffers.get(name) for name in sorted(layer._non_persistent_buffers_set)}
    for name, value in vars(layer).items():
        is_tensor = is_instance(value, "torch", "Tensor")
        # Pruning and weight normalization compute a plain tensor anew in a hook.
        if name in _attributes_of_every_layer() or (is_tensor and layer._forward_pre_hooks):
            continue
        is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
        if is_own or (not name.startswith("_") and (is_number or is_tensor)):
            attributes[name] = value
    return attributes


@functools.cache
def _attributes_of_every_layer() -> set[str]:
    return {*vars(sys.modules["torch.nn"].Module()), "_compiled_call_impl"}


def _label(key: Any) -> str:
    """Return a text for `key` that is the same in every process."""
    if isinstance(key, tuple):
        return ", ".join(map(_label, key))
    return repr(key) if sampling.is_scalar(key) else type(key).__name__


def _are_same(first: Collection[Any], second: Collection[Any]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))


def _differs(before: Any, now: Any) -> bool:
    if before is now or (before is not _MISSING and _is_timestamp(before, now)):
        return False
    return not (sampling.is_scalar(now) and type(before) is type(now) and before == now)


def _is_timestamp(before: Any, now: Any) -> bool:
    if type(now) is not float:
        return isinstance(now, datetime.datetime) and isinstance(before, datetime.datetime)
    is_monotonic = type(before) is float and _IMPORTED_AT <= before <= now <= time.monotonic()
    return is_monotonic or abs(now - time.time()) < _TIMESTAMP_RANGE_S
