"""Takes a cluster offline from the top: first its services, then its nodes, and the quorum last.

A service needs the quorum to stop in order, because its node must renew a lease until the stop has ended and then
record the stop. It must also not follow the nodes that are still online. So the *coordinator*, which is the node that
runs the command, first stores `SHUTDOWN_KEY`, and waits until failover has stopped all services where they run.

Nobody deletes that key. The coordinator renews it until it is offline itself, and the key expires once a registry with
a quorum has seen no renewal for its time to live. The services therefore start again whichever command brings the
quorum back, and also if the coordinator is lost halfway. The nodes of a returning cluster have that time to report, so
a service normally starts where it has stopped.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from covey.bus.polling import Poll
from covey.bus.rpc.driver import Background
from covey.components.client.stop_extensions import follow_stop_extensions
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.settings import (
    CONTROL_TIMEOUT_SECONDS,
    PEER_TIMEOUT_SECONDS,
    READ_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
)
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.failover import query_failover
from covey.components.interfaces.health import ClusterStatus
from covey.components.interfaces.nodes import ErrorSummary, NodeOutcome
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.shutdown import Remainder
from covey.components.records.failover import SERVICES, STATES
from covey.components.records.shutdown import SHUTDOWN_KEY
from covey.errors import CoveyError, Failed, NoService
from msgspec.structs import replace

log = logging.getLogger(__name__)

KEY_TTL_SECONDS = 10.0
"""How long the services wait after the quorum has returned, or after the loss of the coordinator."""

RENEW_SECONDS = 2.0
POLL_SECONDS = 0.2

ELECTION_TIMEOUT_SECONDS = 15.0
"""How long an unavailable registry may delay the shutdown, before the nodes leave without stopping the services."""

STALL_TIMEOUT_SECONDS = 45.0
"""How long the coordinator waits while no guard is known to be stopping anything. A stop has its own deadlines."""

EXTENSION = "cluster offline"
"""The name under which the coordinator tells its callers to keep waiting; see `stop_extensions.py`."""

AS_NODES_LEAVE = "so they stop as their nodes leave: they may move or be killed, and a node may be fenced later"


class Shutdown:
    """One run of `cluster offline` on this node."""

    def __init__(self, rpc: RpcContext, background: Background) -> None:
        self._rpc = rpc
        self._background = background
        self._bus = rpc.local_node.bus
        self._replica = rpc.local_node.require_replica()
        self._clock = asyncio.get_running_loop().time
        self._warnings: list[str] = []
        self._remainders: list[Remainder] = []
        self._is_finished = False

    async def run(self, *, may_delegate: bool) -> list[NodeOutcome]:
        """Return each node's outcome. The last is that of this node, which may only have begun to leave."""
        self._rpc.running_shutdowns += 1
        try:
            status = await self._await_election()
            if may_delegate and not status.quorate and (delegated := await self._delegate()):
                return delegated
            async with self.services_stopped(status):
                results = [self._with_remainders(each) for each in await self._take_nodes_offline(status)]
            return [*results[:-1], _with_warnings(results[-1], self._warnings)]
        finally:
            self._rpc.running_shutdowns -= 1

    async def _await_election(self) -> ClusterStatus:
        """Return the cluster's status. An online node waits a little for a quorum, as a server may have just died."""
        async for _ in Poll(POLL_SECONDS, timeout=ELECTION_TIMEOUT_SECONDS):
            status = await call_dcm(self._bus).cluster_status()
            is_writable = status.quorate and status.registry.writable
            if is_writable or status.node_state != "online":
                break
        return status

    # --- services ---------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def services_stopped(self, status: ClusterStatus) -> AsyncIterator[None]:
        """Stop the services in place if that is possible, and keep them stopped during the block."""
        try:
            if await self._begin(status):
                self._background.start(self._renew_key(), "keep the services stopped")
                await self._wait_for_services(status)
            yield
        finally:
            self._is_finished = True

    async def _begin(self, status: ClusterStatus) -> bool:
        """Store the key, and return whether there are services that will now stop."""
        if not status.quorate:
            self._warnings.append("the cluster has no quorum, so it is unknown whether failover services have stopped")
            return False
        async for _ in Poll(POLL_SECONDS, timeout=ELECTION_TIMEOUT_SECONDS):
            try:
                return await self._store_key_if_needed()
            except CoveyError as error:
                problem = error.message
        self._warnings.append(f"failover services were not stopped first ({problem}), {AS_NODES_LEAVE}")
        return False

    async def _store_key_if_needed(self) -> bool:
        """Return whether there are services."""
        registry = call_registry(self._bus, timeout=READ_TIMEOUT_SECONDS)
        if not (await registry.ls(prefix=(SERVICES, STATES), limit=1)).items:
            return False
        await self._store_key()
        return True

    async def _store_key(self) -> None:
        registry = call_registry(self._bus, timeout=WRITE_TIMEOUT_SECONDS, cluster=self._replica.cluster.id)
        await registry.put(key=SHUTDOWN_KEY, value={"node": self._replica.node.name}, ttl=KEY_TTL_SECONDS)

    async def _renew_key(self) -> None:
        """Each put has a new lease, so a key that has expired during an election comes back."""
        while not self._is_finished or self._rpc.daemon.machine.state == "leaving":
            with suppress(CoveyError):  # The quorum ends in the course of the shutdown.
                await self._store_key()
            await asyncio.sleep(RENEW_SECONDS)

    async def _wait_for_services(self, status: ClusterStatus) -> None:
        """Wait until only the remainders are left that no wait would end, or until nothing has happened for long."""
        extensions = self._rpc.daemon.stop_extensions
        give_up_at = self._clock() + STALL_TIMEOUT_SECONDS
        try:
            while self._clock() < give_up_at:
                extensions.extend(EXTENSION, CONTROL_TIMEOUT_SECONDS)
                problem = await self._read_remainders(status)
                states = {each.state for each in self._remainders}
                if "stopping" in states and not problem:
                    give_up_at = self._clock() + STALL_TIMEOUT_SECONDS
                elif "pending" not in states and not problem:
                    return
                await asyncio.sleep(POLL_SECONDS)
        finally:
            extensions.remove(EXTENSION)
        if problem:
            self._warnings.append(f"it is unknown whether the failover services have stopped: {problem}")

    async def _read_remainders(self, status: ClusterStatus) -> str:
        """Ask the first node that runs failover, which may be blocked on some. Return the problem if that fails."""
        others = [node.number for node in status.nodes if node.state == "online"]
        for node in (None, *others):
            try:
                self._remainders = await query_failover(self._bus, node=node, timeout=READ_TIMEOUT_SECONDS).remainders()
            except NoService:
                continue
            except CoveyError as error:
                return error.message
            return ""
        return "no node runs the failover component"

    def failed_stops(self) -> list[str]:
        """Describe the services whose stop has failed, once `services_stopped` has been entered."""
        return [each.message for each in self._remainders if each.state == "blocked"]

    def unconfirmed_stops(self) -> list[str]:
        """Describe why services may not have stopped, apart from failed stops and deliberate pauses."""
        return self._warnings + [each.message for each in self._remainders if each.state not in ("blocked", "paused")]

    def _with_remainders(self, outcome: NodeOutcome) -> NodeOutcome:
        """A failed stop is an error of its node, and any other remainder is a warning."""
        own = [each for each in self._remainders if each.node == outcome.name]
        failures = [each.message for each in own if each.state == "blocked"]
        if failures and outcome.error is None:
            hint = "stop it there by hand, and run `covey failover clear` when the cluster is back"
            outcome = replace(outcome, error=ErrorSummary.from_error(Failed("; ".join(failures), hint)))
        return _with_warnings(outcome, [each.message for each in own if each.state != "blocked"])

    # --- nodes ------------------------------------------------------------------------------------------------

    async def _take_nodes_offline(self, status: ClusterStatus) -> list[NodeOutcome]:
        """Leaving needs a writable registry, so its servers go last, one at a time, then the primary and this node."""
        replica = self._replica
        own_number, primary = replica.node.number, status.registry.primary
        servers = [number for number in replica.servers.all if number != own_number and number in replica.nodes.nodes]
        non_servers = [number for number in sorted(replica.nodes.nodes) if number not in (*servers, own_number)]
        results = await asyncio.gather(*map(self._take_offline, non_servers))
        for number in sorted(servers, key=lambda number: number == primary):
            results.append(await self._take_offline(number))
        return [*results, await self._take_offline(own_number, wait=False)]

    async def _take_offline(self, number: int, wait: bool = True) -> NodeOutcome:
        name = self._replica.name_of(number)
        try:
            response = await self._rpc.forward(number, lambda dcm: dcm.node_offline(wait=wait), waits_for_stop=wait)
        except CoveyError as error:
            if cluster := error.details.get("cluster"):
                # The node is in another cluster, so it is already offline in this one.
                return NodeOutcome(number, name, f"in {cluster}", None, other_cluster=cluster)
            return NodeOutcome(number, name, None, ErrorSummary.from_error(error))
        return NodeOutcome(number, name, response.state, None)

    # --- a coordinator without quorum -------------------------------------------------------------------------

    async def _delegate(self) -> list[NodeOutcome]:
        """Have a server with a quorum coordinate, since this node may only be offline. Without one, return nothing."""
        replica = self._replica
        servers = [number for number in replica.servers.all if number != replica.node.number]
        answers = await asyncio.gather(*map(self._is_quorate, servers))
        coordinator = next((number for number, is_quorate in zip(servers, answers, strict=True) if is_quorate), None)
        if coordinator is None:
            return []
        timeout = 2 * CONTROL_TIMEOUT_SECONDS
        try:
            async with (
                asyncio.timeout(timeout) as limit,
                follow_stop_extensions(self._bus, replica.nodes.nodes, limit, timeout),
            ):
                results = await call_dcm(self._bus, node=coordinator, timeout=None).cluster_offline()
        except (CoveyError, TimeoutError) as error:
            log.warning("%s has not taken the cluster offline: %r", replica.name_of(coordinator), error)
            return []
        # The coordinator has only begun to leave. Callers expect this node's outcome last.
        results[-1] = replace(results[-1], state=(await self._take_offline(coordinator)).state)
        return sorted(results, key=lambda result: result.number == replica.node.number)

    async def _is_quorate(self, number: int) -> bool:
        try:
            return (await call_dcm(self._bus, node=number, timeout=PEER_TIMEOUT_SECONDS).cluster_status()).quorate
        except CoveyError:
            return False


def _with_warnings(outcome: NodeOutcome, warnings: list[str]) -> NodeOutcome:
    return replace(outcome, warnings=[*(outcome.warnings or ()), *warnings]) if warnings else outcome
