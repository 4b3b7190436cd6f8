"""The `liveness` bus service: runs the state machine and performs its I/O.

Publishes `liveness.view` and `liveness.clock`. Because events can be missed, `liveness.removed` and `liveness.refused`
are repeated until the DCM stops this process.
"""

import asyncio
import logging
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey.bus.counters import TrafficCounters
from covey.bus.machine import Address, Effect, Notify, Publish, Received, Send
from covey.bus.messages import CUT_TOPIC, PEER_TOPIC, Role, SubnetRoute
from covey.bus.rpc.client import Client
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.driver import Background, Driver, Outbox, PeerDecoder
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.typed.interface import OneWay, ping
from covey.bus.server.interface import call_broker
from covey.bus.text.node_names import NodeNames
from covey.bus.transport.prefix_table import Prefixes
from covey.components.interfaces.liveness import (
    LivenessStatus,
    PastView,
    PathObservation,
    PathStatus,
    ViewReached,
    call_liveness,
)
from covey.components.interfaces.registry import call_registry
from covey.components.records.guard_files import GUARD_DIRECTORY, started_services
from covey.components.registry.messages import LEADING_TOPIC, AppendSystem, Leading, ReadSystem
from covey.components.registry.system_log import SystemLog, fetch_leading, parse_leading, read_nodes
from covey.errors import ConnectionLost, CoveyError, Denied, NotFound, Timeout
from msgspec import UNSET
from msgspec.structs import replace

from .clock_watch import ClockWatch
from .machine import LivenessMachine
from .messages import (
    Adapters,
    ClockRead,
    ConfiguredRequest,
    HealthChecked,
    Heartbeat,
    HeartbeatAck,
    LeaveRequest,
    LivenessMessage,
    ObservationsRequest,
    PeerDown,
    ProbeKey,
    Servers,
    StatusRequest,
    ViewsRequest,
)
from .path_states import merge_reports
from .settings import Settings
from .topology import DEFAULT_NETWORK, Networks
from .udp_probes import ProbeTransport

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
"""Seconds between retries."""

INTERVALS_PER_HEALTH_CHECK = 5
"""Heartbeat intervals between local health checks, each of which writes to disk."""

REFRESH_SECONDS, FAST_REFRESH_SECONDS = 30.0, 0.2
"""Seconds between refreshes of the local configuration: normally, and while a member is missing from it."""

VOUCH_REFRESH_SECONDS = 10.0
"""Seconds between reports of healthy peers to the broker. Changes are reported immediately."""

MAX_VOUCH_PROBE_INTERVAL_SECONDS = 5.0
"""Longest probe interval, in seconds, at which probes replace the broker's own heartbeats."""

PATH_REPORT_TIMEOUT_SECONDS = 2.0
"""Timeout in seconds for a node's path report."""

MAX_CONCURRENT_PATH_REPORTS = 64
"""Maximum concurrent requests for path reports."""


class LivenessService:
    """Cluster membership and failure detection."""

    def __init__(self, context: ComponentContext, runs_services: bool = False) -> None:
        local = context.local
        self._context = context
        self._bus: Client = context.bus
        section = local.settings.get("liveness") or {}
        self._settings = Settings.for_interval(float(section.get("interval", 1.0)))
        now = asyncio.get_running_loop().time()
        self._machine = LivenessMachine(local.node, local.boot_id, local.node_name, self._settings, now, runs_services)
        self._driver = Driver(self._machine, self._perform)
        self._background = Background()
        self._outbox = Outbox(context.bus)
        self._decoder = PeerDecoder(LivenessMessage)
        self._log = SystemLog(context.bus)
        self._probes = ProbeTransport(
            local.node, self._on_probe, self._send_probe_key, self._on_probe_undeliverable, self._settings.interval
        )
        self._linked_nodes: set[int] = set()  # The nodes to which the local broker has a link.
        self._vouched: frozenset[int] = frozenset()  # The nodes last reported to the broker as healthy.
        self._vouch_at = 0.0  # When to repeat that report.
        self._last_sequence = 0  # The sequence number of the last probe sent.
        self._networks: Networks = {}
        self._refresh_needed = asyncio.Event()
        self.joined = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled. An error in the state machine stops the component."""
        try:
            self._load_adapters()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._driver.failed())
                tasks.create_task(self._refresh_local_config())
                tasks.create_task(self._watch_local_config())
                if self._context.local.settings.get("lab"):
                    tasks.create_task(self._watch_lab_partitions())
                tasks.create_task(self._outbox.run())
                tasks.create_task(self._watch_primary())
                tasks.create_task(self._watch_peer_links())
                tasks.create_task(self._poll_unknown_primary())
                tasks.create_task(self._run_health_checks())
                await self.joined.wait()
                tasks.create_task(ClockWatch(self._context, self._machine).run())
        finally:
            self._driver.stop()
            self._probes.close()
            await self._background.close()

    # --- RPC methods ----------------------------------------------------------------------------------------------

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def status(self) -> LivenessStatus:
        """Return the current view, the quorum state, the leader and the state of each peer."""
        result: LivenessStatus = await self._driver.request(StatusRequest())
        undecodable = {str(node): count for node, count in sorted(self._decoder.undecodable.items())}
        return replace(result, probes=dict(sorted(self._probes.counters.items())), not_understood=undecodable)

    @verb(Role.LOOK, read_only=True, routine="checks")
    def traffic(self) -> list[TrafficCounters]:
        """Return probe messages and bytes per network, in the format of `bus.traffic`."""
        return self._probes.traffic.counters()

    @verb(Role.LOOK, read_only=True)
    async def views(self, *, last: int = 10) -> list[PastView]:
        """List the most recent views with their members, changes and times, oldest first."""
        result: list[PastView] = await self._driver.request(ViewsRequest(last))
        return result

    @verb(Role.COMPONENT)
    async def configured(self) -> ViewReached:
        """Report that this node is configured, and wait until the view marks it online."""
        result: ViewReached = await self._driver.request(ConfiguredRequest())
        return result

    @verb(Role.COMPONENT)
    async def leave(self) -> ViewReached:
        """Leave gracefully, and wait until this node is out of the view."""
        result: ViewReached = await self._driver.request(LeaveRequest())
        return result

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def seen(self) -> list[PathObservation]:
        """Return this node's observations of its network paths; `paths` merges those of all nodes."""
        return list(await self._driver.request(ObservationsRequest()))

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def paths(self, *, network: str = "") -> list[PathStatus]:
        """Return the state of every probed path between two interfaces, as seen from both ends.

        `network` is a probed prefix, or the name of a defined network to select the paths from its addresses.
        """
        # A network has two kinds of names. Probes use its prefix, such as 10.1.0.0/16. An operator may also define a
        # name for a set of subnets; `ways` (a released field name) maps each subnet's prefix to that definition.
        probed = dict(self._machine.networks)
        subnets = self._context.local.ways
        defined_names = {subnet.network for subnet in subnets.values()} | {DEFAULT_NETWORK}
        if network and network not in defined_names:
            if network not in probed:
                known = ", ".join(sorted({*probed, *defined_names}))
                raise NotFound(f"unknown network '{network}'", f"networks: {known}")
            probed = {network: probed[network]}
        members = [member.number for member in self._machine.chain.members]
        semaphore = asyncio.Semaphore(MAX_CONCURRENT_PATH_REPORTS)
        reports = await asyncio.gather(*(self._fetch_path_report(number, semaphore) for number in members))
        rows = merge_reports(
            {number: report for number, report in zip(members, reports, strict=True) if report is not None}, probed
        )
        names = NodeNames.from_definitions(self._context.local.nodes)
        rows = [
            replace(row, from_node_name=names.get(row.from_node, UNSET), to_node_name=names.get(row.to_node, UNSET))
            for row in rows
        ]
        if network not in defined_names:
            return rows
        subnet_table = Prefixes(subnets)
        default_subnet = SubnetRoute(DEFAULT_NETWORK)  # It stands for the addresses outside all defined subnets.
        return [row for row in rows if (subnet_table.find(row.from_) or default_subnet).network == network]

    async def _fetch_path_report(self, number: int, semaphore: asyncio.Semaphore) -> list[PathObservation] | None:
        """Return a node's path observations, or None if it does not respond."""
        try:
            if number == self._context.local.node:
                return await self.seen()
            async with semaphore:
                return await call_liveness(self._bus, node=number, timeout=PATH_REPORT_TIMEOUT_SECONDS).seen()
        except CoveyError as error:
            name = NodeNames.from_definitions(self._context.local.nodes)[number]
            log.debug("cannot get the path report of node %s: %s", name, error)
            return None

    @verb(Role.COMPONENT)
    def message(self, request: Request, *, body: bytes) -> None:
        """Deliver a message from another node's liveness service."""
        if request.service != self._context.name:
            raise Denied(f"'{request.source}' may not call this method: it is reserved for the liveness service")
        message = self._decoder.decode(body, request.node)
        if message is None:
            return
        if isinstance(message, ProbeKey):
            if request.node in self._context.local.nodes or self._machine.chain.boot_id(request.node):
                self._probes.store_peer_key(request.node, message.key)
            return
        self._driver.feed(Received(Address("liveness", request.node), message, request.cause))

    # --- effects of the state machine -------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Notify):
            self._handle_notification(effect)
        elif isinstance(effect, Send) and isinstance(effect.message, AppendSystem | ReadSystem):
            self._background.start(self._call_log(effect.message, effect.cause), "access the view log")
        elif (
            isinstance(effect, Send) and isinstance(effect.message, Heartbeat | HeartbeatAck) and effect.message.network
        ):
            self._probes.send(effect.to.node, effect.message)
            if isinstance(effect.message, Heartbeat) and effect.message.sequence != self._last_sequence:
                self._last_sequence = effect.message.sequence  # Probes that are sent together share this number.
                self._vouch_for_healthy_nodes()
                # While a peer is silent, a delayed read of its answer could get it suspected.
                self._probes.set_read_mode(immediate=not self._machine.detector.all_alive)
        elif isinstance(effect, Send | Publish):
            self._outbox.put(effect)
            # Every new view is published, so this is where changed networks and new members are noticed.
            if self._networks != self._machine.networks:
                self._configure_probes()
            self._refresh_if_member_unknown()

    def _handle_notification(self, notify: Notify) -> None:
        if notify.what == "isolated":
            self._background.start(self._transfer_leadership(), "transfer leadership")
            return
        log.info("membership of this node changed (%s): %s", notify.what, notify.body)
        if notify.what == "joined":
            self.joined.set()
        elif notify.what in ("removed", "refused"):
            self._background.start(self._publish_repeatedly(f"liveness.{notify.what}", notify.body), "notify the DCM")

    async def _transfer_leadership(self) -> None:
        log.warning("this node is the primary but hears no other node; asking another registry server to take over")
        try:
            # The state machine repeats its request at this interval, so each attempt ends as the next begins.
            await call_registry(self._bus, timeout=self._settings.transfer_timeout / 4).hand_over()
        except CoveyError as error:
            log.info("no other registry server took over: %s", error)

    async def _publish_repeatedly(self, topic: str, body: Any) -> None:
        while True:
            try:
                await self._bus.publish(topic, body)
            except CoveyError as error:
                log.debug("cannot publish %s: %s", topic, error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _call_log(self, message: AppendSystem | ReadSystem, cause: str) -> None:
        response = await self._log.execute(message, cause)
        if response is not None:
            self._driver.feed(Received(Address("registry"), response, cause))

    # --- probes ---------------------------------------------------------------------------------------------------

    def _vouch_for_healthy_nodes(self) -> None:
        """Tell the broker which nodes need no heartbeats of its own. Called whenever probes are sent.

        These are the nodes that acknowledge our probes, and the members that other nodes observe.
        """
        machine, now = self._machine, asyncio.get_running_loop().time()
        healthy = machine.detector.healthy_nodes
        if machine.quorate:
            observed = {machine.number, *(peer.number for peer in machine.detector)}
            healthy |= {member.number for member in machine.chain.members} - observed
        if healthy != self._vouched or (healthy and now >= self._vouch_at):
            self._vouched, self._vouch_at = healthy, now + VOUCH_REFRESH_SECONDS
            self._background.start(self._send_vouch(sorted(healthy)), "vouch for nodes")

    async def _send_vouch(self, nodes: list[int]) -> None:
        if self._settings.interval <= MAX_VOUCH_PROBE_INTERVAL_SECONDS:
            with suppress(CoveyError):
                # The report outlasts several refreshes, so that one that is lost or late does not let it expire.
                await call_broker(OneWay(self._bus)).vouch(nodes=nodes, seconds=3 * VOUCH_REFRESH_SECONDS)

    def _on_probe(self, number: int, message: Heartbeat | HeartbeatAck, queue_delay: float) -> None:
        self._driver.feed(Received(Address("liveness", number), message, waited=queue_delay))

    def _send_probe_key(self, number: int, key: bytes) -> None:
        self._outbox.put(Send(Address("liveness", number), ProbeKey(key)))

    def _on_probe_undeliverable(self, number: int) -> None:
        """Start fast probing of a node to which a probe could not be delivered, unless its broker is still connected.

        In that case the host is up: only one network has failed, or its liveness process has exited and may restart.
        """
        if number not in self._linked_nodes:
            self._driver.feed(PeerDown(number))

    def _load_adapters(self) -> None:
        """Pass on the nodes' addresses and the list of registry servers from the local configuration."""
        local = self._context.local
        subnets = Prefixes(local.ways)  # `ways` holds the defined subnets; `never` lists the services barred from one.
        self._probes.traffic.set_routes(local.ways)

        restricted = any("liveness" in subnet.never for subnet in local.ways.values())

        def is_probed(address: str) -> bool:
            subnet = subnets.find(address) if restricted else None
            return subnet is None or "liveness" not in subnet.never

        addresses = tuple(
            (number, tuple(address for address in node.get("addresses", ()) if is_probed(address)))
            for number, node in sorted(local.nodes.items())
        )
        self._driver.feed(Adapters(addresses))
        self._driver.feed(Servers(tuple(local.registry_servers)))
        self._configure_probes()

    def _configure_probes(self) -> None:
        self._networks = self._machine.networks
        nodes = self._context.local.nodes
        self._probes.configure(self._networks, {n: int(node.get("port", 0)) for n, node in nodes.items()}, nodes)

    async def _refresh_local_config(self) -> None:
        """Reload the nodes' addresses periodically, and sooner after a change or while a member is missing."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_SECONDS):
                    await self._refresh_needed.wait()
                    await asyncio.sleep(FAST_REFRESH_SECONDS)
            old = self._context.local
            self._keep_server_links_open()
            was_requested = self._refresh_needed.is_set()
            self._refresh_needed.clear()  # A change that is announced from here on needs another refresh.
            try:
                await self._context.refresh()
            except CoveyError as error:
                if was_requested:
                    self._refresh_needed.set()
                log.debug("cannot get the local configuration from the DCM: %s", error)
                continue
            new = self._context.local
            if (new.nodes, new.ways, new.registry_servers) != (old.nodes, old.ways, old.registry_servers):
                self._load_adapters()
            self._refresh_if_member_unknown()

    async def _watch_local_config(self) -> None:
        """Trigger a refresh whenever the DCM announces a new local configuration."""
        async for _ in self._bus.subscribe("dcm.local"):
            self._refresh_needed.set()

    async def _watch_lab_partitions(self) -> None:
        """Apply a lab's simulated partitions to the probes too."""
        async for event in self._bus.subscribe(CUT_TOPIC):
            self._probes.traffic.cut(event.body["out"], event.body["into"])

    def _keep_server_links_open(self) -> None:
        """Send traffic to the other registry servers, even if the rings do not make them neighbours.

        Servers detect each other's crashes by the closing of broker links, so those links must not be closed as idle.
        """
        servers = self._context.local.registry_servers
        if self._context.local.node in servers:
            for number in servers:
                if number != self._context.local.node:
                    self._probes.send_key(number)

    def _refresh_if_member_unknown(self) -> None:
        known = self._context.local.nodes
        if known and any(member.number not in known for member in self._machine.chain.members):
            self._refresh_needed.set()

    # --- inputs of the state machine --------------------------------------------------------------------------------

    async def _watch_primary(self) -> None:
        async with self._bus.subscribe(LEADING_TOPIC) as events:
            async for event in events:
                self._feed_primary(parse_leading(event.body), event.cause)
                if event.missed:
                    await self._query_primary()

    async def _watch_peer_links(self) -> None:
        async with self._bus.subscribe(PEER_TOPIC) as events:
            async for event in events:
                node = event.body["node"]
                if event.body["state"] == "up":
                    self._linked_nodes.add(node)
                else:
                    self._linked_nodes.discard(node)
                    if not event.welcome:  # A retained event repeats an old state and is no new failure.
                        self._driver.feed(PeerDown(node))

    async def _poll_unknown_primary(self) -> None:
        """Query the registry while the primary is unknown, because the event may have been missed."""
        retry = RetryDelay(RETRY_SECONDS, 8 * RETRY_SECONDS)
        while True:
            if self._machine.leader.node:
                retry.reset()
                await asyncio.sleep(REFRESH_SECONDS)
            else:
                await retry.wait()
            if not self._machine.leader.node:
                await self._query_primary()

    async def _query_primary(self) -> None:
        try:
            leading = await fetch_leading(self._bus, RETRY_SECONDS)
        except CoveyError as error:
            log.debug("cannot get the primary from the registry: %s", error)
            return
        self._feed_primary(leading, "")

    def _feed_primary(self, leading: Leading, cause: str) -> None:
        self._driver.feed(Received(Address("registry"), leading, cause))

    async def _run_health_checks(self) -> None:
        """Run the health checks behind a heartbeat: broker and DCM respond, and the state directory is writable."""
        path = Path(self._context.local.folder) / "locks" / "liveness.check"
        while True:
            self._driver.feed(ClockRead(time.time() - asyncio.get_running_loop().time()))
            failed = []
            try:
                # Each check gets only a part of `health_timeout`, so that one hung check does not use it all up.
                await ping(self._bus, "dcm", timeout=self._settings.health_timeout / 4)
            except Timeout, ConnectionLost:
                failed.append("broker or dcm")
            except CoveyError:
                failed.append("dcm")
            try:
                async with asyncio.timeout(self._settings.health_timeout / 4):
                    await self._context.run_blocking(_write_check_file, path)
            except (OSError, TimeoutError) as error:
                log.warning("cannot write to the state directory: %s: %s", path, str(error) or "timed out")
                failed.append("state folder")
            self._driver.feed(HealthChecked(tuple(failed)))
            await asyncio.sleep(INTERVALS_PER_HEALTH_CHECK * self._settings.interval)


def _write_check_file(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.pwrite(descriptor, b"liveness wrote this\n", 0)
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)


async def main(context: ComponentContext) -> None:
    """Load the configuration and join the membership view, then run until cancelled.

    The numbers 8, 10 and 11 are positions in `covey node boot-log`, whose steps all components of a node share. Step 9
    is missing here because it belongs to the groups component.
    """
    await context.need("dcm.local")
    await context.refresh()
    await context.step(8, "loaded the local configuration")
    await context.need("registry.reads")
    await context.step(10, f"loaded the global configuration: {len(await read_nodes(context.bus))} nodes")
    started = await asyncio.to_thread(started_services, Path(context.local.state_dir) / GUARD_DIRECTORY)
    service = LivenessService(context, runs_services=bool(started))

    async def announce() -> None:
        await service.joined.wait()
        await context.step(11, "ready: joined the membership view")
        await context.ready("liveness")

    async with context.bus.serve(context.name, service) as served, asyncio.TaskGroup() as tasks:
        served.cluster_id = context.local.cluster_id
        tasks.create_task(announce())
        await service.run()
