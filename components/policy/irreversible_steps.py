"""Finds the steps of a plan that cannot be undone."""

from collections.abc import Sequence

from covey.components.interfaces.cluster_file import NodeChange


def list_irreversible(rows: Sequence[NodeChange], undefine: Sequence[tuple[str, str, str]]) -> list[str]:
    """Name the resources for which a plan has an irreversible step, each with its node."""
    confirmed = set(undefine)
    steps = {
        f"{row.cls} {row.key or row.name} on {node}"
        for row in rows
        for node in row.nodes
        # The mark of a released resource is about its removal, which happens only if it is confirmed.
        if row.is_irreversible and (row.action != "release" or (row.cls, row.key, node) in confirmed)
    }
    return sorted(steps)
