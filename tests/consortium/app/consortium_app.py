"""Trains by adding one to each weight. With `timed-bytes`, it instead times rounds with one site at a time."""

import time

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

ROUNDS = 12

client = ClientApp()
server = ServerApp()


def noise(size: int) -> RecordDict:
    """Return a model that neither compression nor an earlier round makes smaller."""
    return RecordDict({"arrays": ArrayRecord([np.random.default_rng().integers(256, size=size, dtype=np.uint8)])})


@client.train()
def train(message: Message, context: Context) -> Message:
    if size := context.run_config["timed-bytes"]:
        return Message(noise(size), reply_to=message)

    time.sleep(1)
    [weights] = message.content["arrays"].to_numpy_ndarrays()
    # The sites add 0 and 2, so a round that misses one changes the result.
    arrays = ArrayRecord([weights + 2 * context.node_config["partition-id"]])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    if size := context.run_config["timed-bytes"]:
        time_rounds(grid, size)
        return

    result = FedAvg(fraction_evaluate=0).start(grid, ArrayRecord([np.zeros(1000)]), ROUNDS)
    print("mean weight", result.arrays.to_numpy_ndarrays()[0].mean())


def time_rounds(grid: Grid, size: int) -> None:
    for _ in range(ROUNDS):
        for number, node in enumerate(sorted(grid.get_node_ids()), start=1):
            message = Message(noise(size), dst_node_id=node, message_type="train")
            begun_ns = time.monotonic_ns()
            [reply] = grid.send_and_receive([message])
            assert not reply.has_error()
            print(f"trainer {number} took {time.monotonic_ns() - begun_ns} ns")
