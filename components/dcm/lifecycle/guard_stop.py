"""Stops the failover services of a node that has dropped out of the view, and then does not rejoin after all.

Such a node has left its services to their guard. If it is taken offline, has been undefined or is a clone, no failover
component runs that could order the stop. Safety does not depend on this module, since the guard keeps its deadlines.

The *view* is the list of the cluster's live members. The *guard* is a separate process that stops a node's failover
services if their leases are not renewed.
"""

import asyncio
import logging
import os
import signal
from contextlib import closing
from pathlib import Path

from covey.components.records.guard_files import GUARD_DIRECTORY, GUARD_SOCKET, started_services
from covey.components.system.guard_process import read_guard_pid

from .stop_extensions import StopExtensions

log = logging.getLogger(__name__)

SILENCE_SECONDS = 10.0
"""How long the node waits for a guard that sends no heartbeat."""

READ_BYTES = 65536


async def stop_guard(state_dir: Path, extensions: StopExtensions) -> None:
    """Send SIGTERM to the guard, which then stops the services that are not paused, and wait for it to exit.

    Each heartbeat from the guard extends the time that the node is allowed for stopping.
    """
    directory = state_dir / GUARD_DIRECTORY
    if not await asyncio.to_thread(started_services, directory):
        return
    try:
        reader, writer = await asyncio.open_unix_connection(directory / GUARD_SOCKET)
        with closing(writer):
            if pid := read_guard_pid(writer.get_extra_info("socket")):
                log.info("stopping the guard of the failover services, process %d", pid)
                os.kill(pid, signal.SIGTERM)
                while await asyncio.wait_for(reader.read(READ_BYTES), SILENCE_SECONDS):
                    extensions.extend("failover", SILENCE_SECONDS)
    except TimeoutError:
        log.warning("the guard does not respond, so failover services may still run here; see %s", directory)
    except OSError as error:
        log.info("cannot reach the guard, which may have exited: %s", error)
    extensions.remove("failover")
