"""Flower apps that survive the loss of their server.

`checkpoint-store serve --flower APP_DIR` runs an app unchanged, and needs nothing from here unless the app drives the `Grid`
in a loop of its own: see `restore()` and `save()`. `Replicated` is for apps that stay on a stock SuperLink.

    recorder   checkpoints a strategy, and replays finished rounds     state     what a strategy remembers
    server     the Grid, and one run of a ServerApp                    client    the ClientApp and its Context.state
    packing    values as JSON and safetensors                          compat    all that is not public API of flwr
    main       the processes that the daemon starts                    channel   their socket
    loopback   an app in one process, for the self-check
"""

from .recorder import OtherJob, RoundFailed, restore, save
from .replicated import Replicated

__all__ = ["OtherJob", "Replicated", "RoundFailed", "restore", "save"]
