"""Crash records in `core/`, with the preceding bus traffic for `covey tap read`.

The traffic comes, redacted, from the broker's flight recorder, so a broker crash has none.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Any

from ....bus.capture.capture_file import Segments
from ....bus.server.interface import call_broker
from ....errors import CoveyError
from ..node.state import LocalNode
from ..settings import CRASH_RECORDING_SECONDS, MAX_CRASH_RECORDINGS, MAX_CRASH_RECORDS
from ..storage.store import write_document

log = logging.getLogger(__name__)


def write_record(local_node: LocalNode, record: dict[str, Any]) -> Path:
    """Write a crash record and return its path. Write errors are logged."""
    directory = local_node.cluster_layout.core
    file = directory / f"{record['at'].replace(':', '')}-{record['name'].replace(':', '-')}.json"
    try:
        write_document(file, "crash", record)
    except OSError as error:
        log.error("cannot write the crash record of %s: %s", record["name"], error)
    _prune_oldest(directory, "*.json", MAX_CRASH_RECORDS)
    return file


async def save_recording(local_node: LocalNode, file: Path) -> None:
    """Save the last `CRASH_RECORDING_SECONDS` seconds of bus traffic."""
    segments = Segments(file)
    # One place is left for the recording that is about to be written.
    _prune_oldest(file.parent, "*.pcapng", MAX_CRASH_RECORDINGS - 1)
    broker = call_broker(local_node.bus)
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
