"""A server's in-memory copy of the cluster's data in etcd, built from a listing and a watch. Pure: no I/O.

It is a `Store`, so reads and backups share the embedded engine's code. Its revision and its index are both the etcd
revision of the last change under the cluster's root, plus the header's offset.
"""

from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import msgspec
from covey.components.records.registry_keys import check_key
from covey.components.registry.settings import Settings
from covey.components.registry.state.entries import SystemEntry
from covey.components.registry.state.jobs import ROW_COST_BYTES, Steps
from covey.components.registry.state.lease_table import Lease
from covey.components.registry.state.store import Store, View, WatchBatch
from covey.components.registry.state.watch_history import Event, History
from covey.errors import BadKey

from . import layout
from .layout import EntryHeader, Header, LeaseRecord, Outcome, PrimaryRecord, Row, Successor

_outcomes = msgspec.json.Decoder(Outcome)


class Witness(NamedTuple):
    """A key and its etcd revision. While it is unchanged, etcd has lost no earlier write."""

    name: str
    modified: int


class ElectionKey(NamedTuple):
    """The election key: its value, its etcd create revision and the session that it is attached to."""

    record: PrimaryRecord
    created: int
    session: int


class Mirror(Store):
    """The registry's state as of one etcd revision."""

    def __init__(self, cluster_id: str, header: Header, header_revision: int, settings: Settings) -> None:
        """`header_revision` is the etcd revision of the header."""
        super().__init__(settings)
        self.cluster_id, self.generation = cluster_id, header.generation
        self.header, self.header_revision, self.offset = header, header_revision, header.revision_offset
        self.witness = Witness(layout.CLUSTER, header_revision)
        self.election_key: ElectionKey | None = None
        self.successor = Successor()
        self.challenge_revision = 0  # The etcd revision of a pending challenge, or 0.
        self.connected_servers: set[int] = set()
        # The outcomes of requests with their etcd revisions, oldest first.
        self.outcomes: OrderedDict[str, tuple[Outcome, int]] = OrderedDict()
        self.etcd_leases: dict[str, int] = {}  # By lease id, until the etcd lease is revoked.
        self.ended_leases: set[str] = set()
        self.obsolete_entries: dict[str, None] = {}  # The system entries that no slot retains, oldest first.
        self._lease_ids: dict[int, str] = {}
        self._entry_names: dict[int, str] = {}  # By index.

    def load(self, rows: Iterable[Row], revision: int) -> Steps[None]:
        """Add part of a listing taken at an etcd revision.

        The first part must have all rows that are not registry keys. The keys may follow in any order.
        """
        for row in sorted(rows, key=lambda row: row.created if row.name.startswith(layout.LEASES) else row.modified):
            self._apply_revision(row.modified, [row])
            yield ROW_COST_BYTES + len(row.value or b"")
        self.revision = self.index = revision + self.offset
        self._history = History(self.settings, self.revision + 1)

    def apply_changes(self, rows: Iterable[Row], now: float) -> bool:
        """Apply changes in revision order. Return whether any concerns the election, the servers or the leases."""
        self.time = max(self.time, int(now * 1000))
        control_changed = False
        for modified, changed in groupby(rows, attrgetter("modified")):
            control_changed |= self._apply_revision(modified, changed)
        self._history.trim()
        return control_changed

    def _apply_revision(self, modified: int, rows: Iterable[Row]) -> bool:
        events: list[Event] = []
        control_changed = False
        for row in rows:
            if row.name.startswith(layout.KEYS_START):
                events += self.events_of([row])
                continue
            with suppress(msgspec.MsgspecError, ValueError):  # Another program may have written the key.
                control_changed |= self._apply_record(row)
        if events:
            self.revision = modified + self.offset - 1
            lease_count = len(self.leases)
            leases = {event.key: event.lease for event in events if event.lease and event.lease in self.leases}
            self._apply_operations(tuple([(event.key, event.value) for event in events]), leases)
            control_changed |= len(self.leases) != lease_count or any(
                event.key.startswith("/cluster/") for event in events
            )
        self.revision = self.index = modified + self.offset
        return control_changed

    def events_of(self, rows: Iterable[Row]) -> list[Event]:
        """Return the changes of registry keys among rows."""
        events = []
        for row in rows:
            if row.name.startswith(layout.KEYS_START):
                try:
                    key = check_key(row.name[len(layout.KEYS) :])
                except BadKey:
                    continue  # Another program wrote this key.
                value = None if row.value is None else layout.from_json(key, row.value)
                lease = self._lease_ids.get(row.lease, f"{row.lease:016x}") if row.lease else None
                events.append(Event(key, value, lease))
        return events

    def _apply_record(self, row: Row) -> bool:
        name, value = row.name, row.value
        if name.startswith(layout.REQUESTS):
            request_id = name[len(layout.REQUESTS) :]
            if value is None:
                self.outcomes.pop(request_id, None)
            else:
                self.outcomes[request_id] = (_outcomes.decode(value), row.modified)
                self.witness = max(self.witness, Witness(name, row.modified), key=attrgetter("modified"))
            return len(self.outcomes) == self.settings.max_request_ids + layout.MAX_BATCH_OPERATIONS
        if name.startswith(layout.SYSTEM):
            self._apply_entry_row(row)
            return False
        if name.startswith(layout.LEASES):
            self._apply_lease_row(name[len(layout.LEASES) :], row)
        elif name.startswith(layout.SERVERS):
            (self.connected_servers.discard if value is None else self.connected_servers.add)(
                int(name[len(layout.SERVERS) :])
            )
        elif name == layout.PRIMARY:
            self.election_key = (
                None if value is None else ElectionKey(msgspec.json.decode(value, type=PrimaryRecord), *row[3:])
            )
            if self.election_key:
                self.epoch = row.created + self.header.epoch_offset
        elif name == layout.SUCCESSOR:
            self.successor = msgspec.json.decode(value or b"{}", type=Successor)
        elif name == layout.CHALLENGE:
            self.challenge_revision = 0 if value is None else row.modified
        elif name == layout.FORGOTTEN:
            self.evicted_index = int(value or 0)
        return True

    def _apply_entry_row(self, row: Row) -> None:
        """Replay a system entry. Entries that its slot no longer retains stay in etcd until they are cleaned up."""
        if row.value is None:
            self.obsolete_entries.pop(row.name, None)
            return
        line, _, body = row.value.partition(b"\n")
        header = msgspec.json.decode(line, type=EntryHeader)
        index = header.index or row.modified + header.offset
        slot_key = (header.kind, header.slot)
        indexes = [*(entry.index for entry in self._system.get(slot_key, ())), index]
        self._entry_names[index] = row.name
        epoch, self.epoch, self.index = self.epoch, header.epoch, index
        self._apply_system_entry(SystemEntry("", header.kind, header.slot, body, header.keep))
        self.epoch = max(epoch, header.epoch)
        for old in indexes[: len(indexes) - len(self._system.get(slot_key, ()))]:
            self.obsolete_entries[self._entry_names.pop(old)] = None

    def _apply_lease_row(self, lease_id: str, row: Row) -> None:
        if row.value is None:
            self._lease_ids.pop(self.etcd_leases.pop(lease_id, 0), None)
            self.ended_leases.discard(lease_id)
            if lease_id in self.leases:
                self._remove_lease(lease_id)
            return
        record = msgspec.json.decode(row.value, type=LeaseRecord)
        if lease_id not in self.etcd_leases:
            self.etcd_leases[lease_id], self._lease_ids[row.lease] = row.lease, lease_id
            self._add_lease(lease_id, Lease(record.ttl, record.uid, record.role, record.node, record.single_use))
        if record.ended:
            self.ended_leases.add(lease_id)

    def revocable_leases(self) -> list[str]:
        """Return the leases that are over although etcd still has them."""
        if len(self.etcd_leases) == len(self.leases):
            return list(self.ended_leases)
        return [
            lease_id for lease_id in self.etcd_leases if lease_id in self.ended_leases or lease_id not in self.leases
        ]

    def changes(self, prefixes: tuple[str, ...], start: int, max_bytes: int) -> WatchBatch:
        """Like `Store.changes`, but a complete batch ends at the current revision, which may have changed no key."""
        batch = super().changes(prefixes, start, max_bytes)
        if start <= self.revision and batch.end >= self._history.last_revision:
            return WatchBatch(start, self.revision, batch.events)
        return batch

    def view(self) -> View:
        """Return the state for a backup. It has no request ids, so a retry that spans a restore expires."""
        image, items, leases = super().view()
        return View(msgspec.structs.replace(image, evicted_index=self.index), items, leases)
