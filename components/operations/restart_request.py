"""Restarts any node by asking its daemon to. `covey node restart` uses systemd instead."""

import asyncio

from covey.components.interfaces.dcm import call_dcm
from covey.errors import ConnectionLost, CoveyError, Denied, NoService, Refused, ServiceDied, Timeout, Unreachable

from .operation import Operation
from .restart import CALL_TIMEOUT_SECONDS, FORCE_EFFECT, NO_RETURN_HINT, Restart, Restarted, postpone
from .waiting import POLL_INTERVAL_SECONDS

PROBE_TIMEOUT_SECONDS = 2.0
"""A request to a daemon that is stopping may never be answered, so it is soon repeated."""

OUTAGE_HINT = f"bring back any missing registry server first; force=True {FORCE_EFFECT}"


async def restart_by_request(operation: Operation, number: int, *, force: bool) -> Restarted:
    """Ask a node's daemon to restart once that is safe, and wait for the node to return.

    Raises RestartPostponed, which `postpone` builds from the cause, if the restart was not begun.
    """
    details = await operation.dcm().node_show(number=number)
    # Address the local node as None. Its number would not work while the new daemon starts and has yet to read it.
    node = None if number == operation.bus.node.number else number
    try:
        await operation.dcm(node=node).restart_check()
    except (ConnectionLost, NoService, ServiceDied, Unreachable) as error:
        message = f"{details.name} does not respond, and may be down or restarting already: {error.message}"
        raise postpone(Refused(message, "see `covey node ls`")) from None
    except Denied:  # RestartPostponed would invite a retry, which cannot cure a missing permission.
        raise
    except CoveyError as error:
        raise postpone(error) from None

    async def restart_daemon() -> None:
        previous_id = await _request_restart(operation, node)
        try:
            async with asyncio.timeout(operation.timeout):
                await _wait_for_new_daemon(operation, node, previous_id)
        except TimeoutError:
            raise Timeout(f"{details.name} has not restarted within {operation.timeout:g} s", NO_RETURN_HINT) from None

    return await Restart(operation, node, force=force, outage_hint=OUTAGE_HINT).run(restart_daemon)


async def _request_restart(operation: Operation, node: int | None) -> str:
    """Ask a daemon to restart, and return its id from before the restart. Each run of a daemon has a new id.

    Raises RestartPostponed if the restart has certainly not begun. A lost response counts as success.
    """
    dcm = call_dcm(operation.bus, node=node, timeout=CALL_TIMEOUT_SECONDS)
    try:
        previous_id = await dcm.daemon_id()
    except CoveyError as error:
        raise postpone(error) from None
    try:
        await dcm.restart_begin()
    except CoveyError as error:
        if isinstance(error, Refused) or not error.may_have_run:
            raise postpone(error) from None
        if not isinstance(error, ConnectionLost | ServiceDied | Timeout | Unreachable):
            raise
        operation.report_note(f"the daemon may have stopped before it could respond: {error.message}")
    return previous_id


async def _wait_for_new_daemon(operation: Operation, node: int | None, previous_id: str) -> None:
    """Poll until the node responds with another daemon id, which shows that it has restarted."""
    dcm = call_dcm(operation.bus, node=node, timeout=PROBE_TIMEOUT_SECONDS)
    while True:
        try:
            if await dcm.daemon_id() != previous_id:
                return
        except CoveyError as error:
            if operation.bus.closed:
                raise
            operation.report_state(error.message)
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
