"""Reads the resources of failover services with a controller's new settings, before those are stored.

A node that cannot read a resource can neither probe it nor verify its stop.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.node.local_settings import LocalSettings
from covey.components.policy.resource_states import evaluate_requirement
from covey.components.records.failover import SERVICES, STATES, Definition, ResourceRef, State
from covey.controllers.runtime.trial import TrialRequest
from covey.errors import CoveyError

READS_TIMEOUT_SECONDS = 10.0
"""The time for all reads. A resource that takes longer counts as readable, since a slow read may still succeed."""


async def try_reads(
    bus: Client, settings: LocalSettings, request: TrialRequest, classes: Mapping[str, Mapping[str, Any]]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return what the options of the request would break, given the descriptions of their classes.

    The first result says, by class, why a resource could no longer be read. A read that fails already does not count:
    a node that never runs the service may lack the program, and the settings must remain correctable.
    The second says, by service, which requirement this node would no longer meet, although it runs the service.
    """
    from covey.controllers.runtime.standalone_resources import StandaloneResources

    current = (settings.sections["controllers"].get(request.controller) or {}).get("options") or {}
    resources, node = StandaloneResources(), request.node
    identity = {"node": node.number, "node_name": node.name, "cluster_name": node.cluster, "state_dir": node.state}
    common = {"controller": request.controller, "folder": request.folder, "node": identity, "stored": {}}
    broken: dict[tuple[str, str], str] = {}
    unmet: dict[str, str] = {}
    used: dict[tuple[str, str], list[tuple[str, ResourceRef]]] = {}  # Each with the services here that require it.

    async def read(cls: str, key: str, options: dict[str, Any]) -> Mapping[str, Any]:
        async with resources.open(common | {"class": cls, "key": key, "options": options}) as resource:
            return await resource.read(probe=True)

    async def compare(cls: str, key: str) -> None:
        with suppress(CoveyError):
            try:
                values = await read(cls, key, request.options)
            except CoveyError as error:
                # This is noted first, because the time may run out during the read with the current options.
                broken[cls, key] = f"a read of {cls} {key} fails: {error.message}"
                try:
                    await read(cls, key, current)
                except CoveyError:
                    del broken[cls, key]
                return
            for service, ref in used[cls, key]:
                outcome, reason = evaluate_requirement(ref, classes[cls], values)
                if outcome != "running":
                    unmet[service] = f"the new settings do not meet its requirement on {ref}: {reason}"

    if request.options != current:
        states = {entry.key.removeprefix(STATES): entry.value for entry in await read_prefix(bus, STATES)}
        for entry in await read_prefix(bus, SERVICES):
            name, definition = entry.key.removeprefix(SERVICES), msgspec.convert(entry.value, Definition)
            for ref in (*definition.resources, *definition.watched):
                used.setdefault((ref.cls, ref.key), [])
            for ref in (
                definition.requires if msgspec.convert(states.get(name, {}), State).is_owned_by(node.name) else ()
            ):
                used[ref.cls, ref.key].append((name, ref))
        with suppress(TimeoutError):
            async with asyncio.timeout(READS_TIMEOUT_SECONDS):
                await asyncio.gather(*(compare(cls, key) for cls, key in sorted(used) if cls in classes))
    unreadable = {cls: reason for (cls, _), reason in sorted(broken.items(), reverse=True)}
    return unreadable, unmet
