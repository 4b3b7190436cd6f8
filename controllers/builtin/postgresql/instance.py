"""The changes of an instance's role: starting as a replica, and following a primary."""

import ipaddress
import time
from contextlib import closing
from pathlib import Path

from covey.controllers.api.replication import Primary
from covey.errors import CoveyError, Diverged, Failed

from .access import ROLE
from .directory import PLACEHOLDER, DataDirectory
from .monitor import NOBODY, Monitor
from .options import InstanceOptions
from .server import Server
from .session import connection_string, poll
from .sessionless import IDLE, PAUSED, read_standby_state
from .source import Source, replication_target
from .wal import Log, fork_offset, history_name, leads_to, parse_lsn

REPLAY_SETTLE_SECONDS = 0.5
"""A replica that has been idle for this long has retried its own log twice, and so has replayed all that it can."""

DETACHED = {
    "primary_conninfo": "",
    "primary_slot_name": "",
    "synchronous_standby_names": NOBODY,
    "wal_retrieve_retry_interval": "200ms",
}
"""The parameters of a replica that follows nobody. If somebody promotes it by hand, it acknowledges no commit."""

QUIET = {"wal_retrieve_retry_interval": "1h"}
"""Keeps a detached replica from logging each search for more WAL. A reload or a promotion still makes it search."""

_CONFLICTS = ("relation", "BufferPin", "RecoveryConflictSnapshot", "RecoveryConflictTablespace")
"""What a replica's startup process waits for while a query is in its way. Only a lock shows which query that is."""

_END_CONFLICTS = """
SELECT pg_terminate_backend(client.pid) FROM pg_stat_activity AS client, pg_stat_activity AS startup
WHERE startup.backend_type = 'startup' AND client.backend_type = 'client backend' AND client.application_name <> 'covey'
    AND (startup.wait_event ~ '^(BufferPin|RecoveryConflict)' AND client.xact_start IS NOT NULL
        OR EXISTS (SELECT FROM pg_locks AS wanted JOIN pg_locks AS held USING (database, relation)
            WHERE wanted.pid = startup.pid AND NOT wanted.granted AND held.pid = client.pid))
"""
"""Ends the queries that block replay. pg_blocking_pids finds nothing for the startup process, so it reads pg_locks."""

_PASSFILE = "covey.pgpass"
_SENDER_OPTIONS = "-c tcp_user_timeout=10s"


class Instance:
    """One node's copy of a database. `Replicable` describes the public methods."""

    def __init__(self, options: InstanceOptions, node: str) -> None:
        self._options = options
        self.node = node
        self._data = DataDirectory(options.data, node)
        self._password = options.replication_password.get_secret_value()
        self.server = Server(options, self._data)
        self.monitor = Monitor(self.server)

    def start(self) -> None:
        identity = self._data.identity()
        if not identity.origin:
            raise Failed(f"{self._data.path} holds no database")
        if not identity.term:
            self.server.check_upgraded()
        self.server.disk.require()
        if self.server.role() == "replica" and self.server.postmaster() and self.server.is_ready():
            self.server.apply(DETACHED)
            self._await_detached()
        else:
            self.server.stop()
            self._data.check_backup()
            # A standby may admit no session even after replaying its WAL, so its processes are checked too.
            self.server.start(DETACHED, lambda: read_standby_state(self.server))
            self._await_detached()
        self.server.signal(QUIET)

    def _await_detached(self) -> dict[str, str]:
        """Return the state of a replica once its position is known and can no longer grow."""
        pid = self.server.postmaster()
        attempts = poll()
        while True:
            next(attempts)
            self.server.disk.check()
            state = self.monitor.await_state()
            if self.release_replay(state):
                continue
            if state["receiver"] == "waiting":  # Between timelines, the receiver ignores a new primary_conninfo.
                self.server.terminate("walreceiver")
            elif not state["receiver"] and self.monitor.has_replayed(pid, state):
                return state

    def release_replay(self, state: dict[str, str]) -> bool:
        """End a pause of the replay, or the queries that hold it up, and return whether there was such an obstacle.

        Until it has replayed all that it has, a replica neither changes its stream nor finishes a promotion.
        """
        if state["startup"] not in (PAUSED, *_CONFLICTS):
            return False
        with self.server.connect() as session:
            session.rows("SELECT pg_wal_replay_resume()" if state["startup"] == PAUSED else _END_CONFLICTS)
        return True

    def follow(self, primary: Primary) -> None:
        identity = self._data.identity()
        target = f"{replication_target(primary, self._options)} {connection_string(application_name=identity.data_id)}"
        state = self.monitor.await_state()
        if state["recovering"] != "t":
            raise Failed(f"the server in {self._data.path} is a primary")
        self.write_passfile()
        has_target = state["source"].startswith(target)
        if has_target and state["receiver"] == "streaming":
            self._data.store_term(primary.term, "replica")
            return
        # A replica that stays attached resumes by itself, even if the primary admits no session for the checks.
        is_resuming = has_target and identity.term == primary.term and state["received"]
        if is_resuming:
            self.release_replay(state)
        else:
            self.server.apply(DETACHED)
            state = self._await_detached()
        try:
            self._attach(primary, target, state)
        except CoveyError as error:
            if isinstance(error, Diverged) or not is_resuming:
                self.server.signal(DETACHED | QUIET)
            raise

    def _attach(self, primary: Primary, target: str, state: dict[str, str]) -> None:
        with closing(Source(primary, self._options, self.node)) as source:
            if source.origin != self._data.origin():
                raise Failed(f"{primary.node} has another database than {self._data.path}")
            self._data.remove_unused_placeholders()
            self._check_can_follow(state, source)
            self.monitor.archiver.keep_unarchived()
            self._data.store_term(primary.term, "replica")
            if state["archive_mode"] == "always":
                self._copy_placeholders(source)
            source.reserve_slot()
            stream = self.format_stream(target, self._data.private_path(self.server.postmaster()))
            self.server.apply(DETACHED | {"primary_conninfo": stream, "primary_slot_name": source.slot})
            if not ipaddress.ip_address(source.client_address).is_loopback:
                self.monitor.inspector.address = source.client_address

    def _copy_placeholders(self, source: Source) -> None:
        """A replica that archives would also archive the placeholders, if it received them from the primary."""
        ours = Log.local(self._data.wal, source.segment_bytes).timeline()
        ancestors = dict(source.log().history(source.timeline))
        for timeline in range(ours + 1, source.timeline):
            if timeline not in ancestors:
                self._data.write(self._data.wal / history_name(timeline), PLACEHOLDER)

    def format_stream(self, target: str, directory: Path) -> str:
        """Return primary_conninfo, with the password file in a directory.

        The primary knows a member only by the name in this setting, which a copy of the data directory has too. So the
        directory should be a private path, with which such a copy cannot log in and confirm commits for the member.
        A WAL sender that is blocked on a lost replica would hold up checkpoints. Failover slots need the database.
        """
        settings = connection_string(passfile=directory / _PASSFILE, options=_SENDER_OPTIONS, dbname="postgres")
        return f"{target} {settings}"

    def write_passfile(self) -> None:
        """Write the password to a file, since PostgreSQL logs primary_conninfo."""
        escaped = self._password.replace("\\", "\\\\").replace(":", "\\:")
        self._data.write(self._data.path / _PASSFILE, f"*:*:*:{ROLE}:{escaped}\n", mode=0o600)

    def _check_can_follow(self, state: dict[str, str], source: Source) -> None:
        """Raise Diverged unless the replica's log is a prefix of the primary's, and the primary has the rest."""
        stored = max(parse_lsn(state["received"]), parse_lsn(state["replayed"]))
        ours, theirs = Log.local(self._data.wal, source.segment_bytes), source.log()
        their_history = theirs.history(source.timeline)
        our_history = ours.history(ours.timeline(stored))
        common = min(stored, fork_offset(our_history, their_history), source.offset())
        if ours.agrees_with(theirs, common) is False:
            # Two servers that are promoted at the same offset take the same number, and differ only from there on.
            start = max((end for _, end in our_history if end < common), default=0)
            fork = start if ours.agrees_with(theirs, start) else 0
            raise Diverged("this copy has other writes than the primary, on a timeline of the same number", fork=fork)
        if not theirs.reaches_back_to(common) and theirs.begins_anew():
            raise Diverged("pg_resetwal was run on the primary, which may lack writes of this copy", fork=0)
        if stored > common and self._replays_beyond(common):
            raise Diverged("this copy has writes that the primary lacks", fork=common)
        # A stream resumes at the first record that is incomplete here, which may have begun many segments earlier.
        resumes_at = min(common, parse_lsn(state["replayed"]) or common) if state["startup"] == IDLE else common
        if not theirs.reaches_back_to(resumes_at):
            raise Diverged("the primary no longer has the WAL that this copy needs: see max_slot_wal_keep_size")
        if ours.has_stray_segment or not leads_to(ours.history(ours.target_timeline(stored)), their_history):
            raise Diverged("this copy has begun a timeline that the primary does not have")

    def _replays_beyond(self, offset: int) -> bool:
        """Return whether there is a whole record after an offset. A stream often ends with a part of one."""
        replayed, busy_at = 0, time.monotonic()
        for _ in poll():
            state = self.monitor.await_state()
            self.release_replay(state)
            previous, replayed = replayed, parse_lsn(state["replayed"])
            if replayed != previous:
                busy_at = time.monotonic()
            has_settled = state["startup"] == IDLE and time.monotonic() - busy_at > REPLAY_SETTLE_SECONDS
            if replayed > offset or has_settled:
                break
        return replayed > offset
