"""Refuse a new setting until all nodes support it, because a node without its feature would silently ignore it."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.liveness import call_liveness
from covey.components.interfaces.registry import call_registry
from covey.errors import CoveyError, KeyNotFound, Refused

from .registry.listing import read_prefix

FEATURES_PREFIX = "/features/"
"""Each node stores its features here under its number, for the times when it does not respond."""

QUERY_TIMEOUT_SECONDS = 3.0


async def advertise_features(bus: Client, node: int, definition_id: str, features: list[str]) -> None:
    """Store this node's features, unless the registry has them."""
    registry = call_registry(bus)
    key, value = f"{FEATURES_PREFIX}{node}", {"definition_id": definition_id, "features": features}
    with suppress(KeyNotFound):
        if (await registry.get(key=key)).value == value:
            return
    await registry.put(key=key, value=value)


async def read_advertised_features(bus: Client) -> dict[str, list[str]]:
    """Return the features that the nodes have last stored, by the id of their definition."""
    entries = await read_prefix(bus, FEATURES_PREFIX)
    return {entry.value["definition_id"]: entry.value["features"] for entry in entries}


async def require_feature(
    bus: Client, feature: str, subject: str, *, component: str = "", known: Mapping[str, bool] | None = None
) -> None:
    """Raise Refused unless every defined node has a feature that a `Component` declares. The error names `subject`.

    A node that does not respond counts with the features that it last stored. An online node is exempt if it lacks the
    plugin `component`, or has blocked it. `known` says, by name, whether the nodes that the caller has better evidence
    about have the feature.
    """
    nodes = list((await call_dcm(bus).local()).nodes.values())
    view = (await call_liveness(bus).status()).view
    online = {member.number for member in view.members} if view else set()
    advertised = await read_advertised_features(bus)

    async def qualifies(node: Mapping[str, Any]) -> bool | None:
        if known and node["name"] in known:
            return known[node["name"]]
        # A node may have been downgraded since it advertised, so its own response takes precedence.
        if node["number"] in online:
            with suppress(CoveyError):
                return await _query_node(bus, node["number"], feature, component)
        features = advertised.get(node["definition_id"])
        if features is None or feature not in features:
            features = await _query_in_other_cluster(bus, node["number"]) or features
        return None if features is None else feature in features

    for node, is_qualified in zip(nodes, await asyncio.gather(*map(qualifies, nodes)), strict=True):
        if is_qualified is None:
            message = f"{subject} needs all nodes upgraded, and the release of {node['name']} is unknown"
            raise Refused(message, "bring that node online, or undefine it")
        if not is_qualified:
            message = f"{subject} needs all nodes upgraded, and {node['name']} runs an older release"
            raise Refused(message, "upgrade it")


async def _query_node(bus: Client, node: int, feature: str, component: str) -> bool:
    """Return whether a node has a feature, or is exempt. Raises CoveyError only if its features are unknown."""
    dcm = call_dcm(bus, node=node, timeout=QUERY_TIMEOUT_SECONDS)
    if feature in await dcm.features():
        return True
    if component:
        with suppress(CoveyError):
            return not any(plugin.name == component and plugin.state != "blocked" for plugin in await dcm.plugins())
    return False


async def _query_in_other_cluster(bus: Client, node: int) -> list[str]:
    """Return the features of a node that is in another cluster, where it cannot advertise them, or else nothing."""
    with suppress(CoveyError):
        dcm = call_dcm(bus, timeout=QUERY_TIMEOUT_SECONDS)
        if (await dcm.node_show(number=node)).other_cluster:
            (place,) = await dcm.cluster_places(numbers=[node])
            return place.features or []
    return []
