"""A request forwarded to another node's registry. Its retries share one request id and one deadline."""

import asyncio
import itertools
import secrets
from contextlib import nullcontext
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import headers
from covey.bus.rpc.services.service import Request
from covey.bus.transport.priorities import USER_LABEL
from covey.components.records.registry_keys import LOCKS_PREFIX
from covey.components.registry import messages
from covey.components.registry.messages import SERVICE, RegistryRequest

TIMEOUT_MARGIN_SECONDS = 0.25
"""Seconds of the timeout left unused, so that the caller gets a specific error instead of timing out."""

DEFAULT_TIMEOUT_SECONDS = 10.0
"""Timeout in seconds for a request that has none."""


def _is_user_data(request: RegistryRequest[Any], rpc: Request) -> bool:
    """Whether a user reads, writes or watches keys. Locks, leases and components must not wait behind such requests."""
    if rpc.role >= Role.COMPONENT:
        return False
    match request:
        case messages.Transact():
            keys = tuple(operation.key for operation in (*request.then, *request.otherwise))
            return not _are_lock_keys(keys)
        case messages.List() | messages.Watch():
            return not _are_lock_keys(request.prefix)
        case messages.GrantLease():
            return request.single_use  # Such a lease is part of a put with a time to live.
    return isinstance(request, messages.AddJobs | messages.Get | messages.ListLeases | messages.ListSystem)


def _are_lock_keys(keys: str | tuple[str, ...]) -> bool:
    if isinstance(keys, str):
        return keys.startswith(LOCKS_PREFIX)
    return bool(keys) and all(key.startswith(LOCKS_PREFIX) for key in keys)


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
        self.is_user_data = _is_user_data(request, rpc)
        self.unknown_outcome: Exception | None = None
        self.was_rejected = False  # An attempt at the presumed primary has failed.
        self._bus, self._cluster_id = bus, cluster_id
        self._now = asyncio.get_running_loop().time
        started_at = self._now() if started_at is None else started_at
        timeout = rpc.budget or DEFAULT_TIMEOUT_SECONDS
        self._deadline = started_at + max(timeout - TIMEOUT_MARGIN_SECONDS, TIMEOUT_MARGIN_SECONDS)
        self._waits_until = started_at + max(timeout - TIMEOUT_MARGIN_SECONDS, timeout / 2)

    @property
    def seconds_left(self) -> float:
        """Seconds until the deadline."""
        return self._deadline - self._now()

    @property
    def seconds_to_wait(self) -> float:
        """Seconds left for waiting and retrying.

        An attempt may use up a short timeout, but a refusal must arrive before the caller times out and is in doubt.
        """
        return self._waits_until - self._now()

    @property
    def may_have_changed_state(self) -> bool:
        """Whether an attempt that was retried may have had an effect."""
        if isinstance(self.request, messages.ChangeServers | messages.TransferLeadership):
            return self.was_rejected  # These take several steps, and the primary may have changed between two.
        return self.request.changes_state and self.unknown_outcome is not None

    async def send_to(self, node: int, max_seconds: float = float("inf")) -> Any:
        """Send the request to a node and wait at most `max_seconds`, within the deadline."""
        arguments = msgspec.structs.asdict(self.request)
        method = self.request.method
        if self.is_user_data:
            method += USER_LABEL
        with headers(self.rpc.headers) if self.rpc.headers else nullcontext():  # Most requests save the cost.
            return await self._bus.call(
                SERVICE,
                method,
                node=node,
                timeout=max(min(self.seconds_left, max_seconds), 0.01),
                request_id=arguments.pop("id", ""),
                cause=self.rpc.cause,
                cluster=self._cluster_id,
                **arguments,
            )
