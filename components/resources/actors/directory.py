"""Finds the node that acts for a controller now, from any node."""

import asyncio

from covey.bus.polling import Poll
from covey.bus.rpc.client import Client
from covey.components.client.locks.client import read_holders
from covey.components.client.locks.queue import LockHolder, lock_prefix
from covey.components.interfaces.health import Finding
from covey.components.interfaces.resources import ACTOR_LOCKS, ActorStatus, CandidateStatus
from covey.components.resources.model.class_table import VersionTable
from covey.components.resources.peers import call_peer
from covey.errors import CoveyError, Retry

ASK_TIMEOUT_SECONDS = 2.0
"""How long a node may take to say whether it acts."""

MAX_WAIT_SECONDS = 15.0
"""How long a request waits for an actor. This covers a takeover."""

POLL_SECONDS = 0.2


class ActorDirectory:
    """Reads the actors' locks, and asks their holders."""

    def __init__(self, bus: Client, table: VersionTable) -> None:
        self._bus = bus
        self._table = table

    async def describe_all(self) -> list[ActorStatus]:
        """Describe the actor of each controller for which some node has a cluster-scoped class. Raises CoveyError."""
        controllers = sorted(set(self._table.cluster_classes.values()))
        return await asyncio.gather(*map(self.describe, controllers))

    async def describe(self, controller: str) -> ActorStatus:
        """Return a controller's actor, or why it has none. Raises CoveyError."""
        classes = sorted(cls for cls, owner in self._table.cluster_classes.items() if owner == controller)
        disputes = [self._table.disputes[cls] for cls in classes if cls in self._table.disputes]
        holder = await self._read_holder(controller)
        if holder is None:
            reason = "; ".join(disputes) or await self._explain_vacancy(controller, classes)
            return ActorStatus(controller, classes, reason=reason)
        name = self._table.names.get(holder.value, holder.node)
        try:
            candidate = await self._ask(holder.value, controller)
        except CoveyError as error:
            return ActorStatus(
                controller, classes, reason=f"{name} has the lock, but does not respond: {error.message}"
            )
        if not candidate.is_acting:
            return ActorStatus(controller, classes, reason=f"{name} is taking over or handing over")
        warnings = list(filter(None, [candidate.warning, *disputes]))
        return ActorStatus(controller, classes, holder.value, name, holder.token, warnings=warnings)

    async def findings(self) -> list[Finding]:
        """Report the controllers that have no actor, and the warnings of the others. Raises CoveyError."""
        findings = []
        for actor in await self.describe_all():
            hint = f"see `covey plugin why {actor.controller}`"
            messages = [_describe_vacancy(actor)] if actor.node is None else actor.warnings
            findings += [Finding("doctor.actor", "warning", actor.node, message, hint) for message in messages]
        return findings

    async def require(self, controller: str, wait: float = 0.0) -> int:
        """Return the number of a controller's actor, waiting up to `wait` seconds for one. Raises CoveyError."""
        async for _ in Poll(POLL_SECONDS, timeout=min(wait, MAX_WAIT_SECONDS)):
            actor = await self.describe(controller)
            if actor.node is not None:
                return actor.node
        raise Retry(_describe_vacancy(actor), f"nothing was done; see `covey plugin why {controller}`")

    async def find_holder(self, controller: str) -> int | None:
        """Return the node that has a controller's lock, whether or not it responds. Raises CoveyError."""
        holder = await self._read_holder(controller)
        return holder.value if holder else None

    async def _read_holder(self, controller: str) -> LockHolder | None:
        """Return the holder of a lock. Its value is the number of its node."""
        holders = await read_holders(self._bus, lock_prefix(ACTOR_LOCKS + controller))
        return next((holder for holder in holders if isinstance(holder.value, int)), None)

    async def _explain_vacancy(self, controller: str, classes: list[str]) -> str:
        """Return why nobody queues for a lock, according to one node that has the controller."""
        for node in self._table.nodes_with(classes[0])[:1] if classes else ():
            try:
                candidate = await self._ask(node, controller)
            except CoveyError as error:
                name = self._table.names.get(node, node)
                return f"nobody has the lock, and {name} does not respond: {error.message}"
            if candidate.obstacle:
                return candidate.obstacle
        return "no online node runs the controller with a class that has `scope: cluster`"

    async def _ask(self, node: int, controller: str) -> CandidateStatus:
        peer = call_peer(self._bus, node=node, timeout=ASK_TIMEOUT_SECONDS)
        return await peer.candidate_local(controller=controller)


def _describe_vacancy(actor: ActorStatus) -> str:
    return f"no node acts for the controller {actor.controller}: {actor.reason}"
