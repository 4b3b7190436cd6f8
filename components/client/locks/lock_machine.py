"""Queues for a lock under a lease, and notices when the lock is lost. Pure: no I/O.

A contender writes its key, lists the queue, and watches only the key just ahead of its own, so that a release wakes one
waiter. The holder watches its own key. Revisions order the queue, which makes the lock fair and its tokens rise.
"""

from dataclasses import asdict
from math import inf
from typing import Any

from covey.components.interfaces.registry import ListResult, WatchResult
from covey.components.records.hold import HELD
from covey.components.records.registry_keys import pack_value
from covey.errors import Compacted, CoveyError, LockBusy, ReadOnly, TooLarge

from .lease_machine import Call, Enqueue, Grant, LeaseMachine, ListQueue, Outcome, Renew, WatchKeys
from .queue import MAX_LOCK_VALUE_BYTES, LockHolder, contenders, holders, lock_prefix

WATCH_DELAY_SECONDS = 0.05
"""Seconds before a new holder watches its key. Most locks are released by then, and the watch misses no change."""


class LockMachine(LeaseMachine):
    """A lease that counts as held only while its key is first in the lock's queue.

    `contender` is stored in the key. After `wait_until`, finding another holder or a held cluster ends the attempt.
    """

    def __init__(
        self, name: str, contender: Any, ttl: float, margin: float | None = None, lease: str | None = None
    ) -> None:
        super().__init__(ttl, margin, lease)
        self.name, self.prefix = name, lock_prefix(name)
        if len(pack_value(self.prefix, contender)) > MAX_LOCK_VALUE_BYTES:
            raise TooLarge(
                f"the value of a lock is limited to {MAX_LOCK_VALUE_BYTES} bytes", "store the data in its own key"
            )
        self.contender = contender
        self.wait_until = inf
        self.token = 0  # The revision of this contender's key, once it has been seen in the queue.
        self.holder: LockHolder | None = None  # The holder as last seen, if it is another contender.
        self._written = False
        self._is_cluster_held = False  # Whether the last response refused this contender's key for that reason.
        self._predecessor_key = ""
        self._watch_from = 0  # While this is 0, the queue must be listed.
        self._pending: Call | None = None
        self._retry_at = 0.0

    @property
    def key(self) -> str:
        """This contender's key."""
        return self.prefix + self.lease

    def _subclass_deadline(self) -> float:
        request = self._retry_at if self.lease and self._pending is None else inf
        return min(request, self.wait_until if self._must_wait() else inf)

    def _must_wait(self) -> bool:
        """Whether the cluster is held, or the last listing, which is still current, showed another holder."""
        return self._is_cluster_held or (self.holder is not None and self._watch_from != 0)

    def _is_ready(self, now: float) -> bool:
        return self.token != 0 and not self._predecessor_key and super()._is_ready(now)

    def _acquire_error(self) -> CoveyError:
        if self._is_cluster_held:
            return LockBusy(
                f"lock {self.name!r} was not acquired: {HELD}", "see `covey cluster resume --plan`", hold=True
            )
        if (holder := self.holder) is None:
            return super()._acquire_error()
        return LockBusy(
            f"lock {self.name!r} is held by process {holder.pid} on node {holder.node}",
            "`covey registry locks` lists the holders",
            holder=asdict(holder),
        )

    def _send_requests(self, now: float) -> None:
        if self._must_wait() and now >= self.wait_until:
            self.end(self._acquire_error())
            return
        super()._send_requests(now)
        if self.lease and self._pending is None and now >= self._retry_at:
            self._pending = self._next_call(now)
            self._calls.append(self._pending)

    def _next_call(self, now: float) -> Call:
        # The key is written only once, because another put would move it to the end of the queue.
        if not self._written:
            return Enqueue(now, self.lease, self.key, self.contender)
        if not self._watch_from:
            return ListQueue(now, self.lease, self.prefix)
        keys = (self._predecessor_key, self.key) if self._predecessor_key else (self.key,)
        return WatchKeys(now, self.lease, keys, self._watch_from)

    def _handle_result(self, now: float, call: Call, result: Outcome) -> None:
        if isinstance(call, Grant | Renew):
            super()._handle_result(now, call, result)
            return
        if call is not self._pending:
            return
        self._pending = None
        self._is_cluster_held = isinstance(result, ReadOnly) and "hold" in result.details
        if isinstance(result, Compacted):
            self._watch_from = 0
        elif isinstance(result, CoveyError):
            self._retry_at = now + self.retry_delay
            self._handle_error(now, result)
        elif isinstance(result, ListResult):
            self._written = True
            self._handle_listing(now, result)
        elif isinstance(result, WatchResult):
            self._handle_changes(now, result)

    def _handle_changes(self, now: float, result: WatchResult) -> None:
        if any(event.key == self.key for event in result.events):
            self._on_key_lost(now)
        else:
            self._watch_from = 0 if result.events else result.to + 1

    def _handle_listing(self, now: float, result: ListResult) -> None:
        queue = contenders(result.items)
        position = next((position for position, item in enumerate(queue) if item.key == self.key), None)
        if position is None or self.token not in (0, queue[position].mod_revision):
            self._on_key_lost(now)
            return
        self.token, self._watch_from = queue[position].mod_revision, result.revision + 1
        self._predecessor_key = queue[position - 1].key if position else ""
        self.holder = holders(queue)[0] if position else None
        if not position and self.state == "waiting":
            self._retry_at = now + WATCH_DELAY_SECONDS

    def _on_key_lost(self, now: float) -> None:
        """Give up the lock, or queue again, because this contender's key was deleted or overwritten."""
        if self.state == "held":
            self.end(CoveyError(f"its key {self.key} was deleted or overwritten, or its lease was revoked"))
        else:
            self._restart(now)

    def _restart(self, now: float) -> None:
        super()._restart(now)
        self.adopted = self._written = False
        self.token, self.holder, self._predecessor_key, self._watch_from, self._pending = 0, None, "", 0, None
