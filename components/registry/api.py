"""`bus.registry`: read, write and watch keys, with typed results."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from ...bus.rpc.client import DEFAULT_TIMEOUT_SECONDS, Client
from ...bus.rpc.retry_delay import RetryDelay
from ...errors import CompareFailed
from ..interfaces.registry import Consistency, RegistryEntry
from .messages import SERVICE
from .watch import RegistryWatch, read_listing


class RegistryListing(list[RegistryEntry]):
    """Entries in the order of their keys, all as of `revision`."""

    def __init__(self, entries: Iterable[RegistryEntry] = (), revision: int = 0) -> None:
        super().__init__(entries)
        self.revision = revision


class TransactionResult(msgspec.Struct, frozen=True):
    """The outcome of a transaction. It is true if it `succeeded`, which means that all comparisons held."""

    succeeded: bool
    revision: int

    def __bool__(self) -> bool:
        return self.succeeded


class Registry:
    """The replicated key-value store: `bus.registry`.

    `timeout` is in seconds. After Timeout or a lost connection, a write may or may not have been applied; repeating it
    with the same `request_id` applies it once.
    """

    def __init__(self, bus: Client) -> None:
        self._bus = bus

    async def get(
        self, key: str, *, consistency: Consistency = "linear", timeout: float = DEFAULT_TIMEOUT_SECONDS
    ) -> RegistryEntry:
        """Return a key's entry; raises KeyNotFound. `consistency="stale"` needs no quorum, but may return old data."""
        item = await self._bus.call(SERVICE, "get", key=key, consistency=consistency, timeout=timeout)
        return msgspec.convert(item, RegistryEntry)

    async def ls(
        self,
        prefix: str | Sequence[str],
        *,
        consistency: Consistency = "linear",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> RegistryListing:
        """Return all entries under one or more prefixes, as of one revision. `timeout` applies to each page."""
        call = partial(self._bus.call, SERVICE, prefix=prefix, timeout=timeout)
        items, revision = await read_listing(call, consistency)
        return RegistryListing(msgspec.convert(items, list[RegistryEntry]), revision)

    async def put(
        self,
        key: str,
        value: object,
        *,
        if_revision: int | None = None,
        ttl: float | None = None,
        lease: str | None = None,
        request_id: str = "",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> int:
        """Write a JSON value under `/app/` and return its `mod_revision`.

        With `if_revision`, raises CompareFailed unless that is the key's `mod_revision` (0 for a missing key). The key
        is deleted after `ttl` seconds, or when the lease with the id `lease` ends.
        """
        # Release 0.1.0 rejects these arguments even if they are None.
        expiry = {name: given for name, given in (("ttl", ttl), ("lease", lease)) if given is not None}
        return await self._write("put", key, if_revision, request_id, timeout, value=value, **expiry)

    async def delete(
        self,
        key: str,
        *,
        if_revision: int | None = None,
        request_id: str = "",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> int:
        """Delete a key if it exists, and return the registry's revision. See `put` for `if_revision`."""
        return await self._write("delete", key, if_revision, request_id, timeout)

    async def txn(
        self,
        compare: Iterable[Mapping[str, object]] = (),
        then: Iterable[Mapping[str, object]] = (),
        otherwise: Iterable[Mapping[str, object]] = (),
        *,
        request_id: str = "",
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> TransactionResult:
        """Atomically apply `then` if all comparisons hold, else `otherwise`.

        A comparison is the `guard` of an entry or a lock, or `{"key": KEY, "mod_revision": 0}` for a missing key. An
        operation is `{"op": "put", "key": KEY, "value": VALUE}` or `{"op": "delete", "key": KEY}`.
        """
        parts = {"compare": list(compare), "then": list(then), "otherwise": list(otherwise)}
        response = await self._bus.call(SERVICE, "txn", parts, request_id=request_id, timeout=timeout)
        return msgspec.convert(response, TransactionResult)

    def watch(
        self, prefix: str | Sequence[str], *, poll: float = 20.0, timeout: float = 10.0, retry: RetryDelay | None = None
    ) -> RegistryWatch:
        """Return an async iterator that yields a put for each key under one or more prefixes, and then every change.

        After a failure, the watch backs off by `retry` (default: 1 to 8 s) and resumes where it was. If that revision
        has been compacted, or the node has moved to another cluster, it lists the keys again and yields the difference.
        Only invalid arguments and missing permissions raise. `poll` is the duration of one long poll in seconds, and
        `timeout` is how much longer a response may take.
        """
        return RegistryWatch(self._bus, prefix, poll=poll, timeout=timeout, retry=retry)

    async def _write(
        self, method: str, key: str, if_revision: int | None, request_id: str, timeout: float, **arguments: Any
    ) -> int:
        arguments |= {"key": key, "if_revision": if_revision}
        response = await self._bus.call(SERVICE, method, arguments, request_id=request_id, timeout=timeout)
        if not response["succeeded"]:
            expected = f"is not at revision {if_revision}" if if_revision else "already exists"
            raise CompareFailed(f"'{key}' {expected}, so nothing was written", "read it again before retrying")
        return int(response["revision"])
