"""The planner of the sections `networks` and `subnets`."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from covey.bus.messages import Role
from covey.components.dcm.lifecycle.watcher import Watcher
from covey.components.dcm.network.as_sections import table_as_sections
from covey.components.dcm.network.topology import DEFAULT_NETWORK, Networks
from covey.components.dcm.network.transactions import GUARD_KEY, update_table
from covey.components.dcm.network.trial_driver import confirm_routes
from covey.components.dcm.node.cluster_queries import read_global, read_value
from covey.components.dcm.node.state import LocalNode, new_id
from covey.components.interfaces.cluster_file import Change
from covey.components.sections.plan import ClusterFile, Plan


class NetworkSections:
    """The `Planner` of networks and subnets. `services` returns the services that may have a priority.

    They are no `Section`, because the registry has them as one table by id, which lets them be renamed.
    """

    sections = ("networks", "subnets")

    def __init__(
        self, local_node: LocalNode, watcher: Watcher, services: Callable[[], Awaitable[Collection[str]]]
    ) -> None:
        self._local_node = local_node
        self._watcher = watcher
        self._services = services

    async def plan(self, file: ClusterFile) -> Plan:
        from .network_file import NetworkDraft, read_networks

        sections = await asyncio.to_thread(read_networks, file.text, file.name)
        # The guard is read before the table, so that any change after the table was read fails the comparison.
        guard_value, guard_revision = await read_value(self._local_node.bus, GUARD_KEY, self._local_node.cluster_id)
        current = await self._read_topology()
        services = {*await self._services(), *current.services()}
        draft = await asyncio.to_thread(NetworkDraft, current, sections, file.prunes, services, new_id)
        plan = Plan(await asyncio.to_thread(sections.findings, draft.problems), compare={GUARD_KEY: guard_revision})
        before, after = table_as_sections(current.table), table_as_sections(draft.table)
        for section in self.sections:
            plan.describe(section, before[section], after[section], sections.written.get(section))
            plan.reserve_for_admin(section, before[section])
        if plan.changes:
            plan.role = Role.ADMIN
            operations = update_table(current.table, draft.table, guard_revision, guard_value)["then"]
            plan.put = {operation["key"]: operation["value"] for operation in operations if operation["op"] == "put"}
            plan.delete = [operation["key"] for operation in operations if operation["op"] == "delete"]
            # Without its subnet an address can fall into the default network, a side effect that the changes omit.
            plan.warnings = [
                f"the addresses in the subnet {subnet.name} move from the network {subnet.network} "
                f"to `{DEFAULT_NETWORK}`"
                for id, subnet in current.table.subnets.items()
                if id not in draft.table.subnets and subnet.network != DEFAULT_NETWORK
                if any(
                    Networks(draft.table, {}).network_of(member.address) == DEFAULT_NETWORK
                    for member in current.addresses_in_subnet(id)
                )
            ]
            # The trial makes the nodes test their new routes, which is pointless for a file that is refused anyway.
            if not any(finding.severity == "error" for finding in plan.findings):
                servers = self._local_node.require_replica().servers.servers
                planned = Networks(draft.table, current.nodes)
                plan.warnings += await confirm_routes(self._local_node.bus, current, planned, servers)
        return plan

    async def applied(self, changes: list[Change]) -> None:
        await self._watcher.catch_up()

    async def dump(self) -> dict[str, dict[str, Any]]:
        return table_as_sections((await self._read_topology()).table)

    async def _read_topology(self) -> Networks:
        config = await read_global(self._local_node.bus, self._local_node.cluster_id)
        return Networks(config.networks, config.node_table().nodes)
