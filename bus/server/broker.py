"""A node's broker, put together from its parts.

`LocalSide` and `PeerSide` own the sockets, and pass what arrives to the `Router`. The `Outlet` writes what the router
returns, and `Capture` records it all. Nothing else on the broker's event loop may block.
"""

import asyncio
import itertools
import os
import time
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from covey.bus.capture.record import CapturedMessage, Record
from covey.bus.capture.redaction import Redaction
from covey.bus.messages import (
    TAP_TOPIC,
    NodeInfo,
    Peer,
    Role,
    SubnetRoute,
)
from covey.bus.routine import CORE_CLIENTS
from covey.bus.rpc.calls.lost_sends import LostSends
from covey.bus.timers import call_aligned
from covey.bus.transport.inproc import listeners
from covey.bus.transport.keys import Keys

from .capture import Capture
from .events.retained_files import RetainedFiles
from .grants import Grant
from .local_side import LocalSide
from .outlet import Outlet
from .peer_side import PeerSide
from .routing.names import read_names
from .routing.router import Router
from .routing.withdrawals import withdraw_response

SWEEP_SECONDS = 1.0
"""Seconds between checks for expired requests and taps."""

MIN_SAVE_INTERVAL_SECONDS = 0.1
"""Minimum seconds between two writes of the retained events."""

_inproc_names = itertools.count(1)


class BrokerSettings(msgspec.Struct, frozen=True):
    """A broker's run directory, adapters (`address/prefix`), peer port and permissions.

    `roles` maps uids to roles; root and the daemon's user are always admins. `grants` has each uid's
    grant, or is None until the DCM sends them. `reserved` names belong to components.
    `keys` selects curve mode, with a join port for `join_topics`. `lab` allows simulated partitions. Taps redact
    matches of the pattern `secret`, and the bodies of `hidden` topics. `built_in` names covey's own clients.
    """

    folder: str
    adapters: tuple[str, ...] = ()
    port: int = 0
    roles: dict[int, Role] = {}
    grants: dict[int, Grant] | None = {}
    reserved: tuple[str, ...] = ()
    keys: Keys | None = None
    join_topics: tuple[str, ...] = ()
    lab: bool = False
    secret: str = ""
    hidden: tuple[str, ...] = ()
    built_in: tuple[str, ...] = CORE_CLIENTS


class Broker:
    """Run a node's broker on the running loop: `await start()`, then `close()`."""

    def __init__(self, settings: BrokerSettings) -> None:
        self.settings = settings
        self.endpoint = f"inproc://covey-broker-{os.getpid()}-{next(_inproc_names)}"
        self.router = router = Router(settings.reserved)
        redaction = Redaction(settings.secret, settings.hidden)
        self.capture = Capture(router.directory, redaction, router.exchange.traffic_classes, settings.built_in)
        self.taps = self.capture.taps
        self.recorder = self.capture.recorder
        self._lost_sends = LostSends()
        router.grants.by_uid = settings.grants
        router.exchange.clock = time.monotonic
        router.exchange.failures.on_error = partial(self.capture.store, "in")
        router.exchange.failures.on_lost_sends = self._lost_sends.add
        router.publishing.on_own_event = partial(self.capture.store, "out")
        self._outlet = Outlet(router, self.capture)
        self.peers = self._outlet.peers = PeerSide(
            settings.adapters,
            settings.port,
            settings.keys,
            settings.join_topics,
            router,
            self._outlet,
            self.capture,
            self._lost_sends,
        )
        self._sweeper: asyncio.TimerHandle | None = None
        self._started = False
        self._tapped = False
        self._saved_at = 0.0

    async def start(self) -> None:
        """Bind all sockets; raises CoveyError if an address is in use or does not belong to this host."""
        run_directory = Path(self.settings.folder)
        run_directory.mkdir(parents=True, exist_ok=True)
        self.local = LocalSide(
            run_directory,
            self.settings.roles,
            self.router,
            self._outlet,
            self.capture,
            self.peers.links,
            self._save_retained,
        )
        self._outlet.send_local = self.local.send
        self._started = True
        self.local.sockets.bind()
        self.router.fanout.on_local = self.local.sockets.publisher.publish
        listeners[self.endpoint] = self.local.sockets
        self.router.connections.names = read_names(run_directory)
        self._retained_files = RetainedFiles(run_directory, self.router.fanout.retained)
        self._retained_files.load()
        self.router.fanout.retained.rename(self.router.directory.node.number)
        self.peers.listen(self.settings.adapters)
        self._sweep()

    def close(self) -> None:
        """Close all sockets."""
        if self._sweeper:
            self._sweeper.cancel()
            if self._retained_files.is_outdated:
                self._retained_files.save()
        self.peers.close()
        self.router.exchange.record_held_sends_as_lost()
        self._lost_sends.close()
        if self._started:
            listeners.pop(self.endpoint, None)
            self.local.close()

    def configure(
        self,
        node: NodeInfo,
        peers: dict[int, Peer],
        routes: Mapping[str, SubnetRoute] | None = None,
        revoked: Iterable[str] = (),
    ) -> None:
        """Set this node's identity, its peers and the networks. Peers with revoked keys are disconnected at once."""
        changed = node != self.router.directory.node
        self.peers.traffic.set_routes(routes or {})
        self.peers.update_trust(node, peers, revoked)
        self._outlet.send(self.router.configure(node, peers))
        self.peers.links.retain(peers)
        if changed:
            self.peers.links.repeat_hello()

    def publish(self, topic: str, body: dict[str, Any]) -> None:
        """Publish an event from the broker itself."""
        self._outlet.send(self.router.publishing.publish_own(topic, body))

    def cancel(self, source: str, number: int) -> None:
        """Pass on another node's cancellation of a call."""
        exchange = self.router.exchange
        self._outlet.send(
            withdraw_response(exchange, self.peers.inbound, self.router.inbound_peers.values(), source, number)
        )
        self._outlet.send(exchange.cancel(source, number))

    def set_capacities(self, node: int, capacities: Mapping[str, int]) -> None:
        """Record the capacity of each balanced service on another node."""
        self._outlet.send(self.router.exchange.requests.set_capacities(node, capacities, time.monotonic()))

    def replay(
        self, name: str, topic: str, body: bytes, cause: str = "", headers: dict[str, str] | None = None
    ) -> None:
        """Publish an event on behalf of a source that is not connected. No component gets one of a reserved topic."""
        envelope = self.router.publishing.next_event_envelope(name, topic, cause)
        if headers:
            envelope = msgspec.structs.replace(envelope, headers=(headers,))
        self.capture.store("out", envelope, body)
        if self.router.directory.is_reserved_topic(topic):
            self._outlet.send(self.router.fanout.show_to_programs(envelope, body))
        else:
            self._outlet.send(self.router.fanout.publish(0, envelope, body))

    def announce_taps(self, repeat_if_off: bool = False) -> None:
        """Notify components with direct links whether any tap is attached.

        `repeat_if_off` corrects a component that still sends copies although there is no tap.
        """
        tapped = bool(self.taps)
        if tapped != self._tapped or (repeat_if_off and not tapped):
            self._tapped = tapped
            self.publish(TAP_TOPIC, {"on": tapped})

    def retained_records(self, max_bytes: int) -> list[Record]:
        """Return the redacted retained events, newest first, up to `max_bytes` bytes."""
        records: list[Record] = []
        now, number = time.time(), self.router.directory.node.number
        for event in reversed(self.router.fanout.retained.events.values()):
            envelope = event.envelope
            for record in self.taps.redacted_records(
                CapturedMessage(now, number, "out", envelope, envelope.source, event.body)
            ):
                max_bytes -= record.payload_bytes
                if max_bytes < 0:
                    return records
                records.append(record)
        return records

    def _save_retained(self) -> None:
        """Save the retained events for the next broker."""
        now = time.monotonic()
        if self._retained_files.is_outdated and now - self._saved_at > MIN_SAVE_INTERVAL_SECONDS:
            self._saved_at = now
            self._retained_files.save()

    def _sweep(self) -> None:
        self._sweeper = call_aligned(SWEEP_SECONDS, self._sweep)
        now = time.monotonic()
        self._outlet.queued += self.router.sweep(now)
        self._outlet.flush()
        self.local.log_shortage()
        self.taps.sweep(now)
        self.recorder.compress_block()
        self.announce_taps()
        self.peers.sweep(now)
        self._save_retained()
