"""Replaces a trainer's Python in scripts/bench-trainers, because hundreds of real ones do not fit on one machine.

It speaks the protocol of `checkpoint_store.flower.channel`, and "trains" by changing the two low bytes of each weight.
"""

import json
import os
import random
import socket
import struct


def main(protocol: int) -> None:
    channel = socket.socket(fileno=0).makefile("rwb")

    def send(message: dict[str, object], *files: bytearray) -> None:
        head = json.dumps([message, [["model.safetensors", len(file)] for file in files]])
        channel.writelines([head.encode(), b"\n", *files])
        channel.flush()

    channel.readline()
    send({"type": "ready", "protocol": protocol})
    for line in channel:
        message, [[_, size]] = json.loads(line)
        model = bytearray(size)
        channel.readinto(model)

        start = 8 + struct.unpack_from("<Q", model)[0]
        for at in (start, start + 1):
            model[at::4] = random.randbytes((size - start) // 4)

        arrays = json.loads(message["header"])["task"]["content"]["RecordDict"]["arrays"]
        metrics = {"MetricRecord": {"num-examples": 1, "site": os.getpid()}}
        header = {"content": {"RecordDict": {"arrays": arrays, "metrics": metrics}}}
        send({"type": "reply", "header": json.dumps(header), "traceback": None}, model)
        del model
