"""Waits for the failover services that an apply has added or changed."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from contextlib import suppress

from ....config.utilities.control_characters import one_line
from ....errors import CoveyError, Failed, NoQuorum, Timeout
from ...interfaces.cluster_file import Applied
from ...interfaces.failover import StartOutcome, query_failover
from .operation import Operation
from .waiting import poll_until

CALL_TIMEOUT_SECONDS = 10.0

GLANCE_TIMEOUT_SECONDS = 2.0
"""The time for a look at services that the apply has not changed."""

PATIENCE_SECONDS = {"starting": math.inf, "unreported": 40.0, "failed": 7.0, "unplaced": 7.0}
"""For how long an outcome is not yet final.

A node may take 35 s for its first report, and one that has blocked failover never sends any. Reports may also predate
the rollout, since a node looks for new settings and missing resources every 5 s.
"""


async def wait_for_starts(operation: Operation, applied: Applied) -> None:
    """Wait while a new or changed service is starting. Raise Failed if it has failed on every node that can run it.

    Any other state than *running* is a warning. So is the failure of an unchanged service, as after a repeated apply.
    """
    changed = {each.name for each in applied.changes if each.section == "failover" and each.action != "delete"}
    outcomes: list[StartOutcome] = []
    if changed:
        outcomes = await _wait_while_starting(operation, changed)
    else:
        with suppress(CoveyError):  # The apply does not depend on failover, which may not even have a process.
            outcomes = await query_failover(operation, timeout=GLANCE_TIMEOUT_SECONDS).start_outcomes()
    for each in outcomes:
        hint = f"see `covey failover why {each.name}`"
        if each.outcome == "failed" and each.name in changed:
            raise Failed(f"the settings were applied, but {one_line(each.detail)}", hint)
        if each.outcome != "running" and each.name in changed:
            operation.warnings.append(f"{one_line(each.detail)}; {hint}")
        elif each.outcome == "failed":
            caveat = "its entry has not changed, so this did not wait for another attempt"
            operation.warnings.append(f"{one_line(each.detail)}; {caveat}; {hint}")


async def _wait_while_starting(operation: Operation, names: Collection[str]) -> list[StartOutcome]:
    clock = asyncio.get_running_loop().time
    started_at = clock()

    async def fetch() -> list[StartOutcome]:
        try:
            return await query_failover(operation, timeout=CALL_TIMEOUT_SECONDS).start_outcomes()
        except Timeout as error:  # Losing the primary can cause a timeout, and `poll_until` retries only NoQuorum.
            raise NoQuorum(error.message) from None

    def describe_pending(outcomes: list[StartOutcome]) -> str:
        pending = [outcome for outcome, seconds in PATIENCE_SECONDS.items() if clock() < started_at + seconds]
        return "; ".join(one_line(each.detail) for each in outcomes if each.name in names and each.outcome in pending)

    return await poll_until(
        operation, fetch, describe_pending, lambda each: not describe_pending(each), "the services to start"
    )
