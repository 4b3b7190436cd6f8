"""The node names that settings use.

Settings know a node by its name, in the keys `nodes` and `per_node` of an entry. A *former name* is one that a node of
the cluster has had and none has now. Settings may go on using it, and it then stands for no node.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import Change
from covey.components.records.registry_keys import FORMER_NAMES_PREFIX
from covey.config.hints.suggestions import format_some
from covey.config.labels import NO_NODE, matches
from msgspec.structs import replace

from .plan import ClusterFile

NODE_FIELDS = ("nodes", "per_node")

SECTIONS_WITH_SELECTORS = ("resources", "failover")
"""Here a mapping under `nodes` has labels. In any other section, its keys are node names."""


class Mention(NamedTuple):
    """The name of a `node` in a `field` of an `entry`."""

    entry: str
    field: str
    node: str


def list_mentions(entries: Mapping[str, Any], section: str = "") -> Iterator[Mention]:
    """Yield the node names in the entries of a section, which may be a plugin's and have any form.

    Entries in their written form need the name of their `section`. In the stored form, a selector has its own key.
    """
    for name, entry in entries.items():
        for field in NODE_FIELDS:
            nodes = entry.get(field) if isinstance(entry, dict) else None
            if field == "nodes" and isinstance(nodes, dict) and section in SECTIONS_WITH_SELECTORS:
                continue
            if isinstance(nodes, (list, tuple, dict)):
                yield from (Mention(name, field, node) for node in nodes if isinstance(node, str) and node != NO_NODE)


async def find_former_names(
    bus: Client, file: ClusterFile, before: Mapping[str, Any], after: Mapping[str, Any], nodes: Collection[str]
) -> set[str]:
    """Return the former names that a section will use. `nodes` are the current names."""
    absent = {mention.node for mention in list_mentions(after)}.difference(nodes)
    # Releases before 0.6.0 stored no former names, but every name in a version of the settings was valid at the time.
    if file.is_rollback or not absent:
        return absent
    stored = {mention.node for mention in list_mentions(before)}
    recorded = {entry.key.removeprefix(FORMER_NAMES_PREFIX) for entry in await read_prefix(bus, FORMER_NAMES_PREFIX)}
    return absent & (stored | recorded)


def warn_of_former_names(section: str, entries: Mapping[str, Any], former: Collection[str]) -> list[str]:
    """Return a warning for each former name in these entries."""
    users: dict[str, set[str]] = {}
    for mention in list_mentions(entries):
        if mention.node in former:
            users.setdefault(mention.node, set()).add(f"{section}/{mention.entry}")
    return [
        f"{node} is no longer a node, so it is ignored in {format_some(sorted(names))}" for node, names in users.items()
    ]


def with_matching_nodes(change: Change, labels_by_node: Mapping[str, Mapping[str, str]]) -> Change:
    """Add the matching nodes to a change of one of the `SECTIONS_WITH_SELECTORS`, if its new entry has a selector."""
    selector = (change.after or {}).get("nodes")
    if not isinstance(selector, dict):
        return change
    nodes = [node for node, labels in labels_by_node.items() if matches(selector, labels)]
    return replace(change, matching_nodes=sorted(nodes))
