"""Makes an instance the primary, and tells it which replicas to admit and to wait for."""

import logging
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from covey.controllers.api.replication import PrimarySettings
from covey.errors import Failed, Unsupported

from .access import GRANTS, MARK, ROLE, ROLE_ATTRIBUTES, ROLE_IS_INTACT, with_replica_rules
from .directory import FALLBACK_FILE, PRODUCTION_STATE, SHUT_DOWN_AS_PRIMARY_STATE, quote_parameter
from .instance import DETACHED, Instance
from .monitor import DURABLE_COMMIT_LEVELS, NOBODY, format_standby_names, is_set_by_hand
from .session import Refused, Session, literal, poll
from .source import TIMELINE, create_slot, drop_slot, slot_name
from .timelines import skip_archived_timelines

log = logging.getLogger(__name__)

_RETENTION = {"max_slot_wal_keep_size": "4GB", "wal_keep_size": "128MB"}
"""The value of each parameter that nobody has set."""

_REPLAY_CHECK_SECONDS = 0.5
"""How often a promotion looks for queries that hold it up. Most promotions end before the first look."""

_EMPTY_COMMIT = "SELECT pg_logical_emit_message(true, 'covey', '')"

_HAS_USER_SLOTS = "EXISTS (SELECT FROM pg_replication_slots WHERE NOT temporary AND slot_name !~ '^covey_')"


class PrimaryRole:
    """The changes of one instance as the primary. `Replicable` describes the public methods."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.server = instance.server
        self.monitor = instance.monitor
        self._data = instance.server.data
        self._password = instance.server.options.replication_password.get_secret_value()
        self._verifier = ""
        """The hash of the password that this process has given the replication role."""

    def promote(self, settings: PrimarySettings) -> None:
        """Promote the server, and restart it if it had to start with higher `LIMITS` than its files have.

        A standby needs limits as high as those in pg_control, and only a run as a primary records lower ones there.
        """
        self._promote(settings)
        if self.server.has_raised_limits() and not self.monitor.status().unfit and self._has_wal_senders():
            self.server.stop()
            self.server.record_limits()
            self._instance.start()
            self._promote(settings)

    def _has_wal_senders(self) -> bool:
        """Without WAL senders in its files, commits would not wait for replicas after the server's next start."""
        return self.server.configured("max_wal_senders") != "0"

    def _promote(self, settings: PrimarySettings) -> None:
        self.server.disk.require()
        state = self.monitor.await_state()
        if state["recovering"] == "f":
            self.configure_primary(settings)
            return
        if settings.wait_for and state.get("senders") == "0":
            raise Failed("max_wal_senders is 0, so commits would not wait for replicas", "raise it")
        if not state["names"]:  # Only a restart proves that a replica which covey did not start will wait.
            self.server.stop()
            self._instance.start()
        self._data.store_term(settings.term)
        with self.monitor.inspector.changing() as errors:
            self._write_rules(state["hba"], settings, errors)
            self.server.apply(self._prepare_parameters(settings))
            if self.monitor.await_state()["commit_level"] not in DURABLE_COMMIT_LEVELS:
                self.server.apply({"synchronous_commit": "on"})
            skip_archived_timelines(self.server, state)
            self.server.begin_promotion()
            self._await_promotion()
            with (
                _collect_error("the primary cannot be set up for replicas", errors),
                self.server.connect() as session,
            ):
                self._serve_replicas(session, settings, errors)

    def _await_promotion(self) -> None:
        checked_at = time.monotonic()
        for _ in poll():
            if not self.server.postmaster():
                raise Failed(f"the server in {self._data.path} has stopped during its promotion", "see its log")
            if self._data.state() == PRODUCTION_STATE and self.server.is_ready():
                return
            self.server.disk.check()
            if time.monotonic() - checked_at > _REPLAY_CHECK_SECONDS and self.server.is_ready():
                checked_at = time.monotonic()
                with suppress(Refused):
                    self._instance.release_replay(self.monitor.await_state())

    def restart_primary(self, settings: PrimarySettings) -> None:
        if not self.server.processes():
            is_recovery_requested = self.server.role() == "replica" or (self._data.path / "recovery.signal").exists()
            if is_recovery_requested or self._data.state() != SHUT_DOWN_AS_PRIMARY_STATE:
                raise Unsupported(f"the server in {self._data.path} was not shut down cleanly as a primary")
            if not self._has_wal_senders():
                raise Unsupported("only a start as a standby raises max_wal_senders")
            self._data.store_term(settings.term)
            parameters = self._prepare_parameters(settings)
            if self.server.configured("synchronous_commit") not in DURABLE_COMMIT_LEVELS:
                parameters["synchronous_commit"] = "on"
            self.server.start_as_primary(parameters)
        self.configure_primary(settings)

    def configure_primary(self, settings: PrimarySettings) -> None:
        if self.server.role() != "primary":
            raise Failed(f"the server in {self._data.path} is not a primary")
        try:
            state = self.monitor.await_state()
        except Refused:
            self._replace_list_without_session(settings)
            raise
        if state["recovering"] == "t":
            raise Failed(f"the server in {self._data.path} is still in recovery")
        if is_set_by_hand(state["names"]):
            log.warning("synchronous_standby_names was set by hand to %s, and is replaced", state["names"])
        with self.monitor.inspector.changing() as errors:
            self._data.store_term(settings.term)
            self._write_rules(state["hba"], settings, errors)
            if settings.wait_for and state["names"] in ("", NOBODY):
                self._make_commits_wait(state["names"])
            # Waiting commits may have used up the connections. They are released before this needs a new one.
            with self.server.reload(self._prepare_parameters(settings)) as session:
                # Commits that wait for a removed replica are released only when another one confirms something.
                session.rows(f"SET LOCAL synchronous_commit = local; {_EMPTY_COMMIT}")
                if session.setting("synchronous_commit") not in DURABLE_COMMIT_LEVELS:
                    log.warning("synchronous_commit was lowered, so commits did not wait for replicas; it is on again")
                    self.server.reload({"synchronous_commit": "on"}).close()
                self._serve_replicas(session, settings, errors)

    def _prepare_parameters(self, settings: PrimarySettings) -> dict[str, str]:
        """Return a primary's parameters. Empty the fallback's list first, or an empty list looks like a manual edit."""
        if not settings.wait_for and (self._data.path / FALLBACK_FILE).exists():
            self._write_fallback_file(settings)
        return DETACHED | {"synchronous_standby_names": format_standby_names(settings.wait_for)}

    def _replace_list_without_session(self, settings: PrimarySettings) -> None:
        """Release commits that fill all connections. A first list is not set, since it needs `_make_commits_wait`."""
        if self.server.configured("synchronous_standby_names") not in ("", NOBODY):
            self._data.store_term(settings.term)
            self.server.signal(self._prepare_parameters(settings))

    def _make_commits_wait(self, names: str) -> None:
        """Commits begin to wait only when the checkpointer has read the setting, and only a waiting one shows that."""
        commit = f"SET synchronous_commit = on; {_EMPTY_COMMIT}"
        try:
            with self.server.reload({"synchronous_standby_names": NOBODY}) as session, self.server.connect() as probe:
                for _ in poll(5.0, "commits do not wait for replicas: max_wal_senders is 0, or a checkpoint is slow"):
                    if session.value(f"SELECT wait_event FROM pg_stat_activity WHERE pid = {probe.pid}") == "SyncRep":
                        session.value(f"pg_terminate_backend({probe.pid})")
                        return
                    if probe.is_idle():
                        probe.send(commit)
        except BaseException:
            self.server.signal({"synchronous_standby_names": names})
            raise

    def _write_rules(self, hba_file: str, settings: PrimarySettings, errors: list[str]) -> None:
        """Let the peers in through pg_hba.conf. That takes effect at the next reload."""
        self.monitor.inspector.address = settings.peers.get(self._instance.node, "")
        path = self._data.path / hba_file
        with _collect_error(f"{path} cannot be changed", errors):
            self._data.write(path, with_replica_rules(self._data.read(path), settings.peers.values()))

    def _serve_replicas(self, session: Session, settings: PrimarySettings, errors: list[str]) -> None:
        """Set up what replicas need. They may have it already, so a failure is no reason to give up the primary."""
        with _collect_error(f"the role {ROLE} cannot be set up", errors):
            self._set_up_role(session)
        with _collect_error("the replicas' slots cannot be set up", errors):
            self._set_up_slots(session, settings)
        with _collect_error("the retention of WAL cannot be set", errors):
            self._set_retention(session)
        try:
            self._install_fallback(settings)
        except OSError as error:
            log.warning("ALTER SYSTEM RESET ALL would keep commits from waiting for replicas: %s", error)

    def _write_fallback_file(self, settings: PrimarySettings) -> None:
        fallback = self._data.path / FALLBACK_FILE
        text = f"synchronous_standby_names = {quote_parameter(format_standby_names(settings.wait_for))}\n"
        raised_level = "synchronous_commit = 'on'\n"
        if raised_level in self._data.read(self._data.path / "postgresql.auto.conf") + self._data.read(fallback):
            text += raised_level
        self._data.write(fallback, text)

    def _install_fallback(self, settings: PrimarySettings) -> None:
        """Repeat the settings that protect commits in an included file, which `ALTER SYSTEM RESET ALL` leaves alone."""
        self._write_fallback_file(settings)
        includer = self.server.config / "postgresql.conf"
        if not includer.exists():
            return
        # A file of its own is better, since configuration management may restart a server whose main file has changed.
        if re.search(r"^include_dir\W+conf\.d'", self._data.read(includer), re.MULTILINE):
            includer = self.server.config / "conf.d" / FALLBACK_FILE
        name = FALLBACK_FILE if includer.parent == self._data.path else str(self._data.path / FALLBACK_FILE)
        include = f"include_if_exists = {quote_parameter(name)} {MARK}"
        lines = self._data.read(includer).splitlines()
        if lines[-1:] != [include]:  # Later lines would override it.
            others = [line for line in lines if MARK not in line]
            self._data.write(includer, "\n".join([*others, include, ""]), mode=0 if includer.exists() else 0o644)

    def _set_up_role(self, session: Session) -> None:
        """The password has a transaction of its own, because an extension may reject its hash."""
        stored = session.value(f"SELECT rolpassword FROM pg_authid WHERE rolname = '{ROLE}'")
        if session.value(ROLE_IS_INTACT) == "f":
            verb = "ALTER" if session.value(f"to_regrole('{ROLE}')") else "CREATE"
            session.rows(f"SET LOCAL synchronous_commit = local; {verb} ROLE {ROLE} {ROLE_ATTRIBUTES}; {GRANTS}")
        if not stored or stored != self._verifier:
            self._data.prepare()
            verifier = session.password_verifier(ROLE, self._password)
            session.rows(f"SET LOCAL synchronous_commit = local; ALTER ROLE {ROLE} PASSWORD {literal(verifier)}")
            self._verifier = verifier

    def _set_up_slots(self, session: Session, settings: PrimarySettings) -> None:
        """Keep a slot for each other peer and nobody else."""
        timeline = int(session.value(TIMELINE))
        wanted = {slot_name(node, timeline) for node in settings.peers if node != self._instance.node}
        rows = session.rows("SELECT slot_name FROM pg_replication_slots WHERE starts_with(slot_name, 'covey_')")
        present = {row["slot_name"] for row in rows}
        for name in present - wanted:
            drop_slot(session, name)
        for name in sorted(wanted - present):
            create_slot(session, name)

    def _set_retention(self, session: Session) -> None:
        """The limit applies to all slots, so it is not introduced while the user has slots that may rely on none."""
        names = ", ".join(map(literal, _RETENTION))
        rows = session.rows(f"SELECT name FROM pg_settings WHERE name IN ({names}) AND source = 'default'")
        parameters = {row["name"]: _RETENTION[row["name"]] for row in rows}
        if session.value(_HAS_USER_SLOTS) == "t":
            parameters.pop("max_slot_wal_keep_size", None)
        if parameters:
            self.server.reload(parameters).close()


@contextmanager
def _collect_error(failure: str, errors: list[str]) -> Iterator[None]:
    try:
        yield
    except Failed as error:
        errors.append(f"{failure}: {error.message}")
    except OSError as error:
        errors.append(f"{failure}: {error.strerror}")
