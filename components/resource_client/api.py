"""`bus.resources`: list, change and watch resources, with typed results."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ...bus.rpc.client import DEFAULT_TIMEOUT_SECONDS, Client
from ...errors import NoVerb, UnknownNode
from .results import ActionResult, ResourceList, ResourceRow

if TYPE_CHECKING:
    from .watch import ResourceWatch

SERVICE = "resources"  # The module of the messages would import the controller API.

CHANGE_TIMEOUT_SECONDS = 30.0

Key = str | int | Mapping[str, object]
"""A resource's id, its key value, or the `key` of its row."""


class Resources:
    """The resources of all nodes: `bus.resources`.

    `cls` is a class name, and `key` is a resource's id, its key value, or the `key` of its row. `node` is a name or a
    number, which is needed if the key exists on several nodes. `timeout` is in seconds. By default, actions and fresh
    reads get as long as their controller allows.
    """

    def __init__(self, bus: Client) -> None:
        self._bus = bus

    async def ls(
        self,
        cls: str,
        *,
        select: str = "",
        node: int | str | None = None,
        fresh: bool = False,
        timeout: float | None = None,
    ) -> ResourceList:
        """List the resources of a class, or those that match the expression `select`.

        `fresh` reads dynamic attributes now instead of using the last poll. A node that does not respond is named in
        the list's `warnings`, and its rows are `unreadable`.
        """
        from ...bus.rpc.large_results import fetch_complete  # It loads OpenSSL, which most programs do not need.

        target = await self._target(cls, node)
        call = partial(self._bus.call, SERVICE, timeout=await self._timeout(timeout, target if fresh else None))
        listing = await fetch_complete(call("ls", **target, select=select, fresh=fresh), call)
        return ResourceList(msgspec.convert(listing["items"], list[ResourceRow]), listing["warnings"])

    async def show(
        self, cls: str, key: Key, *, node: int | str | None = None, fresh: bool = False, timeout: float | None = None
    ) -> ResourceRow:
        """Return one resource, even if it is `gone`; raises ResourceNotFound or Ambiguous."""
        target = await self._target(cls, node, key)
        return await self._call_for_row(
            "show", await self._timeout(timeout, target if fresh else None), **target, fresh=fresh
        )

    async def set(
        self,
        cls: str,
        key: Key,
        values: Mapping[str, object],
        *,
        node: int | str | None = None,
        timeout: float = CHANGE_TIMEOUT_SECONDS,
    ) -> ResourceRow:
        """Set writable attributes and return the resource; raises BadAttribute."""
        return await self._call_for_row("set", timeout, **await self._target(cls, node, key), values=dict(values))

    async def define(
        self,
        cls: str,
        values: Mapping[str, object],
        *,
        node: int | str | None = None,
        timeout: float = CHANGE_TIMEOUT_SECONDS,
    ) -> ResourceRow:
        """Create a resource on `node` (default: this node) and return it; raises ResourceExists."""
        return await self._call_for_row("define", timeout, **await self._target(cls, node), values=dict(values))

    async def undefine(
        self,
        cls: str,
        key: Key,
        *,
        node: int | str | None = None,
        force: bool = False,
        timeout: float = CHANGE_TIMEOUT_SECONDS,
    ) -> ResourceRow:
        """Remove a resource and return its last state. One that a failover service manages needs `force`."""
        return await self._call_for_row("undefine", timeout, **await self._target(cls, node, key), **_forced(force))

    async def run(
        self,
        cls: str,
        key: Key,
        action: str,
        arguments: Mapping[str, object] | None = None,
        *,
        node: int | str | None = None,
        force: bool = False,
        timeout: float | None = None,
    ) -> ActionResult:
        """Run an action and wait for its result. One that could disrupt a failover service needs `force`."""
        target = await self._target(cls, node, key) | {"action": action}
        timeout = await self._timeout(timeout, target)
        request = target | {"arguments": dict(arguments or {})} | _forced(force)
        return msgspec.convert(await self._bus.call(SERVICE, "run", request, timeout=timeout), ActionResult)

    def watch(self, cls: str, *, select: str = "", node: int | str | None = None) -> ResourceWatch:
        """Return an async iterator that yields each resource of a class as `appeared`, and then every change.

        With `select`, a resource appears when it starts to match and is `gone` when it stops. While a node does not
        respond, its resources are `unreadable`. After that, or after falling behind, the watch lists them again and
        yields the difference. Only invalid arguments and missing permissions raise.
        """
        from .watch import ResourceWatch

        return ResourceWatch(self._bus, cls, select, node, self.ls, self._node_number)

    async def _call_for_row(self, method: str, timeout: float, **arguments: Any) -> ResourceRow:
        return msgspec.convert(await self._bus.call(SERVICE, method, arguments, timeout=timeout), ResourceRow)

    async def _target(self, cls: str, node: int | str | None, key: Key | None = None) -> dict[str, Any]:
        """Return the RPC arguments that name a class or a resource."""
        target: dict[str, Any] = {"cls": cls, "of_node": await self._node_number(node)}
        if key is not None:
            from ...controllers.schema.key_notation import format_named_key, value_text

            target["key"] = format_named_key(key) if isinstance(key, Mapping) else value_text(key)
        return target

    async def _node_number(self, node: int | str | None) -> int | None:
        """Return the number of a node; raises UnknownNode."""
        if node is None or node in (self._bus.node.number, self._bus.node.name):
            return None if node is None else self._bus.node.number
        for defined in await self._bus.call("dcm", "node_ls"):
            if str(node) in (defined["name"], str(defined["number"])):
                return int(defined["number"])
        raise UnknownNode(f"unknown node '{node}'", "`covey node ls` lists the nodes")

    async def _timeout(self, timeout: float | None, target: Mapping[str, Any] | None) -> float:
        """Return `timeout`, or by default one that covers the deadline of an action or of reading `target`."""
        if timeout is not None:
            return timeout
        if target is not None:
            with suppress(NoVerb):  # The daemon runs release 0.1.0.
                return DEFAULT_TIMEOUT_SECONDS + float(await self._bus.call(SERVICE, "deadline", target))
        return DEFAULT_TIMEOUT_SECONDS


def _forced(force: bool) -> dict[str, bool]:
    """Return the argument `force` only if it is set, because older daemons reject it."""
    return {"force": True} if force else {}
