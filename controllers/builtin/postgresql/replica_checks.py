"""Finds slots and streams that do harm, and settings that a failover would lose."""

from collections.abc import Iterator
from contextlib import suppress

from covey.errors import Failed

from .server import Server
from .session import Session
from .source import connect_to_upstream, read_file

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
UNION SELECT 'retaining', slot_name FROM pg_replication_slots
    WHERE NOT active AND pg_is_in_recovery() AND slot_type = 'physical'
        AND restart_lsn IS NOT NULL AND NOT starts_with(slot_name, 'covey_')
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
    "retaining": "the unused slot {0} keeps WAL on this replica: run `SELECT pg_drop_replication_slot('{0}')`",
    "awaited": "subscribers wait for the slot {0}, which does not exist: correct synchronized_standby_slots",
    "impostor": "another server confirms commits as the replica {0}, so a failover can lose them: stop that server",
}


def find_slot_problems(session: Session) -> Iterator[str]:
    """Yield alerts. A slot that a former primary has kept belongs to the user, so covey does not drop it."""
    for row in session.rows(_PROBLEMS_QUERY):
        yield _ALERTS[row["kind"]].format(row["name"])


def compare_with_primary(server: Server, state: dict[str, str]) -> list[str]:
    """Return warnings of the settings in which a replica differs from its primary, given its row of the state query."""
    warnings = []
    with suppress(Failed, OSError), connect_to_upstream(server.options, state["source"]) as session:
        theirs = read_file(session, "postgresql.auto.conf")
        ours = server.data.read(server.data.path / "postgresql.auto.conf")
        differences = _parse_settings(ours).items() ^ _parse_settings(theirs).items()
        if names := ", ".join(sorted({name for name, _ in differences} - _SET_BY_COVEY)):
            warnings.append(
                f"ALTER SYSTEM has set {names} differently on the primary, and is not replicated: run it here too"
            )
        if state["archive_mode"] == "off" and session.setting("archive_mode") != "off":
            warnings.append("archive_mode is off here but not on the primary, so a takeover would end the archive")
    return warnings


def _parse_settings(settings: str) -> dict[str, str]:
    entries = (line.partition("=") for line in settings.splitlines() if not line.startswith("#"))
    return {name.strip().lower(): value.strip().strip("'") for name, _, value in entries if value}
