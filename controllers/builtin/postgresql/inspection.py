"""Finds what is wrong with a running server's settings, files and catalogs, before a restart or a takeover shows it.

These queries cost more than the state query, and can wait for locks, so they run less often and may fail.
"""

import errno
import ipaddress
import os
import re
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

from covey.errors import Failed

from .access import PASSWORDLESS_METHODS, ROLE, ROLE_IS_INTACT, admits_replicas, find_owner_method
from .background import Background
from .databases import Databases
from .replica_checks import COMPARISON_INTERVAL_SECONDS, compare_with_primary, find_slot_problems
from .server import LIMITS, RECOVERY_OVERRIDES, Server
from .session import NoResponse, Session

INTERVAL_SECONDS = 1.0

RETRY_SECONDS = 10.0
"""The delay after an inspection without a response, or a failed `try_configuration`: a library may be installed."""

ARCHIVE_STALL_MINUTES = 5
"""How long a file may wait while nothing is archived. PostgreSQL counts a command that hangs as no failure."""

_FILES_QUERY = """
SELECT lower(name) AS name, setting, error FROM pg_file_settings
WHERE error IS NOT NULL OR name !~ '^(synchronous_standby_names|primary_.*|wal_retrieve_retry_interval)$' ORDER BY seqno
"""
"""The entries of the configuration files, without those that covey changes with each role."""

_SETTINGS_QUERY = """
SELECT name, setting, source FROM pg_settings
WHERE source = 'command line' OR pending_restart AND source <> 'override' AND name !~ '^recovery_target'
"""

_FACTS_QUERY = f"""
SELECT {ROLE_IS_INTACT} AS role_is_intact,
    (SELECT concat('line ', line_number, ': ', error) FROM pg_hba_file_rules WHERE error IS NOT NULL LIMIT 1) AS hba,
    EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS entry
        WHERE entry ~* '^synchronous_commit=(?!on|true|yes|1|remote_apply)') AS exempted,
    EXISTS (SELECT FROM pg_replication_slots WHERE NOT temporary AND slot_name !~ '^covey_')
        AND current_setting('max_slot_wal_keep_size') <> '-1' AS shares_limit,
    (SELECT last_failed_wal FROM pg_stat_archiver WHERE current_setting('archive_mode') <> 'off'
        AND last_failed_time > coalesce(last_archived_time, '-infinity')) AS unarchived,
    (SELECT min(replace(name, '.ready', '')) FROM pg_ls_archive_statusdir()
        WHERE current_setting('archive_mode') <> 'off' AND name LIKE '%.ready'
        AND greatest(modification, (SELECT last_archived_time FROM pg_stat_archiver))
            < now() - interval '{ARCHIVE_STALL_MINUTES} min') AS stalled,
    count(*) >= current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true), '0')::int AS is_full,
    bool_or(wait_event = 'SyncRep' AND state_change < now() - interval '5 s') AS commits_wait
FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'
"""


@dataclass
class Findings:
    """Texts for the fields of `InstanceStatus` that have these names."""

    refusing: list[str] = field(default_factory=list)
    unfit: list[str] = field(default_factory=list)
    alerts: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class Inspector:
    """Inspects one server. `address` is this node's, once a call has revealed it."""

    def __init__(self, server: Server) -> None:
        self.address = ""
        self._server = server
        self._data = server.data
        self._databases = Databases(server)
        self._findings = Findings()
        self._inspected = (0, "")  # The postmaster that the findings describe, and whether it was in recovery.
        self._due_at = 0.0
        self._is_changing = False
        self._comparison = Background(COMPARISON_INTERVAL_SECONDS)
        self._resolution = Background(RETRY_SECONDS)
        self._setup_errors: list[str] = []
        self._tried_entries: list[dict[str, str]] = []
        self._tried_at = 0.0
        self._start_error = ""

    @contextmanager
    def changing(self) -> Iterator[list[str]]:
        """Inspect nothing while a primary is being set up. The errors that are added to the list become alerts."""
        errors: list[str] = []
        self._is_changing = True
        try:
            yield errors
        finally:
            self._setup_errors, self._due_at, self._is_changing = errors, 0.0, False

    def inspect(self, pid: int, session: Session, state: dict[str, str]) -> Findings:
        """Return recent findings. If a query fails, the earlier ones stay, and its error is an alert."""
        if self._inspected != (pid, state["recovering"]):
            self._inspected, self._findings, self._due_at = (pid, state["recovering"]), Findings(), 0.0
            self._resolution = Background(RETRY_SECONDS)
        if self._is_changing or time.monotonic() < self._due_at:
            return self._findings
        self._due_at = time.monotonic() + INTERVAL_SECONDS
        try:
            self._findings = self._inspect(session, state)
        except (Failed, OSError) as error:
            if isinstance(error, NoResponse):  # Only the state query decides whether the server hangs.
                self._due_at = time.monotonic() + RETRY_SECONDS
            alert = f"its settings cannot be checked: {error.message if isinstance(error, Failed) else error}"
            if alert not in self._findings.alerts:
                self._findings.alerts.append(alert)
        return self._findings

    def _inspect(self, session: Session, state: dict[str, str]) -> Findings:
        findings = Findings()
        is_primary = state["recovering"] == "f"
        facts = session.rows(_FACTS_QUERY)[0]
        rules = self._data.read(self._data.path / state["hba"])
        self._check_parameters(session, findings, state)
        findings.unfit += self._find_rule_errors(state["hba"], rules, facts["hba"])
        # A restart of the primary may be the cure, and failover does not restart an instance that is unfit.
        host_faults = findings.alerts if is_primary else findings.unfit
        listed = re.findall(r"[^\s,]+", state["listen"])
        addresses = self._resolution.poll(lambda: _resolve(listed)) or listed
        host_faults += self._find_obstacles_to_replicas(state, addresses)
        if facts["is_full"] == "f":
            host_faults += self._databases.find_problems(session, rules)
        _check_listed_addresses(state, addresses, findings)
        if facts["exempted"] == "t":
            findings.warnings.append(
                "a role or database lowers synchronous_commit, so a failover can lose its commits: see \\drds in psql"
            )
        findings.alerts += find_slot_problems(session)
        if state["receiver"] == "streaming":
            findings.warnings += self._comparison.poll(lambda: compare_with_primary(self._server, state))
        if not is_primary:
            return findings
        if facts["shares_limit"] == "t":
            findings.warnings.append("max_slot_wal_keep_size also applies to your own slots, which can lose their WAL")
        if facts["is_full"] == "t":
            findings.refusing.append("all of max_connections are in use: end some sessions, or raise it")
        if facts["commits_wait"] == "t" and not state["names"]:
            findings.refusing.append("commits wait for a removed replica until the checkpointer is no longer busy")
        if facts["unarchived"]:
            findings.alerts.append(f"PostgreSQL cannot archive {facts['unarchived']}: see its log")
        elif facts["stalled"]:
            findings.alerts.append(
                f"PostgreSQL has archived nothing for {ARCHIVE_STALL_MINUTES} min, while {facts['stalled']} waits: "
                "its archive_command may hang, or be empty"
            )
        findings.alerts += self._setup_errors
        is_managed = self._data.identity().term > 0
        if is_managed and not admits_replicas(rules):
            findings.alerts.append(f"{state['hba']} does not begin with covey's rules, so replicas cannot reconnect")
        if is_managed and facts["role_is_intact"] == "f":
            findings.alerts.append(f"the role {ROLE} has lost rights, so replicas cannot reconnect: leave it to covey")
        return findings

    def _check_parameters(self, session: Session, findings: Findings, state: dict[str, str]) -> None:
        """Compare the files, the command line and the running values."""
        is_primary = state["recovering"] == "f"
        entries = session.rows(_FILES_QUERY)
        if error := self._find_start_error(entries):
            findings.unfit.append(f"PostgreSQL would not start with its present files: {error}")
        in_files = {entry["name"]: entry["setting"] for entry in entries}
        if in_files.get("max_wal_senders") == "0" != state["senders"]:
            findings.unfit.append("its files set max_wal_senders to 0, with which commits would not wait for replicas")
        if in_files.get("default_transaction_read_only", "").lower() in ("on", "true", "yes", "1"):
            read_only = findings.refusing if is_primary else findings.unfit
            read_only.append("its files set default_transaction_read_only")
        if is_primary and state["archive_mode"] != "off" and not in_files.get("restore_command"):
            findings.warnings.append(
                "a promotion may take the number of a timeline that the archive has: set restore_command on all hosts"
            )
        rows = session.rows(_SETTINGS_QUERY)
        if pending := [row["name"] for row in rows if row["source"] != "command line"]:
            findings.warnings.append(f"a restart is pending for {', '.join(pending)}")
        if pending and in_files.get("huge_pages") == "on" and "huge_page_size" not in in_files:
            needed = int(session.setting("shared_memory_size_in_huge_pages"))
            if needed > _count_huge_pages():  # `try_configuration` allocates no memory, so it misses this.
                findings.unfit.append(f"its files set huge_pages to on, and the host has fewer than {needed} of them")
        repeated = {*in_files, *self._server.overrides(), *(() if is_primary else LIMITS)}
        if lost := [row["name"] for row in rows if row["source"] == "command line" and row["name"] not in repeated]:
            findings.alerts.append(
                f"the next start will lack the command line's {', '.join(lost)}: set that in postgresql.conf"
            )
        overridden = [name for name, value in RECOVERY_OVERRIDES.items() if in_files.get(name, value) != value]
        if overridden:
            findings.warnings.append(f"covey starts the server without its {', '.join(overridden)}: remove that")

    def _find_start_error(self, entries: list[dict[str, str]]) -> str:
        """Try the files when they have changed. The entries' errors do not tell whether a restart would fail."""
        if not self._tried_entries and not any(entry["error"] for entry in entries):
            self._tried_entries = entries  # Trying them would delay the first status, and so a takeover.
        is_retry_due = self._start_error and time.monotonic() > self._tried_at + RETRY_SECONDS
        if entries != self._tried_entries or is_retry_due:
            self._start_error = self._server.try_configuration()
            self._tried_entries, self._tried_at = entries, time.monotonic()
        return self._start_error

    def _find_rule_errors(self, path: str, rules: str, syntax_error: str) -> Iterator[str]:
        if syntax_error:
            yield f"PostgreSQL cannot load {path}: {syntax_error}"
        owner = self._data.owner().pw_name
        if find_owner_method(rules, owner) not in ("", *PASSWORDLESS_METHODS):
            yield f"{path} would lock covey out: begin its local rules with `local postgres {owner} peer`"
        with self._data.as_owner():
            is_writable = os.access((self._data.path / path).resolve().parent, os.W_OK, effective_ids=True)
        if not is_writable and not admits_replicas(rules):
            yield f"covey cannot add its rules to {path}: give its directory to {owner}"

    def _find_obstacles_to_replicas(self, state: dict[str, str], addresses: list[str]) -> Iterator[str]:
        if state["senders"] == "0":
            yield "max_wal_senders is 0, so replicas cannot connect: raise it and restart PostgreSQL"
        if int(state["port"]) != self._server.options.port:
            yield f"the server has port {state['port']}, not {self._server.options.port}: correct the option `port`"
        if self.address and not _listens_on(addresses, self.address):
            yield (
                f"listen_addresses is '{state['listen']}', so replicas cannot reach {self.address}: "
                "add that address and restart PostgreSQL"
            )


def _count_huge_pages() -> int:
    return sum(int(file.read_text()) for file in Path("/proc/sys/vm").glob("nr_*hugepages"))


def _resolve(entries: list[str]) -> list[str]:
    """Replace the host names of listen_addresses with their addresses. A name without any stays, as does localhost."""
    addresses = []
    for entry in entries:
        try:
            found = [] if entry in ("*", "localhost") else socket.getaddrinfo(entry, None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            found = []
        addresses += [str(target[0]) for *_, target in found] or [entry]
    return addresses


def _check_listed_addresses(state: dict[str, str], addresses: list[str], findings: Findings) -> None:
    """Report addresses that the server could not bind at its start: those that exist by now, and those that do not.

    On a replica, an absent address is probably the service's, unless the list is one for all hosts and has their own.
    """
    has_primarys_address = any(f"host='{address}'" in state["source"] for address in addresses)
    is_replica = state["recovering"] == "t"
    unbound = findings.unfit if is_replica else findings.refusing
    absent = findings.unfit if state["source"] and not has_primarys_address else findings.warnings
    advice = "set listen_addresses to '*' and restart PostgreSQL"
    for address in addresses:
        try:
            family, kind, _, _, target = socket.getaddrinfo(
                address, state["port"], type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
            )[0]
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(target)  # This fails if the server listens there.
            unbound.append(f"the server does not listen on {address}, which appeared after its start: {advice}")
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                absent.append(f"the server would not listen on {address} if that moved to this host: {advice}")


def _listens_on(entries: list[str], address: str) -> bool:
    """Return whether listen_addresses may include an address, as `*` or a name that is not resolved may."""
    wanted = ipaddress.ip_address(address)
    for entry in chain.from_iterable(("127.0.0.1", "::1") if entry == "localhost" else (entry,) for entry in entries):
        try:
            listed = ipaddress.ip_address(entry)
        except ValueError:
            return True
        if listed == wanted or (listed.is_unspecified and listed.version == wanted.version):
            return True
    return False
