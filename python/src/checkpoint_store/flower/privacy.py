"""Lets Flower's differential privacy wrappers aggregate a round that lacks some results.

They skip a round that has an error reply, so one trainer could keep the model from ever changing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flwr.server import strategy as legacy
from flwr.serverapp import strategy as modern

from .calls import Call, Fit

_WRAPPERS = tuple(
    getattr(api, f"DifferentialPrivacy{side}Side{clipping}Clipping")
    for api in (legacy, modern)
    for side in ("Server", "Client")
    for clipping in ("Fixed", "Adaptive")
)


def wrapper_of(fit: Fit) -> Any:
    """Return the privacy wrapper among the strategies of `fit`, or None."""
    return next((strategy for strategy in fit.strategies() if isinstance(strategy, _WRAPPERS)), None)


def aggregate(fit: Fit, call: Call, run: Callable[[Call], Any]) -> Any:
    """Return `run(call)`. A privacy wrapper sees no errors if at least half of the sampled clients have a result."""
    wrapper = wrapper_of(fit)
    # An accountant has been told the size of the sample, so its wrapper must decide alone.
    if wrapper is None or call.name == "aggregate_evaluate" or getattr(wrapper, "accountant", None) is not None:
        return run(call)

    results = [reply for reply in call.get(1, "replies", "results") if fit.is_legacy or reply.has_content()]
    if len(results) >= fit.sampled:
        return run(call)
    if not results:
        return None, None

    call = call.copy()
    if 2 * len(results) >= fit.sampled:
        call.set(results, 1, "replies", "results")
        if fit.is_legacy:
            call.set([], 2, "failures")

    # Each client has more weight in an average of fewer results, and so needs more noise. The wrapper divides its
    # noise by `num_sampled_clients`, which an app may have set to more than it samples.
    planned = wrapper.num_sampled_clients
    in_proportion = planned * len(results) // fit.sampled
    wrapper.num_sampled_clients = min(planned, max(in_proportion, len(results), 1))
    try:
        return run(call)
    finally:
        wrapper.num_sampled_clients = planned
