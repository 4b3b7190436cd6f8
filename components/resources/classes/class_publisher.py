"""Publish the cluster's resource classes to the local broker, so that taps can decode and redact values.

A class that differs between nodes is published once per variant.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from ....bus.rpc.client import Client
from ....controllers.schema.classes import from_wire, to_wire
from ....errors import CoveyError
from ..machine import ResourcesMachine
from ..messages import SERVICE

log = logging.getLogger(__name__)

PAUSE = 1.0
"""Retry delay in seconds."""

AGAIN = 30.0
"""Seconds before a missing class description is requested again."""

ANSWER_SECONDS = 5.0
"""How long another node may take to describe a class."""


class ClassPublisher:
    """Publishes the classes after each change and each broker restart."""

    def __init__(self, bus: Client, node: int, machine: ResourcesMachine) -> None:
        self.changed = asyncio.Event()
        """Set when the classes change on any node."""
        self._bus = bus
        self._node = node
        self._machine = machine
        self._others: dict[tuple[str, str], dict[str, Any]] = {}  # by class and fingerprint

    async def run(self) -> None:
        """Publish until cancelled."""
        told: list[dict[str, Any]] | None = None
        while True:
            if self._bus.welcomed.is_set():
                told = None  # the broker is another one, say, and knows nothing
            for event in (self.changed, self._bus.welcomed):
                event.clear()
            known = await self._known()
            if known != told:
                try:
                    await self._bus.call("bus", "know_classes", classes=known)
                except CoveyError as problem:
                    log.info("cannot publish classes to the broker: %s", problem)
                    await asyncio.sleep(PAUSE)
                    continue
                told = known
            await self._wait(None if all(one["attributes"] for one in known) else AGAIN)

    async def _wait(self, seconds: float | None) -> None:
        waits = [asyncio.ensure_future(event.wait()) for event in (self.changed, self._bus.welcomed)]
        try:
            await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    async def _known(self) -> list[dict[str, Any]]:
        """Return the descriptions; one that no node could be asked for has a name and a version, and no attributes."""
        variants = self._machine.versions.variants()
        own: dict[tuple[str, str], dict[str, Any]] = {}
        for controller in self._machine.controllers.values():
            for cls in controller.classes.values():
                one = cls.description
                own[one.name, one.fingerprint] = to_wire(one)
                variants.setdefault(one.name, {}).setdefault((one.version, one.fingerprint), [self._node])
        known = []
        for name, found in sorted(variants.items()):
            for (version, fingerprint), nodes in found.items():
                description = own.get((name, fingerprint))
                if description is None and self._node not in nodes:  # else its controller is about to tell
                    description = await self._asked(nodes[0], name, version, fingerprint)
                if description is not None:
                    known.append({**description, "nodes": nodes} if len(found) > 1 else description)
        return known

    async def _asked(self, node: int, name: str, version: int, fingerprint: str) -> dict[str, Any]:
        if (name, fingerprint) not in self._others:
            try:
                found = await self._bus.call(SERVICE, "class", node=node, timeout=ANSWER_SECONDS, cls=name, here=True)
            except CoveyError as problem:
                log.info("node %d did not describe class %s: %s", node, name, problem)
                found = None
            if found is None or from_wire(found).fingerprint != fingerprint:
                return {"name": name, "version": version, "attributes": []}
            self._others[name, fingerprint] = found
        return self._others[name, fingerprint]
