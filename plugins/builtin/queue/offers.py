"""Saves a new job on an idle queue the commit for its claim. Pure: no I/O.

An *offer* is the claim that an idle worker's next exchange is expected to make. It is stored with the put, in place of
the ready job. If the exchange then makes exactly that claim, its response needs no commit of its own.

In memory the job stays ready, so an offer to a dead worker uses no attempt. A later commit always replaces the offer
with the job's real state. `JobTable.load_stored` covers a dispatcher that ends before that.
"""

from __future__ import annotations

from collections.abc import Collection

from covey.components.interfaces.queue import Exchanged
from msgspec.structs import replace

from .records import JobKey, Record
from .table import JobTable

OFFER_SECONDS = 0.025
"""How long the other idle workers wait for the chosen one."""
MAX_AGE_SECONDS = 1.0
"""An offer counts only while its job is this new. No other dispatcher can have revoked the stored claim by then."""


class Offers:
    """The offers that are in the registry, or in the commit in progress."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self.stored: dict[JobKey, tuple[Record, float]] = {}  # Each offer, and the time at which it lapses.

    def propose(self, name: str, changed: Collection[JobKey], polling: Collection[str]) -> dict[JobKey, Record]:
        """Return an offer to one of the `polling` workers, if the queue's only ready job is new and has `changed`."""
        queue = self._table.queues[name]
        key = name, queue.by_state["ready"].first(1)[0]
        record = self._table.jobs[key]
        if len(queue.by_state["ready"]) > 1 or key not in changed or key in self.stored or not self._is_new(record):
            return {}
        for worker in polling:
            if (lease := queue.workers.get(worker)) and lease.has_free_slot:
                return {key: replace(record.claimed(worker, lease.sequence + 1, lease.defaults), since=record.created)}
        return {}

    def covers(self, queue: str, response: Exchanged) -> bool:
        """Return whether an exchange's response has nothing but one job whose claim is stored already."""
        if response.lost or len(response.jobs) != 1:
            return False
        key = queue, response.jobs[0].id
        record = self._table.jobs[key]
        offer, _ = self.stored.get(key, (None, 0.0))
        return offer == replace(record, since=record.created) and self._is_new(record)

    def list_lapsed(self, now: float) -> dict[JobKey, Record | None]:
        """Return the real state of each job whose offer has lapsed, for the caller to store."""
        return {key: self._table.jobs.get(key) for key, (_, lapses_at) in self.stored.items() if lapses_at <= now}

    def note_commit(self, changed: Collection[JobKey], offers: dict[JobKey, Record], now: float) -> None:
        """Forget the offers that a beginning commit replaces, and remember the new ones."""
        self.stored = {key: offer for key, offer in self.stored.items() if key not in changed}
        self.stored |= {key: (offer, now + OFFER_SECONDS) for key, offer in offers.items()}

    def _is_new(self, record: Record) -> bool:
        return abs(self._table.now - record.created) < MAX_AGE_SECONDS
