"""Finds the planners of the sections on this node, and wakes those that start on demand."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from covey.components.daemon.hosting.host import ComponentHost
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.sections.plan import APPLICATIONS_SECTION, FUNCTION, Planner, hidden_sections
from covey.components.sections.service import RemotePlanner
from covey.components.sections.versions import Settings
from covey.errors import CoveyError, NotOnline

PLUGIN_START_WAIT_SECONDS = 10.0
"""Seconds to wait for plugin components that are starting, since they may serve sections."""

DUMP_TIMEOUT_SECONDS = 5.0
"""Seconds for which a planner that does not respond may delay a change of other sections."""


class SectionPlanners:
    """The planners of the DCM's own sections, and those that other components serve."""

    def __init__(
        self, rpc: RpcContext, host: ComponentHost, controllers: Planner, networks: Planner, applications: Planner
    ) -> None:
        self._rpc = rpc
        self._host = host
        self._controllers = controllers
        self._networks = networks
        self._applications = applications

    async def read_settings(self, plugin_wait: float) -> Settings:
        """Return the sections that this node knows, after waiting up to `plugin_wait` seconds for starting plugins."""

        async def dump(planner: Planner) -> Settings:
            with suppress(CoveyError, TimeoutError):
                async with asyncio.timeout(DUMP_TIMEOUT_SECONDS):
                    dumped = await planner.dump()
                return {section: dumped.get(section, {}) for section in planner.sections}
            return dict.fromkeys(planner.sections)

        await self._host.wake_needed()
        await self._host.settled(plugin_wait)
        settings: Settings = {section: {} for section in self.dormant_sections()}
        for sections in await asyncio.gather(*map(dump, self._active_planners())):
            settings |= sections
        return settings

    async def find(self, sections: Sequence[str] | None, text: str = "") -> list[Planner]:
        """Return the planners. One without a process has nothing stored, so it starts only if `text` needs it."""
        from covey.config.cluster_file import read_outline

        self._rpc.require_online("apply or dump a cluster file")
        await self._host.settled(PLUGIN_START_WAIT_SECONDS)
        dormant = self.dormant_sections()
        # Searching the text first saves parsing it, but a name may also be part of a value such as /var/backups.
        if any(section in text for section in dormant):
            for section in (await asyncio.to_thread(read_outline, text, "", dormant)).sections:
                self._host.wake(dormant[section])
        await self._host.wake_needed()
        await self._host.settled(PLUGIN_START_WAIT_SECONDS)
        return [
            planner for planner in self._active_planners() if sections is None or set(sections) & set(planner.sections)
        ]

    def dormant_sections(self) -> dict[str, str]:
        """Return the plugin of each section whose planner has no process yet."""
        return {
            function.removeprefix(FUNCTION): plugin
            for plugin, declaration in self._host.dormant().items()
            for function in declaration.offers
            if function.startswith(FUNCTION)
        }

    def hidden_sections(self) -> dict[str, str]:
        """Explain each plugin's section that a built-in one hides."""
        return hidden_sections(self._host.graphs().offered_by)

    def _active_planners(self) -> list[Planner]:
        bus, node = self._rpc.local_node.bus, self._rpc.local_node.require_replica().node.number
        # The controllers come first, because other sections may use their classes.
        planners: list[Planner] = [
            self._controllers,
            self._networks,
            RemotePlanner(bus, node, "conditions", "responses"),
            RemotePlanner(bus, node, "resources"),
        ]
        if not self._host.plugin_offering(FUNCTION + APPLICATIONS_SECTION):
            planners.append(self._applications)
        taken = {"covey", *(name for planner in planners for name in planner.sections)}
        offered = {
            function.removeprefix(FUNCTION)
            for function in self._host.graphs().offered_by
            if function.startswith(FUNCTION)
        }
        return planners + [RemotePlanner(bus, node, name) for name in sorted(offered - taken)]


def not_running_error(section: str) -> NotOnline:
    """Return the error for a section whose planner has no process."""
    message = f"the component that serves the section '{section}' is not running on this node"
    return NotOnline(message, "see `covey plugin ls`, or use another node")
