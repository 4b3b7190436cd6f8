"""One period of contact between a registry server and etcd: its mirror, its etcd lease and the election.

The primary is the server whose lease holds the election key. Safety never depends on that lease's timing, because every
write and every linearizable read is conditional on the key's create revision. A session ends at the first fault that
outlasts the connection's retries. The next one has a new lease, so a primary never resumes an epoch.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable
from typing import Any

import msgspec
from covey.bus.rpc.timing.retry_delay import RetryDelay, jittered
from covey.bus.rpc.timing.wakeups import Signal
from covey.components.registry.raft import membership
from covey.components.registry.settings import Settings

from . import layout
from .connection import RETRY_DELAY_SECONDS, Connection, EtcdLeaseNotFound, RevisionCompacted
from .faults import Fault
from .layout import Header, Outcome, PrimaryRecord
from .mirror import Mirror, Witness
from .progress import Progress
from .slices import fill_mirror

log = logging.getLogger(__name__)

SESSION_TTL_SECONDS = 3
"""Seconds after which etcd ends the session of a server that hangs."""

RENEW_INTERVAL_SECONDS = 0.5
"""Seconds between renewals of the session."""

PROBE_INTERVAL_SECONDS = 2.0
"""Seconds between checks that etcd accepts writes."""

GRACE_SECONDS = 0.75
"""Seconds that a primary has to answer a challenge, and that a chosen successor has to campaign."""


class RestartSession(Exception):
    """The session must end, and the next one can start at once."""


def parse_header(etcd: Connection, row: layout.Row | None) -> tuple[Header, int]:
    """Return a cluster's header and its etcd revision. Raises Fault."""
    if row is None:
        raise Fault("missing", f"etcd has no data for this cluster under {etcd.root}")
    try:
        header = msgspec.json.decode(row.value or b"", type=Header)
    except msgspec.MsgspecError as error:
        raise Fault("missing", f"the etcd key {etcd.root}{layout.CLUSTER} is not covey's: {error}") from None
    if header.format > layout.FORMAT:
        raise Fault("unconfigured", f"the data under {etcd.root} has format {header.format}; upgrade this node")
    return header, row.modified


async def load_mirror(etcd: Connection, cluster_id: str, seen: Progress, settings: Settings) -> Mirror:
    """Read the cluster's data. Raises Fault if it is missing, or older than what a server has `seen`."""
    rows, revision = await etcd.read(layout.CLUSTER, layout.HALTED)
    header, header_revision = parse_header(etcd, rows.get(layout.CLUSTER))
    if halted := rows.get(layout.HALTED):
        raise Fault("rolled_back", (halted.value or b"").decode(errors="replace"))
    mirror = Mirror(cluster_id, header, header_revision, settings)
    await fill_mirror(etcd, mirror, revision)
    stored = Progress(mirror.generation, mirror.witness.modified + mirror.offset)
    if stored < seen:
        message = (
            f"etcd was restored from an older snapshot: its last write for this cluster is revision {stored.revision}, "
            f"but revision {seen.revision} was committed"
        )
        with contextlib.suppress(Fault):  # Stop the servers that have seen less, too.
            await etcd.txn((), [etcd.put(layout.HALTED, message.encode()), etcd.delete(layout.PRIMARY)])
        raise Fault("rolled_back", message)
    return mirror


class Session:
    """Keeps a mirror current and campaigns for this server. `on_applied` gets each batch's first revision."""

    def __init__(self, etcd: Connection, mirror: Mirror, node: int, on_changed: Callable[[], None]) -> None:
        """`on_changed` is called when the election, the servers, the leases or etcd's free space change."""
        self.etcd, self.mirror, self.node = etcd, mirror, node
        self.lease = 0
        self.writable = False  # Whether this server enables user writes as the primary.
        self.wants_to_lead = True
        self.is_reluctant = False  # The other servers get the first chance in an election.
        self.blind_transfer_at = float("-inf")  # When a primary that was cut off last resigned.
        self.no_space: Fault | None = None
        self.acknowledged = mirror.witness  # The newest write that this server has acknowledged.
        self.mirror_advanced, self.control_changed = Signal(), Signal()
        self.on_applied: Callable[[int], None] = lambda first_revision: None
        self._on_changed = on_changed
        self._primary_suspected = asyncio.Event()
        self._ended: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()

    @property
    def is_primary(self) -> bool:
        """Whether this session holds the election key. The mirror then has every write of earlier epochs."""
        return self.mirror.election_key is not None and self.mirror.election_key.session == self.lease != 0

    @property
    def progress(self) -> Progress:
        """The newest write that this server knows to be committed."""
        newest = max(self.mirror.witness.modified, self.acknowledged.modified)
        return Progress(self.mirror.generation, newest + self.mirror.offset)

    async def run(self) -> None:
        """Run until the session ends, and raise the reason."""
        coroutines = (
            self._follow_changes(),
            self._keep_lease(),
            self._campaign(),
            self._challenge(),
            self._probe_writes(),
        )
        tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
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
        if not self._ended.done():
            self._ended.set_result(reason)

    def notify(self) -> None:
        """Report a change that concerns the election or the primary's duties."""
        self._on_changed()
        self.control_changed.notify()

    def record_space_fault(self, fault: Fault | None) -> None:
        """Record whether etcd is out of space. Any other fault is raised."""
        if fault is not None and fault.kind != "no_space":
            raise fault
        if (fault is None) != (self.no_space is None):
            log.log(logging.ERROR if fault else logging.WARNING, "%s", fault or "etcd accepts writes again")
            self.no_space = fault
            self.notify()

    def witness_conditions(self, *witnesses: Witness) -> list[Any]:
        """Return the conditions under which etcd has not lost these writes."""
        return [self.etcd.modified_at(*witness) for witness in witnesses]

    def suspect(self, node: int) -> None:
        """Report that a node seems to be down."""
        if self.mirror.election_key and self.mirror.election_key.record.node == node != self.node:
            self._primary_suspected.set()

    async def _follow_changes(self) -> None:
        mirror, now, delay = self.mirror, asyncio.get_running_loop().time, RetryDelay(*RETRY_DELAY_SECONDS)
        while True:
            try:
                async with contextlib.aclosing(self.etcd.watch(mirror.revision - mirror.offset + 1)) as batches:
                    async for rows in batches:
                        if any(row.name in (layout.CLUSTER, layout.HALTED) for row in rows):
                            raise RestartSession("the cluster's data was replaced, deleted or halted")
                        first_revision = mirror.revision + 1
                        if mirror.apply_changes(rows, now()):
                            self.notify()
                        self.on_applied(first_revision)
                        self.mirror_advanced.notify()
                        delay.reset()
            except RevisionCompacted:
                raise RestartSession("etcd compacted changes that this server has not seen") from None
            await delay.wait()
            newest = max(mirror.witness, self.acknowledged, key=lambda witness: witness.modified)
            if not (await self.etcd.txn(self.witness_conditions(newest))).succeeded:
                raise RestartSession("etcd no longer has the newest write that this server has seen")

    async def _keep_lease(self) -> None:
        etcd = self.etcd
        while not self.lease:
            try:
                lease = await etcd.grant(SESSION_TTL_SECONDS)
                await self._announce(lease)
                self.lease = lease
            except EtcdLeaseNotFound:
                continue
            except Fault as fault:
                self.record_space_fault(fault)
                await asyncio.sleep(jittered(RENEW_INTERVAL_SECONDS))
        self.notify()
        while True:
            await asyncio.sleep(RENEW_INTERVAL_SECONDS)
            if not await etcd.keep_alive(self.lease):
                raise RestartSession("this server's etcd lease expired")
            # A clone of this node may have taken over the key and then stopped.
            if self.node not in self.mirror.connected_servers and not self.no_space:
                with contextlib.suppress(Fault):
                    await self._announce(self.lease)

    async def _announce(self, lease: int) -> None:
        etcd, header = self.etcd, Witness(layout.CLUSTER, self.mirror.header_revision)
        await etcd.txn(self.witness_conditions(header), [etcd.put(f"{layout.SERVERS}{self.node}", b"{}", lease)])

    async def _probe_writes(self) -> None:
        """Notice lost quorum, credentials and space while idle, with a write whose condition never holds."""
        etcd = self.etcd
        while True:
            try:
                await etcd.txn([etcd.modified_at(layout.CHALLENGE, -1)], [etcd.put(layout.CHALLENGE, b"0")])
                self.record_space_fault(None)
            except Fault as fault:
                self.record_space_fault(fault)
            await asyncio.sleep(RENEW_INTERVAL_SECONDS if self.no_space else PROBE_INTERVAL_SECONDS)

    def _may_campaign(self) -> bool:
        servers = membership.read_from_store(self.mirror)
        listed = self.node in servers.voters and self.node not in servers.stopped
        return bool(listed and self.wants_to_lead and self.lease and not self.no_space)

    async def _campaign(self) -> None:
        etcd, mirror = self.etcd, self.mirror
        # The key belongs to this server's previous run, or to a clone.
        if mirror.election_key and mirror.election_key.record.node == self.node:
            self._primary_suspected.set()
        while True:
            await self.control_changed.until(lambda: mirror.election_key is None and self._may_campaign())
            if mirror.successor.blind:
                self.blind_transfer_at = asyncio.get_running_loop().time()
            if mirror.successor.node != self.node and (mirror.successor.node or self.is_reluctant):
                await asyncio.sleep(2 * GRACE_SECONDS if self.is_reluctant else GRACE_SECONDS)
                if mirror.election_key is not None:
                    continue
            vacant = [etcd.modified_at(name, 0) for name in (layout.PRIMARY, layout.HALTED)]
            then = [
                etcd.put(layout.PRIMARY, layout.encode(PrimaryRecord(self.node, self.writable)), self.lease),
                etcd.put(f"{layout.REQUESTS}election-{secrets.token_hex(8)}", layout.encode(Outcome(True))),
                etcd.delete(layout.SUCCESSOR),
                etcd.delete(layout.CHALLENGE),
            ]
            try:
                await etcd.txn(
                    [
                        *vacant,
                        *self.witness_conditions(Witness(layout.CLUSTER, mirror.header_revision), mirror.witness),
                    ],
                    then,
                )
            except Fault as fault:
                self.record_space_fault(fault)
            if mirror.election_key is None:
                await self.control_changed.wait(jittered(RENEW_INTERVAL_SECONDS))

    async def _challenge(self) -> None:
        """Depose a crashed primary before its lease expires. One that is alive deletes the challenge in time."""
        etcd = self.etcd
        while True:
            await self._primary_suspected.wait()
            await self.control_changed.until(lambda: self.lease)
            self._primary_suspected.clear()
            if (election_key := self.mirror.election_key) is None or self.is_primary or not self._may_campaign():
                continue
            same_primary = etcd.created_at(layout.PRIMARY, election_key.created)
            try:
                challenge = await etcd.txn(
                    [same_primary, etcd.modified_at(layout.CHALLENGE, 0)],
                    [etcd.put(layout.CHALLENGE, b"%d" % self.node)],
                )
                if challenge.succeeded:
                    await asyncio.sleep(GRACE_SECONDS)
                    unanswered = etcd.modified_at(layout.CHALLENGE, challenge.header.revision)
                    await etcd.txn([same_primary, unanswered], [etcd.delete(layout.PRIMARY)])
            except Fault as fault:
                self.record_space_fault(fault)
