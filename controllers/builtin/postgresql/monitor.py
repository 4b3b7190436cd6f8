"""The status of an instance, from one query on a persistent connection."""

import errno
import json
import re
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path

import psutil
from covey.controllers.api.replication import InstanceStatus
from covey.errors import Failed
from psycopg import pq

from .access import ROLE
from .archive import Archiver
from .backlog import BacklogTracker
from .inspection import Findings, Inspector
from .server import Server
from .session import NoResponse, Refused, Session, poll
from .sessionless import IDLE, PAUSED, read_standby_state
from .wal import Log, parse_lsn

NOBODY = 'FIRST 1 ("covey-nobody")'
"""The value of synchronous_standby_names with which no commit is acknowledged."""

DURABLE_COMMIT_LEVELS = ("on", "true", "yes", "1", "remote_apply")

RENEWAL_SECONDS = 10.0
RENEWAL_RETRY_SECONDS = 2.0
"""When the session is replaced, which shows whether new ones are admitted: normally, and after a refusal."""

UNIT_LINKS = Path("/etc/systemd/system/multi-user.target.wants")

STATE_QUERY = f"""
SELECT pg_is_in_recovery() AS recovering,
    CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flushed,
    CASE WHEN NOT pg_is_in_recovery() THEN pg_walfile_name(pg_current_wal_flush_lsn()) END AS segment,
    pg_last_wal_receive_lsn() AS received, pg_last_wal_replay_lsn() AS replayed,
    (SELECT status FROM pg_stat_get_wal_receiver()) AS receiver,
    (SELECT pid FROM pg_stat_get_wal_receiver()) AS receiver_pid,
    CASE WHEN pg_is_in_recovery() THEN (SELECT wait_event FROM pg_stat_get_activity(NULL)
        WHERE backend_type = 'startup' LIMIT 1) END AS startup,
    (SELECT json_object_agg(application_name, flush_lsn) FROM pg_stat_replication WHERE usename = '{ROLE}'
        AND state IN ('catchup', 'streaming') AND application_name ~ '^[a-z0-9]+$' AND flush_lsn > '0/0') AS streams,
    pg_size_bytes(current_setting('wal_segment_size')) AS segment_bytes,
    current_setting('synchronous_standby_names') AS names, current_setting('hba_file') AS hba,
    current_setting('listen_addresses') AS listen, current_setting('port') AS port, current_setting('fsync') AS fsync,
    current_setting('max_wal_senders') AS senders, current_setting('primary_conninfo') AS source,
    current_setting('archive_mode') AS archive_mode, current_setting('archive_library') AS archive_library
"""


def format_standby_names(data_ids: tuple[str, ...]) -> str:
    """Return the value of synchronous_standby_names with which commits wait for all of these replicas."""
    names = ", ".join(f'"{data_id}"' for data_id in data_ids)
    return f"FIRST {len(data_ids)} ({names})" if data_ids else ""


def _parse_standby_names(value: str) -> tuple[str, ...]:
    data_ids = tuple(re.findall(r'"([a-z0-9]+)"', value))
    return data_ids if value == format_standby_names(data_ids) else ()


def is_set_by_hand(names: str) -> bool:
    """Return whether covey would never give synchronous_standby_names this value."""
    return names not in ("", NOBODY) and not _parse_standby_names(names)


class Monitor:
    """Reports the status of one server."""

    def __init__(self, server: Server) -> None:
        self.inspector = Inspector(server)
        self.archiver = Archiver(server)
        self.backlog = BacklogTracker(server)
        self.unused_copies = 0
        """How many rejoins this process has finished since the instance last streamed."""
        self._server = server
        self._data = server.data
        self._lock = threading.Lock()
        self._session: Session | None = None
        self._renew_at = 0.0
        self._refusal = ""  # Why the last renewal has failed.
        self._replayed_by = 0
        """The postmaster that is known to have replayed all the WAL that it found at its start."""

    def status(self) -> InstanceStatus:
        """Return the status. Raises Failed if the server or its disk hangs."""
        try:
            identity = self._data.identity()
        except OSError as error:
            if error.errno != errno.EIO or self._server.processes():
                raise
            return InstanceStatus(role="stopped", unfit=f"{self._data.path} cannot be read: {error.strerror}")
        warnings = (*self._unit_warnings(), *self._server.disk.warnings())
        alerts = tuple(self.archiver.poll())
        if self.unused_copies > 1:
            alerts += ("a new copy was replaced before it could stream: raise max_slot_wal_keep_size on the primary",)
        status = InstanceStatus(role="stopped", warnings=warnings, alerts=alerts, **asdict(identity))
        pid = self._server.postmaster()
        if not pid or not identity.data_id:
            if not self._server.processes():
                return self._mark_stopped(status)
            reason = "" if self._data.is_rejoining() else "its main process or its data is gone"
            return replace(status, role=self._server.role(), pid=self._server.postmaster(), recovering=reason)
        status = replace(status, role=self._server.role(), pid=pid)
        try:
            with self._lock:
                session, state = self._query(pid)
                findings = self.inspector.inspect(pid, session, state)
        except Refused as error:
            return self._add_refusal(status, error)
        self._server.disk.check()
        return self._add_state(self._add_findings(status, findings, state), state)

    def _mark_stopped(self, status: InstanceStatus) -> InstanceStatus:
        """Complete the status of a server without processes, which may have shut down since its identity was read."""
        return replace(status, role="stopped", pid=0, shutdown=self._data.identity().shutdown)

    def _add_refusal(self, status: InstanceStatus, error: Refused) -> InstanceStatus:
        """Complete the status of a server that admits no session."""
        if not self._server.processes():
            return self._mark_stopped(status)
        response = self._server.ping() if self._server.is_ready() else pq.Ping.REJECT
        if response == pq.Ping.NO_RESPONSE and self._server.postmaster() == status.pid:
            raise error
        if status.role == "primary" and response == pq.Ping.OK:
            return replace(status, refusing=error.message)
        status = replace(status, recovering=error.message)
        state = read_standby_state(self._server)
        return self._add_state(status, state) if state else status

    def _add_findings(self, status: InstanceStatus, findings: Findings, state: dict[str, str]) -> InstanceStatus:
        refusals = findings.refusing or ([self._refusal] if self._refusal and status.role == "primary" else [])
        return replace(
            status,
            refusing="; ".join(refusals),
            unfit="; ".join(findings.unfit),
            alerts=(*status.alerts, *self.backlog.poll(state), *findings.alerts),
            warnings=(*status.warnings, *self._setting_warnings(state), *findings.warnings),
        )

    def _add_state(self, status: InstanceStatus, state: dict[str, str]) -> InstanceStatus:
        if state["recovering"] == "t":
            if state["receiver"] == "streaming":
                self.unused_copies = 0
            position = self._replica_position(status.pid, state)
            replayed = parse_lsn(state["replayed"]) if position else None
            return replace(status, position=position, replayed=replayed, streaming=state["receiver"] == "streaming")
        if not state["segment"]:  # The promotion ended during the query.
            return replace(status, role="primary")
        # PostgreSQL ignores synchronous_standby_names if it has no WAL senders.
        is_durable = state["commit_level"] in DURABLE_COMMIT_LEVELS and state["senders"] != "0"
        return replace(
            status,
            role="primary",
            position=(int(state["segment"][:8], 16), parse_lsn(state["flushed"] or "0/0")),
            streams={data_id: parse_lsn(lsn) for data_id, lsn in json.loads(state["streams"] or "{}").items()},
            wait_for=_parse_standby_names(state["names"]) if is_durable else (),
        )

    def await_state(self) -> dict[str, str]:
        """Return the row of the state query. A standby that admits no session has those columns that it needs."""
        attempts = poll(interval=0.05)
        while True:
            next(attempts)
            if not (pid := self._server.postmaster()):
                raise Failed(f"the server in {self._data.path} is not running")
            try:
                with self._lock:
                    return self._query(pid)[1]
            except Refused:
                if self._server.role() == "primary":
                    raise
            if state := read_standby_state(self._server):
                return state
            self._server.disk.check()

    def _query(self, pid: int) -> tuple[Session, dict[str, str]]:
        """Return the session and the server's state. Raises Refused if there is no session."""
        _require_not_suspended(pid, "main process")
        for is_retry in (False, True):
            if not self._server.is_ready():
                self.disconnect()  # A smart shutdown would wait for this session.
                raise Refused(self._server.explain_unready())
            try:
                session = self._renew_session()
                state = session.rows("EXECUTE state")[0]
                break
            except BaseException as error:
                self.disconnect()
                if isinstance(error, NoResponse | Refused) or not isinstance(error, Failed):
                    raise
                if is_retry:
                    raise Refused(error.message) from None
        if state["receiver_pid"]:
            _require_not_suspended(int(state["receiver_pid"]), "WAL receiver")
        return session, state

    def _renew_session(self) -> Session:
        """Return the session, which is replaced when that is due. If no new one is admitted, the old one stays."""
        if self._session is not None and time.monotonic() < self._renew_at:
            return self._session
        try:
            session = self._open_session()
        except (Refused, NoResponse) as error:
            if self._session is None:
                raise
            delay = RENEWAL_RETRY_SECONDS if isinstance(error, Refused) else RENEWAL_SECONDS
            self._refusal, self._renew_at = f"it admits no new session: {error.message}", time.monotonic() + delay
            return self._session
        self.disconnect()
        self._session, self._refusal, self._renew_at = session, "", time.monotonic() + RENEWAL_SECONDS
        return session

    def _open_session(self) -> Session:
        with ExitStack() as on_error:
            session = on_error.enter_context(self._server.connect())
            commit_level = session.commit_level_expression()
            session.rows(f"PREPARE state AS SELECT *, {commit_level} AS commit_level FROM ({STATE_QUERY}) AS state")
            on_error.pop_all()
        return session

    def disconnect(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.close()

    def has_replayed(self, pid: int, state: dict[str, str]) -> bool:
        """Return whether a replica has read all WAL that it had at its start. Until then its position is unknown."""
        if state["received"] or state["startup"] == IDLE:
            self._replayed_by = pid
        return self._replayed_by == pid

    def _replica_position(self, pid: int, state: dict[str, str]) -> tuple[int, int] | None:
        if not self.has_replayed(pid, state):
            return None
        offset = max(parse_lsn(state["received"]), parse_lsn(state["replayed"]))
        return Log.local(self._data.wal, int(state["segment_bytes"])).timeline(offset), offset

    def _unit_warnings(self) -> Iterator[str]:
        name = self._server.debian_name()
        if not name:
            return
        start_conf = self._server.config / "start.conf"
        if not re.search(r"^\s*(manual|disabled)\b", self._data.read(start_conf), re.MULTILINE):
            yield f"systemd starts this server at boot: write `manual` to {start_conf}"
        if (UNIT_LINKS / f"postgresql@{name}.service").is_symlink():
            yield f"systemd starts this server at boot: run `systemctl disable postgresql@{name}`"

    def _setting_warnings(self, state: dict[str, str]) -> Iterator[str]:
        if is_set_by_hand(state["names"]):
            yield f"synchronous_standby_names was set by hand to {state['names']}: leave it to covey"
        if state["commit_level"] not in DURABLE_COMMIT_LEVELS:
            yield f"synchronous_commit is {state['commit_level']}, so a failover can lose commits: set it to on"
        if state["startup"] == PAUSED:
            yield "replay is paused, which would delay a takeover: see its log, and run `SELECT pg_wal_replay_resume()`"
        if state["fsync"] != "on":
            yield "fsync is off, so a power loss can destroy this copy: set it to on"


def _require_not_suspended(pid: int, description: str) -> None:
    """Raise NoResponse if a process is stopped by a signal. The server may still respond to queries."""
    with suppress(psutil.NoSuchProcess):
        if psutil.Process(pid).status() == psutil.STATUS_STOPPED:
            raise NoResponse(f"the {description} of PostgreSQL, {pid}, is stopped")
