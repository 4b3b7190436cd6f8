"""How liveness and groups use the registry: they append and read system entries, and read the node definitions."""

import logging
from collections.abc import Mapping
from typing import Any

from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import RegistryEntry, call_registry
from covey.components.records.registry_keys import NODES_PREFIX
from covey.errors import ConnectionLost, CoveyError, Overloaded, ServiceDied, Timeout, Unreachable

from .messages import AppendSystem, Leading, ReadSystem, SystemAppended, SystemRead, SystemRefused

log = logging.getLogger(__name__)

UNKNOWN_OUTCOME_ERRORS = (Timeout, ConnectionLost, ServiceDied, Unreachable, Overloaded)
"""Errors that leave the outcome unknown. The component then retries with the same id."""

APPEND_TIMEOUT_SECONDS = 5.0
"""Seconds an append may take. Retries with the same id are dropped meanwhile."""

RETRY_DELAY_SECONDS = (0.2, 2.0)
"""Back-off in seconds between attempts to read the node list at startup."""


class SystemLog:
    """Connects a component's state machine to the local registry service."""

    def __init__(self, bus: Client) -> None:
        self._bus = bus
        self._in_flight: set[str] = set()

    async def execute(
        self, message: AppendSystem | ReadSystem, cause: str
    ) -> SystemAppended | SystemRefused | SystemRead | None:
        """Return the registry's response, or None if the state machine must retry."""
        # State machines retry sooner than a long read ends, and each copy would slow the others down.
        if message.id in self._in_flight:
            return None
        self._in_flight.add(message.id)
        try:
            if isinstance(message, ReadSystem):
                return await self._read(message, cause)
            return await self._append(message, cause)
        finally:
            self._in_flight.discard(message.id)

    async def _append(self, entry: AppendSystem, cause: str) -> SystemAppended | SystemRefused | None:
        registry = call_registry(self._bus, request_id=entry.id, cause=cause, timeout=APPEND_TIMEOUT_SECONDS)
        try:
            response = await registry.append_system(
                epoch=entry.epoch, kind=entry.kind, slot=entry.slot, body=entry.body, keep=entry.keep
            )
        except UNKNOWN_OUTCOME_ERRORS as error:
            log.info("outcome of appending entry %s is unknown: %s", entry.kind, error)
            return None
        except CoveyError as error:
            log.info("the registry rejected entry %s: %s", entry.kind, error)
            return SystemRefused(entry.id, int(error.details.get("epoch", 0)), str(error))
        return SystemAppended(entry.id, response.index, entry.epoch)

    async def _read(self, request: ReadSystem, cause: str) -> SystemRead | None:
        entries: list[tuple[str, int, int, bytes]] = []
        more = True
        while more:
            since_index = entries[-1][1] if entries else 0
            try:
                response = await call_registry(self._bus, cause=cause).system(
                    kind=request.kind, since_index=since_index
                )
            except CoveyError as error:
                log.info("cannot read system entries %s: %s", request.kind, error)
                return None
            entries += [(entry.slot, entry.index, entry.epoch, entry.body) for entry in response.entries]
            more = response.more
        return SystemRead(request.id, tuple(entries), response.epoch)


def parse_leading(body: Mapping[str, Any]) -> Leading:
    """Build a `Leading` from a `registry.leading` event."""
    return Leading(body["epoch"], body["primary"] or 0, body["phase"], body["writable"])


async def fetch_leading(bus: Client, timeout: float) -> Leading:
    """Ask the registry for the primary, in place of a `registry.leading` event that may have been missed."""
    status = await call_registry(bus, timeout=timeout).status()
    return Leading(status.epoch, status.primary or 0, status.phase, status.writable)


async def read_nodes(bus: Client) -> list[RegistryEntry]:
    """Return the node definitions, retrying until the registry is readable."""
    logged_codes: set[str] = set()
    retry = RetryDelay(*RETRY_DELAY_SECONDS)
    while True:
        try:
            return await read_prefix(bus, NODES_PREFIX)
        except CoveyError as error:
            if error.code not in logged_codes:  # A node may wait for hours, so each kind of error is logged once.
                logged_codes.add(error.code)
                log.info("the global configuration cannot be read yet: %s", error)
            await retry.wait()
