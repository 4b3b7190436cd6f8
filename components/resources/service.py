"""The Resource Manager's entry point, which serves `resources` together with the management features."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any, cast

from covey.bus.messages import Role
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.services.service import rpc_methods, verb
from covey.components.client.connection import Connection
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import Finding, main_address
from covey.components.sections.plan import SERVICE as SECTION_SERVICE
from covey.components.sections.service import PlannerService
from covey.controllers.runtime.interface import call_controller
from covey.controllers.schema.classes import ClassDescription, from_wire
from covey.controllers.schema.queries import AssignedResources, ClusterMember
from covey.errors import NoQuorum
from covey.plugins import management

from .actors.candidacy import Candidacies
from .boot import Boot
from .host import ResourcesHost
from .messages import DescribeClass
from .rpc.resource_rpc import ResourceHandlers


class ResourcesService(ResourceHandlers):
    """Query and change resources across the cluster."""

    def __init__(self, host: ResourcesHost, candidacies: Candidacies) -> None:
        self._host = host
        self._health_classes = host.health_classes
        self._candidacies = candidacies
        self._bus = host.context.bus
        self._runner = host.runner
        self._cluster = host.cluster
        self._changes = host.router
        self._settings = host.settings
        self._large_results = host.large_results

    @verb(Role.OPERATOR, read_only=True, routine="checks")
    async def findings(self) -> list[Finding]:
        """Check conditions, responses, orphans, class versions, actors and the rollout for `covey doctor`."""
        checks = (*self._host.finding_checks, self._cluster.actors.findings)
        return [finding for check in checks for finding in await check()]

    @verb(Role.COMPONENT)
    async def misfits(self, *, controller: str, planned: list[dict[str, Any]] | None = None) -> list[str]:
        """Return a message for each declaration and condition that does not fit a controller's present classes.

        An apply or a reload that has restarted the controller ends with this call. So it also waits until this node
        lists the classes, and the user's next command finds them. With `planned`, it checks those classes instead.
        """
        # The controller has had the classes of its stored resources, so one that it no longer describes is lost.
        stored = self._host.machine.writer.resources(controller)
        classes: dict[str, ClassDescription | None] = {resource.cls: None for resource in stored}
        if planned is None:
            # The controller itself is asked, because the Resource Manager may not have noticed its restart yet.
            described = await call_controller(self._bus, service=f"controller.{controller}").classes()
            present = list(map(from_wire, described))
            await self._cluster.variants.wait_for_own(present)
        else:
            present = list(map(from_wire, planned))
        classes |= {description.name: description for description in present}
        return [message for check in self._host.misfit_checks for message in await check(classes)]

    @verb(Role.COMPONENT, routine="checks")
    async def declared_local(self, *, cls: str, known: str = "") -> AssignedResources:
        """Return this node's declared resources of a class as `{version, items}`, for the class's controller.

        `known` is the version that the caller has already. If that is still current, the items are left out.
        """
        return await self._host.list_declared(await self._runner.request(DescribeClass(cls)), known)

    @verb(Role.COMPONENT)
    async def members(self) -> list[ClusterMember]:
        """Return `{name, address, online, number, labels}` for each node. Raises NoQuorum."""
        own_labels = self._host.enforced_labels()  # They have selected the declarations. The DCM's may be older.
        status = await call_dcm(self._bus).cluster_status()
        if not status.quorate:  # A node that is cut off does not know which are online.
            raise NoQuorum("this node has no quorum")
        members = []
        for node in sorted(status.nodes, key=lambda node: node.number):
            is_own = node.number == self._bus.node.number
            # This node counts as online while it joins, so that what is derived from the list does not change twice.
            is_online = node.state == "online" or is_own
            labels = own_labels if is_own and own_labels is not None else node.labels
            members.append(ClusterMember(node.name, main_address(node.addresses), is_online, node.number, labels))
        return members


async def main(context: ComponentContext) -> None:
    """Serve `resources` on this node until cancelled."""
    bus, host = context.bus, ResourcesHost(context)
    boot = Boot(host)
    candidacies = Candidacies(cast("Connection", bus), context.local.node, host.machine, host.runner)
    try:
        management.load_hooks().extend_resources(host=host)
        methods = rpc_methods(ResourcesService(host, candidacies), *host.handlers)
        async with bus.serve(context.name, methods) as service, AsyncExitStack() as sections:
            for name, planner in host.sections.items():
                await sections.enter_async_context(bus.serve(SECTION_SERVICE + name, PlannerService(planner)))
            service.cluster_id = context.local.cluster_id
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(host.runner.driver.failed())
                tasks.create_task(boot.run())
                tasks.create_task(candidacies.run(host.duties))
                for run in host.tasks:
                    tasks.create_task(run())
    finally:
        host.runner.driver.stop()
        await host.background.close()
