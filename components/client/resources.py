"""`bus.resources`: list, change and watch resources, with typed results."""

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from covey.bus.rpc.client import DEFAULT_TIMEOUT_SECONDS, Client
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.resources import ResourcesMethods, call_resources, change_timeout
from covey.controllers.schema.key_notation import format_named_key, value_text
from covey.controllers.schema.queries import Row
from covey.errors import UnknownNode

from .resource_results import ActionResult, ResourceList, ResourceRow

if TYPE_CHECKING:
    from .resource_watch import ResourceWatch

Key = str | int | Mapping[str, object]
"""A resource's id, its key value, or the `key` of its row."""


class Resources:
    """The resources of all nodes: `bus.resources`.

    `cls` is a class name, and `key` is a resource's id, its key value, or the `key` of its row. `node` is a name or a
    number, which is needed if the key exists on several nodes. `timeout` is in seconds. By default, changes, actions
    and fresh reads get as long as their controller allows.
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
        number = await self._node_number(node)
        timeout = await self._timeout(timeout, fresh, cls, number)
        listing = await call_resources(self._bus, timeout=timeout).ls(
            cls=cls, of_node=number, select=select, fresh=fresh
        )
        return ResourceList(map(_to_resource_row, listing.items), listing.warnings)

    async def show(
        self, cls: str, key: Key, *, node: int | str | None = None, fresh: bool = False, timeout: float | None = None
    ) -> ResourceRow:
        """Return one resource, even if it is `gone`; raises ResourceNotFound or Ambiguous."""
        number, text = await self._node_number(node), _format_key(key)
        resources = call_resources(self._bus, timeout=await self._timeout(timeout, fresh, cls, number, text))
        return _to_resource_row(await resources.show(cls=cls, of_node=number, key=text, fresh=fresh))

    async def set(
        self,
        cls: str,
        key: Key,
        values: Mapping[str, object],
        *,
        node: int | str | None = None,
        timeout: float | None = None,
    ) -> ResourceRow:
        """Set writable attributes and return the resource; raises BadAttribute."""
        number, resources = await self._node_number(node), await self._for_change(cls, timeout)
        return _to_resource_row(await resources.set(cls=cls, of_node=number, key=_format_key(key), values=dict(values)))

    async def define(
        self,
        cls: str,
        values: Mapping[str, object],
        *,
        node: int | str | None = None,
        timeout: float | None = None,
    ) -> ResourceRow:
        """Create a resource on `node` (default: this node) and return it; raises ResourceExists."""
        number, resources = await self._node_number(node), await self._for_change(cls, timeout)
        return _to_resource_row(await resources.define(cls=cls, of_node=number, values=dict(values)))

    async def undefine(
        self,
        cls: str,
        key: Key,
        *,
        node: int | str | None = None,
        force: bool = False,
        if_reversible: bool = True,
        timeout: float | None = None,
    ) -> ResourceRow:
        """Remove a resource and return its last state. One that a failover service manages needs `force`.

        Raises Refused if the resource is protected. Destroying the data of a declared one needs `if_reversible=False`.
        """
        number, resources = await self._node_number(node), await self._for_change(cls, timeout)
        undefine = partial(resources.undefine, cls=cls, of_node=number, key=_format_key(key), force=force)
        if if_reversible:  # A node of 0.10.0 does not know the argument.
            return _to_resource_row(await undefine())
        return _to_resource_row(await undefine(if_reversible=False))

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
        number, text = await self._node_number(node), _format_key(key)
        resources = call_resources(self._bus, timeout=await self._timeout(timeout, True, cls, number, text, action))
        outcome = await resources.run(
            cls=cls, of_node=number, key=text, action=action, arguments=dict(arguments or {}), force=force
        )
        return ActionResult(outcome.id, outcome.node, outcome.result or {}, tuple(outcome.warnings or ()))

    def watch(self, cls: str, *, select: str = "", node: int | str | None = None) -> "ResourceWatch":  # noqa: UP037
        """Return an async iterator that yields each resource of a class as `appeared`, and then every change.

        With `select`, a resource appears when it starts to match and is `gone` when it stops. While a node does not
        respond, its resources are `unreadable`. After that, or after falling behind, the watch lists them again and
        yields the difference. Only invalid arguments and missing permissions raise.
        """
        from .resource_watch import ResourceWatch

        return ResourceWatch(self._bus, cls, select, node, self.ls, self._node_number)

    async def _node_number(self, node: int | str | None) -> int | None:
        """Return the number of a node; raises UnknownNode."""
        if node is None or node in (self._bus.node.number, self._bus.node.name):
            return None if node is None else self._bus.node.number
        for defined in await call_dcm(self._bus).node_ls():
            if str(node) in (defined.name, str(defined.number)):
                return defined.number
        raise UnknownNode(f"unknown node '{node}'", "`covey node ls` lists the nodes")

    async def _for_change(self, cls: str, timeout: float | None) -> ResourcesMethods:
        """Return the service with `timeout`, or by default with one that covers the class's deadline for changes."""
        if timeout is None:
            timeout = await change_timeout(call_resources(self._bus), cls)
        return call_resources(self._bus, timeout=timeout)

    async def _timeout(
        self, timeout: float | None, calls_controller: bool, cls: str, node: int | None, key: str = "", action: str = ""
    ) -> float:
        """Return `timeout`, or by default one that covers the deadline of an action or of a fresh read."""
        if timeout is not None:
            return timeout
        if not calls_controller:
            return DEFAULT_TIMEOUT_SECONDS
        deadline = await call_resources(self._bus).deadline(cls=cls, of_node=node, key=key, action=action)
        return DEFAULT_TIMEOUT_SECONDS + deadline


def _format_key(key: Key) -> str:
    return format_named_key(key) if isinstance(key, Mapping) else value_text(key)


def _to_resource_row(row: Row) -> ResourceRow:
    """Return the public form of a row, which shares its key and attributes."""
    unreadable, reason, gone, warnings = bool(row.unreadable), row.reason or "", bool(row.gone), row.warnings or ()
    return ResourceRow(
        row.cls, row.id, row.node, row.key, row.attributes, row.age_s, unreadable, reason, gone, tuple(warnings)
    )
