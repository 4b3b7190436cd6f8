"""Labels that change under a declaration or a service with a selector. `Declared` and `Services` check the hosts."""

import asyncio
import copy
import json
from collections.abc import AsyncIterator, Iterator

from covey.components.records.catch_up import CAUGHT_UP_PREFIX

from explore.sites import NODES
from explore.steps import step
from explore.wanted import wanted_by
from explore.world import Area, Unsettled, World

from .declared import RETRY_SECONDS, Declared
from .edits import Edits
from .plans import Plans
from .services import Services, units_of

SHOP_HOSTS = (["n1", "n2"], ["n2", "n3"], ["n3", "n4"], ["n1", "n3", "n4"])


class Labels(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._written: dict[str, dict[str, str]] = {}
        """The labels in the node files that a step has edited."""

    @step("labels", weight=4, edit=("make-declaration-fewer", "raise-value-owner"), undefine=(False, True))
    async def edit_selected(self, edit: str, undefine: bool) -> None:
        await self.world.area(Edits).edit_declarations("make-declaration-selected", undefine)
        await self.world.area(Edits).edit_declarations(edit, undefine)

    @step("labels", weight=8, node=NODES, role=("web", "web", "db", None))
    async def relabel(self, node: str, role: str | None) -> None:
        world = self.world
        await world.read_settings()
        baseline = await world.area(Plans).baseline()
        before = self._keys_of(node)
        await self._set_label(node, "role", role)
        await world.read_settings()
        world.area(Declared).forget_cancelled_removals()
        if self._keys_of(node) - before:
            world.area(Declared).touched.mark([node])  # It catches up, which no plan has announced.
        for key in before - self._keys_of(node):
            if baseline.is_converged and world.is_calm():
                await self._check_release(node, key)

    @step("labels", weight=6, nodes=SHOP_HOSTS)
    async def label_service_hosts(self, nodes: list[str]) -> None:
        """Give a label to these nodes and take it from the others, and let the shop select it."""
        world = self.world
        for node in nodes:
            await self._set_label(node, "runs", "shop")
        for node in sorted(self._written.keys() - nodes):
            await self._set_label(node, "runs", None)
        await world.read_settings()
        document = copy.deepcopy(world.settings)
        if service := document.get("failover", {}).get("shop"):
            service["nodes"] = {"runs": "shop"}
            edits = world.area(Edits)
            await edits.change(f"cluster apply {edits.write(document)}")

    async def _set_label(self, node: str, key: str, value: str | None) -> None:
        labels = self._written.setdefault(node, {})
        labels.pop(key, None)
        if value:
            labels[key] = value
        path = self.world.site.nodes[node].file
        document = json.loads(path.read_text())
        document["node"]["labels"] = labels
        path.write_text(json.dumps(document))
        await self._reload(node)

    async def _reload(self, node: str) -> None:
        """Only a warning excuses the stop of a service."""
        outcome = await self.world.covey("reload", node)
        services = self.world.area(Services)
        for name, service in services.definitions.items():
            if any(each.startswith(f"{name} on ") or "are unknown" in each for each in outcome.warnings):
                services.announced.mark(units_of(service))

    def _find_misplaced_services(self) -> Iterator[Unsettled]:
        for name, service in self.world.area(Services).definitions.items():
            selector = service.get("nodes")
            if not isinstance(selector, dict):
                continue
            for node, host in self.world.hosts.items():
                is_selected = selector.items() <= self._written.get(node, {}).items()
                if not is_selected and any(map(host.runs, units_of(service))):
                    yield Unsettled("service-on-unselected-host", f"{name} runs on {node}")

    def _keys_of(self, node: str) -> set[str]:
        return {each.key for each in wanted_by(self.world.settings) if each.node == node}

    async def _check_release(self, node: str, key: str) -> None:
        """A host that has stopped matching keeps its resource, and an edit of it is not undone."""
        world = self.world
        host = world.hosts[node]
        started_at = world.now()
        edited = (host.read_setting(key) or {}) | {"Value": 1000}
        host.write_setting(key, edited)
        await asyncio.sleep(RETRY_SECONDS)
        if host.read_setting(key) != edited and world.is_calm_since(started_at):
            world.report("unselected-host-changed", f"{key} on {node} is {host.read_setting(key)}")

    async def repair(self) -> None:
        """Repeat the reloads that a fault has prevented."""
        for node, labels in self._written.items():
            if self.world.settings.labels.get(node) != labels:
                await self._reload(node)

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if not self._written:
            return
        for each in self._find_misplaced_services():
            yield each
        for node in await self.world.query("dcm", "node_ls") or ():
            labels = self._written.get(node["name"], {})
            if node["labels"] != labels:
                yield Unsettled("labels-not-stored", f"{node['name']} has {node['labels']}, not {labels}")
            entry = await self.world.query("registry", "get", key=f"{CAUGHT_UP_PREFIX}{node['number']}")
            if labels and (entry is None or entry["value"]["labels"] != labels):
                yield Unsettled("never-caught-up", f"{node['name']} has {labels}, and reports {entry}", 180)
