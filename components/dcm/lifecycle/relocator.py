"""Announces this node's addresses, looks for nodes that have moved, and updates the registry.

`relocation` makes the decisions. Announcements use the peer port, where both sides prove the keys that the cluster has
recorded, so a host name or a hint is never more than a place to try.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, get_args

import msgspec

from ....bus.messages import Role
from ....bus.rpc.driver import Background
from ....bus.rpc.retry_delay import jittered
from ....bus.rpc.service import Request, verb
from ....config.host.adapter_selection import Selection
from ....errors import CoveyError, Denied, IdentityClone, Malformed, NoVerb, Unreachable
from ..definitions import NodeDefinition, endpoint
from ..network.relocation import LEASE, Located, Location, additions, holders, likely_nodes, relocate, wanted_addresses
from ..network.resolver import resolved
from ..network.validation import adapter
from ..node import lifecycle_events
from ..node.cluster_queries import online_members, read_global, same_node_elsewhere
from ..node.state import LocalNode
from ..settings import STATUS_TIME, TELL_TIME, WRITE_TIME
from .driver import JOINED, Daemon
from .watcher import Watcher

log = logging.getLogger(__name__)

TICK, IDLE_TICK = 0.25, 5.0
"""Seconds between decisions while there is work, and while only expiry and quorum need watching."""

LOST_AFTER = 3.0
"""Seconds that a join may take before the node looks for registry servers that have moved."""

RETRY = (0.3, 2.5)
"""The first and the longest back-off for an endpoint or name that does not respond. Jitter can halve it."""

REPEAT = (2.0, LEASE / 3)
"""Seconds between announcements to one node until a joining node has recorded its addresses, and otherwise."""

AT_ONCE = 24
"""Concurrent announcements. The broker allows 64 links to bare addresses."""

QUICK_PROBE = 0.5
"""Seconds to wait for a node's old address if the view does not list it."""

MOST_ADDRESSES = 64
"""Addresses in one announcement."""


class Relocator:
    """Handles address changes of this node and of its peers. `names` are the hosts and ports of `cluster.servers`."""

    def __init__(self, home: LocalNode, daemon: Daemon, watcher: Watcher, names: Sequence[tuple[str, int]]) -> None:
        self._home = home
        self._daemon = daemon
        self._watcher = watcher
        self._names = names
        self._loop = asyncio.get_running_loop()
        self._background = Background()
        self._wake = asyncio.Event()
        self._stay = ("", "")  # definition id and boot id
        self._since = 0.0
        self._turn = 0
        self._checking = True  # whether to compare the definition with the host; otherwise an operator's edit stands
        self._appeared: set[str] = set()
        self._left_out: tuple[str, ...] = ()
        self._reached: dict[int, float] = {}  # until when each node needs no announcement
        self._untold: set[int] = set()  # nodes that may know only this registry server's old addresses
        self._refusals: dict[int, str] = {}  # of nodes that take this one for a clone
        self._hints: dict[int, tuple[str, ...]] = {}
        self._clones: dict[int, Location] = {}  # the last refused location of each node, which is audited once
        self._running: set[Hashable] = set()
        self._retry: dict[Hashable, tuple[float, float]] = {}  # not before, and the next pause

    def host_changed(self, old: Selection, new: Selection) -> None:
        """Take note that the host's addresses have changed."""
        self._appeared |= additions(old, new, self._home.nodes.values() if self._home.replica else ())
        self._checking = True
        self._wake.set()

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_state())
                while True:
                    self._wake.clear()
                    try:
                        pause = await self._step()
                    except CoveyError as why:
                        log.debug("cannot apply address changes: %s", why)
                        pause = TICK
                    with suppress(TimeoutError):
                        async with asyncio.timeout(pause):
                            await self._wake.wait()
        finally:
            await self._background.close()

    async def _follow_state(self) -> None:
        states, state = set(get_args(lifecycle_events.State)), self._daemon.machine.state
        while True:
            state = await self._daemon.settled(states - {state})
            self._wake.set()

    # --- this node ------------------------------------------------------------------------------------------------

    async def _step(self) -> float | None:
        """Start what is due, and return the seconds until the next step."""
        home, state, now = self._home, self._daemon.machine.state, self._loop.time()
        if home.replica is None or state not in ("offline", "checking", *JOINED):
            return TICK if state == "new" else None
        defined = home.replica.node
        if (stay := (defined.definition_id, home.boot_id)) != self._stay:
            self._stay, self._since, self._checking = stay, now, True
            self._begin_again()
        own = self._own()
        moved = own.applied(defined) != defined
        if own.applied(defined) != home.nodes.get(own.number, defined):
            if moved:
                log.warning("this node is defined at %s but is now at %s", _at(defined), _at(own.applied(defined)))
                self._untold = set(home.nodes) - {own.number} if home.server else set()
            self._begin_again()
        await home.locate(now, own)
        if not moved and state == "online":
            self._checking, self._appeared = False, set()
        lost = await self._lost(state, now)
        if moved or lost or self._untold:
            self._announce(now, own, to_servers=moved or lost)
        if self._refusals and state in JOINED:
            self._daemon.feed(lifecycle_events.CloneTold(min(self._refusals.values())))
        elif moved and state in JOINED and self._confirmed():
            self._start("record", self._record)
        if state != "offline" and (moved or lost or state != "online"):
            return TICK
        return IDLE_TICK if moved or self._untold or home.locations or self._names else None

    def _own(self) -> Location:
        home, node = self._home, self._home.here().node
        if not self._checking:
            return Location(node.number, node.definition_id, home.boot_id, node.addresses, node.port)
        addresses = wanted_addresses(node.addresses, home.selection, self._appeared)
        return Location(node.number, node.definition_id, home.boot_id, addresses, home.port)

    def _begin_again(self) -> None:
        self._reached, self._retry, self._hints, self._refusals = {}, {}, {}, {}

    def _confirmed(self) -> bool:
        """Whether another registry server, if there is one, has looked for a clone at the old addresses."""
        here = self._home.here()
        others = set(here.servers.running) - {here.node.number}
        alone = here.servers.servers == (here.node.number,)
        return alone or not others.isdisjoint(self._reached)

    async def _lost(self, state: lifecycle_events.State, now: float) -> bool:
        """Whether this node seems to be cut off from the registry."""
        if state != "online":
            return state != "offline" and now >= self._since + LOST_AFTER
        if not self._names:
            return False  # a server that has moved announces itself, and there is nowhere else to look
        with suppress(CoveyError):
            return not (await self._home.bus.call("registry", "status", timeout=STATUS_TIME))["primary"]
        return True

    async def _record(self) -> bool:
        """Write this node's addresses to the registry. It has passed the identity check."""
        home = self._home
        cluster_id, own = home.here().cluster.id, self._own()
        known = await read_global(home.bus, cluster_id)
        online = await online_members(home.bus)
        entry = known.entry(own.number)
        if entry is None or own != self._own() or self._daemon.machine.state not in JOINED:
            return False
        transaction, left_out = relocate(known.entries, own, online or None, home.locations)
        if left_out != self._left_out and left_out:
            log.warning("%s cannot be recorded while another node is defined with it", ", ".join(left_out))
        self._left_out = left_out
        if transaction is not None:
            done = await home.bus.call("registry", "txn", **transaction, system=True, timeout=WRITE_TIME)
            if done["succeeded"]:
                old, new = _at(entry.definition), [each for each in own.addresses if each not in left_out]
                log.info("recorded this node's new addresses: %s", ", ".join(new))
                await home.audit("dcm", "address_changed", "done", old=old, addresses=new, port=own.port)
        await self._watcher.seen()
        self._wake.set()
        return not left_out

    # --- announcing -----------------------------------------------------------------------------------------------

    def _announce(self, now: float, own: Location, *, to_servers: bool) -> None:
        """Contact the nodes that need to know this one's location, wherever they may be."""
        here, nodes = self._home.here(), self._home.nodes
        self._untold &= nodes.keys()
        servers = [number for number in here.servers.running if to_servers and number in nodes]
        others = [each.number for each in holders(own.number, own.addresses, here.nodes.nodes.values())]
        numbers = dict.fromkeys([*servers, *others, *sorted(self._untold)])
        due = [number for number in numbers if number != own.number and now >= self._reached.get(number, 0.0)]
        if not set(due).isdisjoint(servers):
            for name, port in self._names:
                self._start((name, port), partial(self._try_name, name, port))
        self._turn += AT_ONCE  # so that silent endpoints cannot occupy every slot
        start = self._turn % len(due) if len(due) > AT_ONCE else 0
        for number in (*due[start:], *due[:start]):
            for place in dict.fromkeys([*self._hints.get(number, ()), *nodes[number].endpoints()]):
                self._start((number, place), partial(self._greet, number, place))

    def _start(self, what: Hashable, work: Callable[[], Coroutine[Any, Any, bool]]) -> None:
        """Run `work` unless it is running or backing off. It returns whether it succeeded."""
        retry = self._retry
        not_before, pause = retry.get(what, (0.0, RETRY[0]))
        full = len(self._running) >= AT_ONCE and what != "record"
        if what in self._running or full or self._loop.time() < not_before:
            return

        async def attempt() -> None:
            succeeded = False
            try:
                succeeded = await work()
            except CoveyError as why:
                log.debug("%s: %s", what, why)
            finally:
                self._running.discard(what)
                wait = RETRY[0] if succeeded else pause
                retry[what] = (self._loop.time() + jittered(wait), min(1.5 * wait, RETRY[1]))

        self._running.add(what)
        self._background.start(attempt(), "handle an address change")

    async def _try_name(self, name: str, port: int) -> bool:
        found = await asyncio.gather(*(self._try_host(name, endpoint(host, port)) for host in await resolved(name)))
        return any(found)

    async def _try_host(self, name: str, place: str) -> bool:
        home, here = self._home, self._home.here()
        if place in home.endpoints():
            return True
        now = self._loop.time()
        reached = {number for number, until in self._reached.items() if now < until}
        if any(place in node.endpoints() for number, node in home.nodes.items() if number in reached):
            return True
        for number in likely_nodes(name, place, home.nodes.values(), here.servers.all):
            if number != here.node.number and number not in reached and await self._greet(number, place):
                return True
        return False

    async def _greet(self, number: int, place: str) -> bool:
        """Exchange locations with a node, and return whether it is at `place`."""
        home, own = self._home, self._own()
        node = home.nodes.get(number)
        if node is None or place in home.endpoints():
            return False
        at = f"{place}#{node.key}" if node.key else place
        try:
            answer = await home.bus.call("dcm", "locate", node=at, location=own, to=number, timeout=3 * TELL_TIME)
            found = msgspec.convert(answer, Located)
            await self._accept(number, found.location)
        except NoVerb:  # an older release, which learns the addresses from the registry
            found = None
        except IdentityClone as why:
            if why.details.get("number") == own.number and own == self._own():
                self._refusals[number] = why.message
                self._wake.set()
            return False
        except (CoveyError, msgspec.ValidationError) as why:
            log.debug("node %d is not at %s: %s", number, place, why)
            return False
        if own == self._own():
            self._told(number)
            self._hints |= {key: places[:MOST_ADDRESSES] for key, places in found.hints.items()} if found else {}
        return True

    def _told(self, number: int) -> None:
        here = self._home.here()
        recorded = self._own().applied(here.node) == here.node
        self._reached[number] = self._loop.time() + REPEAT[recorded or self._daemon.machine.state == "offline"]
        self._refusals.pop(number, None)
        if recorded:  # until then the announcement must be repeated
            self._untold.discard(number)
        self._wake.set()

    # --- other nodes ----------------------------------------------------------------------------------------------

    @verb(Role.COMPONENT)
    async def locate(self, request: Request, *, location: Location, to: int) -> Located:
        """Accept the calling node's location and return that of node `to`, which must be this one."""
        home, here = self._home, self._home.here()
        node = home.nodes.get(request.node)
        if node is None or node.key != request.key or node.number == here.node.number:
            raise Denied("only another node of this cluster may announce its addresses")
        if to != here.node.number or self._daemon.machine.state == "failed":
            raise Unreachable(f"node {to} is not available at this address")
        await self._accept(node.number, location)
        known = {*here.servers.all, *home.locations.moved(here.nodes.nodes)} & home.nodes.keys()
        return Located(self._own(), {number: tuple(home.nodes[number].endpoints()) for number in known})

    async def _accept(self, number: int, location: Location) -> None:
        """Use a node's location from now on. Raises IdentityClone if it also runs where it was before."""
        home = self._home
        node = home.nodes.get(number)
        if node is None or (location.number, location.definition_id) != (number, node.definition_id):
            raise Denied(f"the announcement is not from the current definition of node {number}")
        if len(location.addresses) > MOST_ADDRESSES or not 0 < location.port < 65535:
            raise Malformed(f"invalid location of node {node.number}")
        location = msgspec.structs.replace(location, addresses=tuple(map(adapter, location.addresses)))
        if (new := location.applied(node)) != node:
            await self._refuse_clone(node, location)
            if home.nodes.get(number) != new:
                log.info("node %d is now at %s", number, _at(new))
        await home.locate(self._loop.time(), location)
        self._wake.set()

    async def _refuse_clone(self, node: NodeDefinition, location: Location) -> None:
        home = self._home
        member = (await online_members(home.bus)).get(node.number)
        if member and member.get("boot_id") == location.boot_id:
            return
        skipped = [*location.applied(node).endpoints(), *home.endpoints()]
        timeout = TELL_TIME if member else QUICK_PROBE
        cluster_id = home.here().cluster.id
        if place := await same_node_elsewhere(home.bus, cluster_id, node, skipped, location.boot_id, timeout):
            claimed = _at(location.applied(node))
            message = f"{node.name} is already online at {place}: that host or the one at {claimed} is a clone"
            if self._clones.get(node.number) != location:
                self._clones[node.number] = location
                await home.audit("dcm", "address_changed", IdentityClone.code, number=node.number, reason=message)
            raise IdentityClone(message, number=node.number)


def _at(node: NodeDefinition) -> str:
    return ", ".join(node.endpoints()) or "no address"
