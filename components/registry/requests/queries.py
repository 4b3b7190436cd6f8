"""Executes read requests against a store. The caller enforces consistency. Pure: no I/O."""

from __future__ import annotations

from itertools import chain
from typing import Any

from ....errors import KeyNotFound, TooLarge, UsageError
from ..keys import check_key, check_prefixes, unpack_value
from ..messages import Get, List, ListSystem, StoreQuery
from ..state.store import Store, WatchBatch
from ..state.watch_history import EVENT_OVERHEAD_BYTES


def execute(store: Store, request: StoreQuery[Any], epoch: int, max_bytes: int) -> dict[str, Any]:
    """Execute a read request. Raises BadKey, KeyNotFound or TooLarge."""
    match request:
        case Get():
            return _get(store, request)
        case List():
            return _list(store, request, max_bytes)
        case ListSystem():
            return _list_system(store, request, epoch, max_bytes)
    raise UsageError(f"unsupported registry request {type(request).__name__}")


def _get(store: Store, request: Get) -> dict[str, Any]:
    """Return one key with its value. Raises BadKey or KeyNotFound."""
    item = store.get(check_key(request.key))
    if item is None:
        raise KeyNotFound(
            f"key {request.key!r} not found at revision {store.revision}",
            key=request.key,
            revision=store.revision,
        )
    result = {
        "key": request.key,
        "value": unpack_value(item.value),
        "revision": store.revision,
        "mod_revision": item.mod_revision,
        "consistency": request.consistency,
    }
    return _with_lease(result, store.leases.attached.get(request.key))


def _with_lease(result: dict[str, Any], lease: str | None) -> dict[str, Any]:
    if lease is not None:
        result["lease"] = lease
    return result


def _list(store: Store, request: List, max_bytes: int) -> dict[str, Any]:
    """List the keys under the prefixes, with `more` set if the list is partial. Raises BadKey or TooLarge."""
    items: list[dict[str, Any]] = []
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
        result = {"key": key, "value": unpack_value(item.value), "mod_revision": item.mod_revision}
        items.append(_with_lease(result, store.leases.attached.get(key)))
    return {"items": items, "revision": store.revision, "consistency": request.consistency, "more": more}


def watch_result(batch: WatchBatch, start: int) -> dict[str, Any]:
    """Return a watch response from revision `start`. Revisions before the batch had no matching events."""
    events = [
        _with_lease(
            {
                "type": "delete" if event.value is None else "put",
                "key": event.key,
                "value": None if event.value is None else unpack_value(event.value),
                "revision": revision,
            },
            event.lease,
        )
        for revision, event in batch.events
    ]
    return {"from": start, "to": max(batch.end, start - 1), "events": events}


def _list_system(store: Store, request: ListSystem, epoch: int, max_bytes: int) -> dict[str, Any]:
    """Return about `max_bytes` of system entries. If `more` is set, resume from the last index."""
    entries: list[dict[str, Any]] = []
    rows = store.system_entries(request.kind, request.since_index)
    for slot, entry in rows:
        entries.append({"index": entry.index, "epoch": entry.epoch, "slot": slot, "body": entry.body})
        max_bytes -= len(entry.body) + len(slot) + 50
        if max_bytes <= 0:
            break
    return {"entries": entries, "epoch": epoch, "more": len(entries) < len(rows)}
