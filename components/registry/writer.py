"""The thread that writes the log: while one sync runs, the next batch gathers (group commit).

Knows the disk and the loop, nothing of the machine. Orders are done in the order in which they came, once they are
handed over; all that wait when the disk is free become one batch and one sync.
An error of the disk is handed to the loop, which ends the component: this thread does nothing after it.

On a clock that is moved the loop's own thread does all this: those files are in memory, and handing over takes longer.
So it does with little writes in a row to a disk that has just been quick. A disk that stalls in the middle of such a
row holds the loop, as a pause of the process would; what follows is the thread's again.

When there is no room, that batch and all that was ordered behind it are given up, for they are chained to it; the loop
hears it, and what it orders from then on is written again.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections.abc import Callable, Sequence

import msgspec

from ...bus.moved import MovedLoop
from .disk import Disk
from .files import NoRoom

BATCH_RECORDS = 1024
"""Records in one batch at most, so that the first of them does not wait for a whole flood."""

QUICK = 0.001
"""Seconds for a write with its sync below which to wake a thread, and be woken by it, is much of what it takes."""

IN_A_ROW = 0.01
"""Seconds after such a write in which the next is expected to be as quick."""

LITTLE = 4096
"""Bytes of the records of such a write, at most."""


class _Write(msgspec.Struct, frozen=True):
    """An order to make records durable."""

    number: int
    records: Sequence[bytes]


class Writer:
    """Owns the disk's log while it lives.

    `done(number)`, `trimmed()` and `refused(reason)` are called on the loop that made it; `refused` concerns all that
    was ordered and not yet said to be done.
    """

    def __init__(
        self,
        disk: Disk,
        done: Callable[[int], None],
        trimmed: Callable[[], None],
        refused: Callable[[str], None],
    ) -> None:
        self._disk = disk
        self._done, self._trimmed, self._refused = done, trimmed, refused
        self._refusing = False  # until the loop knows, orders build on what was not written
        self._loop = asyncio.get_running_loop()
        self._loops_thread = threading.get_ident()
        self._failed: asyncio.Future[None] = self._loop.create_future()
        self._gathered: list[bytes] = []  # not handed over yet
        self._number = 0  # of the last order among them
        self._newest: _Write | str = ""  # of the orders that were handed over
        self._quick_until = 0.0  # while the thread has nothing to do
        self._orders: queue.SimpleQueue[_Write | str] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        if not isinstance(self._loop, MovedLoop):
            self._thread = threading.Thread(target=self._run, name="registry-log", daemon=True)
            self._thread.start()

    def write(self, number: int, records: Sequence[bytes]) -> None:
        """Order records to be made durable, from `hand_over` on; `done` gets this number or a higher one."""
        self._gathered.extend(records)
        self._number = number
        if len(self._gathered) >= BATCH_RECORDS:
            self.hand_over()

    def trim(self) -> None:
        """Order what a snapshot made needless to be removed."""
        self.hand_over()
        self._order("trim")

    async def failed(self) -> None:
        """Wait until the disk fails, and raise `DiskFailed`."""
        await asyncio.shield(self._failed)

    async def close(self) -> None:
        """Finish what was ordered, then close the disk."""
        self.hand_over()
        self._order("close")
        if self._thread:
            await asyncio.to_thread(self._thread.join)

    def hand_over(self) -> None:
        """Let the thread have what was ordered."""
        if self._gathered:
            gathered, self._gathered = self._gathered, []
            self._order(_Write(self._number, gathered))

    def _order(self, order: _Write | str) -> None:
        quick = time.monotonic() < self._quick_until
        self._newest, self._quick_until = order, 0.0
        if quick and isinstance(order, _Write) and sum(map(len, order.records)) <= LITTLE:
            try:
                self._append(order.number, order.records)
            except Exception as error:
                self._give_up(error)
            return
        self._orders.put(order)
        if self._thread is None:
            self._run()

    def _run(self) -> None:
        try:
            while self._work():
                if self._thread is None and self._orders.empty():
                    return
            self._disk.close()
        except Exception as error:
            self._give_up(error)

    def _give_up(self, error: Exception) -> None:
        self._refusing = True
        self._disk.abandon()
        self._tell(self._fail, error)

    def _work(self) -> bool:
        """Do what waits; return False when it was the order to close."""
        order = self._orders.get()
        batch: list[bytes] = []
        number = 0
        while isinstance(order, _Write):
            number = order.number
            batch.extend(order.records)
            if len(batch) >= BATCH_RECORDS:
                break
            if self._orders.empty():
                break
            order = self._orders.get()
        if batch and not self._refusing:
            self._append(number, batch)
        if order == "known":
            self._refusing = False
        elif order == "trim":
            self._disk.trim()
            self._tell(self._trimmed)
        return order != "close"

    def _append(self, number: int, batch: Sequence[bytes]) -> None:
        began = time.monotonic()
        try:
            self._disk.append(batch)
        except NoRoom as problem:
            self._refusing = True
            self._tell(self._refuse, str(problem))
        else:
            self._tell(self._written, number, time.monotonic() - began)

    def _written(self, number: int, seconds: float) -> None:
        if seconds < QUICK and isinstance(self._newest, _Write) and self._newest.number == number:
            self._quick_until = time.monotonic() + IN_A_ROW
        self._done(number)

    def _refuse(self, reason: str) -> None:
        self.hand_over()  # that, too, builds on what was not written
        self._order("known")  # before whatever `refused` leads to
        self._refused(reason)

    def _tell(self, function: Callable[..., None], *arguments: object) -> None:
        soon = self._loop.call_soon if threading.get_ident() == self._loops_thread else self._loop.call_soon_threadsafe
        try:
            soon(function, *arguments)
        except RuntimeError:
            pass  # the loop is closed: the process ends, nobody is left to tell

    def _fail(self, error: Exception) -> None:
        if not self._failed.done():
            self._failed.set_exception(error)
