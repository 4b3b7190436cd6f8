"""A request forwarded to another node's registry. Its retries share one request id and one deadline."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....bus.rpc.service import Request
from .. import messages
from ..messages import SERVICE, AnyRequest

TIMEOUT_MARGIN_SECONDS = 0.25
"""Seconds of the timeout left unused, so that the caller gets a specific error instead of timing out."""

DEFAULT_TIMEOUT_SECONDS = 10.0
"""Timeout in seconds for a request that has none."""

VERBS: dict[type[Any], str] = {
    messages.Get: "get",
    messages.List: "ls",
    messages.Watch: "watch",
    messages.ListSystem: "system",
    messages.Status: "status",
    messages.Transact: "txn",
    messages.LeasedTransact: "txn",
    messages.GrantLease: "lease_grant",
    messages.RenewLease: "lease_renew",
    messages.RevokeLease: "lease_revoke",
    messages.ShowLease: "lease_ttl",
    messages.ListLeases: "leases",
    messages.ChangeServers: "change_servers",
    messages.TransferLeadership: "hand_over",
    messages.Backup: "backup",
}
CHANGING = ("txn", "lease_grant", "lease_revoke", "change_servers", "hand_over")
"""Methods whose outcome is unknown if the response is lost."""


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
        self, bus: Client, cluster_id: str, request: AnyRequest, rpc: Request, started_at: float | None = None
    ) -> None:
        self.request: Any = request
        self.rpc = rpc
        self.method = VERBS[type(request)]
        self.unknown_outcome: Exception | None = None
        self.was_rejected = False  # An attempt at the presumed primary has failed.
        self._bus, self._cluster_id = bus, cluster_id
        self._now = asyncio.get_running_loop().time
        started_at = self._now() if started_at is None else started_at
        self._deadline = started_at + max(
            (rpc.budget or DEFAULT_TIMEOUT_SECONDS) - TIMEOUT_MARGIN_SECONDS, TIMEOUT_MARGIN_SECONDS
        )

    @property
    def changes_state(self) -> bool:
        """Whether the request modifies state."""
        return self.method in CHANGING

    @property
    def seconds_left(self) -> float:
        """Seconds until the deadline."""
        return self._deadline - self._now()

    async def send_to(self, node: int, max_seconds: float = float("inf")) -> Any:
        """Send the request to a node and wait at most `max_seconds`, within the deadline."""
        arguments = msgspec.structs.asdict(self.request)
        return await self._bus.call(
            SERVICE,
            self.method,
            node=node,
            timeout=max(min(self.seconds_left, max_seconds), 0.01),
            request_id=arguments.pop("id", ""),
            cause=self.rpc.cause,
            cluster=self._cluster_id,
            **arguments,
        )
