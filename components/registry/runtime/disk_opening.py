"""Opens a replica's files in a thread, without leaving them locked if the caller is cancelled."""

import asyncio
from collections.abc import Callable

from covey.components.registry.storage.write_ahead_log import Disk


async def open_in_thread[T](open_files: Callable[[], T], disk_of: Callable[[T], Disk | None]) -> T:
    """Return the result of `open_files`, in which `disk_of` finds the open files.

    A thread cannot be cancelled, so a cancellation waits for it and closes them. The component may be started again in
    the same process, for example after a move, and would find the directory locked.
    """

    def abandon(done: asyncio.Future[T]) -> None:
        if not done.cancelled() and done.exception() is None and (disk := disk_of(done.result())):
            disk.abandon()

    opening = asyncio.ensure_future(asyncio.to_thread(open_files))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(abandon)
        await asyncio.wait([opening])
        raise
