"""A ServerApp reads large replies from its daemon's store, on real processes."""

from __future__ import annotations

import tempfile
import unittest
from pathlib import Path

from flower_hosts import Hosts

PROJECT = """
project = { name = "loans", version = "1.0.0" }
tool.flwr.app = { publisher = "tests", components = { serverapp = "loans:server", clientapp = "loans:client" } }
"""

# The arrays are large enough for a ClientApp to borrow them too.
APP = """
import os, tracemalloc
import numpy as np
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

server = ServerApp()
client = ClientApp()

def content(array):
    return RecordDict({"a": ArrayRecord([array])})

def array(message):
    return message.content["a"]["0"].numpy()

@client.query()
def add_one(message, context):
    return Message(content(array(message) + 1), reply_to=message)

@server.main()
def main(grid, context):
    def ask(records):
        return grid.send_and_receive([Message(records, grid.get_node_ids()[0], "query")])[0]

    zeros = content(np.zeros(17_000_000, np.uint8))
    tracemalloc.start()
    reply = ask(zeros)
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.read(reader, 1)
        print("the child sees", array(reply).min(), flush=True)
        os._exit(0)

    for _ in range(3):
        reply = ask(reply.content)
    is_small = tracemalloc.get_traced_memory()[1] < 8_000_000
    os.write(writer, b"x")
    os.wait()
    print("the parent sees", array(reply).min(), "and is small:", is_small)
"""


class LoansTest(unittest.TestCase):
    def test_replies_stay_out_of_memory_and_last_as_long_as_a_forked_child(self) -> None:
        app = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (app / "pyproject.toml").write_text(PROJECT)
        (app / "loans.py").write_text(APP)

        with Hosts(1, app=app) as hosts:
            self.assertEqual(hosts.wait_for("the parent sees (.*)"), ["4 and is small: True"])
            self.assertIn("the child sees 1", hosts.log())


if __name__ == "__main__":
    unittest.main()
