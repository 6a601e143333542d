"""Flower apps that survive the loss of their server.

`checkpoint-store serve --flower APP_DIR` runs a Flower app unchanged, and checkpoints it after every round. An app with
its own training loop instead of a strategy must call `restore()` and `save()`. To add checkpoints to an app that runs
on Flower's own server (the SuperLink), wrap its strategy in `Replicated`.

    recorder   checkpoints a strategy, and replays finished rounds     state     a strategy's state between rounds
    server     the Grid, and one run of a ServerApp                    client    the ClientApp and its Context.state
    packing    values as JSON and safetensors                          compat    all uses of flwr's private API
    main       the processes that the daemon starts                    channel   their socket to the daemon
    tensors    the safetensors format, one tensor at a time            streams   keeps large files out of memory
    loopback   runs an app in one process, to check an untested flwr version
    bundle     what `flwr build` packs of an app                       requirements  checks its dependencies

The recorder uses `calls` (the app's fits and calls), `checkpoints` (their files, and the kept rounds), `effects` (what
skipped calls do), `loops` (whether its loop looks at messages), `exchanges` (the messages that it sees again),
`replay` (answers for stored rounds), `replies` (stand-ins for clients), `rebuilt` (what needs every round), `fidelity`
(warnings and stops) and `empty_rounds` (rounds without a result).
The server uses `attendance` (who has answered) and `forms` (how replies differ).
"""

from .empty_rounds import RoundFailed
from .fidelity import Unfaithful
from .recorder import OtherJob, restore, save
from .replicated import Replicated

__all__ = ["OtherJob", "Replicated", "RoundFailed", "Unfaithful", "restore", "save"]
