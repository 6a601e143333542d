"""Flower apps that survive the loss of their server.

`checkpoint-store serve --flower APP_DIR` runs an app unchanged. An app that drives the `Grid` in a custom loop needs
`restore()` and `save()`. `Replicated` is for apps that run on a stock SuperLink.

    recorder   checkpoints a strategy, and replays finished rounds     state     a strategy's state between rounds
    server     the Grid, and one run of a ServerApp                    client    the ClientApp and its Context.state
    packing    values as JSON and safetensors                          compat    all uses of flwr's private API
    main       the processes that the daemon starts                    channel   their socket to the daemon
    loopback   an app in one process, for the self-check
"""

from .recorder import OtherJob, RoundFailed, restore, save
from .replicated import Replicated

__all__ = ["OtherJob", "Replicated", "RoundFailed", "restore", "save"]
