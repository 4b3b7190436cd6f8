"""Crash records in `core/`, with the preceding bus traffic for `covey tap read`.

The traffic comes, redacted, from the broker's flight recorder, so a broker crash has none.
"""

import logging
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
from covey.bus import wall_clock
from covey.bus.capture.capture_file import Segments
from covey.bus.rpc.client import Client
from covey.bus.server.interface import call_broker
from covey.components.dcm.settings import CRASH_RECORDING_SECONDS, MAX_CRASH_RECORDINGS, MAX_CRASH_RECORDS
from covey.components.dcm.storage.store import read_document, write_document
from covey.errors import CoveyError

log = logging.getLogger(__name__)

MIN_LOOP_CRASHES, LOOP_WINDOW_SECONDS = 3, 3600.0
"""A process keeps crashing if it has crashed this many times within this period."""

LOOP_RECOVERY_SECONDS = 300.0
"""How long it must then run to count as recovered."""


class _Crash(msgspec.Struct):
    name: str
    at: datetime
    status: int | None = None
    reason: str = ""

    def describe(self) -> str:
        return self.reason or f"status {self.status}"


def find_crash_loops(directory: Path) -> tuple[str, ...]:
    """Describe each process that keeps crashing. The records outlast crashes of the DCM itself. Blocks."""
    now = wall_clock.now()
    return tuple(
        f"{name} has crashed {len(crashes)} times within an hour: {crashes[-1].describe()}"
        for name, crashes in read_recent_crashes(directory, LOOP_WINDOW_SECONDS).items()
        if len(crashes) >= MIN_LOOP_CRASHES and (now - crashes[-1].at).total_seconds() < LOOP_RECOVERY_SECONDS
    )


def read_recent_crashes(directory: Path, seconds: float) -> dict[str, list[_Crash]]:
    """Return the crashes of the last `seconds` by process, oldest first. Blocks."""
    now = wall_clock.now()
    recent: dict[str, list[_Crash]] = {}
    for file in sorted(directory.glob("*.json")):
        with suppress(CoveyError):  # A damaged record is one crash less, and a loop soon writes more.
            crash = read_document(file, "crash", _Crash)
            if crash is not None and 0 <= (now - crash.at).total_seconds() < seconds:
                recent.setdefault(crash.name, []).append(crash)
    return recent


def write_record(directory: Path, record: dict[str, Any]) -> Path:
    """Write a crash record and return its path. Write errors are logged."""
    file = directory / f"{record['at'].replace(':', '')}-{record['name'].replace(':', '-')}.json"
    try:
        write_document(file, "crash", record)
    except OSError as error:
        log.error("cannot write the crash record of %s: %s", record["name"], error)
    _prune_oldest(directory, "*.json", MAX_CRASH_RECORDS)
    return file


async def save_recording(bus: Client, file: Path) -> None:
    """Save the last `CRASH_RECORDING_SECONDS` seconds of bus traffic."""
    segments = Segments(file)
    # One place is left for the recording that is about to be written.
    _prune_oldest(file.parent, "*.pcapng", MAX_CRASH_RECORDINGS - 1)
    broker = call_broker(bus)
    try:
        attached = await broker.tap_attach(payload=True, last=CRASH_RECORDING_SECONDS)
        segments.open({attached.node: await broker.tap_state()})
        while True:
            batch = await broker.tap_next(tap=attached.tap)
            for record in batch.records:
                segments.write(record)
            # The tap would go on with live traffic, so reading ends when the recorded past is used up.
            if not batch.counters.past:
                break
        last_batch = await broker.tap_detach(tap=attached.tap)
        segments.end(attached.node, last_batch.counters, 0)
        segments.close()
    except (CoveyError, OSError) as error:
        log.warning("the crash recording %s is incomplete: %s", file.name, error)
        with suppress(OSError):
            segments.close()


def _prune_oldest(directory: Path, pattern: str, count: int) -> None:
    # The names begin with the time of the crash, so they sort by age.
    for old in sorted(directory.glob(pattern))[:-count]:
        old.unlink(missing_ok=True)
