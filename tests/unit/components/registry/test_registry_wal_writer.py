"""The log writer: ordering, group commit and failure handling."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
from covey.components.registry.storage.wal_writer import Writer
from covey.errors import DiskFailed


class Rig:
    """A writer on a disk that records its batches and blocks while `running` is clear."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.batches: list[list[bytes]] = []
        self.entered, self.running = threading.Event(), threading.Event()
        self.done = asyncio.Queue[Any]()
        self.writer = Writer(self, self.done.put_nowait, lambda: None, self.done.put_nowait)  # type: ignore[arg-type]

    def append(self, batch: list[bytes]) -> None:
        self.thread = threading.current_thread()
        self.batches.append(batch)
        self.entered.set()
        assert self.running.wait(30)
        if self.error:
            raise self.error

    def close(self) -> None:
        pass

    abandon = close

    def write(self, number: int) -> None:
        self.writer.write(number, [b"%d" % number])
        self.writer.flush()


async def test_writes_submitted_during_a_sync_share_the_next_one() -> None:
    rig = Rig()
    rig.write(1)
    assert await asyncio.to_thread(rig.entered.wait, 30)
    rig.write(2)
    rig.write(3)
    assert rig.done.empty()
    rig.running.set()
    await rig.writer.close()
    assert rig.batches == [[b"1"], [b"2", b"3"]]
    assert [rig.done.get_nowait(), rig.done.get_nowait()] == [1, 3]
    assert not rig.thread.is_alive()


async def test_a_write_submitted_as_the_thread_goes_idle_is_not_lost() -> None:
    rig = Rig()
    rig.running.set()
    rig.write(1)
    rig.writer._executor.submit(int).result(30)  # The job has ended, and the event loop has not noticed.
    rig.write(2)
    assert [await rig.done.get(), await rig.done.get()] == [1, 2]
    await rig.writer.close()


async def test_nothing_is_written_after_a_disk_error() -> None:
    rig = Rig()
    rig.error = DiskFailed("cannot write")
    rig.write(1)
    assert await asyncio.to_thread(rig.entered.wait, 30)
    rig.write(2)
    rig.running.set()
    with pytest.raises(DiskFailed):
        await rig.writer.wait_failed()
    rig.write(3)
    await rig.writer.close()
    assert rig.batches == [[b"1"]] and rig.done.empty()
    assert not rig.thread.is_alive()
