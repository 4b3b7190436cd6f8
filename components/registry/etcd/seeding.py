"""Writes a cluster's first data to etcd, for a bootstrap or a restore, and starts a generation after a rollback.

The data is written in transactions that fit etcd's default limits. The header comes last, so an interrupted run leaves
nothing that a server would use, and the next run replaces it.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

from covey.components.interfaces.hold import Hold
from covey.components.interfaces.registry import RollbackResult
from covey.components.queue.stored_job import keep_order
from covey.components.records.failover import SERVICES
from covey.components.registry.admin import generation
from covey.components.registry.admin.safeguards import plan_safeguards
from covey.components.registry.state.store import Store
from covey.errors import AlreadyDefined, Busy

from . import layout
from .connection import Connection
from .faults import Fault
from .layout import EntryHeader, Header
from .options import Options
from .progress import Progress
from .session import parse_header


async def seed(options: Options, store: Store) -> None:
    """Copy a store to etcd. Raises AlreadyDefined if the cluster has data there, or another CoveyError."""
    async with connect(options, layout.root_of(options.prefix, store.cluster_id)) as etcd:
        await _check_empty(etcd)
        await _seed(etcd, store)


async def check(options: Options, cluster_id: str) -> None:
    """Raise the CoveyError with which `seed` would refuse to start. Nothing is written."""
    async with connect(options, layout.root_of(options.prefix, cluster_id)) as etcd:
        await _check_empty(etcd)
        # etcd checks permission and space even for a write whose condition never holds.
        await etcd.txn([etcd.modified_at(layout.LOADING, -1)], [etcd.put(layout.LOADING, b"true")])


@asynccontextmanager
async def connect(options: Options, root: str) -> AsyncIterator[Connection]:
    """Yield a connection for use outside a server. A Fault becomes a CoveyError."""
    etcd = Connection(options, root)
    try:
        yield etcd
    except Fault as fault:
        raise fault.to_error() from None
    finally:
        await etcd.close()


async def _check_empty(etcd: Connection) -> None:
    rows, revision = await etcd.read(layout.LOADING)
    if layout.LOADING not in rows and await etcd.list_all(revision):
        raise AlreadyDefined(
            f"etcd already has data for this cluster under {etcd.root}",
            "nothing was changed; continue from that data with `covey registry adopt`, use another `registry.prefix`, "
            "or stop the cluster and run "
            f"`etcdctl del --prefix {etcd.root}`",
        )


async def _seed(etcd: Connection, store: Store) -> None:
    loading_revision = (
        await etcd.txn([etcd.modified_at(layout.CLUSTER, 0)], [etcd.put(layout.LOADING, b"true")])
    ).header.revision
    still_loading = [etcd.modified_at(layout.LOADING, loading_revision)]
    leftovers = [row for row in await etcd.list_all(loading_revision) if row.name != layout.LOADING]
    leases = {lease_id: await etcd.grant(layout.BACKING_LEASE_TTL_SECONDS) for lease_id in store.leases}
    offsets = (store.index - loading_revision, store.epoch - loading_revision) if store.generation else (0, 0)
    header = layout.encode(Header(layout.FORMAT, store.generation, *offsets))
    put_forgotten = etcd.put(layout.FORGOTTEN, b"%d" % (store.index if store.generation else 0))
    for batch in (
        *_split_into_batches(etcd.delete(row.name) for row in leftovers),
        *_split_into_batches(_generate_puts(etcd, store, leases)),
    ):
        if not (await etcd.txn(still_loading, batch)).succeeded:
            raise Busy(f"another restore is writing to {etcd.root}")
    final_operations = [put_forgotten, etcd.put(layout.CLUSTER, header), etcd.delete(layout.LOADING)]
    response = await etcd.txn(still_loading, final_operations, [etcd.get(layout.CLUSTER)])
    stored = etcd.rows_of(response.responses).get(layout.CLUSTER)
    # The header is equal if an earlier attempt of this transaction succeeded.
    if not response.succeeded and (stored is None or stored.value != header):
        raise Busy(f"another restore is writing to {etcd.root}")
    for lease in {row.lease for row in leftovers} - {0}:
        await etcd.revoke(lease)


def _generate_puts(etcd: Connection, store: Store, leases: dict[str, int]) -> Iterator[Any]:
    """Yield a store's puts. None ends a transaction, so that lock queues keep the order of their revisions."""
    for lease_id, lease in leases.items():
        yield etcd.put(layout.LEASES + lease_id, layout.lease_value(store.leases[lease_id]), lease)
    image = store.to_image()
    for kind, slot, slot_entries in image.system:
        for entry in slot_entries:
            header = EntryHeader(kind, slot, entry.epoch, len(slot_entries), index=entry.index)
            yield etcd.put(layout.entry_name(kind, f"{entry.index:020}"), layout.entry_value(header, entry.body))
    for key, item in sorted(image.items, key=lambda pair: pair[1].mod_revision):
        attached = store.leases.attached.get(key)
        value = keep_order(key, item.value, item.mod_revision)
        yield etcd.put(layout.KEYS + key, layout.to_json(value), leases[attached] if attached else 0)
        if attached:
            yield None


def _split_into_batches(operations: Iterator[Any]) -> Iterator[list[Any]]:
    batch: list[Any] = []
    size = 0
    for operation in operations:
        put = operation.get("request_put") if operation else None
        put_bytes = len(put["key"]) + len(put["value"]) if put else 0
        if batch and (
            operation is None or len(batch) == layout.MAX_BATCH_OPERATIONS or size + put_bytes > layout.MAX_BATCH_BYTES
        ):
            yield batch
            batch, size = [], 0
        if operation is not None:
            batch.append(operation)
            size += put_bytes
    if batch:
        yield batch


async def accept_rollback(etcd: Connection, seen: Progress, node: int, now: float, hold: Hold | None) -> RollbackResult:
    """Start a new generation from the data in etcd, with counters beyond any that were issued. Raises Fault."""
    rows, revision = await etcd.read(layout.CLUSTER)
    old_header, header_revision = parse_header(etcd, rows.get(layout.CLUSTER))
    index = max(seen.revision, revision + old_header.revision_offset)
    epoch = index - old_header.revision_offset + old_header.epoch_offset
    new_generation, index, epoch = generation.next_counters(
        max(seen.generation, old_header.generation), index, epoch, node, now
    )
    header = Header(layout.FORMAT, new_generation, index - revision, epoch - revision)
    operations = generation_operations(etcd, header, index)
    for write in plan_safeguards(hold, has_services=await _has_services(etcd, revision)):
        name = layout.KEYS + write.key
        operations.append(etcd.put(name, layout.encode(write.value)) if write.op == "put" else etcd.delete(name))
    await etcd.txn([etcd.modified_at(layout.CLUSTER, header_revision)], operations)
    return RollbackResult(new_generation, index)


async def _has_services(etcd: Connection, revision: int) -> bool:
    prefix = layout.KEYS + SERVICES
    end = prefix.removesuffix("/") + "0"  # "0" is the character after the slash.
    return any([page async for page in etcd.list_pages(revision, prefix, end)])


def generation_operations(etcd: Connection, header: Header, index: int) -> list[Any]:
    """Return the operations that start a new generation at `index` from the data in etcd."""
    return [
        etcd.put(layout.CLUSTER, layout.encode(header)),
        etcd.put(layout.FORGOTTEN, b"%d" % index),
        etcd.delete(layout.HALTED),
        etcd.delete(layout.PRIMARY),
    ]
