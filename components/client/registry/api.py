"""`bus.registry`: read, write and watch keys, with typed results."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, overload

import msgspec
from covey.bus.rpc.client import DEFAULT_TIMEOUT_SECONDS, Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.interfaces.registry import Consistency, RegistryEntry, WriteResult, call_registry
from covey.components.records.hold import HOLD_KEY
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import CompareFailed, UsageError

from .mapping import RegistryMapping
from .prefix_deletion import PrefixDeletion, delete_prefix
from .watch import RegistryWatch, read_listing, to_prefix


class RegistryListing(list[RegistryEntry]):
    """Entries in the order of their keys, all as of `revision`. `more` is true if a `limit` has left some out."""

    def __init__(self, entries: Iterable[RegistryEntry] = (), revision: int = 0, more: bool = False) -> None:
        super().__init__(entries)
        self.revision = revision
        self.more = more


class TransactionResult(msgspec.Struct, frozen=True):
    """The outcome of a transaction. It is true if it `succeeded`, which means that all comparisons held."""

    succeeded: bool
    revision: int

    def __bool__(self) -> bool:
        return self.succeeded


class Registry:
    """The replicated key-value store: `bus.registry`.

    `timeout` is as in `call`. After Timeout or a lost connection, a write may or may not have been applied; repeating
    it with the same `request_id` applies it once. An id counts only for the same operations on the same keys.

    The key `Registry.HOLD_KEY` exists while the cluster is held after a restore. Read it, watch it, or compare it in a
    transaction. Its value is private.
    """

    HOLD_KEY: Final = HOLD_KEY

    def __init__(self, bus: Client) -> None:
        self._bus = bus

    async def get(
        self, key: str, *, consistency: Consistency = "linear", timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS
    ) -> RegistryEntry:
        """Return a key's entry; raises KeyNotFound. `consistency="stale"` needs no quorum, but may return old data."""
        found = await call_registry(self._bus, timeout=timeout).get(key=key, consistency=consistency)
        return RegistryEntry(found.key, found.value, found.mod_revision, found.lease or None)

    async def ls(
        self,
        prefix: str | Sequence[str],
        *,
        after: str = "",
        limit: int | None = None,
        consistency: Consistency = "linear",
        timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS,
    ) -> RegistryListing:
        """Return the entries under one or more prefixes, as of one revision. `timeout` applies to each page.

        With `limit`, return one page of at most that many entries. While it has `more`, pass its last key as `after`
        to get the next page, which may be of a later revision.
        """
        registry = call_registry(self._bus, timeout=timeout)
        if limit is None:
            return RegistryListing(*await read_listing(registry, to_prefix(prefix), consistency, after))
        if limit < 1:
            raise UsageError(f"cannot list with a limit of {limit}", "pass at least 1, or None for all entries")
        page = await registry.ls(prefix=to_prefix(prefix), consistency=consistency, after=after, limit=limit)
        return RegistryListing(page.items, page.revision, page.more)

    async def put(
        self,
        key: str,
        value: object,
        *,
        if_revision: int | None = None,
        ttl: DurationLike | None = None,
        lease: str | None = None,
        request_id: str = "",
        timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS,
    ) -> int:
        """Write a JSON value under `/app/` and return its `mod_revision`.

        Times, and the keys of mappings, are stored as strings, which the entry's `value_as` converts back.
        With `if_revision`, raises CompareFailed unless that is the key's `mod_revision` (0 for a missing key). The key
        is deleted after the duration `ttl`, or when the lease with the id `lease` ends.
        """
        seconds = None if ttl is None else to_seconds(ttl)
        registry = call_registry(self._bus, request_id=request_id, timeout=timeout)
        written = await registry.put(key=key, value=value, if_revision=if_revision, ttl=seconds, lease=lease)
        return _require_success(written, key, if_revision, request_id)

    async def delete(
        self,
        key: str,
        *,
        if_revision: int | None = None,
        request_id: str = "",
        timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS,
    ) -> int:
        """Delete a key if it exists, and return the registry's revision. See `put` for `if_revision`."""
        registry = call_registry(self._bus, request_id=request_id, timeout=timeout)
        return _require_success(await registry.delete(key=key, if_revision=if_revision), key, if_revision)

    async def delete_prefix(
        self,
        prefix: str,
        *,
        revision: int | None = None,
        dry_run: bool = False,
        timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS,
    ) -> PrefixDeletion:
        """Delete any number of keys that begin with `prefix`, except locks, and return the counts. This is not atomic.

        Keys that were written after `revision` (default: now) are kept. A `dry_run` only counts; pass its `revision`
        to delete no more than it counted. `timeout` applies to each batch. After an error, call it again.
        Raises Refused if `prefix` matches both keys under `PREFIX/` and others.
        """
        registry = call_registry(self._bus, timeout=timeout, cluster=self._bus.node.cluster_id)
        return await delete_prefix(registry, prefix, revision, dry_run=dry_run)

    async def txn(
        self,
        compare: Iterable[Mapping[str, object]] = (),
        then: Iterable[Mapping[str, object]] = (),
        otherwise: Iterable[Mapping[str, object]] = (),
        *,
        request_id: str = "",
        timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS,
    ) -> TransactionResult:
        """Atomically apply `then` if all comparisons hold, else `otherwise`.

        A comparison is the `guard` of an entry or a lock, or `{"key": KEY, "mod_revision": 0}` for a missing key. An
        operation is `{"op": "put", "key": KEY, "value": VALUE}` or `{"op": "delete", "key": KEY}`.
        """
        # The service validates the caller's mappings.
        parts: dict[str, Any] = {"compare": list(compare), "then": list(then), "otherwise": list(otherwise)}
        written = await call_registry(self._bus, request_id=request_id, timeout=timeout).txn(**parts)
        return TransactionResult(written.succeeded, written.revision)

    def watch(
        self,
        prefix: str | Sequence[str],
        *,
        poll: DurationLike = 20.0,
        timeout: DurationLike = 10.0,
        retry: RetryDelay | None = None,
    ) -> RegistryWatch:
        """Return an async iterator that yields a put for each key under one or more prefixes, and then every change.

        After a failure, the watch backs off by `retry` (default: 1 to 8 s) and resumes where it was. If that revision
        has been compacted, or the node has moved to another cluster, it lists the keys again and yields the difference.
        Only invalid arguments and missing permissions raise. `poll` is the duration of one long poll in seconds, and
        `timeout` is how much longer a response may take. End the watch with `close` or a `with` block, or drop it.
        """
        return RegistryWatch(self._bus, prefix, poll=to_seconds(poll), timeout=to_seconds(timeout), retry=retry)

    @overload
    def mirror[T](self, prefix: str, value_type: type[T], *, timeout: DurationLike = ...) -> RegistryMapping[T]: ...

    @overload
    def mirror(self, prefix: str, value_type: Any = ..., *, timeout: DurationLike = ...) -> RegistryMapping[Any]: ...

    def mirror(
        self, prefix: str, value_type: Any = Any, *, timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS
    ) -> RegistryMapping[Any]:
        """Return a read-only mapping of the values under a prefix, by the rest of their keys, for a `with` block.

        The prefix must end with a slash; otherwise this raises UsageError.

        Entering it loads the values, and raises like `ls`. It then follows the registry, and a read makes no request.
        During an outage it keeps the last values, and `is_current` is false. Values are converted as by `value_as`.
        One that does not convert is logged, and its key keeps its previous value or stays absent.
        """
        return RegistryMapping(self._bus, prefix, value_type, to_seconds(timeout))


def _require_success(written: WriteResult, key: str, if_revision: int | None, request_id: str | None = None) -> int:
    """Return the revision of a write, or raise CompareFailed."""
    if not written.succeeded:
        expected = f"is not at revision {if_revision}" if if_revision else "already exists"
        hint = "read it again before retrying"
        if request_id:
            hint += " with a new request id; the same id gets the result of its first use"
        raise CompareFailed(f"'{key}' {expected}, so nothing was written", hint)
    return written.revision
