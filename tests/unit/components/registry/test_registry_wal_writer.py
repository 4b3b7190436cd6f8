"""The log writer: ordering, group commit and failure handling."""

import asyncio
import threading
from typing import Any

import pytest
from covey.components.registry.storage.wal_writer import Writer
from covey.errors import DiskFailed


class WriterHarness:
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
    harness = WriterHarness()
    harness.write(1)
    assert await asyncio.to_thread(harness.entered.wait, 30)
    harness.write(2)
    harness.write(3)
    assert harness.done.empty()
    harness.running.set()
    await harness.writer.close()
    assert harness.batches == [[b"1"], [b"2", b"3"]]
    assert [harness.done.get_nowait(), harness.done.get_nowait()] == [1, 3]
    assert not harness.thread.is_alive()


async def test_the_writes_of_one_loop_iteration_share_a_sync_without_a_flush() -> None:
    harness = WriterHarness()
    harness.running.set()
    for first in (1, 3):
        harness.writer.write(first, [b"a"])
        harness.writer.write(first + 1, [b"b"])
        assert await harness.done.get() == first + 1
    await harness.writer.close()
    assert harness.batches == [[b"a", b"b"]] * 2


async def test_a_write_submitted_as_the_thread_goes_idle_is_not_lost() -> None:
    harness = WriterHarness()
    harness.running.set()
    harness.write(1)
    harness.writer._executor.submit(int).result(30)  # The job has ended, and the event loop has not noticed.
    harness.write(2)
    assert [await harness.done.get(), await harness.done.get()] == [1, 2]
    await harness.writer.close()


async def test_nothing_is_written_after_a_disk_error() -> None:
    harness = WriterHarness()
    harness.error = DiskFailed("cannot write")
    harness.write(1)
    assert await asyncio.to_thread(harness.entered.wait, 30)
    harness.write(2)
    harness.running.set()
    with pytest.raises(DiskFailed):
        await harness.writer.wait_failed()
    harness.write(3)
    await harness.writer.close()
    assert harness.batches == [[b"1"]] and harness.done.empty()
    assert not harness.thread.is_alive()
