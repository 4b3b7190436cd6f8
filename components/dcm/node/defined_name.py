"""The warning for a node file whose `node.name` differs from the node's definition."""

from __future__ import annotations

from ..definitions import NodeDefinition


def ignored_name_warning(configured: str, is_default: bool, defined: NodeDefinition) -> tuple[str, str] | None:
    """Return the message and the hint, if there is a reason to warn. `is_default` means that the file gives no name."""
    if defined.name == f"{configured}-{defined.number}":
        message = f"this node is defined as '{defined.name}', because another node had the name '{configured}'"
        return message, f"write name: {defined.name}"
    if is_default or defined.name == configured:
        return None
    return (
        f"node.name '{configured}' has no effect until a reinstall, because this node is defined as '{defined.name}'",
        f"rename it with `covey node modify {defined.number} --name {configured}`, or write name: {defined.name}",
    )
