"""Makes sure that a node takes no failover service into another cluster, and says what it leaves on its host.

Two things would go wrong otherwise. Failover in the target would stop a service that it does not know, or take it for
its own service of that name. And the source would fence a host whose stop it lacks, although that host works elsewhere.
So the node stops its services while it is still a member, and moves only if the registry has every stop.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from covey.components.client.locks.client import read_holders
from covey.components.client.locks.queue import lock_prefix
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import STATUS_TIMEOUT_SECONDS
from covey.components.interfaces.resources import call_resources
from covey.components.records.failover import FENCING, LOCKS, SERVICES, STATES, Definition, State
from covey.components.records.guard_files import GUARD_DIRECTORY, has_guard, started_services
from covey.errors import Busy, CoveyError, Refused

UNCONFIRMED_HINT = (
    "let it rejoin its cluster first; or use --force, after which the target stops what still runs, and the source "
    "fences this host if it cannot reach it"
)

LEFT_OVER_HINT = "its present cluster does not manage them; once you have stopped them by hand, use --force"


def require_movable(node: str, states: Mapping[str, State], definitions: Mapping[str, Definition]) -> None:
    """Raise Refused for a service that a node would not stop when it leaves."""
    for name, state in sorted(states.items()):
        definition = definitions.get(name)
        has_instance = definition is not None and definition.replicated and node in (definition.nodes or [node])
        if node in state.blocked:
            hint = f"stop its resources there, and run `covey failover clear {name}`"
            raise Refused(f"{node} cannot move, because the stop of {name} has failed on it", hint)
        if state.paused and (state.is_owned_by(node) or has_instance):
            hint = f"run `covey failover resume {name}` first"
            raise Refused(f"{node} cannot move, because the paused service {name} would keep running on it", hint)


async def require_no_started_service(local_node: LocalNode, hint: str) -> None:
    """Raise Refused if the guard has left a service active, for any cluster. This needs no registry."""
    started = await asyncio.to_thread(started_services, local_node.layout.state_dir / GUARD_DIRECTORY)
    if started and local_node.replica is not None:
        raise Refused(f"this host may still run these services, which covey has started: {', '.join(started)}", hint)


class HandOver:
    """The checks before and after a node's plugin components stop for a move. `force` waives only missing evidence."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self._local_node = local_node
        self._daemon = daemon
        # Whether the node was online with a guard when the move began. The guard may exit with the last stop.
        self._takes_part_in_failover = False

    async def check(self, force: bool) -> None:
        """Raise Refused if stopping the components would leave a service active."""
        is_online = self._daemon.machine.state == "online"
        self._takes_part_in_failover = is_online and has_guard(str(self._local_node.layout.state_dir))
        await self._require_movable(force)

    async def confirm(self, force: bool) -> None:
        """Raise unless the cluster has every stop, and is not fencing this node.

        A fencer takes its lock and then asks the node whether it is moving. The node says so before it reads the lock
        here, so one of the two always gives way.
        """
        states = await self._require_movable(force)
        for name, state in sorted(states.items()):
            if state.awaits_stop_on(self._name):
                message = f"{self._name} cannot move, because it has not confirmed the stop of {name}"
                raise Refused(message, f"see `covey failover why {name}`")
        if await self._is_being_fenced():
            raise Busy(f"{self._name} cannot move, because it is being fenced", "see `covey failover history`")

    async def describe_leftovers(self) -> list[str]:
        """Return a sentence for each thing of the current cluster that stays on the host."""
        replica = self._local_node.replica
        if replica is None:
            return []
        cluster, leftovers = replica.cluster.name, []
        stay = f"stay as they are, and {cluster} does not enforce them until the node returns"
        if (count := await self._count_declared()) is None:
            leftovers.append(f"any resources that {cluster} has declared on this host {stay}")
        elif count:
            leftovers.append(f"the resources that {cluster} has declared on this host ({count}) {stay}")
        if self._takes_part_in_failover:
            leftovers.append(f"the failover services of {cluster} stop on this host, and their data stays on it")
        if replica.node.number in replica.servers.all:
            leftovers.append(f"this host keeps its registry replica of {cluster}, which lacks that server meanwhile")
        return leftovers

    @property
    def _name(self) -> str:
        return self._local_node.require_replica().node.name

    async def _require_movable(self, force: bool) -> dict[str, State]:
        """Raise Refused for a service that stays active. Return the states of the services, if they were read."""
        if not self._takes_part_in_failover:
            if not force:
                is_online = self._daemon.machine.state == "online"
                await require_no_started_service(self._local_node, LEFT_OVER_HINT if is_online else UNCONFIRMED_HINT)
            return {}
        try:
            states, definitions = await self._read(STATES, State), await self._read(SERVICES, Definition)
        except CoveyError as error:
            if force:
                return {}
            message = f"{self._name} cannot confirm the stop of its failover services: {error.message}"
            raise Refused(message, UNCONFIRMED_HINT) from error
        require_movable(self._name, states, definitions)
        return states

    async def _read[T](self, prefix: str, kind: type[T]) -> dict[str, T]:
        entries = await read_prefix(self._local_node.bus, prefix)
        return {entry.key.removeprefix(prefix): entry.value_as(kind) for entry in entries}

    async def _is_being_fenced(self) -> bool:
        """A node without quorum cannot know, but neither does it run a service for which it would be fenced."""
        if self._daemon.machine.state == "online":
            with suppress(CoveyError, TimeoutError):
                async with asyncio.timeout(STATUS_TIMEOUT_SECONDS):
                    return bool(await read_holders(self._local_node.bus, lock_prefix(LOCKS + FENCING + self._name)))
        return False

    async def _count_declared(self) -> int | None:
        with suppress(CoveyError):
            return (await call_resources(self._local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).declared()).count
        return None
