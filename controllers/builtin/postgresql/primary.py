"""Makes an instance the primary, and tells it which replicas to admit and to wait for."""

from __future__ import annotations

import ipaddress
import logging

from ....errors import Failed
from ...api.replication import PrimarySettings
from .instance import DETACHED, Instance
from .monitor import (
    DURABLE_COMMIT_LEVELS,
    NOBODY,
    ROLE,
    STATE_QUERY,
    format_standby_names,
    is_set_by_hand,
)
from .server import LIMITS
from .session import Session, literal, poll
from .source import TIMELINE, create_slot, drop_slot, slot_name

log = logging.getLogger(__name__)

_RETENTION = {"max_slot_wal_keep_size": ("-1", "4GB"), "wal_keep_size": ("0", "128MB")}
"""PostgreSQL's default of each parameter, and the value that replaces it."""

_HBA_COMMENT = "# managed by covey"

_EMPTY_COMMIT = "SELECT pg_logical_emit_message(true, 'covey', '')"

_HAS_RAISED_LIMITS = (
    f"EXISTS (SELECT FROM pg_settings WHERE source = 'command line' AND name IN ({', '.join(map(literal, LIMITS))}))"
)

_GRANTS = f"""
GRANT pg_checkpoint TO {ROLE};
GRANT CONNECT ON DATABASE postgres TO {ROLE};
GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text),
    pg_read_binary_file(text, bigint, bigint, boolean) TO {ROLE}
"""


class PrimaryRole:
    """The changes of one instance as the primary. `Replicable` describes the public methods."""

    def __init__(self, instance: Instance, node: str) -> None:
        self._instance = instance
        self._node = node
        self.server = instance.server
        self.monitor = instance.monitor
        self._data = instance.server.data
        self._password = instance.server.options.replication_password.get_secret_value()
        self._role_set_by = 0
        """The postmaster in which this process has set up the replication role."""

    def promote(self, settings: PrimarySettings) -> None:
        """Every server starts as a standby, which cannot lower a limit. That takes a run as a primary in between."""
        self._promote(settings)
        with self.server.connect() as session:
            has_raised_limits = session.value(_HAS_RAISED_LIMITS) == "t"
        if has_raised_limits:
            self.server.stop()
            self.server.record_limits()
            self._instance.start()
            self._promote(settings)

    def _promote(self, settings: PrimarySettings) -> None:
        self.server.disk.require()
        with self.server.connect() as session:
            state = session.rows(STATE_QUERY)[0]
        if state["recovering"] == "t":
            if not state["names"]:  # Only a restart proves that a replica which covey did not start will wait.
                self.server.stop()
                self._instance.start()
            self._data.store_term(settings.term)
            with self.server.connect() as session:
                parameters = self._prepare_primary(session, settings)
            with self.server.reload(parameters) as session:
                session.rows("SELECT pg_promote(false) WHERE pg_is_in_recovery()")
                for _ in poll():
                    self.server.disk.check()
                    if session.value("pg_is_in_recovery()") == "f":
                        break
                self._admit_replicas(session, settings)
        else:
            self.configure_primary(settings)

    def configure_primary(self, settings: PrimarySettings) -> None:
        with self.server.connect() as session:
            if session.value("pg_is_in_recovery()") == "t":
                raise Failed(f"the server in {self._data.path} is not a primary")
            self._data.store_term(settings.term)
            names = session.setting("synchronous_standby_names")
            if is_set_by_hand(names):
                log.warning("synchronous_standby_names was set by hand to %s, and is replaced", names)
            if settings.wait_for and names in ("", NOBODY):
                self._make_commits_wait()
            parameters = self._prepare_primary(session, settings)
        with self.server.reload(parameters) as session:
            # Commits that wait for a removed replica are released only when another one confirms something.
            session.rows(f"SET synchronous_commit = local; {_EMPTY_COMMIT}")
            self._admit_replicas(session, settings)

    def _make_commits_wait(self) -> None:
        """Commits begin to wait only when the checkpointer has read the setting, and only a waiting one shows that."""
        commit = f"SET synchronous_commit = on; {_EMPTY_COMMIT}"
        with self.server.reload({"synchronous_standby_names": NOBODY}) as session, self.server.connect() as probe:
            for _ in poll(5.0, "commits do not wait for replicas: max_wal_senders is 0, or a checkpoint is slow"):
                if session.value(f"SELECT wait_event FROM pg_stat_activity WHERE pid = {probe.pid}") == "SyncRep":
                    session.value(f"pg_terminate_backend({probe.pid})")
                    return
                if probe.is_idle():
                    probe.send(commit)

    def _prepare_primary(self, session: Session, settings: PrimarySettings) -> dict[str, str]:
        """Let the peers in through pg_hba.conf, and return the parameters of a primary."""
        self.monitor.address = settings.peers.get(self._node, "")
        addresses = {ipaddress.ip_address(address.partition("%")[0]) for address in settings.peers.values()}
        if any(address.is_loopback for address in addresses):  # Connections to all of those come from this one.
            addresses.add(ipaddress.ip_address("127.0.0.1"))
        networks = sorted(str(ipaddress.ip_network(address)) for address in addresses)
        rules = [f"host replication,postgres {ROLE} {network} scram-sha-256 {_HBA_COMMENT}\n" for network in networks]
        hba = self._data.path / session.setting("hba_file")
        rules += [line for line in self._data.read(hba).splitlines(keepends=True) if _HBA_COMMENT not in line]
        self._data.write(hba, "".join(rules))

        parameters = DETACHED | {"synchronous_standby_names": format_standby_names(settings.wait_for)}
        if session.setting("synchronous_commit") not in DURABLE_COMMIT_LEVELS:
            parameters["synchronous_commit"] = "on"
        for name, (default, value) in _RETENTION.items():
            if session.setting(name) == default:
                parameters[name] = value
        return parameters

    def _admit_replicas(self, session: Session, settings: PrimarySettings) -> None:
        """Set up the replication role, and a slot for each other peer and nobody else."""
        pid = self.server.postmaster()
        exists = session.value(f"to_regrole('{ROLE}')")
        if pid != self._role_set_by or not exists:
            self._data.prepare()
            verifier = literal(session.password_verifier(ROLE, self._password))
            session.rows(
                "SET synchronous_commit = local; SET log_statement = none; SET log_min_error_statement = panic;"
                "SET log_min_duration_statement = -1"
            )
            session.rows(
                f"{'ALTER' if exists else 'CREATE'} ROLE {ROLE} LOGIN REPLICATION PASSWORD {verifier};{_GRANTS}"
            )
            self._role_set_by = pid
        timeline = int(session.value(TIMELINE))
        wanted = {slot_name(node, timeline) for node in settings.peers if node != self._node}
        rows = session.rows("SELECT slot_name FROM pg_replication_slots WHERE starts_with(slot_name, 'covey_')")
        present = {row["slot_name"] for row in rows}
        for name in wanted - present:
            create_slot(session, name)
        for name in present - wanted:
            drop_slot(session, name)
