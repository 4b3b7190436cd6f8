"""The threads behind `asyncio.to_thread` in a third party's component, which calls that hang can use up."""

import asyncio
import logging
import os
import time
from collections.abc import Callable
from concurrent import futures
from pathlib import Path

from covey.bus.stacks import format_location, lines_of_thread
from covey.components.system.thread_reserve import PoolWithReserve
from covey.controllers.commands.orphans import kill_descendants_of_thread
from covey.errors import PluginError

log = logging.getLogger(__name__)

THREAD_COUNT = min(32, (os.process_cpu_count() or 1) + 4)
"""As many as asyncio's own pool has."""

CHECK_SECONDS = 5.0
GIVE_UP_SECONDS = 30.0
STOP_GRACE_SECONDS = 2.0


class ComponentPool(PoolWithReserve):
    """A pool that is *stuck* while all its threads are busy with the same jobs, and one of those is abandoned."""

    async def watch(self, name: str, report: Callable[[str], object]) -> None:
        """Report the source line while the pool is stuck. Raises PluginError once that has lasted too long."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            running = self.running.copy()
            abandoned = [thread for thread, job in running.items() if job.is_abandoned]
            if len(running) < THREAD_COUNT or not abandoned:
                continue
            seconds = time.monotonic() - max(job.started_at for job in running.values())
            if seconds >= GIVE_UP_SECONDS:
                raise PluginError(f"it has had no free thread for {GIVE_UP_SECONDS:g} s")
            if seconds >= CHECK_SECONDS:
                problem = (
                    f"calls that hang hold all its threads{format_location(lines_of_thread(abandoned[0].ident or 0))}"
                )
                log.error("component %s: %s", name, problem)
                report(problem)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads. Kill the subprocesses of those that do not end soon, because they may wait for these."""
        if wait:
            futures.wait(self.running.copy().values(), STOP_GRACE_SECONDS)
            for thread in self.running.copy():
                kill_descendants_of_thread(Path(f"/proc/self/task/{thread.native_id}"))
        super().shutdown(wait, cancel_futures=cancel_futures)
