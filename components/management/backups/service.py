"""The backup component: runs a `Writer` for each schedule, and collects the reports of all nodes."""

import asyncio

import covey
from covey.bus.rpc.services.withheld import WITHHELD, may_see_data, withhold
from msgspec.structs import replace

from . import SCHEDULES_PREFIX
from .interface import NodeReport, Schedule, ScheduleReport, call_backups
from .policy import check_schedule, choose_writers, summarize
from .section import BackupSection
from .writer import Writer

SERVICE = "backups"

REPORT_TIMEOUT_SECONDS = 2.0
"""Seconds to wait for another node, which is less than a metrics collector may take."""


class BackupService:
    """Scheduled backups of the registry."""

    def __init__(self, context: covey.ComponentContext) -> None:
        self._context = context
        self._writers: dict[str, Writer] = {}
        self._clock = covey.TrustedClock(context.bus)

    async def follow_schedules(self) -> None:
        """Keep a writer running for each stored schedule, until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        schedules = covey.RegistryMirror[Schedule](SCHEDULES_PREFIX, Schedule)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._clock.follow())
            async for batch in self._context.bus.registry.watch(SCHEDULES_PREFIX).batches():
                for name in schedules.apply(batch):
                    schedule, writer = schedules.values.get(name), self._writers.get(name)
                    if writer and writer.schedule != schedule:
                        del self._writers[name]
                        running.pop(name).cancel()
                    if schedule and name not in self._writers:
                        self._writers[name] = Writer(self._context, name, schedule, self._clock)
                        running[name] = tasks.create_task(self._writers[name].run())

    @covey.verb(covey.Role.LOOK, read_only=True)
    async def ls(self, request: covey.Request) -> list[ScheduleReport]:
        """Return each schedule with the age of its newest verified backup, and what each of its writers has.

        A caller below operator gets no directories, files or error messages.
        """
        bus, local = self._context.bus, await self._context.refresh()

        async def query(number: int, name: str, schedule: Schedule) -> NodeReport:
            if number == local.node:  # On a busy host a call could time out, and its backups would seem to be missing.
                return await self.report(name=name, directory=schedule.directory)
            peer = call_backups(bus, node=number, timeout=REPORT_TIMEOUT_SECONDS)
            try:
                return await peer.report(name=name, directory=schedule.directory)
            except covey.CoveyError as error:
                return NodeReport(number, local.nodes[number]["name"], responded=False, error=error.message)

        async def collect(entry: covey.RegistryEntry) -> ScheduleReport:
            name, schedule = entry.key.removeprefix(SCHEDULES_PREFIX), entry.value_as(Schedule)
            writers = choose_writers(local.nodes, local.servers)
            return summarize(name, schedule, await asyncio.gather(*(query(each, name, schedule) for each in writers)))

        reports = await asyncio.gather(*map(collect, await bus.registry.ls(SCHEDULES_PREFIX)))
        return reports if may_see_data(request) else [_status_of(report) for report in reports]

    @covey.verb(covey.Role.OPERATOR, read_only=True)
    async def findings(self, request: covey.Request) -> list[covey.Finding]:
        """Return the findings for `covey doctor`."""
        return [finding for report in await self.ls(request) for finding in check_schedule(report)]

    @covey.verb(covey.Role.COMPONENT, routine="checks")
    async def report(self, *, name: str, directory: str) -> NodeReport:
        """Return what this node has for a schedule."""
        writer, local = self._writers.get(name), self._context.local
        if writer is None or writer.schedule.directory != directory:  # The watch has yet to deliver the change.
            return NodeReport(local.node, local.node_name)
        return await writer.report()


async def main(context: covey.ComponentContext) -> None:
    """Serve `backups` and follow the schedules until cancelled."""
    service = BackupService(context)
    context.bus.inherits_headers = False
    context.bus.relays_errors = True  # Without a quorum, the commands report the registry's own error.
    async with context.bus.serve(SERVICE, service), BackupSection(context).serve(context):
        await context.ready(SERVICE, "doctor.backups")
        await service.follow_schedules()


def _status_of(report: ScheduleReport) -> ScheduleReport:
    nodes = tuple(replace(node, error=withhold(node.error), files=()) for node in report.nodes)
    return replace(report, directory=f"({WITHHELD})", nodes=nodes)
