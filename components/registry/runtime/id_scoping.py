"""Decides whether this node scopes a write's request id, as `requests/scoped_ids.py` describes.

A retry may reach any node, and one of 0.10.0 would not recognise a scoped id. So ids are scoped only once every node
announces that it does the same.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.services.service import Request
from covey.components.client.features import FEATURES_PREFIX
from covey.components.interfaces.registry import ListResult
from covey.components.registry import messages
from covey.components.registry.requests.scoped_ids import with_scoped_id
from covey.config.capabilities import SCOPED_REQUEST_IDS
from covey.plugins.discovery import CORE

from .forwarding import RequestRouter


def _needs_scope(rpc: Request) -> bool:
    """Whether a caller chooses its own ids. Those of the core are unique, or were scoped before they were forwarded."""
    return rpc.role < Role.COMPONENT or rpc.service not in CORE


class IdScoping:
    """Executes the writes that this node has received, each under the id by which its retries are recognised."""

    def __init__(self, context: ComponentContext, router: RequestRouter) -> None:
        self._context = context
        self._router = router
        self._are_all_upgraded = False

    def execute(self, write: messages.Write[Any], rpc: Request, key: str = "") -> Awaitable[Any]:
        """Like `RequestRouter.execute`. See `with_scoped_id` for `key`."""
        if not write.id or not _needs_scope(rpc):
            return self._router.execute(write, rpc)
        if self._are_all_upgraded:
            return self._router.execute(with_scoped_id(write, key), rpc)
        return self._check_nodes_and_execute(write, rpc, key)

    def write_batch(
        self, transactions: list[messages.Transact], rpc_at: Callable[[int], Request]
    ) -> Awaitable[Any] | None:
        """Like `RequestRouter.write_batch`. After None, `execute` each transaction."""
        if any(transaction.id for transaction in transactions) and _needs_scope(rpc_at(0)):
            if not self._are_all_upgraded:
                return None
            transactions = [with_scoped_id(transaction) for transaction in transactions]
        return self._router.write_batch(transactions, rpc_at)

    async def _check_nodes_and_execute(self, write: messages.Write[Any], rpc: Request, key: str) -> Any:
        if await self._has_old_node(rpc):
            return await self._router.execute(write, rpc)
        self._are_all_upgraded = True
        return await self._router.execute(with_scoped_id(write, key), rpc)

    async def _has_old_node(self, rpc: Request) -> bool:
        listing = await self._router.fetch(messages.List(FEATURES_PREFIX), rpc, ListResult)
        defined = {node["definition_id"] for node in self._context.local.nodes.values()}
        announced = [entry.value["features"] for entry in listing.items if entry.value["definition_id"] in defined]
        return any(SCOPED_REQUEST_IDS not in features for features in announced)
