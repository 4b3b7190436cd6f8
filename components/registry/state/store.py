"""The deterministic state built from committed entries: keys, leases, system entries and results. Pure: no I/O.

The results of the last `max_request_ids` requests are retained to deduplicate retries. A transaction whose earlier
result may have been evicted is rejected as expired. The state hash is a sum over all items, so it is updated
incrementally, and it is equal on all replicas at the same index.
"""

import heapq
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import repeat
from operator import attrgetter
from typing import Annotated, Any, NamedTuple

import msgspec
from covey.components.queue.job_keys import QUEUES_PREFIX, JobUsage
from covey.components.records.registry_keys import SERVERS_KEY, unpack_server_list
from covey.components.registry.settings import BASE_FORMAT, KEY_OVERHEAD_BYTES, LEASE_FORMAT, Settings
from covey.errors import Compacted

from .entries import (
    BatchedTransactions,
    Body,
    Bootstrap,
    Configuration,
    Entry,
    LeasedTransaction,
    LeaseGrant,
    LeaseRevocation,
    ReplicaDamaged,
    SystemEntry,
    TermStarted,
    Transaction,
    WritesOpened,
)
from .jobs import ROW_COST_BYTES, Steps
from .lease_table import Lease, LeaseRow, LeaseTable, lease_id_at
from .sorted_map import SortedMap
from .watch_history import Event, History

MAX_REHASHED_VALUE_BYTES = 2048
"""A larger value's hash is cached, so that deleting many keys does not cost as much as writing them did."""

_HASH_MASK = (1 << 128) - 1
_pack = msgspec.msgpack.Encoder().encode

Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
"""A counter in a snapshot. The bound is far from any real value, and leaves room to advance within 64 bits."""


class Item(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key's packed value and the revisions that last modified and created it."""

    value: bytes
    mod_revision: int
    create_revision: int


class RetainedEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A retained system entry."""

    index: int
    epoch: int
    body: bytes


class Outcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of an applied request."""

    index: int
    epoch: int
    revision: int
    succeeded: bool
    expired: bool = False  # Nothing was applied, because an earlier outcome of this request may have been evicted.
    missing_lease: str = ""  # Nothing was applied, because this lease does not exist.


class WatchBatch(msgspec.Struct, frozen=True):
    """A contiguous batch for a watcher: all changes of revisions `start` … `end`, with their revisions."""

    start: int
    end: int
    events: list[tuple[int, Event]]


class Image(msgspec.Struct, array_like=True, frozen=True):
    """The full state as stored in a snapshot. It excludes the watch history.

    The snapshots of release 0.1.0 lack the fields from `format` on.
    """

    cluster_id: str
    generation: Count
    epoch: Count
    index: Count
    time: int
    writes_opened_index: int
    revision: Count
    state_hash: bytes
    items: list[tuple[str, Item]]
    system: list[tuple[str, str, list[RetainedEntry]]]
    requests: list[tuple[str, Outcome]]
    evicted_index: int = 0
    format: int = BASE_FORMAT
    leases: list[LeaseRow] = []


class View(NamedTuple):
    """The state at one index, which later entries do not change. `image` lacks the items and the leases."""

    image: Image
    items: SortedMap[Item]
    leases: LeaseTable


def _hash_item(*parts: str | int | Item | RetainedEntry | Lease) -> int:
    return int.from_bytes(blake2b(_pack(parts), digest_size=16).digest())


class Store:
    """The key-value store. Only `apply` modifies it."""

    def __init__(self, settings: Settings | None = None) -> None:
        self.settings = settings or Settings()
        self.cluster_id = ""
        self.generation = 0
        self.epoch = 0
        self.index = 0
        self.time = 0
        self.writes_opened_index = 0
        self.revision = 0
        self.format = BASE_FORMAT
        self.leases = LeaseTable()
        self.data_bytes = 0  # The total length of all keys and packed values.
        self.queue_bytes = 0  # What the keys under `QUEUES_PREFIX` take, with their overhead.
        self.job_usage = JobUsage()
        self.change_count = 0  # The puts and deletes that this object has applied. It is not replicated.
        self._hash = 0  # The sum of the hashes of all items.
        self._checked_index = -1
        self.evicted_index = 0  # The index of the newest outcome that is no longer retained.
        self._items: SortedMap[Item] = SortedMap()
        self._large_item_hashes: SortedMap[int] = SortedMap()
        self._system: dict[tuple[str, str], list[RetainedEntry]] = {}
        self._outcomes: OrderedDict[str, Outcome] = OrderedDict()
        self._history = History(self.settings, 1)

    # --- applying entries ---

    def apply(self, entry: Entry) -> tuple[Outcome, ...]:
        """Apply the next entry and return a result per request. Raises ValueError if that is impossible."""
        if entry.index != self.index + 1 or entry.term < self.epoch:
            raise ValueError(f"entry {entry.term}.{entry.index} cannot follow applied entry {self.epoch}.{self.index}")
        self.index, self.epoch, self.time = entry.index, entry.term, max(self.time, entry.time)
        outcomes = self._apply_body(entry.body)
        self._history.trim()
        return outcomes

    def _apply_body(self, body: Body) -> tuple[Outcome, ...]:
        match body:
            case Transaction():
                return (self._apply_transaction(body),)
            case BatchedTransactions():
                return tuple([self._apply_transaction(transaction) for transaction in body.transactions])
            case Bootstrap():
                self.cluster_id, self.generation = body.cluster_id, body.generation
                self._apply_operations(body.then)
            case SystemEntry():
                return (self._apply_system_entry(body),)
            case LeaseGrant():
                return (self.outcome_of(body.id) or self._apply_grant(body),)
            case LeaseRevocation():
                return (self.outcome_of(body.id) or self._apply_revocation(body),)
            case WritesOpened():
                self.writes_opened_index = self.index
            case TermStarted():
                self._record_primary(body.primary)
            case Configuration():
                self._apply_configuration(body)
            case ReplicaDamaged():
                pass
        return ()

    def _server_list(self) -> dict[str, Any]:
        item = self._items.get(SERVERS_KEY)
        return unpack_server_list(item.value) if item else {}

    def _record_primary(self, primary: int) -> None:
        """Record the primary in the server list, creating a revision only if it changed."""
        value = self._server_list()
        if value and value.get("primary") != primary:
            self._apply_operations(((SERVERS_KEY, _pack({**value, "primary": primary})),))

    def _apply_configuration(self, body: Configuration) -> None:
        if not body.voters:
            raise ValueError(f"entry {self.index} leaves no voter")
        primary = self._server_list().get("primary", 0)
        value = {
            "servers": list(body.voters),
            "primary": primary if primary in body.voters else body.voters[0],
            "learners": list(body.learners),
            "stopped": list(body.stopped),
        }
        self._apply_operations(((SERVERS_KEY, _pack(value)),))

    def _apply_transaction(self, body: Transaction) -> Outcome:
        request_id, compare = body.id, body.compare
        if request_id:
            if outcome := self._outcomes.get(request_id):
                return outcome
            if 0 < body.since < self.evicted_index:
                return Outcome(self.index, self.epoch, self.revision, False, True)
        succeeded = not compare or all(self.mod_revision(key) == revision for key, revision in compare)
        leases = (
            dict(body.then_leases if succeeded else body.otherwise_leases) if type(body) is LeasedTransaction else None
        )
        if leases and (missing := [lease for lease in leases.values() if lease not in self.leases]):
            return self._retain_outcome(
                request_id, Outcome(self.index, self.epoch, self.revision, False, missing_lease=missing[0])
            )
        self._apply_operations(body.then if succeeded else body.otherwise, leases)
        return self._retain_outcome(request_id, Outcome(self.index, self.epoch, self.revision, succeeded))

    def _apply_grant(self, body: LeaseGrant) -> Outcome:
        self._add_lease(lease_id_at(self.index), body.lease)
        return self._retain_outcome(body.id, Outcome(self.index, self.epoch, self.revision, True))

    def _add_lease(self, lease_id: str, lease: Lease) -> None:
        if self.format < LEASE_FORMAT:
            self.format = LEASE_FORMAT
            self._hash += _hash_item("format", self.format)
        self.leases.add(lease_id, lease)
        self._hash += _hash_item("lease", lease_id, lease)

    def _apply_revocation(self, body: LeaseRevocation) -> Outcome:
        missing = ""
        for lease_id in body.leases:
            if lease_id in self.leases:
                self._apply_operations(tuple([(key, None) for key in self._remove_lease(lease_id)]))
            else:
                missing = lease_id
        return self._retain_outcome(
            body.id, Outcome(self.index, self.epoch, self.revision, not missing, missing_lease=missing)
        )

    def _remove_lease(self, lease_id: str) -> list[str]:
        self._hash -= _hash_item("lease", lease_id, self.leases[lease_id])
        keys = self.leases.remove(lease_id)
        self._hash -= sum(_hash_item("attached", key, lease_id) for key in keys)
        return keys

    def _reattach_keys(self, events: list[Event]) -> None:
        """Give each changed key the lease of its event, and remove single-use leases that are left without keys."""
        vacated: set[str] = set()
        for event in events:
            if (old_lease_id := self.leases.detach(event.key)) is not None:
                self._hash -= _hash_item("attached", event.key, old_lease_id)
                vacated.add(old_lease_id)
            if event.lease is not None:
                self.leases.attach(event.key, event.lease)
                self._hash += _hash_item("attached", event.key, event.lease)
        for lease_id in vacated:  # The iteration order does not affect the result.
            if self.leases[lease_id].single_use and not self.leases.key_count(lease_id):
                self._remove_lease(lease_id)

    def _apply_system_entry(self, body: SystemEntry) -> Outcome:
        if outcome := self.outcome_of(body.id):
            return outcome
        slot_key = (body.kind, body.slot)
        added = RetainedEntry(self.index, self.epoch, body.body)
        # The list is a new one, because a snapshot in progress may still read the old.
        retained = [*self._system.pop(slot_key, []), added]
        # Only the entries that come and go are hashed, since a busy group retains megabytes.
        self._hash += _hash_item("system", *slot_key, added)
        while retained and len(retained) > body.keep:
            self._hash -= _hash_item("system", *slot_key, retained.pop(0))
        if retained:
            self._system[slot_key] = retained
        return self._retain_outcome(body.id, Outcome(self.index, self.epoch, self.revision, True))

    def _apply_operations(
        self, operations: tuple[tuple[str, bytes | None], ...], leases: dict[str, str] | None = None
    ) -> None:
        """Apply puts and deletes as one revision. No revision is created if nothing changes."""
        revision = self.revision + 1
        items = self._items
        events: list[Event] = []
        for key, value in operations:
            old = items.get(key)
            if old is not None:
                self._discount_item(key, old)
            if value is not None:
                self._put_item(key, Item(value, revision, revision if old is None else old.create_revision))
            elif items.pop(key) is None:
                continue
            events.append(Event(key, value, leases.get(key) if leases else None))
        if leases or self.leases.attached:
            self._reattach_keys(events)
        if events:
            self.revision = revision
            self.change_count += len(events)
            self._history.add(revision, self.time, tuple(events))

    def _put_item(self, key: str, item: Item) -> None:
        """Store an item, and count it in the state hash and the size."""
        self._items.put(key, item)
        item_hash = _hash_item("item", key, item)
        if len(item.value) > MAX_REHASHED_VALUE_BYTES:
            self._large_item_hashes.put(key, item_hash)
        self._hash += item_hash
        size = len(key) + len(item.value)
        self.data_bytes += size
        if key.startswith(QUEUES_PREFIX):
            self._count_queue_key(key, size + KEY_OVERHEAD_BYTES)

    def _discount_item(self, key: str, item: Item) -> None:
        """Take an item that is about to be replaced or deleted out of the state hash and the size."""
        cached_hash = self._large_item_hashes.pop(key) if len(item.value) > MAX_REHASHED_VALUE_BYTES else None
        self._hash -= cached_hash or _hash_item("item", key, item)
        size = len(key) + len(item.value)
        self.data_bytes -= size
        if key.startswith(QUEUES_PREFIX):
            self._count_queue_key(key, -size - KEY_OVERHEAD_BYTES)

    def _count_queue_key(self, key: str, size: int) -> None:
        self.queue_bytes += size
        self.job_usage.count(key, size)

    def _retain_outcome(self, request_id: str, outcome: Outcome) -> Outcome:
        if request_id:
            self._outcomes[request_id] = outcome
        if len(self._outcomes) > self.settings.max_request_ids:
            _, oldest = self._outcomes.popitem(last=False)
            self.evicted_index = oldest.index
        return outcome

    # --- reading ---

    @property
    def state_hash(self) -> int:
        """A 128-bit hash of the state."""
        return self._hash & _HASH_MASK

    @property
    def history_start(self) -> int:
        """The lowest revision from which a watch can still begin."""
        return self._history.start

    def __len__(self) -> int:
        return len(self._items)

    def get(self, key: str) -> Item | None:
        """Return the item of a key."""
        return self._items.get(key)

    def mod_revision(self, key: str) -> int:
        """Return the revision that last modified a key, or 0 if it does not exist."""
        item = self._items.get(key)
        return item.mod_revision if item else 0

    def ls(self, prefix: str, after: str = "") -> Iterator[tuple[str, Item]]:
        """Yield the items under `prefix` in key order, starting after `after`."""
        for key, item in self._items.items(max(prefix, after)):
            if not key.startswith(prefix):
                return
            if key != after:
                yield key, item

    def outcome_of(self, request_id: str) -> Outcome | None:
        """Return the retained result for a request id, if any."""
        return self._outcomes.get(request_id)

    def system_entries(self, kind: str, since_index: int = 0) -> Iterator[tuple[str, RetainedEntry]]:
        """Yield `(slot, entry)` for the system entries of a kind after `since_index`, in index order.

        The slots are merged lazily, so that reading one page does not cost as much as sorting all entries.
        """
        slots = []
        for (entry_kind, slot), slot_entries in self._system.items():
            if entry_kind == kind:
                start = bisect_right(slot_entries, since_index, key=attrgetter("index"))
                slots.append(zip(repeat(slot), slot_entries[start:]))
        yield from heapq.merge(*slots, key=lambda pair: pair[1].index)

    def changes(self, prefixes: tuple[str, ...], start: int, max_bytes: int) -> WatchBatch:
        """Return the changes under the prefixes from revision `start`. Raises `Compacted` if any were dropped."""
        if start < self._history.start:
            raise Compacted(
                f"the changes from revision {start} were compacted; the oldest available is {self._history.start}",
                f"list the prefix (it is at revision {self.revision}), then watch from the list's revision + 1",
                compacted=self._history.start,
                revision=self.revision,
            )
        if start > self.revision:
            return WatchBatch(start, start - 1, [])
        events, end = self._history.read(prefixes, start, max_bytes)
        return WatchBatch(start, end, events)

    # --- snapshots and checks ---

    def view(self) -> View:
        """Return the current state, without copying the keys."""
        image = Image(
            self.cluster_id,
            self.generation,
            self.epoch,
            self.index,
            self.time,
            self.writes_opened_index,
            self.revision,
            self.state_hash.to_bytes(16),
            [],
            [(kind, slot, slot_entries) for (kind, slot), slot_entries in sorted(self._system.items())],
            list(self._outcomes.items()),
            self.evicted_index,
            self.format,
        )
        return View(image, self._items.copy(), self.leases.copy())

    def release(self) -> Steps[None]:
        """Return steps that keep the keys alive after this store is dropped, and then free them gradually."""
        maps = (self._items.copy(), self._large_item_hashes.copy(), self.leases.attached.copy())
        return (ROW_COST_BYTES for sorted_map in maps for _ in sorted_map.drain())

    def to_image(self) -> Image:
        """Return the full state in a deterministic order. This handles all keys at once, so a server uses `view`."""
        image, items, leases = self.view()
        return msgspec.structs.replace(image, items=list(items.items()), leases=list(leases.rows()))

    @classmethod
    def from_image(cls, image: Image, settings: Settings | None = None) -> Store:
        """Build a store from a snapshot image. Raises ValueError on a state hash mismatch."""
        store = cls(settings)
        store.load_rows(image.items, image.system, image.requests, image.leases)
        store.finish_loading(image)
        return store

    def load_rows(
        self,
        items: Iterable[tuple[str, Item]] = (),
        system: Iterable[tuple[str, str, list[RetainedEntry]]] = (),
        requests: Iterable[tuple[str, Outcome]] = (),
        leases: Iterable[LeaseRow] = (),
    ) -> None:
        """Add part of an image's lists to a new store."""
        for key, item in items:
            self._put_item(key, item)
        for kind, slot, slot_entries in system:
            self._system[kind, slot] = slot_entries
            self._hash += sum(_hash_item("system", kind, slot, retained) for retained in slot_entries)
        self._outcomes.update(requests)
        for lease_id, lease, keys in leases:
            self.leases.add(lease_id, lease)
            self._hash += _hash_item("lease", lease_id, lease)
            for key in keys:
                self.leases.attach(key, lease_id)
                self._hash += _hash_item("attached", key, lease_id)

    def finish_loading(self, image: Image) -> None:
        """Take everything except the lists from an image. Raises ValueError on a state hash mismatch."""
        self.cluster_id, self.generation, self.format = image.cluster_id, image.generation, image.format
        self.epoch, self.index, self.time, self.revision = image.epoch, image.index, image.time, image.revision
        self.writes_opened_index, self.evicted_index = image.writes_opened_index, image.evicted_index
        self._history = History(self.settings, image.revision + 1)
        if self.format > BASE_FORMAT:
            self._hash += _hash_item("format", self.format)
        if self.state_hash.to_bytes(16) != image.state_hash:
            raise ValueError(f"the snapshot at index {image.index} does not match its state hash")

    def compute_hash(self) -> int:
        """Compute the state hash from scratch."""
        total = sum(_hash_item("item", key, item) for key, item in self._items.items())
        for slot_key, slot_entries in self._system.items():
            total += sum(_hash_item("system", *slot_key, retained) for retained in slot_entries)
        total += _hash_item("format", self.format) if self.format > BASE_FORMAT else 0
        total += sum(_hash_item("lease", lease_id, self.leases[lease_id]) for lease_id in self.leases)
        total += sum(_hash_item("attached", key, lease_id) for key, lease_id in self.leases.attached.items())
        return total & _HASH_MASK

    def check_invariants(self) -> None:
        """Check INV-5, INV-15 and INV-32."""
        if self.index == self._checked_index:  # Only an entry changes the state, and the check is slow.
            return
        self._checked_index = self.index
        assert self.state_hash == self.compute_hash(), "INV-5: the state hash is not that of the state"
        assert self.data_bytes == sum(len(key) + len(item.value) for key, item in self._items.items()), (
            "INV-5: the size is not that of the items"
        )
        assert all(key in self._items for key, _ in self.leases.attached.items()), (
            "INV-5: a lease holds a key that does not exist"
        )
        self._history.check_invariants(self.revision)
        assert len(self._outcomes) <= self.settings.max_request_ids, "INV-32: too many request ids"
