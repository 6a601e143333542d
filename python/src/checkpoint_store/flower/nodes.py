"""Converts between the daemon's node ids and Flower's."""

# Flower reserves small node ids, so host N gets the Flower node id 1000 + N. Trainers (machines that only run
# the ClientApp) keep their ids, which are already large.
_HOST_OFFSET = 1000
_FIRST_TRAINER = 10_000_000_000
_MAX_TRAINERS = 1 << 32
_MAX_NAMES = 8


def flower_id(node: int) -> int:
    """Return Flower's id for a node of the daemon."""
    return node if node >= _FIRST_TRAINER else node + _HOST_OFFSET


def daemon_id(node_id: int) -> int:
    """The inverse of `flower_id()`. Ids that Flower reserves become 0, which the daemon reports as unreachable."""
    return node_id if node_id >= _FIRST_TRAINER else max(node_id - _HOST_OFFSET, 0)


def name_of(node_id: int) -> str:
    """Return the name under which operators know Flower's node. A stock SuperLink has random ids of 64 bits."""
    number = node_id - _FIRST_TRAINER
    return f"trainer {number}" if 0 <= number < _MAX_TRAINERS else f"node {daemon_id(node_id)}"


def names_of(node_ids: list[int]) -> str:
    """Return a short list of the nodes' names."""
    names = ", ".join(map(name_of, node_ids[:_MAX_NAMES]))
    return names if len(node_ids) <= _MAX_NAMES else f"{names} and {len(node_ids) - _MAX_NAMES} more"
