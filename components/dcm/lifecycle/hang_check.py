"""Decides whether a silent component hangs. Restarting one that only lacks CPU time would add to the overload."""

import asyncio
import logging
import os
from collections.abc import Callable

from covey.bus.rpc.client import Client
from covey.bus.rpc.typed.interface import ping
from covey.bus.server.interface import call_broker
from covey.components.dcm.node.scheduling import StarvationMonitor
from covey.components.dcm.settings import HANG_PING_TIMEOUT_SECONDS, MAX_MISSED_PINGS
from covey.errors import CoveyError, Timeout

log = logging.getLogger(__name__)


async def is_hung(bus: Client, name: str, overdue: Callable[[], bool] | None = None) -> bool:
    """Return whether a component stays silent for several periods in which it could have responded.

    It is pinged, unless `overdue` says whether its poll is still missing: a plugin component may have no service. A
    period does not count if the broker was slow, this process stood still, or the component waited for a CPU.
    """
    loop = asyncio.get_running_loop()
    try:
        pid = await _pid_of(bus, name)
    except CoveyError as error:
        log.info("cannot check whether %s hangs: %s", name, error)
        pid = 0
    # The thread that reads the statistics is runnable, so this process's own say nothing about an inline component.
    starvation = StarvationMonitor(pid) if pid not in (0, os.getpid()) else None
    missed, excused = 0, False
    while missed < MAX_MISSED_PINGS:
        began = loop.time()
        responsive, broker_responsive = await asyncio.gather(
            _is_responsive(bus, name, overdue), _answers_ping(bus, "bus", HANG_PING_TIMEOUT_SECONDS / 2)
        )
        if responsive:
            return False
        if starvation and starvation.check():
            if not excused:
                log.warning("%s is slow because it is waiting for a CPU; it is not restarted", name)
            excused = True
        # A period that took much longer than its timeout shows that this process itself stood still.
        elif broker_responsive and loop.time() - began < 1.5 * HANG_PING_TIMEOUT_SECONDS:
            missed += 1
    return True


async def _pid_of(bus: Client, name: str) -> int:
    """Return the process id of a component, or 0 if it is not connected. Waits for a slow broker."""
    while True:
        try:
            status = await call_broker(bus, timeout=HANG_PING_TIMEOUT_SECONDS).status()
        except Timeout:
            continue
        return next((client.pid for client in status.parties if client.name == name), 0)


async def _is_responsive(bus: Client, name: str, overdue: Callable[[], bool] | None) -> bool:
    if overdue is None:
        return await _answers_ping(bus, name, HANG_PING_TIMEOUT_SECONDS)
    await asyncio.sleep(HANG_PING_TIMEOUT_SECONDS)
    return not overdue()


async def _answers_ping(bus: Client, service: str, seconds: float) -> bool:
    try:
        await ping(bus, service, timeout=seconds)
    except Timeout:
        return False
    except CoveyError:
        # It refused the call or has exited, so it is not hung.
        pass
    return True
