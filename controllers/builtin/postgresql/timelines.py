"""Keeps a promotion from taking the number of a timeline that the archive has, such as that of a restore drill.

PostgreSQL takes the first number for which it finds no history file. A standby must not read the archive itself, since
it would follow such a timeline. So covey asks the archive just before a promotion, and gives each number that is taken
a *placeholder*: a history file without ancestors, which no standby follows.

The placeholders stay, because a replica requests the history of every number up to its primary's. But a standby does
not start if its newest history is a placeholder.
"""

import logging
import time
from contextlib import suppress
from itertools import count

from covey.errors import Failed

from .directory import PLACEHOLDER
from .server import Server
from .wal import Log, history_name, parse_lsn

log = logging.getLogger(__name__)

ARCHIVE_SECONDS = 5.0
"""How long a promotion waits for the archive in all."""

_MISSING_FILE_EXIT_CODES = (1, 74)
"""How a restore_command reports a file that the archive lacks: `cp` and pgBackRest exit with 1, and WAL-G with 74."""

_RESTORED = "pg_wal/RECOVERYHISTORY"
"""The name under which PostgreSQL restores a history file, and which it removes at the end of a recovery."""


def skip_archived_timelines(server: Server, state: dict[str, str]) -> None:
    """Prepare the promotion of a standby, given its row of the state query. No fault of the archive prevents that."""
    if state["archive_mode"] == "off":
        return
    try:
        if command := server.configured("restore_command", overridden=False):
            _write_placeholders(server, state, command)
    except (Failed, OSError) as error:
        log.warning("the new timeline may take a number that the archive has already: %s", error)


def _write_placeholders(server: Server, state: dict[str, str], command: str) -> None:
    deadline = time.monotonic() + ARCHIVE_SECONDS
    data = server.data
    wal = Log.local(data.wal, int(state["segment_bytes"]))
    offset = max(parse_lsn(state["received"]), parse_lsn(state["replayed"]))
    for timeline in count(wal.target_timeline(offset) + 1):
        name = history_name(timeline)
        if not _is_archived(server, command, name, deadline - time.monotonic()):
            return
        log.info("the archive has the timeline %d, so the promotion skips that number", timeline)
        data.write(data.wal / name, PLACEHOLDER)
        # That timeline may have begun in this segment too, and archived it as NAME.partial with other content. With
        # this mark, PostgreSQL archives no such file. A recovery reads the new timeline's copy of the segment anyway.
        mark = data.wal / "archive_status" / f"{wal.segment_name(wal.timeline(offset), offset)}.done"
        data.write(mark, "")


def _is_archived(server: Server, command: str, name: str, timeout: float) -> bool:
    """Return whether restore_command delivers a file. The exit code 1 does not tell a missing file from a failure."""
    restored = server.data.path / _RESTORED
    server.data.remove(restored)
    try:
        result = server.run_shell(command, {"%f": name, "%p": _RESTORED, "%r": "0" * 24}, timeout)
        if result.code not in (0, *_MISSING_FILE_EXIT_CODES):
            raise Failed(f"restore_command has failed for {name} with {result.reason}")
        return result.code == 0 and restored.exists()
    finally:
        with suppress(OSError):
            server.data.remove(restored)
