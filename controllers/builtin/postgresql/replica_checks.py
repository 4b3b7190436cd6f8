"""Finds slots and streams that do harm, and settings that a failover would lose."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from ....errors import Failed
from .access import ROLE
from .server import Server
from .session import Session, connection_string

COMPARISON_INTERVAL_SECONDS = 30.0

MAX_HELD_TRANSACTIONS = 100_000
"""How far the slot of an absent replica may hold back vacuum without an alert."""

_SET_BY_COVEY = {
    *("primary_conninfo", "primary_slot_name", "synchronous_standby_names", "wal_retrieve_retry_interval"),
    *("synchronous_commit", "max_slot_wal_keep_size", "wal_keep_size"),
}

_PROBLEMS_QUERY = f"""
SELECT 'idle' AS kind, slot_name::text AS name FROM pg_replication_slots AS slot
    WHERE NOT active AND CASE WHEN pg_is_in_recovery()
        THEN slot_type = 'logical' AND to_jsonb(slot)->>'synced' IS DISTINCT FROM 'true'
        ELSE starts_with(slot_name, 'covey_') AND age(xmin) > {MAX_HELD_TRANSACTIONS} END
UNION SELECT 'awaited', name
    FROM regexp_split_to_table(current_setting('synchronized_standby_slots', true), '[ ,"]+') AS name
    WHERE name <> '' AND NOT pg_is_in_recovery() AND name NOT IN (SELECT slot_name FROM pg_replication_slots)
UNION SELECT 'impostor', application_name FROM pg_stat_replication
    WHERE state = 'streaming' AND sync_priority > 0 AND application_name ~ '^[a-z0-9]+$'
        AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND starts_with(slot_name, 'covey_'))
ORDER BY 1, 2
"""

_ALERTS = {
    "idle": "the unused slot {0} can hold back vacuum on the primary: run `SELECT pg_drop_replication_slot('{0}')`",
    "awaited": "subscribers wait for the slot {0}, which does not exist: correct synchronized_standby_slots",
    "impostor": "another server confirms commits as the replica {0}, so a failover can lose them: stop that server",
}


def find_slot_problems(session: Session) -> Iterator[str]:
    """Yield alerts. A logical slot that a former primary has kept belongs to the user, so covey does not drop it."""
    for row in session.rows(_PROBLEMS_QUERY):
        yield _ALERTS[row["kind"]].format(row["name"])


def compare_with_primary(server: Server, stream: str) -> list[str]:
    """Return a warning if ALTER SYSTEM has set other values here than on the primary of a primary_conninfo."""
    if connection_string(user=ROLE) not in stream:
        return []
    password = connection_string(password=server.options.replication_password.get_secret_value())
    with suppress(Failed, OSError), Session(f"{stream} {password}") as session:
        theirs = bytes.fromhex(session.value("encode(pg_read_binary_file('postgresql.auto.conf'), 'hex')"))
        ours = server.data.read(server.data.path / "postgresql.auto.conf")
        differences = _parse_settings(ours).items() ^ _parse_settings(theirs.decode(errors="surrogateescape")).items()
        if names := ", ".join(sorted({name for name, _ in differences} - _SET_BY_COVEY)):
            return [f"ALTER SYSTEM has set {names} differently on the primary, and is not replicated: run it here too"]
    return []


def _parse_settings(settings: str) -> dict[str, str]:
    entries = (line.partition("=") for line in settings.splitlines() if not line.startswith("#"))
    return {name.strip().lower(): value.strip().strip("'") for name, _, value in entries if value}
