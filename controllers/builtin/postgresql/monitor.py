"""The status of an instance, from one query on a persistent connection."""

from __future__ import annotations

import ipaddress
import json
import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

import psutil

from ....errors import Failed
from ...api.replication import InstanceStatus
from .server import Server
from .session import NoResponse, Session
from .wal import Log, parse_lsn

ROLE = "covey_replication"

NOBODY = 'FIRST 1 ("covey-nobody")'
"""The value of synchronous_standby_names with which no commit is acknowledged."""

DURABLE_COMMIT_LEVELS = ("on", "remote_apply")

IDLE = "RecoveryRetrieveRetryInterval"
PAUSED = "RecoveryPause"
"""What a replica's startup process waits for when it has no WAL to replay, and when it may not replay any."""

UNIT_LINKS = Path("/etc/systemd/system/multi-user.target.wants")

STATE_QUERY = f"""
SELECT pg_is_in_recovery() AS recovering,
    CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flushed,
    CASE WHEN NOT pg_is_in_recovery() THEN pg_walfile_name(pg_current_wal_flush_lsn()) END AS segment,
    pg_last_wal_receive_lsn() AS received, pg_last_wal_replay_lsn() AS replayed,
    (SELECT status FROM pg_stat_get_wal_receiver()) AS receiver,
    CASE WHEN pg_is_in_recovery() THEN (SELECT wait_event FROM pg_stat_get_activity(NULL)
        WHERE backend_type = 'startup' LIMIT 1) END AS startup,
    (SELECT json_object_agg(application_name, flush_lsn) FROM pg_stat_replication WHERE usename = '{ROLE}'
        AND state IN ('catchup', 'streaming') AND application_name ~ '^[a-z0-9]+$' AND flush_lsn > '0/0') AS streams,
    EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS entry
        WHERE entry ~* '^synchronous_commit=(?!on|true|yes|1|remote_apply)') AS exempted,
    pg_size_bytes(current_setting('wal_segment_size')) AS segment_bytes,
    current_setting('synchronous_standby_names') AS names, current_setting('synchronous_commit') AS commit_level,
    current_setting('listen_addresses') AS listen, current_setting('port') AS port, current_setting('fsync') AS fsync,
    current_setting('max_wal_senders') AS senders, current_setting('primary_conninfo') AS source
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
    """Reports the status of one server. `address` is this node's, once a call has revealed it."""

    def __init__(self, server: Server) -> None:
        self.address = ""
        self._server = server
        self._data = server.data
        self._lock = threading.Lock()
        self._session: Session | None = None
        self._replayed_by = 0
        """The postmaster that is known to have replayed all the WAL that it found at its start."""

    def status(self) -> InstanceStatus:
        """Return the status. Raises Failed if the server or its disk hangs."""
        identity = self._data.identity()
        warnings = (*self._unit_warnings(), *self._server.disk.warnings())
        status = InstanceStatus(role="stopped", warnings=warnings, **asdict(identity))
        pid = self._server.postmaster()
        state = self._query(pid) if pid and identity.data_id else None
        if state is None:
            if not self._server.processes():
                return status
            return replace(status, role=self._server.role(), pid=self._server.postmaster())
        self._server.disk.check()
        status = replace(status, pid=pid, warnings=(*status.warnings, *self._setting_warnings(state)))
        if state["recovering"] == "t":
            position = self._replica_position(pid, state)
            streaming = state["receiver"] == "streaming"
            return replace(status, role=self._server.role(), position=position, streaming=streaming)
        if not state["segment"]:  # The promotion ended during the query.
            return replace(status, role="primary")
        is_durable = state["commit_level"] in DURABLE_COMMIT_LEVELS
        return replace(
            status,
            role="primary",
            position=(int(state["segment"][:8], 16), parse_lsn(state["flushed"] or "0/0")),
            streams={data_id: parse_lsn(lsn) for data_id, lsn in json.loads(state["streams"] or "{}").items()},
            wait_for=_parse_standby_names(state["names"]) if is_durable else (),
        )

    def _query(self, pid: int) -> dict[str, str] | None:
        """Return the server's state, or None while it starts, recovers from a crash or stops."""
        with suppress(psutil.NoSuchProcess):
            if psutil.Process(pid).status() == psutil.STATUS_STOPPED:
                raise NoResponse(f"the main process of PostgreSQL, {pid}, is stopped")
        with self._lock:
            for is_last_attempt in (False, True):
                if not self._server.is_ready():
                    break
                try:
                    if self._session is None:
                        self._session = self._server.connect()
                        self._session.rows(f"PREPARE state AS {STATE_QUERY}")
                    return self._session.rows("EXECUTE state")[0]
                except BaseException as error:
                    self.disconnect()
                    if isinstance(error, NoResponse) or not isinstance(error, Failed):
                        raise
                    if self._server.postmaster() != pid or not self._server.is_ready():
                        break
                    if self._server.rejects_connections():
                        break
                    if is_last_attempt:
                        raise
        return None

    def disconnect(self) -> None:
        """Close the connection."""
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
        if state["exempted"] == "t":
            yield "a role or database lowers synchronous_commit, so a failover can lose its commits: see \\drds in psql"
        if state["startup"] == PAUSED:
            yield "replay is paused, which would delay a takeover: see its log, and run `SELECT pg_wal_replay_resume()`"
        if state["fsync"] != "on":
            yield "fsync is off, so a power loss can destroy this copy: set it to on"
        if state["senders"] == "0":
            yield "max_wal_senders is 0, so replicas cannot connect: raise it and restart PostgreSQL"
        if int(state["port"]) != self._server.options.port:
            yield f"the server has port {state['port']}, not {self._server.options.port}: correct the option `port`"
        if self.address and not _listens_on(state["listen"], self.address):
            yield (
                f"listen_addresses is '{state['listen']}', so replicas cannot reach {self.address}: "
                "add that address and restart PostgreSQL"
            )


def _listens_on(setting: str, address: str) -> bool:
    """Return whether listen_addresses may include an address. Host names other than localhost are not resolved."""
    wanted = ipaddress.ip_address(address)
    for entry in filter(None, re.split(r"[\s,]+", setting.replace("localhost", "127.0.0.1,::1"))):
        try:
            listed = ipaddress.ip_address(entry)
        except ValueError:
            return True
        if listed == wanted or (listed.is_unspecified and listed.version == wanted.version):
            return True
    return False
