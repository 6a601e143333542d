"""The runtime holds no extra copy of a large model, and untrusted replies cannot make it allocate much."""

from __future__ import annotations

import copy
import gc
import json
import os
import pickle
import tempfile
import tracemalloc
import unittest
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import safetensors.numpy
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from checkpoint_store.flower import tensors
from checkpoint_store.flower.loopback import Loopback
from checkpoint_store.flower.packing import MODEL, Packer, Unpacker
from checkpoint_store.flower.server import Undeliverable
from checkpoint_store.flower.streams import Borrowed, File, parts_of
from flower_hosts import agree, client, config, server, uninterrupted
from test_flower import STRATEGIES, FlowerTest, Mortal, Plain, answer, arrays_for, echo, model, outcome, start

# `FlowerTest` replaces it.
COLLECT = gc.collect
LAYERS = 16
MODEL_BYTES = 16 << 20


def large_model() -> ArrayRecord:
    return ArrayRecord([np.ones(MODEL_BYTES // LAYERS // 4, np.float32)] * LAYERS)


def add_one(message: Message, _: Context) -> Message:
    """A ClientApp that itself holds one model, its reply."""
    arrays = ArrayRecord(
        {name: Array(array.numpy() + 1) for name, array in message.content.array_records["arrays"].items()}
    )
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


class BorrowingTest(FlowerTest):
    """The loopback lends every file, from a disk."""

    def setUp(self) -> None:
        super().setUp()
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(dir="/var/tmp")))
        self.loans: weakref.WeakSet[Borrowed] = weakref.WeakSet()
        self.enterContext(patch.object(Loopback, "keep", self.lend))

    def lend(self, file: File) -> Borrowed:
        descriptor, path = tempfile.mkstemp(dir=self.folder)
        with open(descriptor, "wb") as writer:
            writer.writelines(parts_of(file))

        def read_into(offset: int, target: memoryview) -> None:
            with open(path, "rb") as reader:
                os.preadv(reader.fileno(), [target], offset)

        self.loans.add(borrowed := Borrowed(len(file), read_into))
        return borrowed

    def trace(self) -> None:
        # Only explicit collections run, so that the result does not depend on when Python would collect.
        gc.disable()
        self.addCleanup(gc.enable)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)


class CopiesTest(BorrowingTest):
    def setUp(self) -> None:
        super().setUp()
        self.enterContext(patch("gc.collect", COLLECT))

    def test_a_client_holds_only_the_apps_arrays_and_nothing_between_messages(self) -> None:
        def measured(*message: Any) -> Any:
            before = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            reply = original(*message)
            models.append([(size - before) / MODEL_BYTES for size in tracemalloc.get_traced_memory()])
            return reply

        models: list[list[float]] = []
        hosts = Loopback(add_one, 2, {}, self.folder)
        original = hosts.deliver
        self.trace()
        with patch.object(hosts, "deliver", measured):
            hosts.run(lambda grid, _: FedAvg(fraction_evaluate=0).start(grid, large_model(), 3))
        kept, peak = np.max(models, axis=0)
        self.assertLess(kept, 0.1)
        self.assertLess(peak, 1.5)

    def test_a_server_holds_no_replies_before_or_after_a_failover(self) -> None:
        def app(rounds: int) -> Callable[[Grid, Context], Any]:
            return lambda grid, _: FedAvg(fraction_evaluate=0).start(grid, large_model(), rounds)

        hosts = Loopback(add_one, 4, {}, self.folder)
        self.trace()
        for rounds in (3, 5):
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            hosts.run(app(rounds))
            # Flower's loop holds the initial and the current model, and its aggregation the sum and the result.
            self.assertLess((tracemalloc.get_traced_memory()[1] - before) / MODEL_BYTES, 4.5, rounds)

    def test_loans_end(self) -> None:
        def app(grid: Grid, _: Context) -> None:
            for _round in range(6):
                # Reading `array_records` puts a reply into a reference cycle.
                self.assertTrue(
                    grid.send_and_receive([Message(RecordDict({"arrays": large_model()}), 1001, "train")])[
                        0
                    ].content.array_records
                )
            # The two cached replies, and the last message.
            self.assertEqual(len(self.loans), 3)

        Loopback(echo, 1, {}, self.folder).run(app)


class BorrowedArrayTest(BorrowingTest):
    def test_every_strategy_and_kind_of_app_gives_the_same_bits(self) -> None:
        for name, make in STRATEGIES.items():
            arrays = arrays_for(name)

            def app(grid: Grid, _: Any = None, make: Any = make, arrays: Any = arrays) -> Any:
                return outcome(start(make(), grid, arrays=ArrayRecord(arrays)))

            self.assertEqual(Mortal(answer, kill_at=[4], folder=self.folder).finish(app), app(Plain()), name)
        for kind in server.KINDS.keys() - {"xgboost", "scikit-learn"}:
            (folder := self.folder / kind).mkdir()
            got = server.summary(*Mortal(client.app, 3, config(kind=kind), [5], folder).finish(server.KINDS[kind]))
            self.assertTrue(agree(kind, got, uninterrupted(kind=kind)), kind)

    def test_it_behaves_like_any_array(self) -> None:
        plain = model()
        plain["complex"] = Array(np.array([1j]))
        plain["other"] = Array("", (), "other", b"abc")
        packer = Packer()
        packed = packer.pack(plain, "")
        file = bytes(packer.take_file())
        lazy = Unpacker(self.lend(file), is_lazy=True).unpack(packed)
        self.assertEqual((packer := Packer()).pack(lazy, ""), packed)
        self.assertEqual(bytes(packer.take_file()), file)
        for name, array in lazy.items():
            self.assertNotIn("data", vars(array))
            expected = plain[name]
            for same in (array, copy.copy(array), copy.deepcopy(array), pickle.loads(pickle.dumps(array))):
                self.assertTrue(same == expected and expected == same, name)
                self.assertEqual((repr(same), same.object_id), (repr(expected), expected.object_id))
            if name != "other":
                self.assertEqual(Array(array.numpy()), expected)
                self.assertTrue(array.numpy().flags.writeable)
        before = copy.copy(lazy["bias"])
        lazy["bias"].data = Array(np.array([3.0, 4.0])).data
        self.assertEqual((lazy["bias"].numpy().tolist(), before), ([3, 4], plain["bias"]))
        packed = (packer := Packer()).pack(lazy, "")
        self.assertEqual(Unpacker(packer.take_file()).unpack(packed)["bias"].numpy().tolist(), [3, 4])


def file_of(header: Any, data: bytes = bytes(4)) -> bytes:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + data


def entry(shape: Any = (1,), offsets: Any = (0, 4), dtype: Any = "F32") -> Any:
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


class FormatTest(BorrowingTest):
    def test_files_equal_those_of_the_safetensors_library(self) -> None:
        arrays = {
            f"{dtype}/{shape}": np.ones(shape, dtype)
            for dtype in sorted(tensors.DTYPES)
            for shape in [(3, 1), (), (0, 2)]
        }
        arrays["swapped"] = np.arange(3, dtype=">f4")
        for metadata in (None, {"key": "value"}):
            theirs = safetensors.numpy.save(arrays, metadata)
            self.assertEqual(bytes(tensors.save(arrays, metadata)), theirs)
            for name, tensor in tensors.index(theirs)[0].items():
                np.testing.assert_array_equal(tensor.numpy(), arrays[name].astype(arrays[name].dtype.name), strict=True)

    def test_npy_files_are_stored_as_their_arrays_without_using_ast(self) -> None:
        arrays = {dtype: Array(np.ones((2, 1, 3), dtype)) for dtype in tensors.DTYPES} | dict(model())
        with patch("ast.parse", side_effect=SystemError):
            packed = (packer := Packer()).pack(ArrayRecord(arrays), "")
        for name, array in safetensors.numpy.load(file := bytes(packer.take_file())).items():
            np.testing.assert_array_equal(array, arrays[name].numpy(), strict=True)
        self.assertEqual(dict(Unpacker(file).unpack(packed)), arrays)

    def test_a_lying_reply_fails_the_job_and_allocates_little(self) -> None:
        def received(file: bytes, references: int = 1) -> Message:
            arrays = {
                str(at): {"Array": ["float32", [1], "numpy.ndarray", ["npy", "a", "C"]]} for at in range(references)
            }
            header = json.dumps({"content": {"RecordDict": {"arrays": {"ArrayRecord": arrays}}}, "version": None})
            replies: list[Message] = []
            hosts = Loopback(echo, 1, {})
            with patch.object(hosts.clients[1], "answer", lambda *_: (header, {MODEL: file})):
                hosts.run(lambda grid, _: replies.extend(grid.send_and_receive([Message(RecordDict(), 1001, "query")])))
            return replies[0]

        huge = 1 << 30
        lies = [
            b"",
            b"\xff" * 20,
            huge.to_bytes(8, "little") + b"{}",
            file_of(b"[" * 100_000),
            file_of(b"\xff"),
            file_of([]),
            file_of({"a": 1}),
            file_of({"b": entry()}),
            file_of({"a": entry()}, bytes(3)),
            file_of({"a": entry()}, bytes(5)),
            file_of({"a": entry(), "b": entry()}),
            file_of({"a": entry(offsets=[4, 8])}, bytes(8)),
            file_of({"a": entry(offsets=[-4, 0])}),
            file_of({"a": entry([huge])}),
            file_of({"a": entry([huge], [0, 4 * huge])}),
            file_of({"a": entry([-1, -1])}),
            file_of({"a": entry([1.0])}),
            file_of({"a": entry([1] * 100)}),
            file_of({"a": entry([1 << 62, 1 << 62, 0], [0, 0])}, b""),
            file_of({"a": entry(dtype="object")}),
            file_of(json.dumps({"a": entry()}).encode().ljust(17 << 20)),
        ]
        megabyte = file_of({"a": entry([1 << 18], [0, 1 << 20])}, bytes(1 << 20))
        self.trace()
        for keep in (self.lend, bytes):
            with patch.object(Loopback, "keep", keep):
                self.assertTrue(received(file_of({"a": entry()})).has_content())
                for lie in lies:
                    self.assertRaisesRegex(Undeliverable, "it is malformed", received, lie)
                self.assertRaisesRegex(Undeliverable, "it is malformed", received, megabyte, references=100)
        self.assertLess(tracemalloc.get_traced_memory()[1], 8 << 20)

    def test_an_honest_reply_may_hold_an_array_twice(self) -> None:
        def twice(message: Message, _: Context) -> Message:
            return Message(RecordDict({"one": arrays, "other": arrays}), reply_to=message)

        arrays = model()
        replies = list[Message]()
        Loopback(twice, 1, {}).run(
            lambda grid, _: replies.extend(grid.send_and_receive([Message(RecordDict(), 1001, "query")]))
        )
        self.assertEqual(list(replies[0].content.values()), [arrays, arrays])


if __name__ == "__main__":
    unittest.main()
