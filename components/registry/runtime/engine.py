"""The interface that a registry engine implements on a registry server. `RequestRouter` routes requests to it.

`EmbeddedEngine` is the embedded engine and `EtcdEngine` the one for etcd. Both pass the conformance tests in
`tests/integration/components/registry/test_registry_engines.py`, which define the behaviour.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from covey.bus.counters import LinkLoad, TrafficCounters
from covey.bus.machine import Message
from covey.bus.rpc.component_context import Local
from covey.bus.rpc.services.service import Request
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.registry import RegistryStatus, RollbackResult
from covey.components.registry import messages
from covey.components.registry.messages import Leading, RegistryRequest, TransactionBatch
from covey.errors import CoveyError


class Engine(Protocol):
    """A running registry server. It reports each change of `leading` to the callback that it was opened with."""

    @property
    def leading(self) -> Leading:
        """The primary, as far as this server knows."""

    @property
    def index(self) -> int:
        """The highest index that this server knows to be committed."""

    @property
    def needs_request_ids(self) -> bool:
        """Whether a write's outcome can be unknown even on a cluster's only server."""

    @property
    def damage(self) -> CoveyError | None:
        """Why the local data is unusable until another server replaces it, if it is."""

    @property
    def read_only_reason(self) -> str:
        """Why user writes are disabled, or an empty string."""

    def no_primary_error(self) -> CoveyError:
        """Return why this server knows no primary."""

    async def run(self) -> None:
        """Serve until cancelled."""

    async def set_reluctant(self, is_reluctant: bool) -> None:
        """Lead only while no other server is willing and able to, or end that. A primary waits for its successor."""

    async def resign(self) -> None:
        """Transfer leadership before a shutdown."""

    async def close(self) -> None:
        """Fail pending requests and release all resources."""

    # --- requests ---

    def execute[T](self, request: RegistryRequest[T], rpc: Request) -> asyncio.Future[T]:
        """Execute a request. All but stale reads fail with NotPrimary unless this server is the primary."""

    def submit(
        self, request: RegistryRequest[Any] | TransactionBatch, cause: str, on_result: Callable[[Any], None]
    ) -> None:
        """Like `execute`, but pass the result or CoveyError to `on_result`, which saves a turn of the event loop."""

    async def status(self, request: messages.Status, rpc: Request) -> RegistryStatus:
        """Return this server's status."""

    async def accept_rollback(self, hold: Hold | None = None) -> RollbackResult:
        """Continue from external data that was restored to an older state. Raises Refused if it was not."""

    def link_loads(self, peer: int) -> list[LinkLoad]:
        """Return the load of the engine's own links with a node, or with each one if `peer` is 0."""

    def traffic(self) -> list[TrafficCounters]:
        """Return the engine's own traffic between nodes, by network."""

    # --- events on this node ---

    def configure(self, local: Local) -> None:
        """Apply a new local configuration."""

    def handle_message(self, message: Message, rpc: Request) -> None:
        """Handle a message from the engine on another node."""

    def record_poll(self, node: int) -> None:
        """Record that a node polled for the primary, and should be told of changes."""

    def on_peer_down(self, node: int) -> None:
        """Report that the link to a node was lost."""

    def observe_generation(self, generation: int) -> None:
        """Report a generation seen on other nodes, which makes older data obsolete."""

    def on_group_formed(self) -> None:
        """Report that this server joined `sys.registry`, so it may enable user writes."""
