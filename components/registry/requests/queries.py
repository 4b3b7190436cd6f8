"""Executes read requests against a store. The caller enforces consistency. Pure: no I/O."""

from collections.abc import Callable
from itertools import chain
from typing import Any

from covey.components.interfaces.registry import (
    GetResult,
    ListResult,
    Prefix,
    RegistryEntry,
    RetainedEntries,
    RetainedEntry,
    WatchEvent,
    WatchResult,
)
from covey.components.queue.job_keys import JobUsage
from covey.components.records.registry_keys import check_key, check_prefixes, unpack_value
from covey.components.registry.messages import Get, List, ListSystem, ReadJobUsage, StoreQuery
from covey.components.registry.state.store import Store, WatchBatch
from covey.components.registry.state.watch_history import EVENT_OVERHEAD_BYTES
from covey.errors import KeyNotFound, TooLarge, UsageError
from msgspec import UNSET

from .quota import read_job_usage

SYSTEM_PAGE_BYTES = 1024 * 1024
"""A new primary reads all groups' entries. It sends no heartbeat while it encodes a page, so pages are small."""

CountRow = Callable[[int], None]
"""Is told the size of each row that a read handles."""


def prefix_of(request: object) -> Prefix:
    """Return the keys that a request reads, or "" if it reads something else."""
    if isinstance(request, Get):
        return request.key
    if isinstance(request, List):
        return request.prefix
    return ""


def execute(
    store: Store, request: StoreQuery[Any], epoch: int, max_bytes: int, count_row: CountRow
) -> GetResult | ListResult | RetainedEntries | JobUsage:
    """Execute a read request. Raises BadKey, KeyNotFound or TooLarge."""
    match request:
        case Get():
            return _get(store, request, count_row)
        case List():
            return _list(store, request, max_bytes, count_row)
        case ListSystem():
            return _list_system(store, request, epoch, min(max_bytes, SYSTEM_PAGE_BYTES), count_row)
        case ReadJobUsage():
            return read_job_usage(store)
    raise UsageError(f"unsupported registry request {type(request).__name__}")


def _get(store: Store, request: Get, count_row: CountRow) -> GetResult:
    """Return one key with its value. Raises BadKey or KeyNotFound."""
    item = store.get(check_key(request.key))
    if item is None:
        raise KeyNotFound(
            f"key {request.key!r} not found at revision {store.revision}",
            key=request.key,
            revision=store.revision,
        )
    count_row(len(item.value))
    lease = store.leases.attached.get(request.key) or UNSET
    return GetResult(
        request.key, unpack_value(item.value), store.revision, item.mod_revision, request.consistency, lease
    )


def _list(store: Store, request: List, max_bytes: int, count_row: CountRow) -> ListResult:
    """List the keys under the prefixes, with `more` set if the list is partial. Raises BadKey or TooLarge."""
    items: list[RegistryEntry] = []
    size, more = 0, False
    prefixes = check_prefixes(request.prefix)
    for key, item in chain.from_iterable(store.ls(prefix, request.after) for prefix in prefixes):
        if request.limit and len(items) == request.limit:
            more = True
            break
        size += len(key) + len(item.value) + EVENT_OVERHEAD_BYTES
        if size > max_bytes:
            if request.limit and items:
                more = True
                break
            raise TooLarge(
                f"the keys under {', '.join(prefixes)} exceed {max_bytes} bytes",
                "paginate with limit= and after=",
            )
        count_row(len(item.value))
        items.append(RegistryEntry(key, unpack_value(item.value), item.mod_revision, store.leases.attached.get(key)))
    return ListResult(items, store.revision, request.consistency, more)


def watch_result(batch: WatchBatch, start: int, count_row: CountRow) -> WatchResult:
    """Return a watch response from revision `start`. Revisions before the batch had no matching events."""
    for _, event in batch.events:
        count_row(len(event.value or b""))
    events = [
        WatchEvent("delete", event.key, None, revision, event.lease or UNSET)
        if event.value is None
        else WatchEvent("put", event.key, unpack_value(event.value), revision, event.lease or UNSET)
        for revision, event in batch.events
    ]
    return WatchResult(start, max(batch.end, start - 1), events)


def _list_system(store: Store, request: ListSystem, epoch: int, max_bytes: int, count_row: CountRow) -> RetainedEntries:
    """Return about `max_bytes` of system entries. If `more` is set, resume from the last index."""
    entries: list[RetainedEntry] = []
    rows = store.system_entries(request.kind, request.since_index)
    for slot, entry in rows:
        count_row(len(entry.body))
        entries.append(RetainedEntry(entry.index, entry.epoch, slot, entry.body))
        max_bytes -= len(entry.body) + len(slot) + 50
        if max_bytes <= 0:
            break
    return RetainedEntries(entries, epoch, more=next(rows, None) is not None)
