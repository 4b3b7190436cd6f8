"""The backup component: runs a `Writer` for each schedule, and collects the reports of all nodes."""

from __future__ import annotations

import asyncio
from typing import Any

import covey
import msgspec

from ..registry.client import read_all
from . import SCHEDULES_PREFIX
from .interface import NodeReport, Schedule, ScheduleReport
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

    async def follow_schedules(self) -> None:
        """Keep a writer running for each stored schedule, until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            async for change in self._context.bus.registry.watch(SCHEDULES_PREFIX):
                name = change.key.removeprefix(SCHEDULES_PREFIX)
                if self._writers.pop(name, None):
                    running.pop(name).cancel()
                if change.type == "put":
                    self._writers[name] = Writer(self._context, name, change.value_as(Schedule))
                    running[name] = tasks.create_task(self._writers[name].run())

    @covey.verb()
    async def ls(self) -> Any:
        """Return each schedule with the age of its newest verified backup, and what each of its writers has."""
        return msgspec.to_builtins(await self._collect_reports())

    @covey.verb()
    async def findings(self) -> Any:
        """Return the findings for `covey doctor`."""
        reports = await self._collect_reports()
        return msgspec.to_builtins([finding for report in reports for finding in check_schedule(report)])

    @covey.verb(covey.Role.COMPONENT)
    async def report(self, *, name: str, directory: str) -> Any:
        """Return what this node has for a schedule."""
        writer, local = self._writers.get(name), self._context.local
        if writer is None or writer.schedule.directory != directory:  # The watch has yet to deliver the change.
            return msgspec.to_builtins(NodeReport(local.node, local.node_name))
        return msgspec.to_builtins(await writer.report())

    async def _collect_reports(self) -> list[ScheduleReport]:
        bus, local = self._context.bus, await self._context.refresh()

        async def query(number: int, name: str, schedule: Schedule) -> NodeReport:
            try:
                arguments: dict[str, Any] = {"name": name, "directory": schedule.directory}
                response = await bus.call(SERVICE, "report", node=number, timeout=REPORT_TIMEOUT_SECONDS, **arguments)
            except covey.CoveyError as error:
                return NodeReport(number, local.nodes[number]["name"], responded=False, error=error.message)
            return msgspec.convert(response, NodeReport)

        async def collect(item: dict[str, Any]) -> ScheduleReport:
            name, schedule = item["key"].removeprefix(SCHEDULES_PREFIX), msgspec.convert(item["value"], Schedule)
            writers = choose_writers(local.nodes, local.servers)
            return summarize(name, schedule, await asyncio.gather(*(query(each, name, schedule) for each in writers)))

        return await asyncio.gather(*map(collect, await read_all(bus, SCHEDULES_PREFIX)))


async def main(context: covey.ComponentContext) -> None:
    """Serve `backups` and follow the schedules until cancelled."""
    service = BackupService(context)
    context.bus.relays_errors = True  # Without a quorum, the commands report the registry's own error.
    async with context.bus.serve(SERVICE, service), BackupSection(context).serve(context):
        await context.ready(SERVICE, "doctor.backups")
        await service.follow_schedules()
