"""Which stored settings the nodes support. An older node would ignore a newer setting without telling anybody."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import Any

from ..bus.rpc.client import Client
from ..errors import CoveyError, KeyNotFound, NoVerb, Refused
from .registry.client import read_all

FEATURES_PREFIX = "/features/"
"""Each node stores its features here under its number, for the times when it does not respond."""

QUERY_TIMEOUT_SECONDS = 3.0


async def advertise_features(bus: Client, node: int, definition_id: str, features: list[str]) -> None:
    """Store this node's features, unless the registry has them."""
    key, value = f"{FEATURES_PREFIX}{node}", {"definition_id": definition_id, "features": features}
    try:
        stored = (await bus.call("registry", "get", key=key))["value"]
    except KeyNotFound:
        stored = None
    if stored != value:
        await bus.call("registry", "put", key=key, value=value)


async def require_feature(bus: Client, feature: str, subject: str) -> None:
    """Raise Refused unless every defined node supports a feature. `subject` names the setting in the message."""
    nodes = list((await bus.call("dcm", "local"))["nodes"].values())
    view = (await bus.call("liveness", "status")).get("view") or {}
    online = {member["number"] for member in view.get("members", ())}
    advertised = {item["value"]["definition_id"]: item["value"] for item in await read_all(bus, FEATURES_PREFIX)}

    async def features_of(node: Mapping[str, Any]) -> Collection[str] | None:
        try:
            # A node may have been downgraded since it advertised, so its own response takes precedence.
            if node["number"] in online:
                return list(await bus.call("dcm", "features", node=node["number"], timeout=QUERY_TIMEOUT_SECONDS))
        except NoVerb:
            return ()
        except CoveyError:
            pass
        stored: Collection[str] | None = advertised.get(node["definition_id"], {}).get("features")
        return stored

    for node, features in zip(nodes, await asyncio.gather(*map(features_of, nodes)), strict=True):
        if features is None:
            message = f"{subject} needs all nodes upgraded, and the release of {node['name']} is unknown"
            raise Refused(message, "bring that node online, or undefine it")
        if feature not in features:
            message = f"{subject} needs all nodes upgraded, and {node['name']} runs an older release"
            raise Refused(message, "upgrade it")
