"""The primary's access to etcd: transactions that take effect only in its epoch, and at most once per request id.

Every write also stores its request id, so each has a revision that appears in the mirror. A read is linearizable once
etcd has confirmed the epoch and the mirror has reached the newest acknowledged write, since only the primary writes.
"""

import asyncio
import secrets
from collections.abc import Sequence
from typing import Any

import msgspec
from covey.errors import NotPrimary, RequestExpired

from . import layout
from .faults import Fault
from .layout import Outcome
from .mirror import Witness
from .session import RestartSession, Session


class Fence:
    """Guards the requests of one epoch."""

    def __init__(self, session: Session) -> None:
        assert session.mirror.election_key is not None
        self.session, self.etcd, self.mirror = session, session.etcd, session.mirror
        self.create_revision, self.epoch = session.mirror.election_key.created, session.mirror.epoch
        self._holds_election_key = self.etcd.created_at(layout.PRIMARY, self.create_revision)
        self._next_round: asyncio.Future[Exception | None] | None = None
        self._confirming: asyncio.Task[None] | None = None

    def close(self) -> None:
        """Stop confirming."""
        if self._confirming is not None:
            self._confirming.cancel()

    def _guards(self) -> list[Any]:
        """Request records are deleted oldest first, so the witness also proves that no newer one was deleted."""
        return [self._holds_election_key, self.etcd.modified_at(*self.mirror.witness)]

    def _end_epoch(self, in_doubt: bool) -> NotPrimary:
        self.session.end(RestartSession("etcd no longer confirms this server as the primary"))
        return NotPrimary(f"node {self.session.node} is no longer the primary", primary=0, in_doubt=in_doubt)

    async def wait_for_mirror(self) -> None:
        """Wait until the mirror has every write that was acknowledged so far."""
        revision = self.session.acknowledged.modified + self.mirror.offset
        await self.session.mirror_advanced.until(lambda: self.mirror.revision >= revision)

    async def confirm_epoch(self) -> None:
        """Wait until the mirror may serve a linearizable read. Concurrent reads share a call to etcd."""
        if self._next_round is None:
            self._next_round = asyncio.get_running_loop().create_future()
            if self._confirming is None or self._confirming.done():
                self._confirming = asyncio.create_task(self._run_confirmations())
        if error := await asyncio.shield(self._next_round):
            raise error
        await self.wait_for_mirror()

    async def _run_confirmations(self) -> None:
        while (round := self._next_round) is not None:
            self._next_round = None
            try:
                round.set_result(None if (await self.etcd.txn(self._guards())).succeeded else self._end_epoch(False))
            except Exception as error:
                round.set_result(error)

    async def apply(self, *operations: Any) -> None:
        """Apply idempotent operations that no read depends on. Raises NotPrimary."""
        if not (await self.etcd.txn(self._guards(), operations)).succeeded:
            raise self._end_epoch(False)

    async def write(
        self,
        request_id: str,
        then: Sequence[Any],
        compare: Sequence[Any] = (),
        otherwise: Sequence[Any] = (),
        *,
        since: int = 0,
        lease: str = "",
    ) -> tuple[Outcome, int]:
        """Apply a transaction unless `request_id` is known, and return its outcome and revision.

        The success branch is never nested, because etcd does not count nested puts against its quota.
        """
        etcd, mirror = self.etcd, self.mirror
        if recorded := mirror.outcomes.get(request_id):
            return recorded[0], recorded[1] + mirror.offset
        if request_id and 0 < since < mirror.evicted_index:
            raise RequestExpired(
                "the retry came after the deduplication window; the original write may have been applied",
                "read the key before writing again",
                index=mirror.index,
            )
        name = layout.REQUESTS + (request_id or secrets.token_hex(12))
        guards = [*self._guards(), etcd.modified_at(name, 0)]
        outcome, failed = Outcome(True, self.epoch, lease), Outcome(False, self.epoch)
        fallback = [etcd.get(name)]
        if compare:
            success = [*otherwise, etcd.put(name, layout.encode(failed))]
            fallback = [{"request_txn": {"compare": guards, "success": success, "failure": fallback}}]
        try:
            response = await etcd.txn([*guards, *compare], [*then, etcd.put(name, layout.encode(outcome))], fallback)
        except Fault as fault:
            self.session.record_space_fault(fault)
            # etcd applies the write that crosses its quota, although it reports an error.
            rows, _ = await etcd.read(name)
            if name not in rows:
                raise fault.to_error() from None
            return self._read_outcome(rows[name])
        if response.succeeded:
            return outcome, self._acknowledge(name, response.header.revision)
        result = response.responses[0].response_txn if compare else response
        if result.succeeded:
            return failed, self._acknowledge(name, response.header.revision)
        if row := etcd.rows_of(result.responses).get(name):
            return self._read_outcome(row)
        raise self._end_epoch(True)

    def _read_outcome(self, row: layout.Row) -> tuple[Outcome, int]:
        return msgspec.json.decode(row.value or b"", type=Outcome), self._acknowledge(row.name, row.modified)

    def _acknowledge(self, name: str, modified: int) -> int:
        if modified > self.session.acknowledged.modified:
            self.session.acknowledged = Witness(name, modified)
        return modified + self.mirror.offset
