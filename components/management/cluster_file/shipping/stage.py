"""The two places at which an apply deals with shipped plugins: before its sections are planned, and afterwards.

Most nodes never plan a file, so the other modules of this package are imported on first use.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from covey.components.dcm.node.state import LocalNode
from covey.components.interfaces.cluster_file import Change
from covey.components.management.cluster_file.controller_section import ControllerPlanner
from covey.components.management.declared.model.declaration import GUARD_KEY, SECTION
from covey.components.sections.plan import APPLICATIONS_SECTION, ClusterFile, Plan
from covey.components.sections.section import locate_problems
from covey.components.sections.service import revision_of
from covey.config.loading.findings import Finding
from covey.controllers.packages.manifest import APP_CLASS

if TYPE_CHECKING:
    from .planner import RecentTrials, Shipment


class Shipping:
    """Plans the shipped plugins of each file that this node applies."""

    def __init__(self, local_node: LocalNode, controllers: ControllerPlanner) -> None:
        self._local_node = local_node
        self._controllers = controllers
        self._recent: RecentTrials = {}

    async def plan(self, file: ClusterFile, sections: Collection[str]) -> Shipment:
        """Return the plugins of a file. `sections` are those of its sections that this node serves. Raises Denied."""
        from .declared_plugins import read_plugins
        from .planner import PluginPlanner, Shipment

        bus = self._local_node.bus
        labels = {node.name: node.labels for node in self._local_node.nodes.values()}
        guard = await revision_of(bus, GUARD_KEY)
        declared = await read_plugins(bus, file, labels, has_section=SECTION in sections)
        if not (declared.before or declared.changed):
            return Shipment()
        shipment = await PluginPlanner(self._local_node, self._controllers, self._recent, file).plan(declared, sections)
        shipment.plan.compare[GUARD_KEY] = guard
        return shipment

    async def check_uses(self, file: ClusterFile, plan: Plan, shipment: Shipment) -> list[Finding]:
        """Return the errors that the plugins cause in the plan of a whole file, and add the warnings to it."""
        if not plan.changes or not (shipment.before or shipment.after):
            return []
        from .uses import UseCheck

        return await locate_problems(file, await UseCheck(self._local_node, plan, shipment).run())

    async def check_apps(self, file: ClusterFile, plan: Plan) -> list[Finding]:
        """Return the errors of the apps in the valid plan of a whole file, and add the warnings to it."""
        if not any(map(_may_concern_apps, plan.changes)):
            return []
        from .apps import AppCheck

        return await locate_problems(file, await AppCheck(self._local_node, plan).run())


def _may_concern_apps(change: Change) -> bool:
    if change.section == SECTION:
        return bool(change.after) and change.after["class"] == APP_CLASS
    return change.section == APPLICATIONS_SECTION
