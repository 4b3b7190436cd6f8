"""The changes of an instance's role: starting as a replica, following, rejoining, and becoming the primary."""

from __future__ import annotations

import ipaddress
import logging
import re
import time
from contextlib import closing

from ....errors import Diverged, Failed
from ...api.replication import TIMEOUT_SECONDS, Primary, PrimarySettings
from .directory import CLONE, SHUT_DOWN_STATES, DataDirectory
from .monitor import (
    DURABLE_COMMIT_LEVELS,
    IDLE,
    NOBODY,
    PAUSED,
    ROLE,
    STATE_QUERY,
    Monitor,
    format_standby_names,
    is_set_by_hand,
)
from .options import InstanceOptions
from .server import LIMITS, Server
from .session import Session, connection_string, literal, poll
from .source import TIMELINE, Source, create_slot, drop_slot, release_slot, replication_target, slot_name
from .wal import UNENDED, Log, fork_offset, parse_lsn

log = logging.getLogger(__name__)

REPLAY_SETTLE_SECONDS = 0.5
"""A replica that has been idle for this long has retried its own log twice, and so has replayed all that it can."""

_DETACHED = {
    "primary_conninfo": "",
    "primary_slot_name": "",
    "synchronous_standby_names": NOBODY,
    "wal_retrieve_retry_interval": "200ms",
}
"""The parameters of a replica that follows nobody. If somebody promotes it by hand, it acknowledges no commit."""

_RETENTION = {"max_slot_wal_keep_size": ("-1", "4GB"), "wal_keep_size": ("0", "128MB")}
"""PostgreSQL's default of each parameter, and the value that replaces it."""

_PASSFILE = "covey.pgpass"
_SENDER_OPTIONS = "-c tcp_user_timeout=10s"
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


class Instance:
    """One node's copy of a database. `Replicable` describes the public methods."""

    def __init__(self, options: InstanceOptions, node: str) -> None:
        self._options = options
        self._node = node
        self._data = DataDirectory(options.data, node)
        self._password = options.replication_password.get_secret_value()
        self._role_set_by = 0
        """The postmaster in which this process has set up the replication role."""
        self.server = Server(options, self._data)
        self.monitor = Monitor(self.server)

    def start(self) -> None:
        if not self._data.identity().origin:
            raise Failed(f"{self._data.path} holds no database")
        self.server.disk.require()
        if self.server.role() == "replica" and self.server.postmaster() and self.server.is_ready():
            session = self.server.reload(_DETACHED)
        else:
            self.server.stop()
            self.server.start(_DETACHED)
            session = self.server.connect()
        with session:
            self._await_detached(session)

    def _await_detached(self, session: Session) -> dict[str, str]:
        """Return the state of a replica once its position is known and can no longer grow."""
        pid = self.server.postmaster()
        attempts = poll()
        while True:
            next(attempts)
            self.server.disk.check()
            state = session.rows(STATE_QUERY)[0]
            if state["startup"] == PAUSED:  # A paused replica neither drops a stream nor opens one.
                session.rows("SELECT pg_wal_replay_resume()")
            elif state["receiver"] == "waiting":  # Between two timelines, it ignores a change of primary_conninfo.
                self.server.terminate("walreceiver")
            elif not state["receiver"] and self.monitor.has_replayed(pid, state):
                return state

    def follow(self, primary: Primary) -> None:
        identity = self._data.identity()
        stream = self._stream(replication_target(primary, self._options), identity.data_id)
        with self.server.connect() as session:
            state = session.rows(STATE_QUERY)[0]
        if state["recovering"] != "t":
            raise Failed(f"the server in {self._data.path} is a primary")
        if state["source"] == stream and state["receiver"] == "streaming":
            self._data.store_term(primary.term)
            return
        with self.server.reload(_DETACHED) as session, closing(Source(primary, self._options, self._node)) as source:
            if source.origin != identity.origin:
                raise Failed(f"{primary.node} has another database than {self._data.path}")
            self._check_can_follow(session, source)
            self._data.store_term(primary.term)
            release_slot(source.session, source.slot)
            create_slot(source.session, source.slot)
            self._write_passfile()
            self.server.reload({"primary_conninfo": stream, "primary_slot_name": source.slot}).close()
            if not ipaddress.ip_address(source.client_address).is_loopback:
                self.monitor.address = source.client_address

    def _stream(self, target: str, name: str) -> str:
        """Return primary_conninfo. A WAL sender that is blocked on a lost replica would hold up checkpoints."""
        passfile = self._data.path / _PASSFILE
        return f"{target} {connection_string(application_name=name, passfile=passfile, options=_SENDER_OPTIONS)}"

    def _write_passfile(self) -> None:
        """PostgreSQL logs primary_conninfo, so the password is in a file."""
        escaped = self._password.replace("\\", "\\\\").replace(":", "\\:")
        self._data.write(self._data.path / _PASSFILE, f"*:*:*:{ROLE}:{escaped}\n", mode=0o600)

    def _check_can_follow(self, session: Session, source: Source) -> None:
        """Raise Diverged unless the replica's log is a prefix of the primary's, and the primary has the rest."""
        state = self._await_detached(session)
        stored = max(parse_lsn(state["received"]), parse_lsn(state["replayed"]))
        ours, theirs = Log.local(self._data.wal, source.segment_bytes), source.log()
        fork = fork_offset(ours.history(ours.timeline(stored)), theirs.history(source.timeline))
        common = min(stored, fork, source.offset())
        if stored > common and self._replays_beyond(session, common):
            raise Diverged("this copy has writes that the primary lacks")
        if source.has_lost_slot() or not theirs.reaches_back_to(common):
            raise Diverged("the primary no longer has the WAL that this copy needs")
        our_bytes, their_bytes = ours.bytes_before(common), theirs.bytes_before(common)
        if our_bytes and their_bytes and our_bytes != their_bytes:
            raise Diverged("this copy has other writes than the primary, on a timeline of the same number")

    def _replays_beyond(self, session: Session, offset: int) -> bool:
        """Return whether there is a whole record after an offset. A stream often ends with a part of one."""
        replayed, busy_at = 0, time.monotonic()
        for _ in poll():
            state = session.rows(STATE_QUERY)[0]
            previous, replayed = replayed, parse_lsn(state["replayed"])
            if replayed != previous:
                busy_at = time.monotonic()
            has_settled = state["startup"] == IDLE and time.monotonic() - busy_at > REPLAY_SETTLE_SECONDS
            if replayed > offset or has_settled:
                break
        return replayed > offset

    def rejoin(self, primary: Primary) -> None:
        if self._data.is_rejoining():
            self.server.stop()
        if self.server.processes():
            raise Failed(f"the server in {self._data.path} is running")
        self.server.await_exit()
        with closing(Source(primary, self._options, self._node)) as source:
            has_data = bool(self._data.identity().data_id)
            self._check_can_rejoin(source, has_data)
            if source.has_lost_slot():
                drop_slot(source.session, source.slot)
            release_slot(source.session, source.slot)
            create_slot(source.session, source.slot)
            self._data.begin_rejoin()
            if not has_data or not self._try_rewind(source):
                self._clone(source)
        self._data.write(self._data.path / "standby.signal", "")
        self._data.set_parameters(_DETACHED)
        self._data.finish_rejoin(primary.term)

    def _check_can_rejoin(self, source: Source, has_data: bool) -> None:
        """Raise Failed if the directory may hold the only copy of something, or if a new copy could not start."""
        origin = self._data.origin()
        if origin != source.origin and (has_data or origin):
            raise Failed(f"{self._data.path} is not a copy of the primary's database", "move its content away")
        self.server.program("pg_basebackup", source.version)
        self.server.find_config()
        if self.server.config == self._data.path and not source.has_config_in_data():
            raise Failed(
                f"the primary's configuration is outside its data directory, and {self._data.path} has none here",
                "copy its directory under /etc/postgresql from the primary, or set the option `config`",
            )
        for location in source.tablespaces().values():
            self._data.check_tablespace(location, source.version)

    def _try_rewind(self, source: Source) -> bool:
        try:
            self._rewind(source)
        except (Failed, FileNotFoundError) as error:
            self.server.stop()
            source.offset()  # Keep what is left unless the primary is still there.
            log.warning("%s cannot be rewound, and will be cloned: %s", self._data.path, error)
            return False
        return True

    def _rewind(self, source: Source) -> None:
        ours, theirs = Log.local(self._data.wal, source.segment_bytes), source.log()
        fork = fork_offset(ours.history(ours.timeline()), theirs.history(source.timeline))
        if fork == UNENDED or not ours.bytes_before(fork) or ours.bytes_before(fork) != theirs.bytes_before(fork):
            raise Failed("the two logs have no known point of divergence")
        if self._data.state() not in SHUT_DOWN_STATES:
            self.server.start(_DETACHED)
            with self.server.connect() as session:
                self._await_detached(session)
            self.server.stop()
        # pg_rewind reads the primary's timeline from its last checkpoint.
        source.session.rows("CHECKPOINT", TIMEOUT_SECONDS["rejoin"])
        arguments = (f"--target-pgdata={self._data.path}", f"--source-server={source.target} dbname=postgres")
        self.server.run("pg_rewind", source.version, "--no-ensure-shutdown", *arguments)
        first_segment = re.search(r"\(file (\w+)\)", self._data.read(self._data.path / "backup_label"))
        if first_segment is None or not (self._data.wal / first_segment[1]).exists():
            raise Failed("pg_rewind left no WAL to start from")
        # A rewound copy is consistent only after it has streamed what the primary wrote meanwhile.
        self._write_passfile()
        stream = self._stream(source.target, "covey-rewind")

        def check_source() -> None:
            if source.has_lost_slot():
                raise Failed("the primary no longer has the WAL that the rewound copy needs")

        self.server.start(_DETACHED | {"primary_conninfo": stream, "primary_slot_name": source.slot}, check_source)
        self.server.stop()

    def _clone(self, source: Source) -> None:
        """pg_basebackup needs an empty directory, while the data directory has the marker and may be a mount point."""
        clone, wal = self._data.path / CLONE, self._data.wal.resolve() / CLONE
        tablespaces = source.tablespaces()
        for location in tablespaces.values():
            self._data.check_tablespace(location, source.version)
        self._data.clear(tablespaces, source.version)
        release_slot(source.session, source.slot)
        arguments = (f"--pgdata={clone}", f"--waldir={wal}", f"--dbname={source.target}", f"--slot={source.slot}")
        self.server.run("pg_basebackup", source.version, "--checkpoint=fast", "--no-manifest", "-w", *arguments)
        self._data.remove(clone / "server.log")
        self._data.move_in()

    def promote(self, settings: PrimarySettings) -> None:
        """Every server starts as a standby, which cannot lower a limit. That takes a run as a primary in between."""
        self._promote(settings)
        with self.server.connect() as session:
            has_raised_limits = session.value(_HAS_RAISED_LIMITS) == "t"
        if has_raised_limits:
            self.server.stop()
            self.server.record_limits()
            self.start()
            self._promote(settings)

    def _promote(self, settings: PrimarySettings) -> None:
        self.server.disk.require()
        with self.server.connect() as session:
            state = session.rows(STATE_QUERY)[0]
        if state["recovering"] == "t":
            if not state["names"]:  # Only a restart proves that a replica which covey did not start will wait.
                self.server.stop()
                self.start()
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

        parameters = _DETACHED | {"synchronous_standby_names": format_standby_names(settings.wait_for)}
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
