"""The primary as a replica sees it, over a connection of the replication role."""

import hashlib
import itertools
import re
import time
from contextlib import ExitStack
from pathlib import Path

from covey.controllers.api.replication import TIMEOUT_SECONDS, Primary
from covey.errors import Failed, Retry

from .access import ROLE
from .options import InstanceOptions
from .session import Session, connection_string, literal, poll
from .wal import Log, parse_lsn

PROMOTION_WAIT_SECONDS = 3.0
"""How long a replica waits for a primary whose promotion has not finished."""

TIMELINE = "('x' || left(pg_walfile_name(pg_current_wal_flush_lsn()), 8))::bit(32)::int"
"""The SQL expression for a primary's timeline."""

_MAX_FILE_BYTES = 16 << 20


def slot_name(node: str, timeline: int) -> str:
    """Name a node's slot. It includes the timeline, so that no replica streams from a new primary before `follow`."""
    readable = re.sub(r"[^a-z0-9]", "_", node.lower())[:32]
    return f"covey_{readable}_{hashlib.sha256(node.encode()).hexdigest()[:6]}_{timeline}"


def create_slot(session: Session, name: str) -> None:
    """Create a slot that keeps WAL from now on, unless it exists."""
    session.rows(
        f"DO $$ BEGIN PERFORM pg_create_physical_replication_slot('{name}', true); "
        "EXCEPTION WHEN duplicate_object THEN END $$"
    )


def drop_slot(session: Session, name: str) -> None:
    """Drop a slot, even if it is in use."""
    release_slot(session, name)
    session.rows(f"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{name}'")


def release_slot(session: Session, name: str) -> None:
    """End the WAL sender that uses a slot. That of a host that lost power would otherwise stay for a minute."""
    terminate = (
        f"SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '{name}' AND active"
    )
    for _ in poll(2.0, f"the replication slot {name} is still in use"):
        if not session.rows(terminate):
            return


def replication_target(primary: Primary, options: InstanceOptions) -> str:
    """Return the connection string of a primary, without the password. A silent connection ends within seconds."""
    limits = "connect_timeout=5 keepalives_idle=2 keepalives_interval=1 tcp_user_timeout=5000"
    return f"{connection_string(host=primary.address, port=options.port, user=ROLE)} {limits}"


def connect_to_upstream(options: InstanceOptions, stream: str) -> Session:
    """Connect to the primary of a replica's primary_conninfo. Raises Failed, also if covey has not written that."""
    if connection_string(user=ROLE) not in stream:
        raise Failed("covey has not attached this replica")
    password = connection_string(password=options.replication_password.get_secret_value())
    return Session(f"{stream} {password}")


def read_file(session: Session, name: str) -> str:
    """Return the text of a file in a server's data directory, or nothing if it is absent."""
    content = session.value(f"encode(pg_read_binary_file({literal(name)}, 0, {_MAX_FILE_BYTES}, true), 'hex')")
    return bytes.fromhex(content).decode(errors="surrogateescape")


class Source:
    """A running primary. Raises Retry if there is none at that address."""

    def __init__(self, primary: Primary, options: InstanceOptions, node: str) -> None:
        self.target = replication_target(primary, options)
        password = connection_string(password=options.replication_password.get_secret_value())
        self._login = f"{self.target} {password}"
        self.session = _connect(primary, self._login)
        facts = self.session.rows(
            f"SELECT system_identifier, {TIMELINE} AS timeline, inet_client_addr() AS client,"
            " current_setting('server_version_num')::int / 10000 AS version,"
            " pg_size_bytes(current_setting('wal_segment_size')) AS segment_bytes FROM pg_control_system()"
        )[0]
        self.origin = facts["system_identifier"]
        self.timeline = int(facts["timeline"])
        self.client_address = facts["client"]
        self.version = facts["version"]
        self.segment_bytes = int(facts["segment_bytes"])
        self.slot = slot_name(node, self.timeline)

    def close(self) -> None:
        self.session.close()

    def require_reachable(self) -> None:
        """Raise Failed unless the primary still responds."""
        self.session.value("true")

    def require_senders(self, count: int) -> None:
        """Raise Failed unless the primary admits this many more replication connections."""
        with ExitStack() as sessions:
            for _ in range(count):
                sessions.enter_context(Session(f"{self._login} replication=true"))

    def try_backup(self) -> None:
        """Make the primary read all its files, and send none. Raises Failed.

        pg_basebackup would also wait for the archive, or else need all WAL since its start, which a busy primary does
        not keep. A real clone streams that WAL.
        """
        with Session(f"{self._login} replication=true") as sender:
            sender.rows("BASE_BACKUP (TARGET 'blackhole', CHECKPOINT 'fast', WAIT false)", TIMEOUT_SECONDS["rejoin"])

    def offset(self) -> int:
        """Return the end of the primary's log."""
        return parse_lsn(self.session.value("pg_current_wal_flush_lsn()"))

    def log(self) -> Log:
        def read(name: str, offset: int, length: int) -> bytes:
            content = f"pg_read_binary_file({literal(f'pg_wal/{name}')}, {offset}, {length}, false)"
            return bytes.fromhex(self.session.value(f"encode({content}, 'hex')"))

        rows = self.session.rows("SELECT pg_ls_dir('pg_wal', false, false) AS name")
        return Log([row["name"] for row in rows], self.segment_bytes, read)

    def has_lost_slot(self) -> bool:
        """Return whether PostgreSQL has given up this node's slot, which was too far behind or idle for too long."""
        return (
            self.session.value(f"SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{self.slot}'") == "lost"
        )

    def reserve_slot(self) -> None:
        """Give this node a valid slot that nobody uses."""
        if self.has_lost_slot():
            drop_slot(self.session, self.slot)
        release_slot(self.session, self.slot)
        create_slot(self.session, self.slot)

    def renew_slot(self) -> None:
        """Give this node a slot that keeps no older WAL. A checkpoint would give up one that is far behind."""
        drop_slot(self.session, self.slot)
        create_slot(self.session, self.slot)

    def tablespaces(self) -> dict[str, Path]:
        """Return the directories of the tablespaces that are outside the data directory, by OID."""
        rows = self.session.rows("SELECT oid, pg_tablespace_location(oid) AS location FROM pg_tablespace")
        return {row["oid"]: Path(row["location"]) for row in rows if row["location"].startswith("/")}

    def has_config_in_data(self) -> bool:
        """Return whether a clone includes postgresql.conf."""
        return bool(self.session.value("(pg_stat_file('postgresql.conf', true)).size"))


def _connect(primary: Primary, target: str) -> Session:
    """Commits that wait for this replica can fill max_connections. A WAL sender also runs SQL, and is not counted."""
    targets = itertools.cycle((target, f"{target} replication=database"))
    deadline = time.monotonic() + PROMOTION_WAIT_SECONDS
    session = None
    attempts = poll()
    while True:
        next(attempts)
        try:
            session = session or Session(next(targets))
            if session.value("pg_is_in_recovery()") == "f":
                return session
            reason = "it has not been promoted"
        except Failed as error:
            session, reason = None, error.message
            time.sleep(0.05)  # The primary logs each refused connection.
        if time.monotonic() > deadline:
            raise Retry(f"cannot use the primary on {primary.node}: {reason}")
