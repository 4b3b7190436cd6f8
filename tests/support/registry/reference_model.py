"""An independent model of the state that the committed entries produce. Responses are checked against it.

It gets the entries that servers wrote, once `invariants.py` has verified that a majority holds them durably.
"""

from bisect import bisect_right
from collections import OrderedDict
from typing import Any

import msgspec
from covey.components.registry.state import entries, records
from covey.components.registry.state.entries import Configuration
from covey.components.registry.state.store import Image

from support.registry.simulated_disk import SERVERS_KEY


class ReferenceModel:
    """The committed log from the initial snapshot on, with every version of every key and every request's outcome."""

    def __init__(self, snapshot: bytes, max_request_ids: int) -> None:
        record = records.decode_trusted(snapshot)
        image = msgspec.msgpack.decode(record.payload[records.DIGEST_BYTES :], type=Image)
        self.generation, self.first_index, self.last_index = image.generation, record.index, record.index
        self.digests = [record.payload[: records.DIGEST_BYTES]]
        self.terms = [record.term]
        self.revisions = [image.revision]
        self.initial_revision = image.revision
        self.outcomes: dict[str, tuple[int, bool, int, int]] = {}  # Revision, succeeded, index and term, by request id.
        self.entry_counts: dict[str, int] = {}
        self.versions: dict[str, list[tuple[int, Any]]] = {}
        self.changes: dict[int, list[tuple[str, Any]]] = {}
        self.servers = Configuration(())
        self.leases: set[str] = set()
        self.attached: dict[str, str] = {}  # The lease of each key.
        self.expired: list[str] = []
        self._max_request_ids = max_request_ids
        self._retained_ids: OrderedDict[str, int] = OrderedDict()
        self._evicted_index = 0
        self._writes_opened_term = 0
        for key, item in image.items:
            self.versions[key] = [(item.mod_revision, msgspec.msgpack.decode(item.value))]
        self._read_membership()

    # --- queries ---

    def digest_at(self, index: int) -> bytes | None:
        """Return the digest of a committed entry."""
        position = index - self.first_index
        return self.digests[position] if 0 <= position < len(self.digests) else None

    def revision_at(self, index: int) -> int:
        """Return the revision after a committed entry."""
        return self.revisions[index - self.first_index]

    def term_at(self, index: int) -> int:
        """Return the term of a committed entry."""
        return self.terms[index - self.first_index]

    def lookup(self, key: str, revision: int | None = None) -> tuple[Any, int]:
        """Return `(value, mod_revision)` of a key after a revision, `(None, 0)` for none."""
        versions = self.versions.get(key, [])
        count = len(versions) if revision is None else bisect_right(versions, revision, key=lambda pair: pair[0])
        if not count or versions[count - 1][1] is None:
            return None, 0
        return versions[count - 1][1], versions[count - 1][0]

    # --- updates ---

    def apply_entry(self, data: bytes) -> None:
        """Apply the next committed entry."""
        record = records.decode_trusted(data)
        assert record.index == self.last_index + 1
        self.last_index = record.index
        self.digests.append(record.digest)
        self.terms.append(record.term)
        self.revisions.append(self.revisions[-1])
        entry = entries.decode(record)
        body = entry.body
        self.entry_counts[type(body).__name__] = self.entry_counts.get(type(body).__name__, 0) + 1
        if isinstance(body, entries.WritesOpened):
            self._writes_opened_term = entry.term
        elif isinstance(body, entries.TermStarted):
            value, _ = self.lookup(SERVERS_KEY)
            if value.get("primary") != body.primary:
                self._change([(SERVERS_KEY, {**value, "primary": body.primary})])
        elif isinstance(body, entries.Configuration):
            primary = self.lookup(SERVERS_KEY)[0].get("primary", 0)
            server_lists = {
                "servers": list(body.voters),
                "learners": list(body.learners),
                "stopped": list(body.stopped),
            }
            self._change(
                [(SERVERS_KEY, {**server_lists, "primary": primary if primary in body.voters else body.voters[0]})]
            )
            self._read_membership()
        elif isinstance(body, entries.SystemEntry) and self._is_new_request(body.id, 0):
            self._record_outcome(body.id, True, entry)
        elif isinstance(body, entries.LeaseGrant) and self._is_new_request(body.id, 0):
            self.leases.add(f"{entry.index:016x}")
            self._record_outcome(body.id, True, entry)
        elif isinstance(body, entries.LeaseRevocation) and (not body.id or self._is_new_request(body.id, 0)):
            self._revoke(body, entry)
        for transaction in entries.transactions(body):
            assert transaction.system or self._writes_opened_term == entry.term, (
                f"INV-13: {transaction.id} was written while writes were closed"
            )
            if self._is_new_request(transaction.id, transaction.since):
                succeeded = all(self.lookup(key)[1] == revision for key, revision in transaction.compare)
                packed = transaction.then if succeeded else transaction.otherwise
                leases = dict(getattr(transaction, "then_leases" if succeeded else "otherwise_leases", ()))
                if not self.leases.issuperset(leases.values()):
                    packed, leases, succeeded = (), {}, False
                self._change([(key, None if value is None else msgspec.msgpack.decode(value)) for key, value in packed])
                self.attached |= leases
                self._record_outcome(transaction.id, succeeded, entry)

    def _revoke(self, body: entries.LeaseRevocation, entry: entries.Entry) -> None:
        existing = [lease for lease in body.leases if lease in self.leases]
        for lease in existing:
            self.leases.remove(lease)
            self._change(
                [(key, None) for key, attached_lease in sorted(self.attached.items()) if attached_lease == lease]
            )
        if body.id:
            self._record_outcome(body.id, bool(existing), entry)
        else:
            self.expired += existing

    def _is_new_request(self, request_id: str, since: int) -> bool:
        if request_id in self._retained_ids or 0 < since < self._evicted_index:
            return False
        assert request_id not in self.outcomes, f"INV-14: {request_id} was applied twice"
        return True

    def _record_outcome(self, request_id: str, succeeded: bool, entry: entries.Entry) -> None:
        self.outcomes[request_id] = (self.revisions[-1], succeeded, entry.index, entry.term)
        self._retained_ids[request_id] = entry.index
        if len(self._retained_ids) > self._max_request_ids:
            self._evicted_index = self._retained_ids.popitem(last=False)[1]

    def _change(self, operations: list[tuple[str, Any]]) -> None:
        revision, changed = self.revisions[-1] + 1, []
        for key, value in operations:
            self.attached.pop(key, None)
            if value is not None or self.lookup(key)[1]:
                self.versions.setdefault(key, []).append((revision, value))
                changed.append((key, value))
        if changed:
            self.changes[revision] = changed
            self.revisions[-1] = revision

    def _read_membership(self) -> None:
        value = self.lookup(SERVERS_KEY)[0]
        self.servers = Configuration(*(tuple(value.get(name, ())) for name in ("servers", "learners", "stopped")))

    def changes_from(self, start: int) -> dict[int, list[tuple[str, Any]]]:
        """Return the changes from a revision on, including the initial keys."""
        initial: dict[int, list[tuple[str, Any]]] = {}
        for key in sorted(self.versions):
            revision, value = self.versions[key][0]
            if start <= revision <= self.initial_revision:
                initial.setdefault(revision, []).append((key, value))
        return {**initial, **{revision: changes for revision, changes in self.changes.items() if revision >= start}}
