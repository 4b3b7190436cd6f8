"""Publish the cluster's resource classes to the local broker, so that taps can decode and redact values.

A class that differs between nodes is published once per variant.
"""

import asyncio
import logging
from typing import Any

from covey.bus.rpc.client import Client
from covey.bus.server.interface import call_broker
from covey.components.interfaces.resources import call_resources
from covey.components.resources.machine import ResourcesMachine
from covey.controllers.schema.classes import to_wire
from covey.errors import CoveyError

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
"""Retry delay in seconds."""

MISSING_DESCRIPTION_RETRY_SECONDS = 30.0
"""Seconds before a missing class description is requested again."""

DESCRIBE_TIMEOUT_SECONDS = 5.0
"""How long another node may take to describe a class."""


class ClassPublisher:
    """Publishes the classes after each change and each broker restart."""

    def __init__(self, bus: Client, node: int, machine: ResourcesMachine) -> None:
        self.changed = asyncio.Event()
        """Set when the classes change on any node."""
        self._bus = bus
        self._node = node
        self._machine = machine
        self._peer_descriptions: dict[tuple[str, str], dict[str, Any]] = {}  # By class and fingerprint.

    async def run(self) -> None:
        """Publish until cancelled."""
        published: list[dict[str, Any]] | None = None
        while True:
            if self._bus.welcomed.is_set():
                published = None  # The broker may have restarted and lost them.
            for event in (self.changed, self._bus.welcomed):
                event.clear()
            descriptions = await self._collect_descriptions()
            if descriptions != published:
                try:
                    await call_broker(self._bus).know_classes(classes=descriptions)
                except CoveyError as error:
                    log.info("cannot publish classes to the broker: %s", error)
                    await asyncio.sleep(RETRY_SECONDS)
                    continue
                published = descriptions
            await self._wait_for_change(
                None
                if all(description["attributes"] for description in descriptions)
                else MISSING_DESCRIPTION_RETRY_SECONDS
            )

    async def _wait_for_change(self, seconds: float | None) -> None:
        waits = [asyncio.ensure_future(event.wait()) for event in (self.changed, self._bus.welcomed)]
        try:
            await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    async def _collect_descriptions(self) -> list[dict[str, Any]]:
        """Return the description of every variant. One that could not be fetched has only a name and a version."""
        variants = self._machine.versions.variants()
        own: dict[tuple[str, str], dict[str, Any]] = {}
        for controller in self._machine.controllers.values():
            for cls in controller.classes.values():
                local = cls.description
                own[local.name, local.fingerprint] = to_wire(local)
                variants.setdefault(local.name, {}).setdefault((local.version, local.fingerprint), [self._node])
        current = {(name, fingerprint) for name in variants for _, fingerprint in variants[name]}
        self._peer_descriptions = {key: each for key, each in self._peer_descriptions.items() if key in current}
        descriptions = []
        for name, class_variants in sorted(variants.items()):
            for (version, fingerprint), nodes in class_variants.items():
                description = own.get((name, fingerprint))
                if description is None and self._node not in nodes:  # A local controller will describe it soon.
                    description = await self._fetch_description(nodes[0], name, version, fingerprint)
                if description is not None:
                    descriptions.append({**description, "nodes": nodes} if len(class_variants) > 1 else description)
        return descriptions

    async def _fetch_description(self, node: int, name: str, version: int, fingerprint: str) -> dict[str, Any]:
        if (name, fingerprint) not in self._peer_descriptions:
            peer = call_resources(self._bus, node=node, timeout=DESCRIBE_TIMEOUT_SECONDS)
            try:
                details = await peer.class_(cls=name, here=True)
            except CoveyError as error:
                log.info("node %s did not describe class %s: %s", self._machine.versions.names[node], name, error)
                details = None
            if details is None or details.to_description().fingerprint != fingerprint:
                return {"name": name, "version": version, "attributes": []}
            self._peer_descriptions[name, fingerprint] = to_wire(details.to_description())
        return self._peer_descriptions[name, fingerprint]
