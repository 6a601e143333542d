"""Finds the replies that do not follow Flower's secure aggregation (SecAgg+), so that their senders can drop out.

This cannot wait until the ServerApp fails: the server forwards keys unread, so the honest clients would fail instead.
It cannot tell whether a key share is true.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from cryptography.hazmat.primitives.serialization import load_pem_public_key
from flwr.app import Message

from . import compat
from .forms import Form, consensus, difference, escape, form_of

_RECORD = "secaggplus_configs"


def instructions_in(messages: Iterable[Message]) -> dict[int, Any]:
    """Return, by node id, what `messages` ask for in a stage of SecAgg+. Empty for all other messages."""
    return {each.metadata.dst_node_id: each.content[_RECORD] for each in messages if _RECORD in each.content}


def find_dropouts(instructions: dict[int, Any], replies: list[Message]) -> dict[int, str]:
    """Return what is wrong with each unusable reply, by node id.

    If that is most of them, the app has its own variant of the protocol, and none is returned.
    """
    contents = {reply.metadata.src_node_id: reply.content for reply in replies if reply.has_content()}
    forms = {}
    faults = {}
    for node_id in contents.keys() & instructions.keys():
        try:
            forms[node_id] = _parse(node_id, instructions[node_id], contents[node_id])
        except Exception as error:
            faults[node_id] = escape(f"it does not follow SecAgg+ ({type(error).__name__}: {error})")

    usual = consensus(forms.values())
    faults |= {node_id: how for node_id, form in forms.items() if (how := difference(form, usual))}

    keys = [
        (node_id, contents[node_id][_RECORD][name])
        for node_id, form in forms.items()
        for name in form.keys() & {"pk1", "pk2"}
    ]
    uses = Counter(key for _, key in keys)
    faults |= {node_id: "its public key is used twice" for node_id, key in keys if uses[key] > 1}
    return faults if 2 * len(faults) <= len(contents) else {}


def _parse(node_id: int, instruction: Any, content: Any) -> Form:
    """Return the form of what must be alike in all replies. Raises an `Exception` if `content` is malformed."""
    record = content.config_records[_RECORD]
    match instruction["stage"]:
        case "setup":
            keys: dict[str, Any] = {name: load_pem_public_key(record[name]) for name in ("pk1", "pk2")}
            return {name: key.curve.name for name, key in keys.items()}
        case "share_keys":
            neighbours = {int(name) for name in instruction if name != "stage"} - {node_id}
            _check_shares(record["dsts"], record["ctxts"], neighbours)
        case "collect_masked_vectors":
            compat.parse_fit_result(content)
            return form_of({"masked_params": record["masked_params"]})
        case "unmask":
            _check_shares(record["nids"], record["shares"], instruction["active_nids"] + instruction["dead_nids"])
    return {}


def _check_shares(node_ids: Any, shares: Any, expected_ids: Iterable[int]) -> None:
    if sorted(node_ids) != sorted(expected_ids) or list(map(type, shares)) != [bytes] * len(node_ids):
        raise ValueError("there is not one key share for each neighbour")
