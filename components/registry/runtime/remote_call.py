"""A request forwarded to another node's registry. Its retries share one request id and one deadline."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....bus.rpc.service import Request
from ..messages import SERVICE, RegistryRequest

TIMEOUT_MARGIN_SECONDS = 0.25
"""Seconds of the timeout left unused, so that the caller gets a specific error instead of timing out."""

DEFAULT_TIMEOUT_SECONDS = 10.0
"""Timeout in seconds for a request that has none."""


class RequestIds:
    """Generates ids for writes that have none.

    The prefix is drawn per instance, because one drawn at import time would be shared by all forked processes.
    """

    def __init__(self) -> None:
        self._prefix = secrets.token_hex(8)
        self._numbers = itertools.count(1)

    def generate(self) -> str:
        """Return a unique id."""
        return f"{self._prefix}-{next(self._numbers)}"


class ForwardedCall:
    """One forwarded request. `unknown_outcome` is the last error after which it may have been applied."""

    def __init__(
        self, bus: Client, cluster_id: str, request: RegistryRequest[Any], rpc: Request, started_at: float | None = None
    ) -> None:
        self.request: Any = request
        self.rpc = rpc
        self.unknown_outcome: Exception | None = None
        self.was_rejected = False  # An attempt at the presumed primary has failed.
        self._bus, self._cluster_id = bus, cluster_id
        self._now = asyncio.get_running_loop().time
        started_at = self._now() if started_at is None else started_at
        self._deadline = started_at + max(
            (rpc.budget or DEFAULT_TIMEOUT_SECONDS) - TIMEOUT_MARGIN_SECONDS, TIMEOUT_MARGIN_SECONDS
        )

    @property
    def seconds_left(self) -> float:
        """Seconds until the deadline."""
        return self._deadline - self._now()

    async def send_to(self, node: int, max_seconds: float = float("inf")) -> Any:
        """Send the request to a node and wait at most `max_seconds`, within the deadline."""
        arguments = msgspec.structs.asdict(self.request)
        return await self._bus.call(
            SERVICE,
            self.request.method,
            node=node,
            timeout=max(min(self.seconds_left, max_seconds), 0.01),
            request_id=arguments.pop("id", ""),
            cause=self.rpc.cause,
            cluster=self._cluster_id,
            **arguments,
        )
