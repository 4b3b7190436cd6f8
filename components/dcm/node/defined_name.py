"""The warning for a node file whose `node.name` differs from the node's definition."""

from __future__ import annotations

from ..definitions import NodeDefinition


def ignored_name_warning(configured: str, defined: NodeDefinition) -> tuple[str, str]:
    """Return the message and the hint."""
    if defined.name == f"{configured}-{defined.number}":
        message = f"this node is defined as '{defined.name}', because another node had the name '{configured}'"
        return message, f"write name: {defined.name}"
    return (
        f"node.name '{configured}' has no effect, because this node is already defined as '{defined.name}'",
        f"rename it with `covey node modify {defined.number} --name {configured}`, or write name: {defined.name}",
    )
