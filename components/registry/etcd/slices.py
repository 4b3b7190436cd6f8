"""Work on a whole mirror, done in slices so that the event loop serves other requests meanwhile."""

from __future__ import annotations

import asyncio
from mmap import mmap
from typing import TypeVar

from ..settings import Settings
from ..state import records, snapshot_codec
from ..state.jobs import Job, Steps
from . import layout
from .connection import Connection
from .mirror import Mirror

T = TypeVar("T")


async def _run_in_slices(steps: Steps[T], settings: Settings) -> T:
    """Run all steps, with a pause between slices, and return the result."""
    job = Job(steps)
    job.advance(settings.slice_bytes)
    while not job.is_done:
        await asyncio.sleep(settings.slice_pause_seconds)
        job.advance(settings.slice_bytes)
    return job.result


async def fill_mirror(etcd: Connection, mirror: Mirror, revision: int) -> None:
    """Load an empty mirror with the data as of an etcd revision.

    The records around the keys come first, because keys refer to leases. They must be sorted, but their number is
    bounded. The keys are added a page at a time.
    """
    ranges = (("", layout.KEYS_START), (layout.KEYS_END, ""))
    rows = [row for start, end in ranges async for page in etcd.list_pages(revision, start, end) for row in page]
    await _run_in_slices(mirror.load(rows, revision), mirror.settings)
    async for page in etcd.list_pages(revision, layout.KEYS_START, layout.KEYS_END):
        await _run_in_slices(mirror.load(page, revision), mirror.settings)


async def take_snapshot(mirror: Mirror) -> mmap:
    """Encode the mirror's current state."""
    return await _run_in_slices(snapshot_codec.encode(mirror.view(), records.INITIAL_DIGEST), mirror.settings)
