"""The registry records with which a new host gets the place of a dead node.

A node's name stands for its place in the cluster: the settings that name it, its fence devices and its services. A
host that seems to be the *successor* of a dead node, the *predecessor*, is not admitted beside it, because it would get
another name and so the wrong settings. Nor does it take the place by itself, because the predecessor may only be cut
off. So its enrolment waits, in three steps:

1. The member that refuses the successor records that it is waiting.
2. `covey node replace` checks that nothing can still run on the predecessor, and stores a grant for that one host.
3. The successor applies again. The member repeats the check, and the ordinary define replaces the definition.

Both records have leases, so neither outlasts its cause.
"""

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.node.cluster_queries import is_reachable, online_members, read_hold
from covey.components.dcm.node.name_uses import FailoverUses, read_settings_by_name
from covey.components.dcm.node_transactions import escape_key_part
from covey.components.dcm.settings import ENROL_REFUSED_BACKOFF_SECONDS, WRITE_TIMEOUT_SECONDS
from covey.components.interfaces.registry import call_registry
from covey.components.records.failover import State
from covey.errors import NodeOnline, Refused

WAITING_PREFIX = "/index/successor/waiting/"
GRANTS_PREFIX = "/index/successor/granted/"

WAITING_TTL_SECONDS = 6 * ENROL_REFUSED_BACKOFF_SECONDS
"""A waiting host renews its record with each application."""

GRANT_TTL_SECONDS = 60.0
"""How long a successor has to use its grant, which includes the removal of the predecessor's registry server."""


class Successor(msgspec.Struct, frozen=True):
    """A host with this `id`, public `key` and sorted `endpoints`, and the definition id of its `predecessor`."""

    predecessor: str
    id: str
    key: str
    endpoints: tuple[str, ...]

    def __str__(self) -> str:
        return f"the host at {' and '.join(self.endpoints)}"


async def record_waiting(bus: Client, successor: Successor, endpoint: str) -> None:
    """Store that a host is waiting, under the endpoint from which it has applied."""
    await _store(bus, WAITING_PREFIX + escape_key_part(endpoint), successor, WAITING_TTL_SECONDS)


async def record_grant(bus: Client, successor: Successor) -> None:
    """Allow a host to replace its predecessor, and no other."""
    await _store(bus, GRANTS_PREFIX + successor.predecessor, successor, GRANT_TTL_SECONDS)


async def read_successors(bus: Client, prefix: str) -> list[Successor]:
    """Return the hosts under one of the two prefixes. A predecessor may have been undefined since.

    A host that has applied over several networks has a record for each, and is returned once.
    """
    return list(dict.fromkeys(entry.value_as(Successor) for entry in await read_prefix(bus, prefix)))


async def _store(bus: Client, key: str, successor: Successor, ttl: float) -> None:
    await call_registry(bus, timeout=WRITE_TIMEOUT_SECONDS).put(key=key, value=msgspec.to_builtins(successor), ttl=ttl)


async def is_name_reserved(bus: Client, node: NodeDefinition) -> bool:
    """Return whether a node is dead, and settings name it. A node that has just died is still in the view."""
    is_alive = node.number in await online_members(bus) and await is_reachable(bus, node.number)
    return not is_alive and node.name in await read_settings_by_name(bus)


async def require_replaceable(bus: Client, node: NodeDefinition) -> None:
    """Raise unless a node is offline, and no service can be active on it.

    A successor would find such a service stopped on its own host, and confirm that in the predecessor's name.
    """
    name = node.name
    if node.number in await online_members(bus):
        hint = f"a host that has just failed leaves the view within seconds; otherwise run `covey node offline {name}`"
        raise NodeOnline(f"{name} is online, so it cannot be replaced", hint)
    failover = await FailoverUses.read(bus, name)
    if services := failover.unconfirmed:
        hint = advise_on_unconfirmed(failover, is_held=await read_hold(bus) is not None)
        raise Refused(f"{name} may only be cut off, and has not confirmed the stop of {', '.join(services)}", hint)
    if failover.is_being_fenced:
        raise Refused(f"{name} is being fenced", "try again when that has ended")
    if failover.locks:
        raise Refused(
            f"{name} still holds the lock of {', '.join(failover.locks)}", "try again when its lease has expired"
        )


def advise_on_unconfirmed(failover: FailoverUses, *, is_held: bool) -> str:
    """Return the ways to release a node from the services whose stop it has not confirmed."""
    states = [failover.states[service] for service in failover.unconfirmed]
    clear = f"if you are sure that the host is down, run `covey failover clear {failover.unconfirmed[0]} --force`"
    if any(state.paused for state in states):  # The node of a paused service is not fenced.
        return clear
    fence = f"run `covey failover fence {failover.node}`"
    if is_held or not all(map(_moves_when_lease_expires, states)):
        return f"{fence}; {clear}"
    return f"wait for a takeover, or {fence}; {clear}"


def _moves_when_lease_expires(state: State) -> bool:
    """Return whether another node may start a service that is not paused, once its owner's lease has expired."""
    may_outlast_lease = state.unguarded or bool(state.blocked)
    return not state.stopped and not may_outlast_lease
