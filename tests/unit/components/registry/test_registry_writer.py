"""Which writes the loop does itself, and that they fail as those of the log's thread do."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from covey.components.registry import writer as writing
from covey.components.registry.files import NoRoom
from covey.errors import DiskFailed


class Rig:
    """A writer, and its disk: that takes `seconds` of the rig's own clock for a write."""

    def __init__(self) -> None:
        self.now, self.seconds = 1.0, 0.0
        self.error: Exception | None = None
        self.by: list[str] = []
        self.heard = asyncio.Queue[Any]()
        self.writer = writing.Writer(self, self.heard.put_nowait, lambda: None, self.heard.put_nowait)  # type: ignore[arg-type]
        self._number, self._loops = 0, threading.current_thread()

    def append(self, batch: list[bytes]) -> None:
        self.by.append("loop" if threading.current_thread() is self._loops else "thread")
        self.now += self.seconds
        error, self.error = self.error, None
        if error:
            raise error

    def close(self) -> None:
        pass

    abandon = trim = close

    def order(self, size: int = 1) -> None:
        self._number += 1
        self.writer.write(self._number, [bytes(size)])
        self.writer.hand_over()

    async def write(self, size: int = 1) -> str:
        self.order(size)
        assert await self.heard.get() == self._number
        return self.by[-1]


async def only_little_ones_in_a_row_to_a_quick_disk(rig: Rig) -> None:
    assert await rig.write() == "loop"
    assert await rig.write(writing.LITTLE + 1) == "thread"
    rig.now += 2 * writing.IN_A_ROW
    assert await rig.write() == "thread"
    rig.seconds = 2 * writing.QUICK
    assert [await rig.write() for _ in range(3)] == ["loop", "thread", "thread"]


async def none_while_the_thread_may_have_work(rig: Rig) -> None:
    rig.order()
    rig.writer.trim()
    await rig.heard.get()
    assert await rig.write() == "thread"


async def a_full_disk_is_told_and_tried_again(rig: Rig) -> None:
    rig.error = NoRoom(errno.ENOSPC, "No space left on device", "log")
    rig.order()
    rig.order()
    assert "No space" in await rig.heard.get()
    await rig.write()
    assert rig.by == ["thread", "loop", "thread"]


async def nothing_is_written_after_an_error(rig: Rig) -> None:
    rig.error = DiskFailed("cannot write")
    rig.order()
    rig.order()
    with pytest.raises(DiskFailed):
        await rig.writer.failed()
    await rig.writer.close()
    assert rig.by == ["thread", "loop"] and rig.heard.empty()


@pytest.mark.parametrize(
    "story",
    [
        only_little_ones_in_a_row_to_a_quick_disk,
        none_while_the_thread_may_have_work,
        a_full_disk_is_told_and_tried_again,
        nothing_is_written_after_an_error,
    ],
)
def test_writes_by_the_loop(story: Callable[[Rig], Awaitable[None]], monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        rig = Rig()
        monkeypatch.setattr(writing, "time", SimpleNamespace(monotonic=lambda: rig.now))
        try:
            async with asyncio.timeout(30):
                assert await rig.write() == "thread"
                await story(rig)
        finally:
            await rig.writer.close()

    asyncio.run(main())
