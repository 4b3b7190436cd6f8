"""Announces this node's addresses, looks for nodes that have moved, and updates the registry.

`relocation` makes the decisions. Announcements use the peer port, where both sides prove the keys that the cluster has
recorded, so a host name or a hint is never more than a candidate to try.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, get_args

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.driver import Background
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.timing.retry_delay import jittered
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.rpc.typed.interface import Interface
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.network.relocation import (
    LOCATION_TTL_SECONDS,
    Location,
    LocationResponse,
    address_holders,
    addresses_to_add,
    likely_nodes,
    plan_relocation,
    wanted_addresses,
)
from covey.components.dcm.network.resolver import lookup_host
from covey.components.dcm.network.validation import parse_node_address
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.cluster_queries import find_running_clone, online_members, read_global, run_transaction
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import PEER_TIMEOUT_SECONDS, STATUS_TIMEOUT_SECONDS
from covey.components.interfaces.registry import call_registry
from covey.config.adapter_selection import Selection
from covey.config.host_port import endpoint
from covey.errors import CoveyError, Denied, IdentityClone, Malformed, Unreachable

from .driver import JOINED_STATES, Daemon
from .watcher import Watcher

log = logging.getLogger(__name__)

BUSY_TICK_SECONDS, IDLE_TICK_SECONDS = 0.25, 5.0
"""Seconds between decisions while there is work, and while only expiry and quorum need watching."""

LOST_AFTER_SECONDS = 3.0
"""Seconds that a join may take before the node looks for registry servers that have moved."""

RETRY_BACKOFF_SECONDS = (0.3, 2.5)
"""The first and the longest back-off for an endpoint or name that does not respond. Jitter can halve it."""

ANNOUNCE_INTERVALS_SECONDS = (2.0, LOCATION_TTL_SECONDS / 3)
"""Seconds between announcements to one node until a joining node has recorded its addresses, and otherwise."""

MAX_CONCURRENT_ANNOUNCEMENTS = 24
"""Concurrent announcements. The broker allows 64 links to bare addresses."""

OFFLINE_PROBE_TIMEOUT_SECONDS = 0.5
"""Seconds to wait for a node's old address if the view does not list it."""

MAX_ADDRESSES = 64
"""Addresses in one announcement."""


class _RelocationMethods(Protocol):
    async def locate(self, *, location: Location, to: int) -> LocationResponse: ...


_call_relocator = Interface("dcm", _RelocationMethods)


class Relocator:
    """Handles address changes of this node and of its peers.

    `listed_servers` are the hosts and ports of `cluster.servers`.
    """

    def __init__(
        self, local_node: LocalNode, daemon: Daemon, watcher: Watcher, listed_servers: Sequence[tuple[str, int]]
    ) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._watcher = watcher
        self._listed_servers = listed_servers
        self._loop = asyncio.get_running_loop()
        self._background = Background()
        self._wakeup = asyncio.Event()
        self._boot = ("", "")  # definition id and boot id
        self._boot_started_at = 0.0
        self._rotation = 0
        # Whether to compare the definition with the host's addresses. If not, an operator's edit is left in place.
        self._follow_host = True
        # New addresses of the host that are to be added to the node's definition.
        self._appeared: set[str] = set()
        # Addresses that could not be recorded because another node is defined with them.
        self._left_out: tuple[str, ...] = ()
        self._announced_until: dict[int, float] = {}  # until when each node needs no announcement
        self._uninformed: set[int] = set()  # nodes that may know only this registry server's old addresses
        self._clone_refusals: dict[int, str] = {}  # errors from the nodes that take this one for a clone
        # By node: the endpoints at which other nodes believe it to be.
        self._hints: dict[int, tuple[str, ...]] = {}
        self._clones: dict[int, Location] = {}  # the last refused location of each node, which is audited once
        self._in_progress: set[Hashable] = set()
        self._retries: dict[Hashable, tuple[float, float]] = {}  # the earliest next attempt, and the delay after it

    def host_changed(self, old: Selection, new: Selection) -> None:
        """Handle a change of the host's addresses."""
        nodes = self._local_node.nodes.values() if self._local_node.replica else ()
        self._appeared |= addresses_to_add(old, new, nodes)
        self._follow_host = True
        self._wakeup.set()

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._wake_on_state_change())
                while True:
                    self._wakeup.clear()
                    try:
                        delay = await self._step()
                    except CoveyError as error:
                        log.debug("cannot apply address changes: %s", error)
                        delay = BUSY_TICK_SECONDS
                    await wait_for_event(self._wakeup, delay)
        finally:
            await self._background.close()

    async def _wake_on_state_change(self) -> None:
        states, state = set(get_args(lifecycle_events.State)), self._daemon.machine.state
        while True:
            state = await self._daemon.wait_for_state(states - {state})
            self._wakeup.set()

    # --- this node ------------------------------------------------------------------------------------------------

    async def _step(self) -> float | None:
        """Start what is due, and return the seconds until the next step, or None to wait for a wake-up."""
        local_node, state, now = self._local_node, self._daemon.machine.state, self._loop.time()
        if local_node.replica is None or state not in ("offline", "checking", *JOINED_STATES):
            return BUSY_TICK_SECONDS if state == "new" else None
        defined = local_node.replica.node
        if (boot := (defined.definition_id, local_node.boot_id)) != self._boot:
            self._boot, self._boot_started_at, self._follow_host = boot, now, True
            self._reset_announcements()
        own_location = self._own_location()
        actual = own_location.apply_to(defined)
        moved = actual != defined
        # `nodes` includes the location that the previous step recorded, so this is true once for each change.
        if actual != local_node.nodes.get(own_location.number, defined):
            if moved:
                old, new = _format_endpoints(defined), _format_endpoints(actual)
                log.warning("this node is defined at %s but is now at %s", old, new)
                # Other nodes learn addresses from the registry, which they may not reach if its server has moved.
                self._uninformed = set(local_node.nodes) - {own_location.number} if local_node.is_server else set()
            self._reset_announcements()
        await local_node.record_location(now, own_location)
        # The definition matches the host, so until the host changes, a difference is an operator's edit.
        if not moved and state == "online":
            self._follow_host, self._appeared = False, set()
        lost = await self._is_cut_off(state, now)
        if moved or lost or self._uninformed:
            self._announce(now, own_location, to_servers=moved or lost)
        if self._clone_refusals and state in JOINED_STATES:
            self._daemon.feed(lifecycle_events.CloneDetected(min(self._clone_refusals.values())))
        elif moved and state in JOINED_STATES and self._was_checked_for_clone():
            self._start_attempt("record", self._record_addresses)
        if state != "offline" and (moved or lost or state != "online"):
            return BUSY_TICK_SECONDS
        return IDLE_TICK_SECONDS if moved or self._uninformed or local_node.locations or self._listed_servers else None

    def _own_location(self) -> Location:
        local_node, node = self._local_node, self._local_node.require_replica().node
        if not self._follow_host:
            return Location(node.number, node.definition_id, local_node.boot_id, node.addresses, node.port)
        addresses = local_node.host.addresses()
        if not local_node.is_off_network:
            addresses = wanted_addresses(node.addresses, local_node.host.selection, self._appeared)
        return Location(node.number, node.definition_id, local_node.boot_id, addresses, local_node.port)

    def _reset_announcements(self) -> None:
        self._announced_until, self._retries, self._hints, self._clone_refusals = {}, {}, {}, {}

    def _was_checked_for_clone(self) -> bool:
        """Whether another registry server, if there is one, has looked for a clone at the old addresses."""
        replica = self._local_node.require_replica()
        others = set(replica.servers.running) - {replica.node.number}
        alone = replica.servers.servers == (replica.node.number,)
        return alone or not others.isdisjoint(self._announced_until)

    async def _is_cut_off(self, state: lifecycle_events.State, now: float) -> bool:
        """Whether this node seems to be cut off from the registry."""
        if state != "online":
            return state != "offline" and now >= self._boot_started_at + LOST_AFTER_SECONDS
        if not self._listed_servers:
            # A server that has moved announces itself, and there are no other addresses to try.
            return False
        with suppress(CoveyError):
            return not (await call_registry(self._local_node.bus, timeout=STATUS_TIMEOUT_SECONDS).status()).primary
        return True

    async def _record_addresses(self) -> bool:
        """Write this node's addresses to the registry. It has passed the identity check."""
        local_node = self._local_node
        cluster_id, own_location = local_node.cluster_id, self._own_location()
        config = await read_global(local_node.bus, cluster_id)
        online = await online_members(local_node.bus)
        entry = config.entry(own_location.number)
        if entry is None or own_location != self._own_location() or self._daemon.machine.state not in JOINED_STATES:
            return False
        transaction, left_out = plan_relocation(config.entries, own_location, online or None, local_node.locations)
        if left_out != self._left_out and left_out:
            log.warning("%s cannot be recorded while another node is defined with it", ", ".join(left_out))
        self._left_out = left_out
        if transaction is not None:
            result = await run_transaction(local_node.bus, transaction, system=True)
            if result.succeeded:
                old = _format_endpoints(entry.definition)
                new = [address for address in own_location.addresses if address not in left_out]
                log.info("recorded this node's new addresses: %s", ", ".join(new))
                await local_node.audit("dcm", "address_changed", "done", old=old, addresses=new, port=own_location.port)
        await self._watcher.catch_up()
        self._wakeup.set()
        return not left_out

    # --- announcing -----------------------------------------------------------------------------------------------

    def _announce(self, now: float, own_location: Location, *, to_servers: bool) -> None:
        """Contact the nodes that need to know this one's location, wherever they may be."""
        replica, nodes = self._local_node.require_replica(), self._local_node.nodes
        self._uninformed &= nodes.keys()
        servers = [number for number in replica.servers.running if to_servers and number in nodes]
        # Nodes that are defined with one of this node's addresses must have moved too, and are looked for as well.
        holders = address_holders(own_location.number, own_location.addresses, replica.nodes.nodes.values())
        numbers = dict.fromkeys([*servers, *(holder.number for holder in holders), *sorted(self._uninformed)])
        numbers.pop(own_location.number, None)
        due = [number for number in numbers if now >= self._announced_until.get(number, 0.0)]
        if not set(due).isdisjoint(servers):
            for name, port in self._listed_servers:
                self._start_attempt((name, port), partial(self._try_name, name, port))
        self._rotation += MAX_CONCURRENT_ANNOUNCEMENTS  # so that silent endpoints cannot occupy every slot
        start = self._rotation % len(due) if len(due) > MAX_CONCURRENT_ANNOUNCEMENTS else 0
        for number in (*due[start:], *due[:start]):
            for target in dict.fromkeys([*self._hints.get(number, ()), *nodes[number].endpoints()]):
                self._start_attempt((number, target), partial(self._exchange_locations, number, target))

    def _start_attempt(self, key: Hashable, work: Callable[[], Coroutine[Any, Any, bool]]) -> None:
        """Run `work` unless it is running or backing off. It returns whether it succeeded."""
        retries = self._retries
        not_before, delay = retries.get(key, (0.0, RETRY_BACKOFF_SECONDS[0]))
        # Recording the addresses opens no link, and must not wait behind announcements to silent endpoints.
        at_capacity = len(self._in_progress) >= MAX_CONCURRENT_ANNOUNCEMENTS and key != "record"
        if key in self._in_progress or at_capacity or self._loop.time() < not_before:
            return

        async def attempt() -> None:
            succeeded = False
            try:
                succeeded = await work()
            except CoveyError as error:
                log.debug("%s: %s", key, error)
            finally:
                self._in_progress.discard(key)
                wait = RETRY_BACKOFF_SECONDS[0] if succeeded else delay
                retries[key] = (self._loop.time() + jittered(wait), min(1.5 * wait, RETRY_BACKOFF_SECONDS[1]))

        self._in_progress.add(key)
        self._background.start(attempt(), "handle an address change")

    async def _try_name(self, name: str, port: int) -> bool:
        results = await asyncio.gather(
            *(self._try_host(name, endpoint(host, port)) for host in await lookup_host(name))
        )
        return any(results)

    async def _try_host(self, name: str, target: str) -> bool:
        """Find out which node is at an address of a listed server, and return whether that is known now.

        A connection needs the peer's key in advance, so each likely node is tried in turn.
        """
        local_node, replica = self._local_node, self._local_node.require_replica()
        if target in local_node.host.endpoints():
            return True
        now = self._loop.time()
        reached = {number for number, until in self._announced_until.items() if now < until}
        if any(target in node.endpoints() for number, node in local_node.nodes.items() if number in reached):
            return True
        for number in likely_nodes(name, target, local_node.nodes.values(), replica.servers.all):
            is_missing = number != replica.node.number and number not in reached
            if is_missing and await self._exchange_locations(number, target):
                return True
        return False

    async def _exchange_locations(self, number: int, target: str) -> bool:
        """Exchange locations with a node, and return whether it is at `target`."""
        local_node, own_location = self._local_node, self._own_location()
        node = local_node.nodes.get(number)
        if node is None or target in local_node.host.endpoints():
            return False
        keyed_target = f"{target}#{node.key}" if node.key else target
        relocator = _call_relocator(local_node.bus, node=keyed_target, timeout=3 * PEER_TIMEOUT_SECONDS)
        try:
            located = await relocator.locate(location=own_location, to=number)
            await self._accept_location(number, located.location)
        except IdentityClone as error:
            # The error may be about the other node, or about a location that this node has left in the meantime.
            if error.details.get("number") == own_location.number and own_location == self._own_location():
                self._clone_refusals[number] = error.message
                self._wakeup.set()
            return False
        except CoveyError as error:
            log.debug("node %s is not at %s: %s", node.name, target, error)
            return False
        # If the addresses changed during the call, the other node has the old ones and must be told again.
        if own_location == self._own_location():
            self._mark_announced(number)
            self._hints |= {key: endpoints[:MAX_ADDRESSES] for key, endpoints in located.hints.items()}
        return True

    def _mark_announced(self, number: int) -> None:
        replica = self._local_node.require_replica()
        recorded = self._own_location().apply_to(replica.node) == replica.node
        interval = ANNOUNCE_INTERVALS_SECONDS[recorded or self._daemon.machine.state == "offline"]
        self._announced_until[number] = self._loop.time() + interval
        self._clone_refusals.pop(number, None)
        # Until the addresses are recorded, the announcement must be repeated.
        if recorded:
            self._uninformed.discard(number)
        self._wakeup.set()

    # --- other nodes ----------------------------------------------------------------------------------------------

    @verb(Role.COMPONENT)
    async def locate(self, request: Request, *, location: Location, to: int) -> LocationResponse:
        """Accept the calling node's location and return that of node `to`, which must be this one."""
        local_node, replica = self._local_node, self._local_node.require_replica()
        node = local_node.nodes.get(request.node)
        if node is None or node.key != request.key or node.number == replica.node.number:
            raise Denied("only another node of this cluster may announce its addresses")
        if to != replica.node.number or self._daemon.machine.state == "failed":
            raise Unreachable(f"node {replica.name_of(to)} is not available at this address")
        await self._accept_location(node.number, location)
        known = {*replica.servers.all, *local_node.locations.moved(replica.nodes.nodes)} & local_node.nodes.keys()
        return LocationResponse(
            self._own_location(), {number: tuple(local_node.nodes[number].endpoints()) for number in known}
        )

    async def _accept_location(self, number: int, location: Location) -> None:
        """Use a node's location from now on. Raises IdentityClone if it also runs where it was before."""
        local_node = self._local_node
        node = local_node.nodes.get(number)
        if node is None or (location.number, location.definition_id) != (number, node.definition_id):
            raise Denied(f"the announcement is not from the current definition of node {number}")
        if len(location.addresses) > MAX_ADDRESSES or not 0 < location.port < 65535:
            raise Malformed(f"invalid location of node {node.name}")
        location = msgspec.structs.replace(location, addresses=tuple(map(parse_node_address, location.addresses)))
        if (new := location.apply_to(node)) != node:
            await self._refuse_clone(node, location)
            if local_node.nodes.get(number) != new:
                log.info("node %s is now at %s", node.name, _format_endpoints(new))
        await local_node.record_location(self._loop.time(), location)
        self._wakeup.set()

    async def _refuse_clone(self, node: NodeDefinition, location: Location) -> None:
        """Raise IdentityClone if a node that claims new addresses still responds at its old ones under another boot."""
        local_node = self._local_node
        member = (await online_members(local_node.bus)).get(node.number)
        # The announcement comes from the very boot that is in the view, so the node has moved and is no clone.
        if member and member.boot_id == location.boot_id:
            return
        skipped = [*location.apply_to(node).endpoints(), *local_node.host.endpoints()]
        timeout = PEER_TIMEOUT_SECONDS if member else OFFLINE_PROBE_TIMEOUT_SECONDS
        bus, cluster_id = local_node.bus, local_node.cluster_id
        if clone_endpoint := await find_running_clone(bus, cluster_id, node, skipped, location.boot_id, timeout):
            claimed = _format_endpoints(location.apply_to(node))
            message = f"{node.name} is already online at {clone_endpoint}: that host or the one at {claimed} is a clone"
            if self._clones.get(node.number) != location:
                self._clones[node.number] = location
                await local_node.audit("dcm", "address_changed", IdentityClone.code, number=node.number, reason=message)
            raise IdentityClone(message, number=node.number)


def _format_endpoints(node: NodeDefinition) -> str:
    return ", ".join(node.endpoints()) or "no address"
