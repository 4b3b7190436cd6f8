"""Runs the local replica: connects its state machine to the disk and the network.

The state machine runs on the event loop and all disk I/O runs in threads. An error in either ends `run`, except for a
full disk. A damaged or unseeded replica has no open disk until the primary's snapshot arrives.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Sequence
from functools import partial
from mmap import mmap
from operator import itemgetter
from pathlib import Path
from random import Random
from typing import Any

import msgspec
from covey.bus.counters import LinkLoad, TrafficCounters
from covey.bus.machine import Address, Effect, Message, Notify, Persist, Persisted, Publish, Received, Send
from covey.bus.rpc.client import Client
from covey.bus.rpc.component_context import Local
from covey.bus.rpc.driver import Background, Driver
from covey.bus.rpc.services.service import Request
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.registry import HAND_OVER_SECONDS, RegistryStatus, RollbackResult
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import LEADING_TOPIC, Leading, RegistryRequest, TransactionBatch
from covey.components.registry.raft.peer_messages import DirectEndpoints, RebuildRequest, server_address
from covey.components.registry.raft.replay import Recovered, recover
from covey.components.registry.raft.states import STALE_HINT
from covey.components.registry.settings import Settings
from covey.components.registry.state import records, snapshot_codec
from covey.components.registry.storage.durable_files import NoSpaceError
from covey.components.registry.storage.wal_writer import Writer
from covey.components.registry.storage.write_ahead_log import Disk
from covey.errors import CoveyError, NoQuorum, NotPrimary, Refused

from .disk_opening import open_in_thread
from .peer_transport import PeerTransport

log = logging.getLogger(__name__)

SHUTDOWN_TRANSFER_SECONDS = 1.0
"""Seconds a primary waits for a successor during a graceful shutdown."""


DISK_FULL_LOG_INTERVAL_SECONDS = 10.0
"""Seconds without a disk-full error after which the next one is logged as an error again."""


class EmbeddedEngine:
    """The embedded `Engine`: `open`, `run`, then `close`. `on_leading` is called when the primary changes."""

    needs_request_ids = False

    def __init__(
        self,
        bus: Client,
        machine: RegistryMachine,
        disk: Disk | None,
        on_leading: Callable[[Leading], None],
        rebuild_disk: Callable[[Sequence[bytes], int], Disk],
        generation: int = 0,
    ) -> None:
        self.machine = machine
        self._on_leading = on_leading
        self._rebuild_disk = rebuild_disk
        self._disk = disk
        self._disk_generation = generation
        self._driver = Driver(machine, self._perform, bus.soon)
        self._background = Background()
        self._transport = PeerTransport(bus, self._on_direct_message)
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._writer = self._start_writer(disk) if disk else None
        self._writes_during_rebuild: list[Persist] | None = None  # None unless a rebuild is in progress.
        self._writing_damage_marker = False
        self._snapshot_index = 0
        self._primary_changed = Signal()
        self._disk_full_at = float("-inf")

    @classmethod
    async def open(
        cls,
        bus: Client,
        directory: Path,
        cluster_id: str,
        node: int,
        settings: Settings | None = None,
        on_leading: Callable[[Leading], None] = lambda _: None,
        is_new: bool = False,
        local: Local | None = None,
    ) -> EmbeddedEngine:
        """Load the replica in `directory`. A damaged replica opens too, and reports its damage.

        `is_new` suppresses the error log for a server not yet seeded. `local` provides keys and peers for direct links.
        """
        settings = settings or Settings()
        load = partial(_load_replica, directory, cluster_id, settings)
        disk, generation, recovered = await open_in_thread(load, itemgetter(0))
        for damage in () if is_new else recovered.damaged:
            log.error("%s", damage.error().message)
        for damage in recovered.repaired:
            log.warning("%s: %s", damage.location, damage.reason)

        def rebuild_disk(data: Sequence[bytes], generation: int) -> Disk:
            hard_state, snapshot, *entries = data
            return Disk.rebuild(
                directory, cluster_id, settings, hard_state, snapshot, generation=generation, log=entries
            )

        machine = RegistryMachine(node, recovered, settings, Random(secrets.randbits(128)))
        engine = cls(bus, machine, disk, on_leading, rebuild_disk, generation)
        if local is not None:
            try:
                await engine._transport.open(local)
            except BaseException:
                await engine.close()
                raise
        return engine

    async def run(self) -> None:
        """Serve until cancelled, propagating disk and state machine errors."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._driver.failed())
            tasks.create_task(self._transport.run())
            tasks.create_task(self._raise_failure())
            self._driver.feed()

    async def set_reluctant(self, is_reluctant: bool) -> None:
        """Lead only while no other server is willing and able to, or end that. A primary waits for its successor."""
        self._driver.feed(messages.ReluctanceChanged(is_reluctant))
        leadership = self.machine.raft.leadership
        if is_reluctant and leadership and leadership.transfer:
            await self._wait_for_successor(HAND_OVER_SECONDS)

    async def resign(self) -> None:
        """If this server is the primary, transfer leadership and wait briefly for the successor."""
        if self.machine.leading.primary != self.machine.node or self.machine.raft.is_only_voter or self._driver.stopped:
            return
        self._driver.feed(messages.ShuttingDown())
        await self._wait_for_successor(SHUTDOWN_TRANSFER_SECONDS)

    async def _wait_for_successor(self, seconds: float) -> None:
        if not await self._primary_changed.until(
            lambda: self.machine.leading.primary not in (0, self.machine.node), seconds
        ):
            log.info("no other server took over within %g s", seconds)
        else:
            successor = self._transport.names[self.machine.leading.primary]
            log.info("node %s took over as the primary registry server", successor)

    async def close(self) -> None:
        """Stop the state machine, finish pending writes and close the files."""
        self._driver.stop()
        self._driver.fail_pending(NotPrimary("this node's registry server has stopped", in_doubt=True))
        try:
            await self._background.close()
            if self._writer:
                await self._writer.close()
        finally:
            await self._transport.close()

    @property
    def index(self) -> int:
        """The replica's commit index."""
        return self.machine.store.index

    @property
    def leading(self) -> Leading:
        """The primary according to this replica."""
        return self.machine.leading

    @property
    def damage(self) -> CoveyError | None:
        """Why the replica must be rebuilt, if it must."""
        return self.machine.damaged[0].error() if self.machine.damaged else None

    @property
    def read_only_reason(self) -> str:
        """Why user writes are disabled, or an empty string."""
        return self.machine.read_only_reason

    def no_primary_error(self) -> CoveyError:
        """Return why this server knows no primary."""
        name = self._transport.names[self.machine.node]
        return NoQuorum(f"node {name} cannot reach a primary: {self.read_only_reason}", STALE_HINT)

    async def accept_rollback(self, hold: Hold | None = None) -> RollbackResult:
        """Refuse, since only etcd can be rolled back."""
        hint = "on the embedded engine, use `covey registry force` or `covey registry restore`"
        raise Refused("this cluster does not use etcd", hint)

    def execute(self, request: RegistryRequest[Any], rpc: Request) -> asyncio.Future[Any]:
        """Execute a request on this replica. Fails with NotPrimary if it requires the primary."""
        if isinstance(request, messages.Watch):
            return self._driver.long_poll(request, rpc.cause)
        return self._driver.request(request, rpc.cause)

    def submit(
        self, request: RegistryRequest[Any] | TransactionBatch, cause: str, on_result: Callable[[Any], None]
    ) -> None:
        """Like `execute`, but pass the result or CoveyError to `on_result`."""
        self._driver.submit(request, cause, on_result)

    async def status(self, request: messages.Status, rpc: Request) -> RegistryStatus:
        """Return this replica's status, including its direct links."""
        report: RegistryStatus = await self.execute(request, rpc)
        links, refusals = self._transport.link_status(), self._transport.refusal_counts()
        return msgspec.structs.replace(report, direct=links, direct_refused=refusals)

    def link_loads(self, peer: int) -> list[LinkLoad]:
        """Return the load of the direct links."""
        return self._transport.link_loads(peer)

    def traffic(self) -> list[TrafficCounters]:
        """Return direct-link traffic by network."""
        return self._transport.traffic()

    def configure(self, local: Local) -> None:
        """Apply a new local configuration."""
        self._transport.configure(local)

    def handle_message(self, message: Message, rpc: Request) -> None:
        """Handle a message from another node's registry."""
        if isinstance(message, DirectEndpoints):
            self._transport.record_endpoints(rpc.node, message)
        else:
            self._driver.feed(Received(Address(rpc.service, rpc.node), message, rpc.cause))

    def record_poll(self, node: int) -> None:
        """Record that a node polled for the primary."""
        self._driver.feed(messages.NodePolled(node))

    def _on_direct_message(self, node: int, message: Message, cause: str) -> None:
        self._driver.feed(Received(server_address(node), message, cause))

    def observe_generation(self, generation: int) -> None:
        """Report a generation seen on other nodes."""
        self._driver.feed(messages.GenerationSeen(generation))

    def on_peer_down(self, node: int) -> None:
        """Report a lost link."""
        self._driver.feed(messages.PeerDown(node))

    def on_group_formed(self) -> None:
        """Report that this server joined `sys.registry`."""
        self._driver.feed(messages.GroupFormed())

    # --- effects of the state machine ---

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Persist):
            self._persist(effect)
        elif isinstance(effect, Send):
            # A rebuild request makes the leader forget what this replica acknowledged, so the marker must be durable
            # first. The next heartbeat triggers another request.
            if not (self._writing_damage_marker and isinstance(effect.message, RebuildRequest)):
                self._transport.send(effect)
        elif isinstance(effect, Notify) and effect.what == "damaged":
            log.error("this replica is out of service until it is rebuilt: %s", effect.body)
        elif isinstance(effect, Notify) and effect.what == "distrusted":
            assert self._writer is not None
            self._writing_damage_marker = True
            self._writer.mark_distrusted(self._on_damage_marker_written)
            self._disk_generation = -1  # No generation matches, so the next snapshot replaces the whole replica.
        elif isinstance(effect, Notify):
            self._background.start(self._write_snapshot(effect.body), "snapshot")
        elif isinstance(effect, Publish) and effect.topic == LEADING_TOPIC:
            # `LeaderDiscovery` publishes it, after comparing it with what other nodes report.
            self._on_leading(effect.body)
            self._primary_changed.notify()

    def _on_damage_marker_written(self) -> None:
        self._writing_damage_marker = False

    def _persist(self, write: Persist) -> None:
        if self._writes_during_rebuild is not None:
            self._writes_during_rebuild.append(write)
        elif self._writer is not None and _generation_after(write.data, self._disk_generation) == self._disk_generation:
            self._writer.write(write.number, write.data)
        else:
            self._writes_during_rebuild = []
            self._background.start(self._rebuild(write), "rebuild the replica")

    async def _rebuild(self, write: Persist) -> None:
        """Replace the replica on disk, then resume writing."""
        try:
            if self._writer is not None:  # The files are intact, but obsolete or distrusted.
                writer, self._writer = self._writer, None
                await writer.close()
            self._disk_generation = _generation_after(write.data, self._disk_generation)
            rebuild = partial(self._rebuild_disk, write.data, self._disk_generation)
            self._disk = await open_in_thread(rebuild, lambda disk: disk)
        except NoSpaceError as no_space:
            self._writes_during_rebuild = None
            self._on_disk_full(str(no_space))
            return
        except Exception as error:
            self._fail(error)
            return
        log.warning("this replica was rebuilt from a snapshot, up to entry %d", records.index_of(write.data[1]))
        self._writer = self._start_writer(self._disk)
        queued, self._writes_during_rebuild = self._writes_during_rebuild or [], None
        for queued_write in queued:
            self._persist(queued_write)
        self._on_persisted(write.number)

    def _start_writer(self, disk: Disk) -> Writer:
        writer = Writer(disk, self._on_persisted, self._on_files_trimmed, self._on_disk_full)
        self._background.start(self._watch_writer(writer), "log writer")
        return writer

    async def _watch_writer(self, writer: Writer) -> None:
        try:
            await writer.wait_failed()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        if not self._failed.done():
            self._failed.set_exception(error)

    async def _raise_failure(self) -> None:
        await asyncio.shield(self._failed)

    def _on_persisted(self, number: int) -> None:
        self._driver.feed(Persisted(number, self._writer.last_write_seconds if self._writer else 0.0))

    def _on_disk_full(self, reason: str) -> None:
        # Small writes may succeed between failures, so the error is rate-limited.
        if not self.machine.raft.disk_full_reason:
            previous, self._disk_full_at = self._disk_full_at, time.monotonic()
            level = logging.DEBUG if self._disk_full_at < previous + DISK_FULL_LOG_INTERVAL_SECONDS else logging.ERROR
            log.log(level, "the disk is full; this server cannot write until space is freed: %s", reason)
        self._driver.feed(messages.DiskSpaceExhausted(reason))

    async def _write_snapshot(self, record: mmap) -> None:
        self._snapshot_index = records.index_of(record)
        if self._disk is None or self._writer is None:
            self._driver.feed(messages.SnapshotFailed(self._snapshot_index, "the replica is being rebuilt"))
            return
        try:
            await asyncio.to_thread(self._disk.write_snapshot, record)
            await asyncio.to_thread(record.close)  # Freeing it takes about 0.1 ms per megabyte.
        except OSError as error:
            log.warning("cannot write a snapshot, keeping the log: %s", error)
            self._driver.feed(messages.SnapshotFailed(self._snapshot_index, str(error)))
            return
        if self._writer is not None:  # A rebuild may have started meanwhile.
            self._writer.trim()

    def _on_files_trimmed(self) -> None:
        self._driver.feed(messages.SnapshotWritten(self._snapshot_index))


def _load_replica(directory: Path, cluster_id: str, settings: Settings) -> tuple[Disk | None, int, Recovered]:
    """Return a replica's open files unless it is damaged, its generation and its state. Blocks."""
    disk, loaded = Disk.open(directory, cluster_id, settings)
    try:
        recovered = recover(loaded, settings, str(directory))
    except BaseException:
        if disk:
            disk.abandon()
        raise
    if recovered.damaged and disk:
        disk.close()
        disk = None
    return disk, loaded.identity.generation if loaded.identity else 0, recovered


def _generation_after(data: Sequence[bytes], current: int) -> int:
    """Return the replica's generation after a write, which changes only if the write installs a snapshot."""
    if len(data) < 2 or records.kind_of(data[1]) != records.SNAPSHOT:
        return current
    return snapshot_codec.read_generation(data[1])
