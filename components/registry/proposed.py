"""What this primary proposed and is not committed yet: who waits for it, and which request ids are under way. Pure."""

from __future__ import annotations

from typing import Any

import msgspec

from ...bus.machine import Address
from ...errors import RequestExpired
from . import entries, membership
from .messages import NoRoom, Together, Transact
from .store import Answer

GATHER_ON = (Transact, Together, NoRoom)
"""With these the turn of the loop is not over. (After the latter nothing may be ordered that builds on what the disk
refused: it is answered first.)"""


class Answers(msgspec.Struct):
    """What the transactions of one question came to, in their order, and how many of them are still missing."""

    found: list[Any]
    missing: int


class Waiter(msgspec.Struct):
    """Who waits for an answer: a question by number, or a machine by address."""

    request: int | None
    source: Address | None
    cause: str
    answers: Answers | None = None  # of a question that asked for several things, this one among them, at `place`
    place: int = 0


class Part(msgspec.Struct, frozen=True):
    """One thing of an entry that was asked for: a transaction, or all of it; who waits for it; its request id."""

    body: Any
    waiters: list[Waiter]
    id: str = ""


class Proposal(msgspec.Struct, frozen=True):
    """An entry under way."""

    entry: entries.Entry
    size: int
    parts: list[Part]


class Proposed:
    """Proposals by index, and behind them the transactions that are gathered for the next one.

    Invariant: a request id is under way once.
    """

    def __init__(self) -> None:
        self.count = 0  # of parts, proposed or gathered
        self.bytes = 0
        self.gathering = 0  # bytes of what is gathered, about
        self._gathered: list[Part] = []
        self._by_index: dict[int, Proposal] = {}
        self._by_id: dict[str, Part] = {}

    def gather(self, body: entries.Transacted, size: int, waiter: Waiter) -> None:
        """Take a transaction of about `size` bytes for the next entry."""
        part = Part(body, [waiter], body.id)
        self._gathered.append(part)
        if body.id:
            self._by_id[body.id] = part
        self.count += 1
        self.gathering += size

    def gathered(self) -> tuple[entries.Body, list[Part]]:
        """Return what was gathered, as the body of an entry and in its parts, to be proposed now."""
        parts, self._gathered, self.gathering = self._gathered, [], 0
        self.count -= len(parts)
        return entries.Gathered(tuple([part.body for part in parts])) if len(parts) > 1 else parts[0].body, parts

    def add(self, proposal: Proposal) -> None:
        """Remember a proposal."""
        self._by_index[proposal.entry.index] = proposal
        self.bytes += proposal.size
        self.count += len(proposal.parts)
        for part in proposal.parts:
            if part.id:
                self._by_id[part.id] = part

    def under_way(self, request: str) -> Part | None:
        """Return what has a request id and is not committed yet."""
        return self._by_id.get(request)

    def take(self, index: int) -> Proposal | None:
        """Return and forget the proposal at an index that was committed."""
        proposal = self._by_index.pop(index, None)
        if proposal:
            self.bytes -= proposal.size
            self.count -= len(proposal.parts)
            for part in proposal.parts:
                self._by_id.pop(part.id, None)
        return proposal

    def clear(self) -> list[tuple[Waiter, str]]:
        """Forget all; return who waited, in order, each with the request id."""
        parts = [part for proposal in self._by_index.values() for part in proposal.parts] + self._gathered
        self._by_index.clear()
        self._by_id.clear()
        self._gathered = []
        self.bytes = self.count = self.gathering = 0
        return [(waiter, part.id) for part in parts for waiter in part.waiters]

    def check(self, opened: int, answered: set[str]) -> None:
        """Raise AssertionError: 13, 14 and 32 of the machine's invariants, as far as they concern entries under way.

        `opened` is the index of the entry that opened writes in this epoch (0: none did), `answered` the request
        ids among those under way whose answer is known.
        """
        parts = list(self._gathered)
        for proposal in self._by_index.values():
            parts += proposal.parts
            for each in entries.transactions(proposal.entry.body):
                assert each.system or 0 < opened < proposal.entry.index, "13: a user's entry while writes are closed"
        ids = [part.id for part in parts if part.id]
        assert sorted(ids) == sorted(self._by_id), "14: a request id is under way twice"
        assert not answered, "14: a request id is applied again"
        assert self.bytes == sum(proposal.size for proposal in self._by_index.values()), "32: counted wrong"
        assert self.count == len(parts), "32: counted wrong"

    def ids(self) -> list[str]:
        """Return the request ids under way."""
        return list(self._by_id)


def result_of(body: entries.Body, answer: Answer) -> Any:
    """Return what whoever asked for an entry hears of it, once it was applied."""
    if answer.expired:
        return RequestExpired(
            "this write was tried before, so long ago that nobody remembers whether it was done",
            "read what it should have changed, then decide",
            index=answer.index,
        )
    if isinstance(body, entries.Transacted):
        return {"revision": answer.revision, "succeeded": answer.succeeded}
    if isinstance(body, entries.Configured):
        return {"index": answer.index, **membership.plain(body)}
    return {"index": answer.index, "epoch": answer.epoch}
