"""Reads the resources of failover services with a controller's new settings, before those are stored.

A node that cannot read a resource can neither probe it nor verify its stop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from ...bus.rpc.client import Client
from ...controllers.runtime.trial import TrialRequest
from ...errors import CoveyError
from ..dcm.node.local_settings import LocalSettings
from ..registry.client import read_prefix
from ..resources.rpc.failover_rules import DEFINITIONS_PREFIX

READS_TIMEOUT_SECONDS = 10.0
"""The time for all reads. A resource that takes longer counts as readable, since a slow read may still succeed."""


async def find_unreadable(
    bus: Client, settings: LocalSettings, request: TrialRequest, classes: Collection[str]
) -> dict[str, str]:
    """Return, by class, why a resource that can be read now could not be read with the options of the request.

    A read that fails already does not count: a node that never runs the service may lack the program, and the
    settings must remain correctable.
    """
    from ...controllers.runtime.standalone_resources import StandaloneResources

    current = (settings.sections["controllers"].get(request.controller) or {}).get("options") or {}
    resources, node = StandaloneResources(), request.node
    identity = {"node": node.number, "node_name": node.name, "cluster_name": node.cluster, "state_dir": node.state}
    common = {"controller": request.controller, "folder": request.folder, "node": identity, "stored": {}}
    unreadable: dict[str, str] = {}

    async def read_error(cls: str, key: str, options: dict[str, Any]) -> str:
        try:
            async with resources.open(common | {"class": cls, "key": key, "options": options}) as resource:
                await resource.read(probe=True)
        except CoveyError as error:
            return error.message
        return ""

    async def compare(cls: str, key: str) -> None:
        if (error := await read_error(cls, key, request.options)) and not await read_error(cls, key, current):
            unreadable.setdefault(cls, f"a read of {cls} {key} fails: {error}")

    if request.options != current:
        used = {
            (resource["class"], resource["key"])
            for entry in await read_prefix(bus, DEFINITIONS_PREFIX)
            for field in ("resources", "checks", "requires")
            for resource in entry.value.get(field, ())
        }
        with suppress(TimeoutError):
            async with asyncio.timeout(READS_TIMEOUT_SECONDS):
                await asyncio.gather(*(compare(cls, key) for cls, key in sorted(used) if cls in classes))
    return unreadable
