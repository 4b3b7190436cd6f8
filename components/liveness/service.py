"""The `liveness` bus service: runs the state machine and performs its I/O.

Publishes `liveness.view`. Because events can be missed, `liveness.removed` and `liveness.refused` are repeated until
the DCM stops this process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from ...bus.machine import Address, Effect, Notify, Publish, Received, Send
from ...bus.messages import CUT_TOPIC, PEER_TOPIC, Role, SubnetRoute
from ...bus.rpc.client import Client
from ...bus.rpc.component_context import ComponentContext
from ...bus.rpc.driver import Background, Driver, Outbox, PeerDecoder
from ...bus.rpc.retry_delay import RetryDelay
from ...bus.rpc.service import Request, verb
from ...bus.transport.prefix_table import Prefixes
from ...errors import ConnectionLost, CoveyError, Denied, NotFound, Timeout
from ..registry.client import SystemLog, leading_from, read_nodes
from ..registry.messages import LEADING_TOPIC, AppendSystem, ReadSystem
from .machine import LivenessMachine
from .messages import (
    Adapters,
    ClockRead,
    ConfiguredQ,
    Heartbeat,
    HeartbeatAck,
    LeaveQ,
    LivenessMessage,
    PeerDown,
    ProbeKey,
    Seen,
    Servers,
    Status,
    TasksChecked,
    Views,
)
from .path_states import PathObservation, paths
from .settings import Settings
from .topology import DEFAULT, Networks
from .udp_probes import Probes

log = logging.getLogger(__name__)

REPEAT = 1.0
"""Seconds between retries."""

CHECK_EVERY = 5
"""Heartbeat intervals between local health checks, each of which writes to disk."""

LOOK_AGAIN, LOOK_SOON = 30.0, 0.2
"""Seconds between refreshes of the local configuration: normally, and while a member is missing from it."""

VOUCH_EVERY = 10.0
"""Seconds between reports of healthy peers to the broker. Changes are reported immediately."""

VOUCH_INTERVAL = 5.0
"""Longest probe interval, in seconds, at which probes replace the broker's own heartbeats."""

SEEN_TIME = 2.0
"""Timeout in seconds for a node's path report."""

ASKED_AT_ONCE = 64
"""Maximum concurrent requests for path reports."""


class LivenessService:
    """Cluster membership and failure detection."""

    def __init__(self, context: ComponentContext) -> None:
        local = context.local
        self._context = context
        self._bus: Client = context.bus
        section = local.settings.get("liveness") or {}
        self._settings = Settings.for_interval(float(section.get("interval", 1.0)))
        now = asyncio.get_running_loop().time()
        self._machine = LivenessMachine(local.node, local.boot_id, local.node_name, self._settings, now)
        self._driver = Driver(self._machine, self._perform)
        self._background = Background()
        self._outbox = Outbox(context.bus)
        self._hearing = PeerDecoder(LivenessMessage)
        self._log = SystemLog(context.bus)
        self._probes = Probes(local.node, self._hear_probe, self._tell_key, self._refused, self._settings.interval)
        self._linked: set[int] = set()
        self._vouched: frozenset[int] = frozenset()
        self._vouch_at = 0.0
        self._beat = 0
        self._networks: Networks = {}
        self._look = asyncio.Event()
        self.joined = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled. An error in the state machine stops the component."""
        try:
            self._take_adapters()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._driver.failed())
                tasks.create_task(self._follow_adapters())
                tasks.create_task(self._hear_local())
                if self._context.local.settings.get("lab"):
                    tasks.create_task(self._hear_cuts())
                tasks.create_task(self._outbox.run())
                tasks.create_task(self._hear_leading())
                tasks.create_task(self._hear_peers())
                tasks.create_task(self._seek_leader())
                tasks.create_task(self._do_tasks())
        finally:
            self._driver.stop()
            self._probes.close()
            await self._background.close()

    # --- verbs ----------------------------------------------------------------------------------------------------

    @verb()
    async def status(self) -> dict[str, Any]:
        """Return the current view, the quorum state, the leader and the state of each peer."""
        found: dict[str, Any] = await self._driver.request(Status())
        misheard = {str(node): count for node, count in sorted(self._hearing.undecodable.items())}
        return {**found, "probes": dict(sorted(self._probes.counters.items())), "not_understood": misheard}

    @verb()
    def traffic(self) -> list[dict[str, Any]]:
        """Return probe messages and bytes per network, in the format of `bus.traffic`."""
        return self._probes.traffic.state()

    @verb()
    async def views(self, *, last: int = 10) -> list[dict[str, Any]]:
        """List the most recent views with their members, changes and times, oldest first."""
        found: list[dict[str, Any]] = await self._driver.request(Views(last))
        return found

    @verb(Role.COMPONENT)
    async def configured(self) -> dict[str, Any]:
        """Report that this node is configured, and wait until the view marks it online."""
        found: dict[str, Any] = await self._driver.request(ConfiguredQ())
        return found

    @verb(Role.COMPONENT)
    async def leave(self) -> dict[str, Any]:
        """Leave gracefully, and wait until this node is out of the view."""
        found: dict[str, Any] = await self._driver.request(LeaveQ())
        return found

    @verb()
    async def seen(self) -> list[dict[str, Any]]:
        """Return this node's observations of its network paths; `paths` merges those of all nodes."""
        return [msgspec.structs.asdict(sight) for sight in await self._driver.request(Seen())]

    @verb()
    async def paths(self, *, network: str = "") -> list[dict[str, Any]]:
        """Return the state of every probed path between two interfaces, as seen from both ends.

        `network` is a probed prefix, or the name of a defined network to select the paths from its addresses.
        """
        networks, ways = dict(self._machine.networks), self._context.local.ways
        defined = {way.network for way in ways.values()} | {DEFAULT}
        if network and network not in defined:
            if network not in networks:
                known = ", ".join(sorted({*networks, *defined}))
                raise NotFound(f"unknown network '{network}'", f"networks: {known}")
            networks = {network: networks[network]}
        members = [member.number for member in self._machine.chain.members]
        limit = asyncio.Semaphore(ASKED_AT_ONCE)
        told = await asyncio.gather(*(self._ask_seen(number, limit) for number in members))
        rows = paths(
            {number: sights for number, sights in zip(members, told, strict=True) if sights is not None}, networks
        )
        if network not in defined:
            return rows
        table, nowhere = Prefixes(ways), SubnetRoute(DEFAULT)
        return [row for row in rows if (table.find(row["from"]) or nowhere).network == network]

    async def _ask_seen(self, number: int, limit: asyncio.Semaphore) -> list[PathObservation] | None:
        """Ask a node what it sees; None when it does not say."""
        try:
            if number == self._context.local.node:
                return list(await self._driver.request(Seen()))
            async with limit:
                found = await self._bus.call("liveness", "seen", node=number, timeout=SEEN_TIME)
            return msgspec.convert(found, list[PathObservation])
        except (CoveyError, msgspec.ValidationError) as problem:
            log.debug("cannot get the path report of node %d: %s", number, problem)
            return None

    @verb(Role.COMPONENT)
    def message(self, request: Request, *, body: bytes) -> None:
        """Deliver a message from another node's liveness service."""
        if request.service != self._context.name:
            raise Denied(f"'{request.source}' may not call this method: it is reserved for the liveness service")
        message = self._hearing.decode(body, request.node)
        if message is None:
            return
        if isinstance(message, ProbeKey):
            if request.node in self._context.local.nodes or self._machine.chain.boot_id(request.node):
                self._probes.learn(request.node, message.key)
            return
        self._driver.feed(Received(Address("liveness", request.node), message, request.cause))

    # --- the machine's orders ---------------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Notify):
            self._notified(effect)
        elif isinstance(effect, Send) and isinstance(effect.message, AppendSystem | ReadSystem):
            self._background.start(self._ask_log(effect.message, effect.cause), "access the view log")
        elif (
            isinstance(effect, Send) and isinstance(effect.message, Heartbeat | HeartbeatAck) and effect.message.network
        ):
            self._probes.send(effect.to.node, effect.message)
            if isinstance(effect.message, Heartbeat) and effect.message.beat != self._beat:
                self._beat = effect.message.beat  # the first of a round
                self._vouch()
                self._probes.attend(closely=not self._machine.peers.calm)
        elif isinstance(effect, Send | Publish):
            self._outbox.put(effect)
            if self._networks != self._machine.networks:
                self._place_probes()
            self._look_if_missing()

    def _notified(self, notify: Notify) -> None:
        if notify.what == "isolated":
            self._background.start(self._resign(), "transfer leadership")
            return
        log.info("membership of this node changed (%s): %s", notify.what, notify.body)
        if notify.what == "joined":
            self.joined.set()
        elif notify.what in ("removed", "refused"):
            self._background.start(self._tell(f"liveness.{notify.what}", notify.body), "notify the DCM")

    async def _resign(self) -> None:
        log.warning("this node is the primary but hears no other node; asking another registry server to take over")
        try:
            await self._bus.call("registry", "hand_over", timeout=self._settings.resign / 4)
        except CoveyError as problem:
            log.info("no other registry server took over: %s", problem)

    async def _tell(self, topic: str, body: Any) -> None:
        while True:
            try:
                await self._bus.publish(topic, body)
            except CoveyError as problem:
                log.debug("cannot publish %s: %s", topic, problem)
            await asyncio.sleep(REPEAT)

    async def _ask_log(self, message: AppendSystem | ReadSystem, cause: str) -> None:
        answer = await self._log.ask(message, cause)
        if answer is not None:
            self._driver.feed(Received(Address("registry"), answer, cause))

    # --- probes ---------------------------------------------------------------------------------------------------

    def _vouch(self) -> None:
        """Who answers probes need not be asked by the broker as well, nor the other members, whom others observe. To be
        looked at whenever somebody is probed."""
        machine, now = self._machine, asyncio.get_running_loop().time()
        sound = machine.peers.sound
        if machine.quorate:
            observed = {machine.number, *(peer.number for peer in machine.peers)}
            sound |= {member.number for member in machine.chain.members} - observed
        if sound != self._vouched or (sound and now >= self._vouch_at):
            self._vouched, self._vouch_at = sound, now + VOUCH_EVERY
            self._background.start(self._say_vouched(sorted(sound)), "vouch for nodes")

    async def _say_vouched(self, nodes: list[int]) -> None:
        if self._settings.interval <= VOUCH_INTERVAL:
            with suppress(CoveyError):
                await self._bus.send("bus", "vouch", nodes=nodes, seconds=3 * VOUCH_EVERY)

    def _hear_probe(self, number: int, message: Heartbeat | HeartbeatAck, waited: float) -> None:
        self._driver.feed(Received(Address("liveness", number), message, waited=waited))

    def _tell_key(self, number: int, key: bytes) -> None:
        self._outbox.put(Send(Address("liveness", number), ProbeKey(key)))

    def _refused(self, number: int) -> None:
        """Nobody listens there. While the link to its broker stands it is this process alone that ended, and may come
        back within everybody's patience."""
        if number not in self._linked:
            self._driver.feed(PeerDown(number))

    def _take_adapters(self) -> None:
        local = self._context.local
        ways = Prefixes(local.ways)
        self._probes.traffic.set_routes(local.ways)

        restricted = any("liveness" in way.never for way in local.ways.values())

        def probed(address: str) -> bool:
            way = ways.find(address) if restricted else None
            return way is None or "liveness" not in way.never

        known = tuple(
            (number, tuple(each for each in node.get("addresses", ()) if probed(each)))
            for number, node in sorted(local.nodes.items())
        )
        self._driver.feed(Adapters(known))
        self._driver.feed(Servers(tuple(local.registry_servers)))
        self._place_probes()

    def _place_probes(self) -> None:
        self._networks = self._machine.networks
        nodes = self._context.local.nodes
        self._probes.configure(self._networks, {n: int(node.get("port", 0)) for n, node in nodes.items()}, nodes)

    async def _follow_adapters(self) -> None:
        """The local configuration has the nodes' adapters; a member that is not in it yet will be soon."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_AGAIN):
                    await self._look.wait()
                    await asyncio.sleep(LOOK_SOON)
            known = self._context.local
            self._greet_servers()
            try:
                await self._context.refresh()
            except CoveyError as problem:
                log.debug("cannot get the local configuration from the DCM: %s", problem)
                continue
            new = self._context.local
            if (new.nodes, new.ways, new.registry_servers) != (known.nodes, known.ways, known.registry_servers):
                self._take_adapters()
            self._look_if_missing()

    async def _hear_local(self) -> None:
        """The DCM says when the local configuration changed."""
        async for _ in self._bus.subscribe("dcm.local"):
            self._look.set()

    async def _hear_cuts(self) -> None:
        """On a node of a lab probes are cut with all other traffic."""
        async for event in self._bus.subscribe(CUT_TOPIC):
            self._probes.traffic.cut(event.body["out"], event.body["into"])

    def _greet_servers(self) -> None:
        """Registry servers judge by the end of the links between their brokers whether another one lives: those links
        must be in use, also between two of many nodes that do not probe each other."""
        servers = self._context.local.registry_servers
        if self._context.local.node in servers:
            for number in servers:
                if number != self._context.local.node:
                    self._probes.introduce(number)

    def _look_if_missing(self) -> None:
        known = self._context.local.nodes
        if known and any(member.number not in known for member in self._machine.chain.members):
            self._look.set()
        else:
            self._look.clear()

    # --- what this node learns --------------------------------------------------------------------------------------

    async def _hear_leading(self) -> None:
        async with self._bus.subscribe(LEADING_TOPIC) as events:
            async for event in events:
                self._lead(event.body, event.cause)
                if event.missed:
                    await self._ask_who_leads()

    async def _hear_peers(self) -> None:
        async with self._bus.subscribe(PEER_TOPIC) as events:
            async for event in events:
                node = event.body["node"]
                if event.body["state"] == "up":
                    self._linked.add(node)
                else:
                    self._linked.discard(node)
                    if not event.welcome:
                        self._driver.feed(PeerDown(node))

    async def _seek_leader(self) -> None:
        """An event may be missed: ask while nobody is known for a while."""
        retry = RetryDelay(REPEAT, 8 * REPEAT)
        while True:
            if self._machine.leader[1]:
                retry.reset()
                await asyncio.sleep(LOOK_AGAIN)
            else:
                await retry.wait()
            if not self._machine.leader[1]:
                await self._ask_who_leads()

    async def _ask_who_leads(self) -> None:
        try:
            status = await self._bus.call("registry", "status", timeout=REPEAT)
        except CoveyError as problem:
            log.debug("cannot get the primary from the registry: %s", problem)
            return
        self._lead(status, "")

    def _lead(self, told: dict[str, Any], cause: str) -> None:
        self._driver.feed(Received(Address("registry"), leading_from(told), cause))

    async def _do_tasks(self) -> None:
        """Run the health checks behind a heartbeat: broker and DCM respond, and the state directory is writable."""
        path = Path(self._context.local.folder) / "locks" / "liveness.check"
        while True:
            self._driver.feed(ClockRead(time.time() - asyncio.get_running_loop().time()))
            failed = []
            try:
                await self._bus.call("dcm", "ping", timeout=self._settings.tasks / 4)
            except (Timeout, ConnectionLost):
                failed.append("broker or dcm")
            except CoveyError:
                failed.append("dcm")
            try:
                async with asyncio.timeout(self._settings.tasks / 4):
                    await self._context.run_blocking(_write, path)
            except (OSError, TimeoutError) as problem:
                log.warning("cannot write to the state directory: %s: %s", path, problem)
                failed.append("state folder")
            self._driver.feed(TasksChecked(tuple(failed)))
            await asyncio.sleep(CHECK_EVERY * self._settings.interval)


def _write(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.pwrite(file, b"liveness wrote this\n", 0)
        os.fdatasync(file)
    finally:
        os.close(file)


async def main(context: ComponentContext) -> None:
    """Boot steps 8, 10 and 11, then run until cancelled."""
    await context.need("dcm.local")
    await context.refresh()
    await context.step(8, "loaded the local configuration")
    await context.need("registry.reads")
    await context.step(10, f"loaded the global configuration: {len(await read_nodes(context.bus))} nodes")
    service = LivenessService(context)

    async def announce() -> None:
        await service.joined.wait()
        await context.step(11, "ready: joined the membership view")
        await context.ready("liveness")

    async with context.bus.serve(context.name, service) as served, asyncio.TaskGroup() as tasks:
        served.cluster_id = context.local.cluster_id
        tasks.create_task(announce())
        await service.run()
