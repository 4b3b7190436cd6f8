"""What the committed entries come to, by a model of their own: a dict and lists. What answers are held against.

Trusts no server: entries come from what servers ordered to be written, and a place in the log is committed when a
server says so and a majority really had it on their disks (`invariants.py` sees to that).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from typing import Any

import msgspec
from covey.components.registry.state import entries, records
from covey.components.registry.state.entries import Configuration
from covey.components.registry.state.store import Image

from support.registry.simulated_disk import SERVERS_KEY


class Truth:
    """The one log, from the founding snapshot on: digests, states, changes, answers."""

    def __init__(self, snapshot: bytes, requests_kept: int) -> None:
        record = records.decode_trusted(snapshot)
        image = msgspec.msgpack.decode(record.payload[records.DIGEST_BYTES :], type=Image)
        self.gen, self.first, self.last = image.generation, record.index, record.index
        self.digests = [record.payload[: records.DIGEST_BYTES]]
        self.epochs = [record.term]
        self.revisions = [image.revision]
        self.founded = image.revision
        self.ids: dict[str, tuple[int, bool, int, int]] = {}  # revision, succeeded, index, epoch
        self.kinds: dict[str, int] = {}
        self.rows: dict[str, list[tuple[int, Any]]] = {}
        self.changes: dict[int, list[tuple[str, Any]]] = {}
        self.servers = Configuration(())
        self.leases: set[str] = set()
        self.attached: dict[str, str] = {}  # lease by key
        self.expired: list[str] = []
        self._requests_kept = requests_kept
        self._known: OrderedDict[str, int] = OrderedDict()
        self._forgotten = 0
        self._opened = 0
        for key, item in image.items:
            self.rows[key] = [(item.mod_revision, msgspec.msgpack.decode(item.value))]
        self._named()

    # --- what was when ---

    def digest(self, index: int) -> bytes | None:
        """Return the digest of a committed entry."""
        at = index - self.first
        return self.digests[at] if 0 <= at < len(self.digests) else None

    def revision(self, index: int) -> int:
        """Return the revision after a committed entry."""
        return self.revisions[index - self.first]

    def epoch(self, index: int) -> int:
        """Return the epoch of a committed entry."""
        return self.epochs[index - self.first]

    def at(self, key: str, revision: int | None = None) -> tuple[Any, int]:
        """Return `(value, mod_revision)` of a key after a revision, `(None, 0)` for none."""
        row = self.rows.get(key, [])
        found = len(row) if revision is None else bisect_right(row, revision, key=lambda pair: pair[0])
        if not found or row[found - 1][1] is None:
            return None, 0
        return row[found - 1][1], row[found - 1][0]

    # --- how it grows ---

    def add(self, data: bytes) -> None:
        """The next entry is committed."""
        record = records.decode_trusted(data)
        assert record.index == self.last + 1
        self.last = record.index
        self.digests.append(record.digest)
        self.epochs.append(record.term)
        self.revisions.append(self.revisions[-1])
        entry = entries.decode(record)
        body = entry.body
        self.kinds[type(body).__name__] = self.kinds.get(type(body).__name__, 0) + 1
        if isinstance(body, entries.WritesOpened):
            self._opened = entry.term
        elif isinstance(body, entries.TermStarted):
            value, _ = self.at(SERVERS_KEY)
            if value.get("primary") != body.primary:
                self._change([(SERVERS_KEY, {**value, "primary": body.primary})])
        elif isinstance(body, entries.Configuration):
            primary = self.at(SERVERS_KEY)[0].get("primary", 0)
            named = {"servers": list(body.voters), "learners": list(body.learners), "stopped": list(body.stopped)}
            self._change([(SERVERS_KEY, {**named, "primary": primary if primary in body.voters else body.voters[0]})])
            self._named()
        elif isinstance(body, entries.SystemEntry) and self._once(body.id, 0):
            self._answer(body.id, True, entry)
        elif isinstance(body, entries.LeaseGrant) and self._once(body.id, 0):
            self.leases.add(f"{entry.index:016x}")
            self._answer(body.id, True, entry)
        elif isinstance(body, entries.LeaseRevocation) and (not body.id or self._once(body.id, 0)):
            self._revoke(body, entry)
        for each in entries.transactions(body):
            assert each.system or self._opened == entry.term, f"INV-13: {each.id} was written while writes were closed"
            if self._once(each.id, each.since):
                succeeded = all(self.at(key)[1] == revision for key, revision in each.compare)
                packed = each.then if succeeded else each.otherwise
                leases = dict(getattr(each, "then_leases" if succeeded else "otherwise_leases", ()))
                if not self.leases.issuperset(leases.values()):
                    packed, leases, succeeded = (), {}, False
                self._change([(key, None if value is None else msgspec.msgpack.decode(value)) for key, value in packed])
                self.attached |= leases
                self._answer(each.id, succeeded, entry)

    def _revoke(self, body: entries.LeaseRevocation, entry: entries.Entry) -> None:
        found = [lease for lease in body.leases if lease in self.leases]
        for lease in found:
            self.leases.remove(lease)
            self._change([(key, None) for key, its in sorted(self.attached.items()) if its == lease])
        if body.id:
            self._answer(body.id, bool(found), entry)
        else:
            self.expired += found

    def _once(self, id: str, since: int) -> bool:
        if id in self._known or 0 < since < self._forgotten:
            return False
        assert id not in self.ids, f"INV-14: {id} was applied twice"
        return True

    def _answer(self, id: str, succeeded: bool, entry: entries.Entry) -> None:
        self.ids[id] = (self.revisions[-1], succeeded, entry.index, entry.term)
        self._known[id] = entry.index
        if len(self._known) > self._requests_kept:
            self._forgotten = self._known.popitem(last=False)[1]

    def _change(self, operations: list[tuple[str, Any]]) -> None:
        revision, changed = self.revisions[-1] + 1, []
        for key, value in operations:
            self.attached.pop(key, None)
            if value is not None or self.at(key)[1]:
                self.rows.setdefault(key, []).append((revision, value))
                changed.append((key, value))
        if changed:
            self.changes[revision] = changed
            self.revisions[-1] = revision

    def _named(self) -> None:
        value = self.at(SERVERS_KEY)[0]
        self.servers = Configuration(*(tuple(value.get(name, ())) for name in ("servers", "learners", "stopped")))

    def changes_from(self, start: int) -> dict[int, list[tuple[str, Any]]]:
        """Return what was changed from a revision on, with that of the founding."""
        founded: dict[int, list[tuple[str, Any]]] = {}
        for key in sorted(self.rows):
            revision, value = self.rows[key][0]
            if start <= revision <= self.founded:
                founded.setdefault(revision, []).append((key, value))
        return {**founded, **{at: row for at, row in self.changes.items() if at >= start}}
