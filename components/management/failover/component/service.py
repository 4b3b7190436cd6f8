"""The failover component. While no service is defined, it only answers requests and watches the registry."""

import asyncio
from contextlib import nullcontext

import covey
from covey.components.interfaces.dcm import call_dcm
from covey.components.records.guard_files import has_guard

from .commands.restart_pauses import RestartPauses
from .fencing.fencer import Fencer
from .rpc import FailoverService
from .running.device_checks import DeviceChecks
from .running.manager import Manager
from .running.planner import NodeRenamed
from .sections.section import FailoverSection
from .shared_state.mirror import Mirror
from .shared_state.restore_marker import RestoreMarker


async def main(context: covey.ComponentContext) -> None:
    """Serve `failover` and manage this node's services until cancelled."""
    mirror = Mirror(context.bus, clock=covey.TrustedClock(context.bus))
    wake = asyncio.Event()
    restart_pauses = RestartPauses(context, mirror)
    restore_marker = RestoreMarker(context.bus, mirror)
    listeners = [wake.set]
    fencer = Fencer(context, mirror)
    checks = DeviceChecks(context, mirror, fencer)

    def changed() -> None:
        restart_pauses.changed()
        restore_marker.changed()
        fencer.changed()
        for listener in listeners:
            listener()

    async def manage() -> None:
        orphans = has_guard(context.local.state_dir)
        while True:
            await wake.wait()
            wake.clear()
            if mirror.definitions or mirror.leftovers(context.local.node_name) or orphans:
                manager = Manager(context, mirror, fencer)
                orphans = False
                listeners[1:] = [manager.changed]
                service.own_statuses = manager.statuses
                try:
                    await manager.run()
                except NodeRenamed:
                    orphans = True  # The guard still runs, and the next manager takes over from it.
                wake.set()

    context.bus.inherits_headers = False
    context.bus.relays_errors = True  # The commands report the errors of the registry and of other nodes as they are.
    service = FailoverService(context, mirror, restart_pauses, fencer, checks)
    offered_by = (await call_dcm(context.bus).components()).offered_by
    has_section = offered_by.get("section.fencing") == "failover"  # A plugin keeps its section of that name.
    section = FailoverSection(context.bus)
    async with (
        context.bus.serve("failover", service),
        section.serve(context),
        section.fencing.serve(context) if has_section else nullcontext(),
    ):
        await context.ready("failover", "doctor.failover")
        jobs = (
            mirror.clock.follow(),
            restart_pauses.run(),
            restore_marker.run(),
            checks.run(),
            fencer.run(),
            manage(),
            mirror.follow(changed),
        )
        tasks = [asyncio.create_task(job) for job in jobs]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:  # in this order, because the hand-over needs the mirror
                task.cancel()
                await asyncio.wait([task])
