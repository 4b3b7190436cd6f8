"""The parts of `wait_for_ready` that concern a whole connection. `bus/rpc/readiness.py` has the waiting."""

import logging
from pathlib import Path
from typing import Any

from covey.bus.messages import suspension_error
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.readiness import until_ready
from covey.errors import CoveyError, not_run

log = logging.getLogger(__name__)


async def wait_for_node(state: Path, cluster: str | None, timeout: float) -> None:
    """Wait until a node accepts connections and, if the program wants a `cluster`, knows which one it is in."""
    has_warned = False

    async def probe(_seconds: float) -> None:
        nonlocal has_warned
        try:
            async with connect(state) as bus:
                if cluster is not None and not bus.node.cluster_id:
                    raise not_run(suspension_error(cluster, bus.node, has_left=False))
        except CoveyError as error:
            if error.is_transient and not has_warned:  # With a wrong directory, the program would hang silently.
                log.warning("waiting for the node: %s", error)
                has_warned = True
            raise

    await until_ready(probe, timeout)


class NeverWaiting:
    """Stands in for a connection that has `wait_for_ready`, and makes calls that do not wait.

    Locks, groups and the like have their own rules for an outage, and must learn of it at once.
    """

    waits_for_ready = False
    call = Client.call  # It reads `waits_for_ready` here, and all other state from the connection.

    def __init__(self, connection: Client) -> None:
        self._connection = connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)
