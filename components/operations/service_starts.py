"""Waits for the failover services that an apply has added, changed or deleted."""

import asyncio
import math
from collections.abc import Collection
from contextlib import suppress

from covey.bus.text.control_characters import one_line
from covey.components.client.routine_calls import polling
from covey.components.interfaces.cluster_file import Applied
from covey.components.interfaces.failover import Service, StartOutcome, query_failover
from covey.errors import CoveyError, Failed, NoService

from .operation import Operation
from .waiting import poll_until, with_transient_timeout

CALL_TIMEOUT_SECONDS = 10.0

GLANCE_TIMEOUT_SECONDS = 2.0
"""The time for a look at services that the apply has not changed."""

PATIENCE_SECONDS = {"starting": math.inf, "unreported": 40.0, "failed": 7.0}
"""For how long after the start of the wait an outcome is not yet final.

A node may take 35 s for its first report, and one that has blocked failover never sends any. Reports may also predate
the rollout, since a node looks for new settings and missing resources every 5 s.
"""

UNPLACED_SECONDS = 15.0
"""For how long no node must be able to run a service. A node's first report may precede a controller's start."""

DOWN_OUTCOMES = ("failed", "unplaced")
"""The outcomes of a service that will not run completely until somebody corrects a fault."""


def list_changed_services(applied: Applied) -> set[str]:
    """Return the names of the failover services that an apply has added or changed."""
    return {each.name for each in applied.changes if each.section == "failover" and each.action != "delete"}


async def wait_for_starts(
    operation: Operation, changed: Collection[str], context: str, repeated: Collection[str] = ()
) -> None:
    """Wait while a `changed` service is starting. Raise Failed if it, or an addition, should run and does not.

    Also raise that for the services of a `repeated` apply, so that a script cannot retry a failure into a success.
    The failure of another one is a warning, as is any other state of a changed one. The error begins with `context`.
    """
    outcomes: list[StartOutcome] = []
    if changed:
        outcomes = await _wait_while_starting(operation, changed)
    else:
        # The apply does not depend on failover, which may not even have a process.
        with suppress(CoveyError), polling(operation.bus):
            outcomes = await query_failover(operation, timeout=GLANCE_TIMEOUT_SECONDS).start_outcomes()
    for each in outcomes:
        hint = f"see `covey failover why {each.name}`"
        is_down = each.outcome in DOWN_OUTCOMES and (each.name in changed or each.name in repeated)
        is_overdue = each.outcome == "unreported" and each.name in changed
        if is_down or is_overdue:
            raise Failed(context + one_line(each.detail), hint)
        if each.outcome == "failed" or (each.outcome != "running" and each.name in changed):
            operation.warnings.append(f"{one_line(each.detail)}; {hint}")


async def wait_for_stops(operation: Operation, applied: Applied, context: str) -> None:
    """Wait while a service that an apply has deleted is stopping. Raise Failed if it may still be active."""
    deleted = {each.name for each in applied.changes if each.section == "failover" and each.action == "delete"}
    if not deleted:
        return

    async def fetch() -> list[Service]:
        try:
            services = await with_transient_timeout(query_failover(operation, timeout=CALL_TIMEOUT_SECONDS).ls())
        except NoService:  # The component has no process once no service is left.
            return []
        return [service for service in services if service.name in deleted]

    def describe_stopping(services: list[Service]) -> str:
        return "; ".join(f"{service.name} is stopping" for service in services if service.state == "stopping")

    services = await poll_until(
        operation, fetch, describe_stopping, lambda each: not describe_stopping(each), "the services to stop"
    )
    for service in services:
        if service.state in ("blocked", "unknown"):
            message = f"{context}the service {service.name} may still be active: {one_line(service.reason)}"
            raise Failed(message, f"see `covey failover why {service.name}`")


async def _wait_while_starting(operation: Operation, names: Collection[str]) -> list[StartOutcome]:
    clock = asyncio.get_running_loop().time
    started_at = clock()
    unplaced_since: dict[str, float] = {}

    async def fetch() -> list[StartOutcome]:
        nonlocal unplaced_since
        failover = query_failover(operation, timeout=CALL_TIMEOUT_SECONDS)
        outcomes = await with_transient_timeout(failover.start_outcomes())
        unplaced = [each.name for each in outcomes if each.outcome == "unplaced"]
        unplaced_since = {name: unplaced_since.get(name, clock()) for name in unplaced}
        return outcomes

    def is_pending(service: StartOutcome) -> bool:
        if service.outcome == "unplaced":
            return clock() < unplaced_since[service.name] + UNPLACED_SECONDS
        return clock() < started_at + PATIENCE_SECONDS.get(service.outcome, 0.0)

    def describe_pending(outcomes: list[StartOutcome]) -> str:
        return "; ".join(one_line(each.detail) for each in outcomes if each.name in names and is_pending(each))

    return await poll_until(
        operation, fetch, describe_pending, lambda each: not describe_pending(each), "the services to start"
    )
