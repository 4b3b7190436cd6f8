"""Restarts a node's daemon without interrupting its failover services or the registry.

The failover component resumes what it paused by itself, so this process may end at any point.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from covey.bus.rpc.typed.results import Result
from covey.components.client.locks.client import Lock, read_holders
from covey.components.client.locks.queue import lock_prefix
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import ClusterStatus
from covey.components.interfaces.maintenance import call_maintenance
from covey.components.interfaces.registry import call_registry
from covey.components.records.failover import SERVICES
from covey.errors import CoveyError, NoService, Refused, RestartPostponed, Timeout

from . import restart_safety as safety
from .hazards import IDLE_STATES, PREDICT_TIMEOUT_SECONDS, predict_lost_quorum
from .operation import Operation
from .turns import LOCK_NAME, create_turn_lock
from .waiting import POLL_INTERVAL_SECONDS, TRANSIENT_ERRORS

RESTART_TIMEOUT_SECONDS = 300.0
"""The default for each wait: for the restarts of other registry servers, and for the node's return."""

LOCK_TTL_SECONDS = 60.0

SETTLE_SECONDS = 10.0
"""How long an obstacle may last before the restart is postponed. An election or a short start ends within it."""

CALL_TIMEOUT_SECONDS = 30.0

NO_RETURN_HINT = "see `covey cluster status`; services that were paused for the restart resume when the node is online"

FORCE_EFFECT = (
    "pauses all failover services and accepts an outage of the registry, in which programs can lose their locks"
)
OUTAGE_HINT = f"`covey node restart --allow-outage` {FORCE_EFFECT}"


def postpone(error: CoveyError) -> RestartPostponed:
    """Return the error that reports an obstacle to the restart."""
    return RestartPostponed(f"the restart is postponed: {error.message}", error.hint)


class Restarted(Result, frozen=True):
    """The state of a node after its restart, and the failover services that were paused meanwhile."""

    node_state: str
    services: list[str]


class Restart:
    """One restart of the node with the number `node`, or of the local one.

    The operation's timeout limits both the wait for other servers' restarts and the wait for this node's return.
    """

    def __init__(
        self, operation: Operation, node: int | None = None, *, force: bool, outage_hint: str = OUTAGE_HINT
    ) -> None:
        self._operation = operation
        self._bus = operation.bus
        self._timeout = operation.timeout
        self._node = node
        self._force = force
        self._outage_hint = outage_hint
        self._lock: Lock | None = None
        self._has_warned = False

    async def run(self, restart_daemon: Callable[[], Awaitable[None]]) -> Restarted:
        """Raises RestartPostponed if the daemon was left running. `restart_daemon` returns once the new one runs."""
        try:
            services = await self._prepare()
        except BaseException as error:
            await self._release_lock()
            if isinstance(error, CoveyError):
                raise postpone(error) from None
            raise
        number = self._number
        try:
            await restart_daemon()
            state = await self._wait_for_return(number, services)
        except RestartPostponed:
            await self._release_lock()
            raise
        except BaseException:
            if self._lock is not None:  # The lock is left to expire, because the daemon may be about to stop.
                await self._lock.abandon()
            raise
        await self._release_lock()
        return Restarted(state, services or [])

    @property
    def _number(self) -> int:
        return self._node or self._bus.node.number

    @property
    def _subject(self) -> str:
        """What messages call the node."""
        return "this node" if self._node is None else f"node {self._node}"

    async def _prepare(self) -> list[str] | None:
        """Return the services that were paused, or None if the node takes no part in a cluster."""
        status = await _retry_refusals(self._read_settled_status)
        if status.node_state in IDLE_STATES:
            return None
        if safety.is_server(status, self._number):
            await self._acquire_lock(status.node_names()[self._number])
        return await _retry_refusals(self._pause_services)

    async def _read_status(self) -> ClusterStatus:
        return await call_dcm(self._bus, node=self._node, timeout=CALL_TIMEOUT_SECONDS).cluster_status()

    async def _read_settled_status(self) -> ClusterStatus:
        status = await self._read_status()
        if status.node_state not in IDLE_STATES:
            safety.check_online(status, self._subject)
        return status

    async def _acquire_lock(self, node_name: str) -> None:
        if holders := await read_holders(self._bus, lock_prefix(LOCK_NAME)):
            self._operation.report_note(f"waiting for the restart of {holders[0].value}")
        lock = create_turn_lock(self._bus, LOCK_TTL_SECONDS, node_name)
        try:
            async with asyncio.timeout(self._timeout):
                await lock.acquire()
        except TimeoutError:
            message = f"the lock {LOCK_NAME} was not free within {self._timeout:g} s"
            raise Refused(message, "see `covey registry locks`") from None
        self._lock = lock

    async def _release_lock(self) -> None:
        if self._lock is not None:
            with suppress(CoveyError):  # It expires.
                await self._lock.release()

    async def _pause_services(self) -> list[str]:
        status = await self._read_status()
        safety.check_online(status, self._subject)
        name = status.node_names()[self._number]
        outage = await predict_lost_quorum(self._operation, status, name, PREDICT_TIMEOUT_SECONDS)
        if outage and not self._force:
            raise Refused(outage, self._outage_hint)
        if outage and not self._has_warned:
            self._has_warned = True
            self._operation.warn_before_acting(f"{outage}; all failover services are paused meanwhile")
        if self._lock is not None:
            self._lock.check()
        failover = call_maintenance(self._bus, node=self._node, timeout=CALL_TIMEOUT_SECONDS)
        try:
            return await failover.pause_for_restart(everywhere=bool(outage))
        except NoService:
            pass  # The component has no process until a service is defined.
        if (await call_registry(self._bus).ls(prefix=SERVICES, limit=1)).items:
            message = f"the failover component is not running on {self._subject}"
            raise Refused(message, "see `covey plugin why failover`")
        return []

    async def _wait_for_return(self, number: int, services: list[str] | None) -> str:
        """Return the node's state once it is back, and its services are managed again."""
        pending = "it does not respond"
        with suppress(TimeoutError):
            async with asyncio.timeout(self._timeout):
                while True:
                    try:
                        status = await self._read_status()
                        pending = "" if services is None else await self._describe_pending(status, number, services)
                        if not pending:
                            return status.node_state
                    except CoveyError as error:
                        if self._bus.closed:
                            raise
                        pending = f"it does not respond: {error.message}"
                    await asyncio.sleep(POLL_INTERVAL_SECONDS)
        raise Timeout(f"the daemon was restarted, but after {self._timeout:g} s {pending}", NO_RETURN_HINT)

    async def _describe_pending(self, status: ClusterStatus, number: int, services: list[str]) -> str:
        if status.node_state == "offline":  # An operator has taken it offline meanwhile.
            return ""
        if not safety.has_rejoined(status, number):
            return f"the node has not rejoined: {status.reason or status.node_state}"
        for row in await call_maintenance(self._bus, node=self._node).ls() if services else ():
            is_settled = row.state == "running" or not row.enabled or (row.paused and not row.paused_for)
            if row.name in services and not is_settled:
                return f"the service {row.name} is {row.state}: {row.reason}"
        return ""


async def _retry_refusals[T](attempt: Callable[[], Awaitable[T]]) -> T:
    loop = asyncio.get_running_loop()
    give_up_at = loop.time() + SETTLE_SECONDS
    while loop.time() < give_up_at:
        with suppress(Refused, *TRANSIENT_ERRORS):
            return await attempt()
        await asyncio.sleep(1.0)
    return await attempt()
