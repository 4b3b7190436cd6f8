"""The state of a standby that admits no session, from its processes and its files.

A standby admits none until it knows all running transactions. If one of them had more than 64 writing savepoints, it
learns that only from later WAL or by its promotion. So neither following nor promoting may depend on a session.
"""

import re
from contextlib import suppress

import psutil
from covey.errors import Failed

from .directory import ARCHIVE_RECOVERY_STATE
from .server import Server
from .wal import parse_lsn

IDLE = "RecoveryRetrieveRetryInterval"
PAUSED = "RecoveryPause"
"""What a replica's startup process waits for when it has no WAL to replay, and when it may not replay any."""


def read_standby_state(server: Server) -> dict[str, str] | None:
    """Return the columns of the state query that describe a standby, or None until it has replayed all its WAL."""
    titles = server.processes()
    segment = _find_idle_segment(titles)
    if not segment or server.data.state() != ARCHIVE_RECOVERY_STATE:
        return None
    segment_bytes = max(server.data.wal.glob("?" * len(segment))).stat().st_size
    end = _find_end_of_wal(server, segment, segment_bytes)
    if not end:
        return None
    receiver = re.search(r" walreceiver ?(streaming)?", "\n".join(titles.values()))
    return {
        "recovering": "t",
        "received": "",
        "replayed": end,
        "receiver": (receiver[1] or "starting") if receiver else "",
        "startup": IDLE,
        "segment_bytes": str(segment_bytes),
        "names": server.configured("synchronous_standby_names"),
        "source": server.configured("primary_conninfo"),
        "commit_level": server.configured("synchronous_commit"),
        "archive_mode": server.configured("archive_mode"),
        "hba": server.configured("hba_file"),
    }


def _find_idle_segment(titles: dict[int, str]) -> str:
    """Return the segment that the startup process reads or looks for, if that process is waiting."""
    for pid, title in titles.items():
        with suppress(psutil.NoSuchProcess):
            match = re.search(r" startup (?:recovering|waiting for) ([0-9A-F]{24})", title)
            if match and psutil.Process(pid).status() == psutil.STATUS_SLEEPING:
                return match[1]
    return ""


def _find_end_of_wal(server: Server, segment: str, segment_bytes: int) -> str:
    """Return the end of the last whole record, if that is near a segment, or "".

    The last record may begin in the preceding segment and end in the following one. pg_waldump fails on a missing
    file, so it is given only those that exist.
    """
    timeline = segment[:8]
    start = (int(segment[8:16], 16) << 32) + int(segment[16:], 16) * segment_bytes

    def exists(offset: int) -> bool:
        return (server.data.wal / f"{timeline}{offset >> 32:08X}{offset % 2**32 // segment_bytes:08X}").exists()

    first = start - segment_bytes if exists(start - segment_bytes) else start
    limit = start
    while limit < start + 2 * segment_bytes and exists(limit):
        limit += segment_bytes
    bounds = [f"--{name}={offset >> 32:X}/{offset % 2**32:X}" for name, offset in (("start", first), ("end", limit))]
    with suppress(Failed):
        result = server.inspect(
            "pg_waldump", "--stats", f"--path={server.data.wal}", f"--timeline={int(timeline, 16)}", *bounds
        )
        match = re.search(r"WAL statistics between \S+ and (\w+/\w+)", result.output)
        if match and parse_lsn(match[1]) <= start + segment_bytes:
            return match[1]
    return ""
