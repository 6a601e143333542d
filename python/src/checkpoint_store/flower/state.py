"""Finds, packs and restores the state that a strategy keeps between rounds."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import enum
import functools
import gc
import inspect
import io
import itertools
import json
import logging
import os
import pathlib
import pickle
import random
import secrets
import sys
import sysconfig
import types
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, MetricRecord, RecordDict
from flwr.common import EvaluateIns, EvaluateRes, FitIns, FitRes, Parameters, Status
from flwr.server.client_manager import ClientManager
from flwr.server.strategy import Strategy as LegacyStrategy
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from .packing import DTYPES, Json, Packer, Unpacker, join
from .streams import File

STRATEGIES = (Strategy, LegacyStrategy)

_COLLECTIONS: dict[str, Any] = {kind.__name__: kind for kind in (tuple, set, frozenset)}
_MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, collections.OrderedDict, collections.Counter)}
# The classes that a checkpoint may name besides the app's own. Creating one has no effect.
_OBJECTS = (types.SimpleNamespace, EvaluateIns, EvaluateRes, FitIns, FitRes, Result, Status)
_FACTORIES = (bool, int, float, str, bytes, list, collections.deque, *_COLLECTIONS.values(), *_MAPPINGS.values())
_ERROR_PACKAGES = ("builtins", "flwr", "checkpoint_store")
# Objects from these modules connect the app to something outside it: files, threads, logs, data and tracking services.
# They hold nothing that was learnt, and each process makes its own.
_HANDLE_MODULES = tuple(
    f"{module}."
    for module in (
        *(
            "_csv",
            "_io",
            "_thread",
            "concurrent.futures.thread",
            "csv",
            "http",
            "logging",
            "socket",
            "sqlite3",
            "tempfile",
        ),
        *("threading", "httpx", "loguru", "requests", "structlog", "tqdm", "urllib3", "torch.utils.data.dataloader"),
        *("aim", "clearml", "comet_ml", "dvclive", "mlflow", "neptune", "swanlab", "trackio", "wandb"),
        *("tensorboard", "tensorboardX", "torch.utils.tensorboard"),
    )
)
_HANDLE = {"handle": None}
_MAX_SMALL_BYTES = 64 * 1024
_DELETED = {"deleted": None}
# The attributes in which Flower's own strategies keep the state of their optimizer, which is as large as the model or
# larger.
OPTIMIZER_ATTRIBUTES = ("m_t", "v_t", "momentum_vector")
# A fingerprint covers this many of a value's parts, and this many elements of each array.
_FINGERPRINT_PARTS = 2000
_FINGERPRINT_ELEMENTS = 1000
_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState)
# Attributes that are not saved, each with the Flower strategies that have it. They hold a copy of the last
# model, which `configure_train` sets again before it is read.
_SET_ANEW = {
    "current_arrays": {
        "FedOpt",
        "DifferentialPrivacyServerSideAdaptiveClipping",
        "DifferentialPrivacyServerSideFixedClipping",
    },
    "current_bst": {"FedXgbBagging"},
}


class StatePacker(Packer):
    """A `Packer` for the state of a strategy, which supports more types than a message needs.

    It also packs collections, paths, arrays, PyTorch tensors, objects with `state_dict()`, and instances of the app's
    own classes and of scikit-learn's estimators. Of a handle, such as a logger, it notes only that there is one.
    """

    def __init__(self) -> None:
        super().__init__()
        # The arrays that already existed when tracking began, by `id()`. They are restored in place, because
        # other arrays may be views of their memory.
        self.originals: Mapping[int, Any] = {}

    def pack(self, value: Any, name: str) -> Json:
        kind = type(value)
        if isinstance(value, enum.Enum):
            return {"enum": [_name_of(kind), value.name]}
        # Keep the dtype of a NumPy scalar, because it affects results: a float32 array times a float64 scalar
        # is float64, but times a Python float it is float32.
        if isinstance(value, np.generic) and value.dtype.name in DTYPES:
            return {"scalar": [value.dtype.name, value.item()]}
        if kind is np.ndarray and value.dtype.name in DTYPES:
            return {"ndarray": [self.refer(value, value, name), id(value) in self.originals]}
        if kind in _COLLECTIONS.values():
            return {kind.__name__: self.pack(list(value) if kind is tuple else sorted(value, key=repr), name)}
        if kind in _MAPPINGS.values():
            return {kind.__name__: self._items(value, name)}
        if kind is collections.defaultdict:
            factory = value.default_factory
            is_named = isinstance(factory, type) and _is_allowed_factory(factory)
            return {"defaultdict": [_name_of(factory) if is_named else None, self._items(value, name)]}
        if kind is collections.deque:
            return {"deque": [self.pack(list(value), name), value.maxlen]}
        if _is_named_tuple(kind):
            return {"namedtuple": [_name_of(kind), self.pack(list(value), name)]}
        if isinstance(value, pathlib.PurePath):
            return {"path": str(value)}
        if kind is datetime.datetime:
            return {"datetime": value.isoformat()}
        if kind is datetime.timedelta:
            return {"timedelta": [value.days, value.seconds, value.microseconds]}
        if isinstance(value, Parameters):
            return {
                "Parameters": [
                    value.tensor_type,
                    [self.pack_bytes(data, join(name, at)) for at, data in enumerate(value.tensors)],
                ]
            }
        if (torch := sys.modules.get("torch")) and isinstance(value, torch.Tensor):
            tensor = value.detach().cpu()
            array = (tensor.view(torch.int16) if tensor.dtype == torch.bfloat16 else tensor).numpy()
            return {
                "torch": [
                    self.refer(value, array, name),
                    str(value.dtype).removeprefix("torch."),
                    str(value.device),
                    id(value) in self.originals,
                ]
            }
        if _has_state_dict(value):
            return {"state_dict": self.pack(dict(value.state_dict()), name)}
        if _is_handle(kind):
            return _HANDLE
        if is_plain_object(value) and _is_allowed_object(kind) and "<locals>" not in kind.__qualname__:
            return {"object": [_name_of(kind), self._items(vars(value), name)]}
        return super().pack(value, name)

    def _items(self, mapping: Any, name: str) -> Json:
        return [[self.pack(key, name), self.pack(item, join(name, key))] for key, item in mapping.items()]


class StateUnpacker(Unpacker):
    """The inverse of `StatePacker`.

    Use it only for checkpoints, never for client messages, because it can create instances of the app's classes.
    """

    def __init__(self, *files: File) -> None:
        super().__init__(*files)
        # The arrays unpacked so far, by name, so that two references to one array unpack to the same object.
        # Clear this to get new copies.
        self.arrays: dict[str, Any] = {}

    def unpack(self, packed: Json, current: Any = None) -> Any:
        """Unpack `packed`. `current` is the value that it replaces, and may be updated in place.

        Raises `LookupError` if the value can only be restored into an existing object, such as a model with
        `load_state_dict()`, and `current` is not such an object.
        """
        if isinstance(packed, list):
            old = (
                current if isinstance(current, (list, tuple)) and len(current) == len(packed) else [None] * len(packed)
            )
            return [self.unpack(*pair) for pair in zip(packed, old, strict=True)]
        if not isinstance(packed, dict):
            return packed
        ((kind, content),) = packed.items()
        if kind in _COLLECTIONS:
            return _COLLECTIONS[kind](self.unpack(content, current))
        if kind in _MAPPINGS:
            return _MAPPINGS[kind](self._items(content, current))
        match kind, content:
            case "enum", [name, member]:
                return _class_named(name, lambda kind: issubclass(kind, enum.Enum))[member]
            case "scalar", [dtype, number] if dtype in DTYPES:
                return np.dtype(dtype).type(number)
            case "ndarray", [reference, is_original]:
                array = self.tensor(reference)
                if (
                    is_original
                    and type(current) is np.ndarray
                    and (current.shape, current.dtype) == (array.shape, array.dtype)
                    and current.flags.writeable
                ):
                    current[...] = array
                    return self.arrays.setdefault(reference[0], current)
                return self.arrays.setdefault(reference[0], array)
            case "defaultdict", [name, items]:
                factory = _class_named(name, _is_allowed_factory) if name else getattr(current, "default_factory", None)
                if factory is None:
                    raise LookupError("its default_factory is unknown")
                return collections.defaultdict(factory, self._items(items, current, factory))
            case "deque", [items, maxlen]:
                return collections.deque(self.unpack(items), maxlen)
            case "namedtuple", [name, items]:
                return tuple.__new__(_class_named(name, _is_named_tuple), self.unpack(items))
            case "path", path:
                return pathlib.Path(path)
            case "datetime", text:
                return datetime.datetime.fromisoformat(text)
            case "timedelta", parts:
                return datetime.timedelta(*parts)
            case "handle", None:
                if not _is_handle(type(current)):
                    raise LookupError("it holds a logger, a file or the like; create that before the training")
                return current
            case "Parameters", [tensor_type, tensors]:
                return Parameters([self.unpack_bytes(tensor) for tensor in tensors], tensor_type)
            case "torch", [reference, dtype, device, is_original]:
                torch = sys.modules["torch"]
                tensor = torch.tensor(self.tensor(reference)).view(vars(torch)[dtype])
                if is_original and isinstance(current, torch.Tensor) and current.shape == tensor.shape:
                    current.detach().copy_(tensor)
                    return current
                return tensor.to(device if torch.cuda.is_available() else "cpu")
            case "state_dict", state:
                if not _has_state_dict(current):
                    raise LookupError("there is no object to load it into; create that in __init__")
                current.load_state_dict(self.unpack(state))
                return current
            case "object", [name, items]:
                cls = _class_named(name, _is_allowed_object)
                value = current if type(current) is cls else cls.__new__(cls)
                vars(value).update(self._items(items, vars(value)))
                return value
        return super().unpack(packed)

    def _items(self, items: Json, current: Any, default: Callable[[], Any] = lambda: None) -> dict[Any, Any]:
        old = current if isinstance(current, dict) else {}
        keys = [self.unpack(key) for key, _ in items]
        return {
            key: self.unpack(item, old[key] if key in old else default())
            for key, (_, item) in zip(keys, items, strict=True)
        }


class Tracker:
    """Tracks the attributes of a strategy and of its nested objects, and other mappings that change between rounds.

    A value is saved only after it has changed from its initial value. After a failover, the new server therefore keeps
    its own paths and settings, but inherits learnt values such as an adaptive clipping norm. Arrays are always saved,
    because they may change in place.

    `unrestored` gets the reason for each value whose latest restoration has failed, by name.
    """

    def __init__(self, warn: Callable[[str], None], unrestored: dict[str, str]) -> None:
        self._warn = warn
        self._unrestored = unrestored
        self._namespaces: dict[str, MutableMapping[str, Any]] = {}
        # The parent and attribute name of each tracked nested object.
        self._places: dict[str, tuple[str, str]] = {}
        self._first_keys: dict[str, list[str]] = {}
        self._originals: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._ignored: set[tuple[str, str]] = set()
        # The initial value, in packed form, of each attribute that has not changed yet.
        self._settings: dict[tuple[str, str], Json] = {}
        # The `id()` of each value when it was last packed.
        self._identities: dict[tuple[str, str], int] = {}
        # The names of the values that a checkpoint has had.
        self.restored: set[str] = set()

    def add_object(self, name: str, owner: Any, ignore: Iterable[str] = ()) -> None:
        """Track the attributes of `owner`, except those named in `ignore`."""
        classes = {kind.__name__ for kind in type(owner).__mro__ if kind.__module__.startswith("flwr.")}
        self._namespaces[name] = vars(owner)
        for key, value in vars(owner).items():
            if (
                key not in ignore
                and (isinstance(value, STRATEGIES) or is_plain_object(value))
                and not self.is_namespace(value)
            ):
                self._places[f"{name}.{key}"] = name, key
                self.add_object(f"{name}.{key}", value, ignore)
        self._add(name, [*ignore, *(key for key, owners in _SET_ANEW.items() if owners & classes)])

    def add_mapping(self, name: str, mapping: MutableMapping[str, Any], ignore: Iterable[str] = ()) -> None:
        """Track `mapping`, replacing any mapping with the same name."""
        if self._namespaces.get(name) is not mapping:
            self._namespaces[name] = mapping
            self._settings = {place: packed for place, packed in self._settings.items() if place[0] != name}
            self._add(name, ignore)

    def pack(self, packer: StatePacker, name: str, is_wanted: Callable[[str], bool] = bool) -> Json:
        """Pack the values that have changed, of those whose key `is_wanted`."""
        state: dict[str, dict[str, Json]] = {}
        packer.originals = self._originals
        for namespace, key, value in self._changed():
            if is_wanted(key):
                state.setdefault(namespace, {})[key] = self._pack_value(
                    namespace, key, value, packer, f"{name}/{namespace}/{key}"
                )
        for namespace, mapping in self._namespaces.items():
            for key in self._first_keys[namespace]:
                if key not in mapping:
                    state.setdefault(namespace, {})[key] = _DELETED
        return state

    def fingerprints(self) -> dict[tuple[str, str], Any]:
        """Return the `fingerprint()` of each value."""
        places = (
            (namespace, key, value)
            for namespace, mapping in self._namespaces.items()
            for key, value in list(mapping.items())
        )
        return {
            (namespace, key): fingerprint(value)
            for namespace, key, value in places
            if self._is_tracked(namespace, key, value)
        }

    def pack_changes(
        self, before: dict[tuple[str, str], Any], packer: StatePacker, with_arrays: bool
    ) -> tuple[Json, list[str]]:
        """Pack the values whose `fingerprints()` have changed.

        Also returns the names of those that cannot be packed.
        """
        state: dict[str, dict[str, Json]] = {}
        lost = []
        for (namespace, key), now in self.fingerprints().items():
            if before.get((namespace, key)) != now:
                value = self._namespaces[namespace][key]
                if _is_handle(type(value)):
                    continue
                trial = StatePacker()
                try:
                    trial.pack(value, "")
                except (TypeError, RecursionError):
                    lost.append(f"{namespace}.{key}")
                    continue
                if with_arrays or not trial.sources:
                    packer.originals = self._originals
                    state.setdefault(namespace, {})[key] = self._pack_value(
                        namespace, key, value, packer, f"{namespace}/{key}", is_final=False
                    )
        return state, lost

    def is_unstorable(self, name: str) -> bool:
        """Return whether the value that `pack_changes()` has named as lost still cannot be packed."""
        for namespace, mapping in self._namespaces.items():
            if name.startswith(f"{namespace}.") and (key := name[len(namespace) + 1 :]) in mapping:
                try:
                    StatePacker().pack(mapping[key], "")
                except (TypeError, RecursionError):
                    return True
        return False

    def _pack_value(
        self, namespace: str, key: str, value: Any, packer: StatePacker, name: str, is_final: bool = True
    ) -> Json:
        """Pack `value`, and mark it if it has replaced another object, to which the app may still refer."""
        packed = packer.pack(value, name)
        is_replaced = self._identities.get((namespace, key), id(value)) != id(value)
        if is_final:
            self._identities[namespace, key] = id(value)
        return {"replaced": packed} if is_replaced and isinstance(packed, (list, dict)) else packed

    def pack_flags(self, namespace: str) -> Json:
        """Pack only the changed numbers and strings of one tracked object, such as an early-stop flag."""
        return {
            namespace: {
                key: value
                for of, key, value in self._changed()
                if of == namespace and type(value) in (bool, int, float, str)
            }
        }

    def restore(self, state: Json, unpacker: StateUnpacker) -> None:
        """Restore the result of `pack()`, which may come from another process."""
        unpacker.arrays.clear()
        for namespace, values in state.items():
            for key, packed in values.items():
                try:
                    mapping = self._namespaces[namespace]
                    if packed == _DELETED:
                        mapping.pop(key, None)
                    elif isinstance(packed, dict) and "replaced" in packed:
                        try:
                            mapping[key] = unpacker.unpack(packed["replaced"])
                        except LookupError:
                            mapping[key] = unpacker.unpack(packed["replaced"], mapping.get(key))
                    else:
                        mapping[key] = _in_place(mapping.get(key), unpacker.unpack(packed, mapping.get(key)))
                    self._identities[namespace, key] = id(mapping.get(key))
                    self._unrestored.pop(f"{namespace}.{key}", None)
                except LookupError as error:
                    self._unrestored[f"{namespace}.{key}"] = str(error)
                self._settings.pop((namespace, key), None)
                self.restored.add(f"{namespace}.{key}")

    def undo(self, names: set[str]) -> set[str]:
        """Give the values of these names their initial ones, if no checkpoint has had them. Returns the other names."""
        initial = {f"{namespace}.{key}": (namespace, key) for namespace, key in self._settings}
        for namespace, key in (initial[name] for name in names & initial.keys()):
            mapping = self._namespaces[namespace]
            value = StateUnpacker().unpack(self._settings[namespace, key], mapping.get(key))
            mapping[key] = _in_place(mapping.get(key), value)
        return names - initial.keys()

    def _add(self, name: str, ignore: Iterable[str]) -> None:
        self._ignored.update((name, key) for key in ignore)
        self._first_keys[name] = []
        for key, value, packed, arrays in self._values(name, warns=False):
            self._identities[name, key] = id(value)
            self._first_keys[name].append(key)
            self._originals.update({id(array): array for array in arrays if not isinstance(array, bytes)})
            if not arrays:
                self._settings[name, key] = packed

    def _is_tracked(self, namespace: str, key: str, value: Any) -> bool:
        return not ((namespace, key) in self._ignored or is_stateless(value) or self.is_namespace(value))

    def is_namespace(self, value: Any) -> bool:
        """Return whether the attributes of `value` are tracked."""
        attributes = getattr(value, "__dict__", None)
        return any(attributes is namespace for namespace in self._namespaces.values())

    def _changed(self) -> Iterator[tuple[str, str, Any]]:
        # Stop tracking an object that was replaced. Its replacement is saved as a whole.
        for name, (parent, key) in list(self._places.items()):
            if getattr(self._namespaces.get(parent, {}).get(key), "__dict__", None) is not self._namespaces[name]:
                del self._namespaces[name], self._places[name]
        for namespace in self._namespaces:
            for key, value, packed, _ in self._values(namespace):
                if self._settings.get((namespace, key), ...) != packed:
                    # From now on always save this value, even if it returns to its initial value: during a
                    # replay, the app may set it to something else.
                    self._settings.pop((namespace, key), None)
                    yield namespace, key, value

    def _values(self, namespace: str, warns: bool = True) -> Iterator[tuple[str, Any, Json, list[Any]]]:
        """Yield the key, value, packed form and arrays of each entry of `namespace`. Warn about entries that cannot be
        saved.
        """
        for key, value in list(self._namespaces[namespace].items()):
            if not self._is_tracked(namespace, key, value) or _is_handle(type(value)):
                continue
            if isinstance(value, _GENERATORS):
                self._warn(
                    f"{namespace}.{key} is a random generator: "
                    "it is never stored, and may be seeded anew after a failover"
                )
                continue
            packer = StatePacker()
            try:
                packed = packer.pack(value, "")
            except (TypeError, RecursionError) as error:
                what = error if isinstance(error, TypeError) else "a cycle"
                if warns:
                    self._warn(
                        f"Changes inside {namespace}.{key}, if any, will not survive a failover: it contains {what}. "
                        "Add state_dict() and load_state_dict() to it"
                    )
            else:
                yield key, value, packed, list(packer.sources.values())


class Generators:
    """The random generators that exist when training starts: those of Python and NumPy, and PyTorch's global one.

    Their states are never stored. After a failover, an app with a fixed seed would draw the same differential-privacy
    noise as in its first rounds. So each generator is seeded anew, unless the replay has brought it to its former
    state.
    """

    def __init__(self) -> None:
        self._initial = [(generator, _digest(generator)) for generator in _find_generators()]

    def describe(self) -> Json:
        """Return a short digest of each generator's initial and present state."""
        return [[initial, _digest(generator)] for generator, initial in self._initial]

    def reseed(self, described: Json) -> bool:
        """Reseed the generators that are not as `described` by another process.

        Returns whether the app had seeded any of them.
        """
        exact = set()
        was_seeded = False
        for generator, initial in self._initial:
            # Generators with the same seed cannot be told apart, so all of them must match.
            former = {last for first, last in described if first == initial}
            if former == {_digest(generator)}:
                exact.add(id(generator))
            else:
                was_seeded |= bool(former)
        for generator in _find_generators():
            if id(generator) in exact:
                continue
            if isinstance(generator, np.random.BitGenerator):
                with suppress(TypeError, NotImplementedError):
                    generator.state = type(generator)(secrets.randbits(128)).state
            else:
                generator.seed()
        if torch := sys.modules.get("torch"):
            torch.cuda.seed_all()
        return was_seeded


def _find_generators() -> list[Any]:
    # Avoid isinstance() here, because it reads `__class__`, which can run arbitrary code in proxy objects.
    kinds = np.random.BitGenerator, random.Random
    found = [
        value
        for value in gc.get_objects()
        if issubclass(type(value), kinds) and not isinstance(value, random.SystemRandom)
    ]
    return found + ([torch.default_generator] if (torch := sys.modules.get("torch")) else [])


def _digest(generator: Any) -> int:
    if isinstance(generator, random.Random):
        return zlib.crc32(pickle.dumps(generator.getstate()))
    return zlib.crc32(
        pickle.dumps(
            generator.state if isinstance(generator, np.random.BitGenerator) else generator.get_state().numpy()
        )
    )


def fingerprint(value: Any) -> list[Any]:
    """Return a summary that changes when `value` does. Of a large value it covers a sample, so that it is cheap."""
    summary: list[Any] = []
    torch = sys.modules.get("torch")
    parts = [value]
    for part in parts:
        kind = type(part)
        children: Any = None
        if part is None or issubclass(kind, (int, float, str, np.generic, pathlib.PurePath)):
            summary.append(part)
        elif kind is bytes:
            summary.append((len(part), part[:: 1 + len(part) // _FINGERPRINT_ELEMENTS]))
        elif kind is np.ndarray:
            summary.append((part.shape, part.flat[:: 1 + part.size // _FINGERPRINT_ELEMENTS].tobytes()))
        elif torch and issubclass(kind, torch.Tensor):
            with suppress(RuntimeError):
                summary += part.data_ptr(), part._version
        elif torch and issubclass(kind, torch.nn.Module):
            children = [*part.parameters(), *part.buffers()]
        elif issubclass(kind, (list, tuple, set, frozenset, collections.deque)):
            children = part
        elif issubclass(kind, (dict, ArrayRecord, ConfigRecord, MetricRecord, RecordDict)):
            children = part.values()
        elif issubclass(kind, io.IOBase):
            # What the app writes to an open file is noticed by the file's size.
            with suppress(OSError, ValueError):
                part.flush()
        elif not issubclass(kind, STRATEGIES) and (
            issubclass(kind, (Array, Parameters)) or _has_state_dict(part) or is_plain_object(part)
        ):
            children = getattr(part, "__dict__", {}).values()
        else:
            summary.append(id(part))
            if not issubclass(kind, STRATEGIES) and not _is_handle(kind) and not is_stateless(part):
                # The rest of a library's object may change by itself, but its arrays are what it has learnt.
                arrays = (np.ndarray, torch.Tensor) if torch else np.ndarray
                children = [each for each in _attributes(part) if issubclass(type(each), arrays)]
        if children is not None:
            summary.append(len(children))
            parts += itertools.islice(children, max(0, _FINGERPRINT_PARTS - len(parts)))
    return summary


def _attributes(value: Any) -> list[Any]:
    with suppress(AttributeError):
        # This runs no code of a proxy object.
        return list(object.__getattribute__(value, "__dict__").values())
    return []


def _in_place(current: Any, value: Any) -> Any:
    """Update `current` in place if possible: the app may share a list or dictionary with its strategy."""
    if type(current) is type(value) and isinstance(value, (list, dict)):
        current.clear()
        current.extend(value) if isinstance(value, list) else current.update(value)
        return current
    return value


def is_stateless(value: Any) -> bool:
    """Return whether `value` has no state to save, as is the case for functions, classes and Flower's runtime objects.

    A bound method counts as stateful if its object may have state that is not tracked elsewhere.
    """
    if isinstance(value, functools.partial):
        return is_stateless(value.func)
    if inspect.isroutine(value):
        owner = getattr(value, "__self__", None)
        return owner is None or isinstance(owner, (type, types.ModuleType, *STRATEGIES)) or _is_handle(type(owner))
    return isinstance(value, (type, types.ModuleType, logging.Logger, Grid, Context, ClientManager))


def is_model(value: Any) -> bool:
    """Return whether `value` is an object into which an evaluation loads the weights."""
    return _has_state_dict(value) or _is_estimator(type(value))


def is_small(value: Any) -> bool:
    """Return whether `value` can be stored, and has little text and no arrays."""
    packer = StatePacker()
    with suppress(TypeError, RecursionError):
        return len(json.dumps(packer.pack(value, ""))) <= _MAX_SMALL_BYTES and not packer.sources
    return False


def _is_handle(kind: type) -> bool:
    if issubclass(kind, (io.BytesIO, io.StringIO)):
        return False
    return any(f"{base.__module__}.".startswith(_HANDLE_MODULES) and not _is_app_class(base) for base in kind.__mro__)


def _is_estimator(kind: type) -> bool:
    """Return whether `kind` is one of scikit-learn's own estimators, whose attributes are their entire state."""
    names = [_name_of(base) for base in kind.__mro__]
    return names[0].startswith("sklearn.") and "sklearn.base:BaseEstimator" in names


def _has_state_dict(value: Any) -> bool:
    return not isinstance(value, type) and all(
        callable(getattr(type(value), name, None)) for name in ("state_dict", "load_state_dict")
    )


def is_plain_object(value: Any) -> bool:
    """Return whether the attributes of `value` are its entire state: true for dataclasses and the app's own classes."""
    if (
        not hasattr(value, "__dict__")
        or _has_state_dict(value)
        or is_stateless(value)
        or isinstance(value, (Parameters, enum.Enum))
    ):
        return False
    return _is_plain_class(type(value))


def is_app_object(value: Any) -> bool:
    """Return whether `value` has attributes, and its class is the app's own."""
    return hasattr(value, "__dict__") and _is_app_class(type(value))


def _is_plain_class(cls: type) -> bool:
    if _is_estimator(cls):
        return True
    classes = [kind for kind in cls.__mro__[:-1] if kind.__module__ not in ("abc", "typing")]
    if any(kind.__module__.startswith("flwr.") and not dataclasses.is_dataclass(kind) for kind in classes):
        return False
    files = [getattr(sys.modules.get(kind.__module__), "__file__", None) for kind in classes]
    return all(map(is_of_app, files)) or dataclasses.is_dataclass(cls) or cls is types.SimpleNamespace


@functools.cache
def is_of_app(file: str | None) -> bool:
    """Return whether `file` is a Python source file of the app itself.

    Libraries and compiled modules do not count, because their objects may have state outside `vars()`.
    """
    if not file or not file.endswith(".py") or file.startswith(sysconfig.get_path("stdlib")):
        return False
    return not {"site-packages", "dist-packages"} & set(pathlib.PurePath(file).parts)


@functools.cache
def is_app_code(file: str | None) -> bool:
    """Return whether `file` is a source file of the app. This package is not, even if it is installed as editable."""
    return is_of_app(file) and not str(file).startswith(os.path.dirname(os.path.dirname(__file__)) + os.sep)


def _is_app_class(kind: type) -> bool:
    return is_app_code(getattr(sys.modules.get(kind.__module__), "__file__", None))


def _is_allowed_object(kind: type) -> bool:
    return kind in _OBJECTS or _is_estimator(kind) or (_is_app_class(kind) and _is_plain_class(kind))


def _is_allowed_factory(kind: type) -> bool:
    return kind in _FACTORIES or _is_app_class(kind)


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields") and _is_app_class(kind)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def pack_error(error: Exception) -> Json:
    """Pack an exception, such as one that stops training early, so that a replay can raise it again.

    Only the name of its class and its arguments are stored.
    """
    return [
        _name_of(type(error)),
        [argument if isinstance(argument, (bool, int, float)) else str(argument) for argument in error.args],
    ]


def unpack_error(packed: Json, is_mentioned: Callable[[str], bool]) -> Exception:
    """The inverse of `pack_error()`.

    The error of a library becomes its nearest base class that `is_mentioned` by the app, which can catch no other.
    """

    def is_allowed(kind: type) -> bool:
        package = kind.__module__.partition(".")[0]
        return package in _ERROR_PACKAGES or _is_app_class(kind) or is_mentioned(kind.__name__)

    kinds = [Exception]
    for kind in kinds:
        kinds += kind.__subclasses__()
    named = next((kind for kind in reversed(kinds) if _name_of(kind) == packed[0]), RuntimeError)

    kind = next(base for base in named.__mro__ if issubclass(base, Exception) and is_allowed(base))
    return kind.__new__(kind, *packed[1])


def _class_named(name: str, is_allowed: Callable[[type], bool]) -> Any:
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        # getattr() would run the code of lazy modules and properties.
        found = inspect.getattr_static(found, part, None)

    if not issubclass(type(found), type):
        raise LookupError(f"its class {name!r} is not imported")
    if not is_allowed(found):
        raise LookupError(f"a checkpoint may not name the class {name!r}")
    return found
