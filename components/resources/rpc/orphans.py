"""Find and purge orphans: stored resources that no plugin installed on their node provides any more.

A plugin that is blocked, disabled or failing is still installed, so its resources are not orphans. Neither are those of
a node that is offline. Each stored resource names its controller, unless release 0.1.0 wrote it.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import batched
from typing import NamedTuple

from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.client import Client
from covey.bus.text.node_names import NodeNames
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.plugins import PluginRow
from covey.components.interfaces.registry import Operation, RegistryEntry, call_registry
from covey.components.interfaces.resources import call_resources
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.messages import PREFIX
from covey.components.resources.settings import Settings
from covey.controllers.api.base import GROUP
from covey.controllers.schema.classes import CLUSTER_SCOPE, is_cluster_id
from covey.controllers.schema.queries import Row
from covey.errors import CoveyError, NotFound, NotOnline, Refused

Plugins = Sequence[PluginRow]
"""A node's controllers."""

MAX_DELETES_PER_TRANSACTION = 1000


class Orphan(NamedTuple):
    """The orphaned resources of one class on one node. `plugin` is empty if unknown."""

    cls: str
    node: int
    plugin: str
    installed: bool
    """Whether the plugin is still there, and only its class is not."""

    @property
    def hint(self) -> str:
        """How to remove the resources."""
        return f"remove them with `covey plugin purge {self.cls if self.installed or not self.plugin else self.plugin}`"

    @property
    def reason(self) -> str:
        """Why the resources are orphaned."""
        if self.plugin and not self.installed:
            return f"the plugin {self.plugin} is not installed"
        return f"no installed plugin provides {self.cls}"


class Purgeable(NamedTuple):
    """The stored resources of a plugin or a class that no node has any more."""

    locations: set[tuple[str, int]]
    """Each is a class and a node."""
    resources: list[RegistryEntry]
    skipped_nodes: list[int]


class Orphans:
    """Compares the stored resources with the plugins of their nodes."""

    def __init__(self, bus: Client, names: NodeNames, settings: Settings) -> None:
        self._names = names
        self._bus = bus
        self._settings = settings

    async def plugins(self, nodes: Collection[int]) -> dict[int, Plugins]:
        """Return the controllers of the nodes that respond and are not offline."""

        async def list_controllers(node: int) -> Plugins:
            dcm = call_dcm(self._bus, node=node, timeout=self._settings.peer_deadline)
            if not (await dcm.local()).boot_id:
                raise NotOnline("a node learns of the cluster file's classes only when it joins")
            return [row for row in await dcm.plugins() if row.group == GROUP]

        return without_errors(await call_each(nodes, list_controllers))

    async def find(self, classes: Iterable[str], plugins: Mapping[int, Plugins]) -> list[Orphan]:
        """Return the orphans of some classes on the nodes in `plugins`."""
        orphans = []
        for cls in sorted(classes):
            nodes = [node for node, rows in sorted(plugins.items()) if not any(cls in row.classes for row in rows)]
            candidates = {node: plugins[node] for node in nodes}
            if plugins and len(nodes) == len(plugins):  # Any node could provide a cluster-scoped class.
                candidates[CLUSTER_SCOPE] = [row for rows in plugins.values() for row in rows]
            stored = await asyncio.gather(*(representative_item(self._bus, cls, node) for node in candidates))
            for (node, rows), item in zip(candidates.items(), stored, strict=True):
                plugin = item.value.get("controller", "") if item else ""
                if item and not any(_may_provide(row, plugin) for row in rows):
                    orphans.append(Orphan(cls, node, plugin, any(row.name == plugin for row in rows)))
        return orphans

    async def stored_classes(self) -> list[str]:
        """Return the classes that have stored resources, reading one key of each."""
        classes: list[str] = []
        while item := await first_item(self._bus, PREFIX, f"{PREFIX}{classes[-1]}/~" if classes else ""):
            classes.append(item.key.removeprefix(PREFIX).partition("/")[0])
        return classes

    async def count(self, cls: str, node: int) -> int:
        """Count a node's stored resources of a class, except those that are gone."""
        items = await read_prefix(self._bus, node_prefix(cls, node), "stale")
        return sum(not item.value.get("gone") for item in items)

    async def annotate_rows(self, cls: str, rows: Iterable[Row], nodes: Collection[int]) -> list[str]:
        """Set `orphaned` in the rows of those `nodes` where the class is orphaned, and return warnings."""
        orphans = {orphan.node: orphan for orphan in await self.find([cls], await self.plugins(nodes))}
        for row in rows:
            if (CLUSTER_SCOPE if is_cluster_id(row.id) else row.node) in orphans:
                row.orphaned = True
        return [
            f"{self._names.format([node])}: orphaned resources: {orphan.reason}; {orphan.hint}"
            for node, orphan in orphans.items()
        ]

    async def find_purgeable(self, name: str, skip_offline: bool) -> Purgeable:
        """Return what is left of a plugin or a class. Raises Refused if a node may still have it, and NotFound."""
        nodes = await defined_nodes(self._bus, self._names)
        plugins = await self.plugins(nodes)
        installed_on = [node for node, rows in plugins.items() if any(name in (row.name, *row.classes) for row in rows)]
        if installed_on:
            hint = "uninstall it there and run `covey reload`; a blocked or disabled plugin is still installed"
            raise Refused(f"'{name}' is still installed on {self._names.format(installed_on)}", hint)
        offline = [node for node in nodes if node not in plugins]
        if offline and not skip_offline:
            hint = "start them, undefine them, or pass --skip-offline to keep their resources and purge the others"
            raise Refused(f"'{name}' may still be installed on unreachable {self._names.format(offline)}", hint)
        orphans = await self.find(await self.stored_classes(), plugins)
        classes = {orphan.cls for orphan in orphans if name in (orphan.plugin, orphan.cls)}
        selected = [
            orphan
            for orphan in orphans
            if orphan.cls in classes and (name == orphan.cls or orphan.plugin in (name, ""))
        ]
        if not selected:
            others = ", ".join(sorted({orphan.cls for orphan in orphans}))
            hint = f"orphaned classes, which can be purged by name: {others}" if others else "nothing is orphaned"
            raise NotFound(f"'{name}' has no orphaned resources", hint)
        locations = {(orphan.cls, orphan.node) for orphan in selected}
        resources = [
            item for cls, node in sorted(locations) for item in await read_prefix(self._bus, node_prefix(cls, node))
        ]
        return Purgeable(locations, resources, offline)

    async def purge(self, purgeable: Purgeable) -> None:
        """Delete the resources from the registry and from their nodes' copies."""
        await delete_all(self._bus, purgeable.resources)
        await asyncio.gather(*map(self._refresh, {item.value["node"] for item in purgeable.resources}))

    async def _refresh(self, node: int) -> None:
        """Make a node drop its copy of the deleted keys. One that is offline reads them again when it joins."""
        with suppress(CoveyError):
            await call_resources(self._bus, node=node, timeout=self._settings.peer_deadline).refresh(wait=0.01)


async def first_item(bus: Client, prefix: str, after: str = "") -> RegistryEntry | None:
    """Return the first registry item under a prefix. The read may be stale."""
    listed = await call_registry(bus).ls(prefix=prefix, after=after, limit=1, consistency="stale")
    return next(iter(listed.items), None)


async def representative_item(bus: Client, cls: str, node: int) -> RegistryEntry | None:
    """Return a stored resource with the node's latest controller and class version. Gone ones may have older ones."""
    item = await first_item(bus, node_prefix(cls, node))
    if item is None or not item.value.get("gone"):
        return item
    items = await read_prefix(bus, node_prefix(cls, node), "stale")
    return max(items, key=lambda candidate: (not candidate.value.get("gone"), candidate.mod_revision), default=None)


def node_prefix(cls: str, node: int) -> str:
    """Return the registry prefix of a node's resources of a class."""
    return f"{PREFIX}{cls}/{node}-"


async def defined_nodes(bus: Client, names: NodeNames) -> list[int]:
    """Return the numbers of the cluster's nodes, and note their names."""
    return names.learn(item.value for item in await read_prefix(bus, NODES_PREFIX))


async def delete_all(bus: Client, items: Sequence[RegistryEntry]) -> None:
    """Delete registry items in order, in as many transactions as it takes."""
    for batch in batched(items, MAX_DELETES_PER_TRANSACTION):
        then = tuple(Operation("delete", item.key) for item in batch)
        await call_registry(bus).txn(then=then)


def _may_provide(row: PluginRow, plugin: str) -> bool:
    """Whether a controller that does not report a class could still be its owner. `plugin` is the owner, if known."""
    if row.state == "failed" and row.name == plugin:  # It may have described only some of its classes.
        return True
    if row.classes or row.state in ("running", "shadowed") or row.idle:
        return False
    if plugin:
        return row.name == plugin
    return row.state != "blocked" or row.package != "covey"
