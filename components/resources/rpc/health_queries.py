"""Listings of the health classes. The node that is asked computes them, so each row appears once."""

from __future__ import annotations

import asyncio
from typing import Any

from ....bus.rpc.client import Client
from ....controllers.schema.classes import to_wire
from ....controllers.schema.selection import compile_selection
from ....errors import CoveyError, NoVerb, Refused, ResourceNotFound, Unreachable
from ..health.monitor import HealthMonitor
from ..messages import SERVICE
from ..model.class_table import VersionTable
from ..model.health_classes import HEALTH_CLASSES, NODE_HEALTH
from ..model.rows import find_row, sort_rows
from ..settings import Settings


class HealthQueries:
    """Describes and lists the health classes."""

    def __init__(
        self, bus: Client, node: int, monitor: HealthMonitor, versions: VersionTable, settings: Settings
    ) -> None:
        self._bus = bus
        self._node = node
        self.monitor = monitor
        self.includes = monitor.classes.includes
        self.descriptions = monitor.classes.descriptions
        self._versions = versions
        self._settings = settings

    async def classes(self) -> list[dict[str, Any]]:
        """Return the items of `resource classes`."""
        included = await asyncio.gather(*map(self.includes, HEALTH_CLASSES))
        described = [
            self.describe(cls) for cls, is_included in zip(HEALTH_CLASSES, included, strict=True) if is_included
        ]
        fields = ("version", "controller", "nodes", "scope")
        return [{"class": each["name"], **{field: each[field] for field in fields}} for each in described]

    def describe(self, cls: str) -> dict[str, Any]:
        """Return a description with its `scope`, and the `nodes` that a watcher must follow to see each change once."""
        scope = "node" if cls == NODE_HEALTH else "cluster"
        return {**to_wire(self.descriptions[cls]), "nodes": self._nodes(cls), "scope": scope}

    async def refuse_change(self, cls: str) -> None:
        """Raise Refused for a health class."""
        if await self.includes(cls):
            raise Refused(f"{cls} reports the cluster's health and cannot be changed", "nothing was done")

    async def ls(self, cls: str, of_node: int | None, fresh: bool, select: str = "") -> dict[str, Any]:
        """Return `{items, warnings}`. Raises BadExpression."""
        predicate = compile_selection(self.descriptions[cls], select or "true")
        nodes = self._nodes(cls)
        listings = await asyncio.gather(*(self._list_on(node, cls, fresh) for node in nodes))
        rows = [
            row
            for listing in listings
            for row in listing["items"]
            if of_node in (None, row["node"]) and predicate(row["attributes"], "unreadable" in row)
        ]
        return {"items": sort_rows(rows), "warnings": [text for listing in listings for text in listing["warnings"]]}

    async def show(self, cls: str, key: str, of_node: int | None, fresh: bool) -> dict[str, Any]:
        """Return the row that `key` names, with `warnings`."""
        listed = await self.ls(cls, of_node, fresh)
        try:
            return {**find_row(listed["items"], cls, key), "warnings": listed["warnings"]}
        except ResourceNotFound:
            if not listed["warnings"]:
                raise
        raise Unreachable(f"cannot tell whether there is a {cls} '{key}': {listed['warnings'][0]}", "`covey doctor`")

    async def list_here(self, cls: str, fresh: bool) -> dict[str, Any]:
        """Return `{items, warnings}` with the rows that this node computes."""
        table = await self.monitor.read(cls, fresh)
        warnings = [f"{cls} cannot be read: {table.listing.failure}"] if table.listing.failure else []
        return {"items": table.rows(asyncio.get_running_loop().time()), "warnings": warnings}

    def _nodes(self, cls: str) -> list[int]:
        return sorted({self._node, *self._versions.nodes}) if cls == NODE_HEALTH else [self._node]

    async def _list_on(self, node: int, cls: str, fresh: bool) -> dict[str, Any]:
        if node == self._node:
            return await self.list_here(cls, fresh)
        try:
            return dict(await self._bus.call(SERVICE, "health_local", node=node, timeout=self._settings.peer_deadline))
        except CoveyError as error:
            reason = f"its release has no {cls}" if isinstance(error, NoVerb) else error.message
            return {"items": [], "warnings": [f"node {node}: {reason}"]}
