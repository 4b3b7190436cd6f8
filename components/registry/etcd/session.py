"""One period of contact between a registry server and etcd: its mirror, its etcd lease and the election.

The primary is the server whose lease holds the election key. Safety never depends on that lease's timing, because every
write and every linearizable read is conditional on the key's create revision. A session ends at the first fault that
outlasts the connection's retries. The next one has a new lease, so a primary never resumes an epoch.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable
from typing import Any

import msgspec

from ....bus.rpc.retry_delay import RetryDelay, jittered
from ....bus.rpc.wakeups import Signal
from ..raft import membership
from ..settings import Settings
from . import layout
from .connection import PAUSE, Connection, HistoryGone, LeaseGone
from .faults import Fault
from .layout import Header, Office, Outcome
from .mirror import Mirror, Witness
from .progress import Progress

log = logging.getLogger(__name__)

TTL = 3
"""Seconds after which etcd ends the session of a server that hangs."""

RENEW = 0.5
"""Seconds between renewals of the session."""

PROBE = 2.0
"""Seconds between checks that etcd accepts writes."""

GRACE = 0.75
"""Seconds that a primary has to answer a challenge, and that a chosen successor has to campaign."""


class Restart(Exception):
    """The session must end, and the next one can start at once."""


def parse_header(etcd: Connection, row: layout.Row | None) -> tuple[Header, int]:
    """Return a cluster's header and its etcd revision. Raises Fault."""
    if row is None:
        raise Fault("missing", f"etcd has no data for this cluster under {etcd.root}")
    try:
        header = msgspec.json.decode(row.value or b"", type=Header)
    except msgspec.MsgspecError as why:
        raise Fault("missing", f"the etcd key {etcd.root}{layout.CLUSTER} is not covey's: {why}") from None
    if header.format > layout.FORMAT:
        raise Fault("unconfigured", f"the data under {etcd.root} has format {header.format}; upgrade this node")
    return header, row.modified


async def load(etcd: Connection, cluster_id: str, seen: Progress, settings: Settings) -> Mirror:
    """Read the cluster's data. Raises Fault if it is missing, or older than what a server has `seen`."""
    found, revision = await etcd.read(layout.CLUSTER, layout.HALTED)
    header, founded = parse_header(etcd, found.get(layout.CLUSTER))
    if halted := found.get(layout.HALTED):
        raise Fault("rolled_back", (halted.value or b"").decode(errors="replace"))
    mirror = Mirror(cluster_id, header, founded, settings)
    await asyncio.to_thread(mirror.load, await etcd.listing(revision), revision)
    there = Progress(mirror.gen, mirror.witness.modified + mirror.offset)
    if there < seen:
        message = (
            f"etcd was restored from an older snapshot: its last write for this cluster is revision {there.revision}, "
            f"but revision {seen.revision} was committed"
        )
        with contextlib.suppress(Fault):  # stop the servers that have seen less, too
            await etcd.txn((), [etcd.put(layout.HALTED, message.encode()), etcd.delete(layout.PRIMARY)])
        raise Fault("rolled_back", message)
    return mirror


class Session:
    """Keeps a mirror current and campaigns for this server. `applied(first)` reports changes from revision `first`."""

    def __init__(self, etcd: Connection, mirror: Mirror, node: int, changed: Callable[[], None]) -> None:
        """`changed` is called when the election, the servers, the leases or etcd's free space change."""
        self.etcd, self.mirror, self.node = etcd, mirror, node
        self.lease = 0
        self.writable = False  # whether this server enables user writes as the primary
        self.campaigns = True
        self.blind_at = float("-inf")  # when a primary that was cut off last resigned
        self.no_space: Fault | None = None
        self.acknowledged = mirror.witness  # the newest write that this server has acknowledged
        self.advanced, self.control = Signal(), Signal()
        self.applied: Callable[[int], None] = lambda first: None
        self._changed = changed
        self._doubted = asyncio.Event()
        self._ended: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

    @property
    def leads(self) -> bool:
        """Whether this session holds the election key. The mirror then has every write of earlier epochs."""
        return self.mirror.holder is not None and self.mirror.holder.session == self.lease != 0

    @property
    def progress(self) -> Progress:
        """The newest write that this server knows to be committed."""
        newest = max(self.mirror.witness.modified, self.acknowledged.modified)
        return Progress(self.mirror.gen, newest + self.mirror.offset)

    async def run(self) -> None:
        """Run until the session ends, and raise the reason."""
        works = (self._follow(), self._stay(), self._campaign(), self._challenge(), self._probe())
        tasks = [asyncio.create_task(work) for work in works]
        try:
            waited: list[asyncio.Future[Any]] = [*tasks, self._ended]
            await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done():
                    task.result()
            raise self._ended.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def end(self, reason: Exception) -> None:
        """End the session."""
        if not self._ended.done():
            self._ended.set_result(reason)

    def notify(self) -> None:
        """Report a change that concerns the election or the primary's duties."""
        self._changed()
        self.control.notify()

    def space(self, fault: Fault | None) -> None:
        """Record whether etcd is out of space. Any other fault is raised."""
        if fault is not None and fault.kind != "no_space":
            raise fault
        if (fault is None) != (self.no_space is None):
            log.log(logging.ERROR if fault else logging.WARNING, "%s", fault or "etcd accepts writes again")
            self.no_space = fault
            self.notify()

    def intact(self, *witnesses: Witness) -> list[Any]:
        """Return the conditions under which etcd has not lost these writes."""
        return [self.etcd.modified_at(*witness) for witness in witnesses]

    def doubt(self, node: int) -> None:
        """Report that a node seems to be down."""
        if self.mirror.holder and self.mirror.holder.office.node == node != self.node:
            self._doubted.set()

    async def _follow(self) -> None:
        mirror, now, delay = self.mirror, asyncio.get_running_loop().time, RetryDelay(*PAUSE)
        while True:
            try:
                async with contextlib.aclosing(self.etcd.watch(mirror.revision - mirror.offset + 1)) as batches:
                    async for rows in batches:
                        if any(row.name in (layout.CLUSTER, layout.HALTED) for row in rows):
                            raise Restart("the cluster's data was replaced, deleted or halted")
                        first = mirror.revision + 1
                        if mirror.follow(rows, now()):
                            self.notify()
                        self.applied(first)
                        self.advanced.notify()
                        delay.reset()
            except HistoryGone:
                raise Restart("etcd compacted changes that this server has not seen") from None
            await delay.wait()
            newest = max(mirror.witness, self.acknowledged, key=lambda witness: witness.modified)
            if not (await self.etcd.txn(self.intact(newest))).succeeded:
                raise Restart("etcd no longer has the newest write that this server has seen")

    async def _stay(self) -> None:
        """Acquire the session's lease and keep it alive."""
        etcd = self.etcd
        while not self.lease:
            try:
                lease = await etcd.grant(TTL)
                await self._announce(lease)
                self.lease = lease
            except LeaseGone:
                continue
            except Fault as fault:
                self.space(fault)
                await asyncio.sleep(jittered(RENEW))
        self.notify()
        while True:
            await asyncio.sleep(RENEW)
            if not await etcd.keep_alive(self.lease):
                raise Restart("this server's etcd lease expired")
            if self.node not in self.mirror.present and not self.no_space:  # a clone took the key, and has stopped
                with contextlib.suppress(Fault):
                    await self._announce(self.lease)

    async def _announce(self, lease: int) -> None:
        etcd, founded = self.etcd, Witness(layout.CLUSTER, self.mirror.founded)
        await etcd.txn(self.intact(founded), [etcd.put(f"{layout.SERVERS}{self.node}", b"{}", lease)])

    async def _probe(self) -> None:
        """Notice lost quorum, credentials and space while idle, with a write whose condition never holds."""
        etcd = self.etcd
        while True:
            try:
                await etcd.txn([etcd.modified_at(layout.CHALLENGE, -1)], [etcd.put(layout.CHALLENGE, b"0")])
                self.space(None)
            except Fault as fault:
                self.space(fault)
            await asyncio.sleep(RENEW if self.no_space else PROBE)

    def _may_campaign(self) -> bool:
        servers = membership.of_store(self.mirror)
        listed = self.node in servers.voters and self.node not in servers.stopped
        return bool(listed and self.campaigns and self.lease and not self.no_space)

    async def _campaign(self) -> None:
        etcd, mirror = self.etcd, self.mirror
        if mirror.holder and mirror.holder.office.node == self.node:  # this server's previous run, or its clone
            self._doubted.set()
        while True:
            await self.control.until(lambda: mirror.holder is None and self._may_campaign())
            if mirror.successor.blind:
                self.blind_at = asyncio.get_running_loop().time()
            if mirror.successor.node not in (0, self.node):
                await asyncio.sleep(GRACE)
                if mirror.holder is not None:
                    continue
            free = [etcd.modified_at(name, 0) for name in (layout.PRIMARY, layout.HALTED)]
            then = [
                etcd.put(layout.PRIMARY, layout.encode(Office(self.node, self.writable)), self.lease),
                etcd.put(f"{layout.REQUESTS}election-{secrets.token_hex(8)}", layout.encode(Outcome(True))),
                etcd.delete(layout.SUCCESSOR),
                etcd.delete(layout.CHALLENGE),
            ]
            try:
                await etcd.txn([*free, *self.intact(Witness(layout.CLUSTER, mirror.founded), mirror.witness)], then)
            except Fault as fault:
                self.space(fault)
            if mirror.holder is None:
                await self.control.wait(jittered(RENEW))

    async def _challenge(self) -> None:
        """Depose a crashed primary before its lease expires. One that is alive deletes the challenge in time."""
        etcd = self.etcd
        while True:
            await self._doubted.wait()
            await self.control.until(lambda: self.lease)
            self._doubted.clear()
            if (holder := self.mirror.holder) is None or self.leads or not self._may_campaign():
                continue
            reigns = etcd.created_at(layout.PRIMARY, holder.created)
            try:
                asked = await etcd.txn(
                    [reigns, etcd.modified_at(layout.CHALLENGE, 0)], [etcd.put(layout.CHALLENGE, b"%d" % self.node)]
                )
                if asked.succeeded:
                    await asyncio.sleep(GRACE)
                    unanswered = etcd.modified_at(layout.CHALLENGE, asked.header.revision)
                    await etcd.txn([reigns, unanswered], [etcd.delete(layout.PRIMARY)])
            except Fault as fault:
                self.space(fault)
