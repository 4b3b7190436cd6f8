"""Runs the local replica: connects its state machine to the disk and the network.

The state machine runs on the event loop and all disk I/O runs in threads. An error in either ends `run`, except for a
full disk. A damaged or unseeded replica has no open disk until the primary's snapshot arrives.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from ....bus.machine import Address, Effect, Message, Notify, Persist, Persisted, Publish, Received, Send
from ....bus.rpc.client import Client
from ....bus.rpc.component_context import Local
from ....bus.rpc.driver import Background, Driver
from ....bus.rpc.service import Request
from ....bus.rpc.wakeups import Signal
from ....errors import CoveyError, NoQuorum, NotPrimary, Refused
from .. import messages
from ..machine import RegistryMachine
from ..messages import LEADING_TOPIC, Leading, Question, Together
from ..raft.peer_messages import Reach, Refill, server
from ..raft.replay import recover
from ..raft.states import STALE_HINT
from ..settings import Settings
from ..state import records
from ..storage.durable_files import NoRoom
from ..storage.wal_writer import Writer
from ..storage.write_ahead_log import Disk
from .peer_transport import PeerTransport

log = logging.getLogger(__name__)

HAND_OVER = 1.0
"""Seconds a primary waits for a successor during a graceful shutdown."""


FULL_AGAIN = 10.0
"""Seconds without a disk-full error after which the next one is logged as an error again."""


class ServerEngine:
    """The embedded `Engine`: `open`, `run`, then `close`. `leads(leading)` is called when the primary changes."""

    name = "embedded"
    needs_request_ids = False

    def __init__(
        self,
        bus: Client,
        machine: RegistryMachine,
        disk: Disk | None,
        leads: Callable[[Leading], None],
        refill: Callable[[Sequence[bytes], int], Disk],
        gen: int = 0,
    ) -> None:
        self.machine = machine
        self._leads = leads
        self._refill = refill
        self._disk = disk
        self._gen = gen  # of the copy on the disk
        self._driver = Driver(machine, self._perform, self._performed, bus.soon)
        self._background = Background()
        self._transport = PeerTransport(bus, self._came)
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._writer = self._writing(disk) if disk else None
        self._refilling: list[Persist] | None = None  # what was ordered while a new copy is being made
        self._marking = False  # the `distrusted` marker is being written
        self._snapshot = 0
        self._moved = Signal()
        self._full_at = float("-inf")  # when the disk was found full last

    @classmethod
    async def open(
        cls,
        bus: Client,
        folder: Path,
        cluster_id: str,
        node: int,
        settings: Settings | None = None,
        leads: Callable[[Leading], None] = lambda _: None,
        new: bool = False,
        local: Local | None = None,
    ) -> ServerEngine:
        """Load the replica in `folder`. A damaged replica opens too, and reports its damage.

        `new` suppresses the error log for a server not yet seeded. `local` provides keys and peers for direct links.
        """
        settings = settings or Settings()
        disk, loaded = await asyncio.to_thread(Disk.open, folder, cluster_id, settings)
        recovered = await asyncio.to_thread(recover, loaded, settings, str(folder))
        for damage in () if new else recovered.damaged:
            log.error("%s", damage.error().message)
        for damage in recovered.repaired:
            log.warning("%s: %s", damage.place, damage.reason)
        if recovered.damaged and disk:
            await asyncio.to_thread(disk.close)
            disk = None

        def refill(data: Sequence[bytes], gen: int) -> Disk:
            hard_state, snapshot, *entries = data
            return Disk.refill(folder, cluster_id, settings, hard_state, snapshot, gen=gen, log=entries)

        machine = RegistryMachine(node, recovered, settings, Random(secrets.randbits(128)))
        engine = cls(bus, machine, disk, leads, refill, loaded.identity.gen if loaded.identity else 0)
        if local is not None:
            await engine._transport.open(local)
        return engine

    async def run(self) -> None:
        """Serve until cancelled, propagating disk and state machine errors."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._driver.failed())
            tasks.create_task(self._transport.run())
            tasks.create_task(self._broken())
            self._driver.feed()

    async def leave(self) -> None:
        """If this server is the primary, transfer leadership and wait briefly for the successor."""
        if self.machine.leading.primary != self.machine.node or self.machine.raft.alone or self._driver.stopped:
            return
        self._driver.feed(messages.Leaving())
        if not await self._moved.until(lambda: self.machine.leading.primary not in (0, self.machine.node), HAND_OVER):
            log.info("no other server took over within %g s", HAND_OVER)
        else:
            log.info("node %d took over as the primary registry server", self.machine.leading.primary)

    async def close(self) -> None:
        """Stop the state machine, finish pending writes and close the files."""
        self._driver.stop()
        self._driver.fail_pending(NotPrimary("this node's registry server has stopped", in_doubt=True))
        await self._background.close()
        if self._writer:
            await self._writer.close()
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
    def format(self) -> int:
        """The format of the replicated state."""
        return self.machine.store.format

    @property
    def damage(self) -> CoveyError | None:
        """Why the replica must be rebuilt, if it must."""
        return self.machine.damaged[0].error() if self.machine.damaged else None

    @property
    def closed_because(self) -> str:
        """Why user writes are disabled, or an empty string."""
        return self.machine.closed_because

    def unavailable(self) -> CoveyError:
        """Return why this server knows no primary."""
        return NoQuorum(f"node {self.machine.node} cannot reach a primary: {self.closed_because}", STALE_HINT)

    async def accept_rollback(self) -> dict[str, Any]:
        """Refuse, since only etcd can be rolled back."""
        hint = "on the embedded engine, use `covey registry force` or `covey registry restore`"
        raise Refused("this cluster does not use etcd", hint)

    def ask(self, question: Question, request: Request) -> asyncio.Future[Any]:
        """Execute a request on this replica. Fails with NotPrimary if it requires the primary."""
        return self._driver.request(question, request.cause)

    def put(self, question: Question | Together, cause: str, answered: Callable[[Any], None]) -> None:
        """Like `ask`, but pass the result or CoveyError to `answered`."""
        self._driver.submit(question, cause, answered)

    async def status(self, question: messages.Status, request: Request) -> dict[str, Any]:
        """Return this replica's status, including its direct links."""
        answer = await self.ask(question, request)
        links = {"direct": self._transport.state(), "direct_refused": self._transport.refused()}
        return {"engine": self.name, **answer, **links}

    def traffic(self) -> list[dict[str, Any]]:
        """Return direct-link traffic by network."""
        return self._transport.traffic()

    def configure(self, local: Local) -> None:
        """Apply a new local configuration."""
        self._transport.configure(local)

    def hear(self, message: Message, request: Request) -> None:
        """Handle a message from another node's registry."""
        if isinstance(message, Reach):
            self._transport.reached(request.node, message)
        else:
            self._driver.feed(Received(Address(request.service, request.node), message, request.cause))

    def asked(self, node: int) -> None:
        """Record that a node polled for the primary."""
        self._driver.feed(messages.AgentAsked(node))

    def _came(self, node: int, message: Message, cause: str) -> None:
        self._driver.feed(Received(server(node), message, cause))

    def outlived(self, gen: int) -> None:
        """Report a generation seen on other nodes."""
        self._driver.feed(messages.Outlived(gen))

    def peer_down(self, node: int) -> None:
        """Report a lost link."""
        self._driver.feed(messages.PeerDown(node))

    def group_formed(self) -> None:
        """Report that this server joined `sys.registry`."""
        self._driver.feed(messages.GroupFormed())

    # --- the machine's orders ---

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Persist):
            self._persist(effect)
        elif isinstance(effect, Send):
            # Refill makes the primary forget what this replica acknowledged, so the marker must be durable first.
            # The next heartbeat triggers another Refill.
            if not (self._marking and isinstance(effect.message, Refill)):
                self._transport.put(effect)
        elif isinstance(effect, Notify) and effect.what == "damaged":
            log.error("this replica is out of service until it is rebuilt: %s", effect.body)
        elif isinstance(effect, Notify) and effect.what == "distrusted":
            assert self._writer is not None
            self._marking = True
            self._writer.distrust(self._marked)
            self._gen = -1  # no snapshot goes on from it: a whole new copy takes its place
        elif isinstance(effect, Notify):
            self._background.start(self._write_snapshot(effect.body), "snapshot")
        elif isinstance(effect, Publish) and effect.topic == LEADING_TOPIC:
            self._leads(effect.body)  # the node's agent publishes what the node knows
            self._moved.notify()

    def _marked(self) -> None:
        self._marking = False

    def _performed(self) -> None:
        """Wake the writer last, so that it does not compete for the GIL while messages are being sent."""
        if self._writer is not None:
            self._writer.flush()

    def _persist(self, order: Persist) -> None:
        if self._refilling is not None:
            self._refilling.append(order)
        elif self._writer is not None and _gen_of(order.data, self._gen) == self._gen:
            self._writer.write(order.number, order.data)
        else:
            self._refilling = []
            self._background.start(self._fill(order), "rebuild the replica")

    async def _fill(self, order: Persist) -> None:
        """Replace the replica on disk, then resume writing."""
        try:
            if self._writer is not None:  # superseded: the files are sound, and not wanted any more
                writer, self._writer = self._writer, None
                await writer.close()
            self._gen = _gen_of(order.data, self._gen)
            self._disk = await asyncio.to_thread(self._refill, order.data, self._gen)
        except NoRoom as problem:
            self._refilling = None
            self._refused(str(problem))
            return
        except Exception as error:
            self._fail(error)
            return
        log.warning("this replica was rebuilt from a snapshot, up to entry %d", records.index_of(order.data[1]))
        self._writer = self._writing(self._disk)
        later, self._refilling = self._refilling or [], None
        for each in later:
            self._persist(each)
        self._performed()
        self._persisted(order.number)

    def _writing(self, disk: Disk) -> Writer:
        writer = Writer(disk, self._persisted, self._trimmed, self._refused)
        self._background.start(self._watch(writer), "log writer")
        return writer

    async def _watch(self, writer: Writer) -> None:
        try:
            await writer.failed()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        if not self._failed.done():
            self._failed.set_exception(error)

    async def _broken(self) -> None:
        await asyncio.shield(self._failed)

    def _persisted(self, number: int) -> None:
        self._driver.feed(Persisted(number))

    def _refused(self, reason: str) -> None:
        if not self.machine.raft.no_room:  # small things may find room again and again
            known, self._full_at = self._full_at, time.monotonic()
            level = logging.DEBUG if self._full_at < known + FULL_AGAIN else logging.ERROR
            log.log(level, "the disk is full; this server cannot write until space is freed: %s", reason)
        self._driver.feed(messages.NoRoom(reason))

    async def _write_snapshot(self, record: bytes) -> None:
        self._snapshot = records.index_of(record)
        if self._disk is None or self._writer is None:
            self._driver.feed(messages.SnapshotFailed(self._snapshot, "the replica is being rebuilt"))
            return
        try:
            await asyncio.to_thread(self._disk.write_snapshot, record)
        except OSError as error:
            log.warning("cannot write a snapshot, keeping the log: %s", error)
            self._driver.feed(messages.SnapshotFailed(self._snapshot, str(error)))
            return
        if self._writer is not None:  # a rebuild may have started meanwhile
            self._writer.trim()

    def _trimmed(self) -> None:
        self._driver.feed(messages.SnapshotWritten(self._snapshot))


class _Head(msgspec.Struct, array_like=True, frozen=True):
    """The leading fields of a snapshot image."""

    cluster_id: str
    gen: int


def _gen_of(data: Sequence[bytes], present: int) -> int:
    """Return the generation that the copy has after an order: another one when a snapshot of the primary brings it."""
    if len(data) < 2 or records.kind_of(data[1]) != records.SNAPSHOT:
        return present
    payload = memoryview(records.decode_only(data[1], records.SNAPSHOT).payload)
    return msgspec.msgpack.decode(payload[records.DIGEST_BYTES :], type=_Head).gen
