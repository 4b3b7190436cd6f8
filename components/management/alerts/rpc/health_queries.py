"""Listings of the health classes. The node that is asked computes them, so each row appears once."""

import asyncio

import msgspec
from covey.components.interfaces.resources import ClassSummary, LocalChanges
from covey.components.management.alerts.health.monitor import HealthMonitor
from covey.components.management.alerts.health.sources import DOCTOR_TIMEOUT_SECONDS
from covey.components.management.alerts.messages import call_alert_peer
from covey.components.resources.host import ResourcesHost
from covey.components.resources.messages import WatchLocal
from covey.components.resources.model.health_classes import HEALTH_CLASSES, NODE_HEALTH
from covey.components.resources.model.rows import find_row, sort_rows
from covey.components.resources.rpc.resource_rpc import HealthClassQueries
from covey.controllers.schema.queries import ClassDetails, Row, RowListing
from covey.controllers.schema.selection import compile_selection
from covey.errors import CoveyError, ResourceNotFound, Unreachable


class HealthQueries(HealthClassQueries):
    """Describes and lists the health classes."""

    def __init__(self, host: ResourcesHost, monitor: HealthMonitor) -> None:
        self._bus = host.context.bus
        self._node = host.context.local.node
        self.monitor = monitor
        self.read_timeout = DOCTOR_TIMEOUT_SECONDS
        self.descriptions = monitor.classes.descriptions
        self._versions = host.machine.versions
        self._settings = host.settings

    async def includes(self, cls: str) -> bool:
        """Return whether a name is that of a health class, and no plugin's class hides it."""
        return await self.monitor.classes.includes(cls)

    async def watch(self, query: WatchLocal) -> LocalChanges:
        """Wait for changes of the rows that this node computes."""
        return await self.monitor.watch(query)

    async def classes(self) -> list[ClassSummary]:
        """Return the items of `resource classes`."""
        included = await asyncio.gather(*map(self.includes, HEALTH_CLASSES))
        described = [
            self.describe(cls) for cls, is_included in zip(HEALTH_CLASSES, included, strict=True) if is_included
        ]
        return [ClassSummary(each.name, each.version, each.controller, each.nodes, each.scope) for each in described]

    def describe(self, cls: str) -> ClassDetails:
        """Return a description with its `scope`, and the `nodes` that a watcher must follow to see each change once."""
        scope = "node" if cls == NODE_HEALTH else "cluster"
        return ClassDetails(**msgspec.structs.asdict(self.descriptions[cls]), nodes=self._nodes(cls), scope=scope)

    async def ls(self, cls: str, of_node: int | None, fresh: bool, select: str = "") -> RowListing:
        """List a class. Raises BadExpression."""
        predicate = compile_selection(self.descriptions[cls], select or "true")
        nodes = self._nodes(cls)
        listings = await asyncio.gather(*(self._list_on(node, cls, fresh) for node in nodes))
        rows = [
            row
            for listing in listings
            for row in listing.items
            if of_node in (None, row.node) and predicate(row.attributes, bool(row.unreadable))
        ]
        return RowListing(sort_rows(rows), [text for listing in listings for text in listing.warnings])

    async def show(self, cls: str, key: str, of_node: int | None, fresh: bool) -> Row:
        """Return the row that `key` names, with `warnings`."""
        listed = await self.ls(cls, of_node, fresh)
        try:
            return msgspec.structs.replace(
                find_row(listed.items, cls, key, self._versions.names), warnings=listed.warnings
            )
        except ResourceNotFound:
            if not listed.warnings:
                raise
        raise Unreachable(f"cannot tell whether there is a {cls} '{key}': {listed.warnings[0]}", "`covey doctor`")

    async def list_here(self, cls: str, fresh: bool) -> RowListing:
        """List the rows that this node computes."""
        table = await self.monitor.read(cls, fresh)
        warnings = [f"{cls} cannot be read: {table.listing.failure}"] if table.listing.failure else []
        return RowListing(table.rows(asyncio.get_running_loop().time()), warnings)

    def _nodes(self, cls: str) -> list[int]:
        return sorted({self._node, *self._versions.nodes}) if cls == NODE_HEALTH else [self._node]

    async def _list_on(self, node: int, cls: str, fresh: bool) -> RowListing:
        if node == self._node:
            return await self.list_here(cls, fresh)
        try:
            return await call_alert_peer(self._bus, node=node, timeout=self._settings.peer_deadline).health_local()
        except CoveyError as error:
            return RowListing([], [f"node {self._versions.names[node]}: {error.message}"])
