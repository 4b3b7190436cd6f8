"""What an administrator does to a replicated database in one test, and the checks that follow every such test."""

import math
import re
import shlex
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from support.failover.site import ADDRESS, NAMES

from . import pgbackrest
from .cache import ClusterCache
from .cluster import SERVICE, Variant
from .faults import command_line, send_signal
from .replicated import AS_POSTGRES, DATA, REPLICATED, ReplicatedCluster
from .replicated_faults import ReplicatedRound
from .versions import PROGRAMS, VERSION

BACKUP = "/var/backups/db"
"""A directory that all hosts share."""

MAX_CONNECTIONS = 25

SETTINGS = f"""\
wal_level = logical
archive_mode = on
archive_command = 'true'
max_connections = {MAX_CONNECTIONS}
"""
"""The settings that some cases need, and that only a restart could change."""

CONDITIONS = "conditions: {service-degraded: {for: 3s}}\n"
"""The other conditions keep their defaults, because an outage must be reported within a minute."""

HAS_ITS_BACKLOG = """NOT EXISTS (
    SELECT FROM regexp_matches(pg_read_file('covey.backlog', 0, 99999, true), '"[0-9A-F]{8}([0-9A-F]{16})"', 'g') AS m
    WHERE m[1] < (SELECT min(substr(name, 9)) FROM pg_ls_waldir() WHERE length(name) = 24))"""
"""Whether a copy has all WAL that it takes for unarchived. A new clone does not, so its promotion raises an alert."""


class CaseCluster(ReplicatedCluster):
    """The hosts have `BACKUP`. The servers have `settings` from before the adoption until the first case ends."""

    def __init__(self, variant: Variant, settings: str, version: str, fencing: bool) -> None:
        super().__init__(variant, fencing, version)
        self.hosts.image_directory = "/dev/shm"  # Syncs are then cheap, and a power loss still discards the rest.
        self._settings = settings
        self.backup = self.hosts.directory / "backup"
        self.backup.mkdir()
        shutil.chown(self.backup, "postgres", "postgres")

    def boot_script(self) -> str:
        return f"{super().boot_script()}attach {self.backup} {BACKUP}\n{pgbackrest.boot_script(self.hosts)}"

    def copy_example(self) -> None:
        super().copy_example()
        with self.cluster_file.open("a") as file:
            file.write(CONDITIONS)

    def installation_script(self, name: str, configure: str = "") -> str:
        files = {"0-base.conf": SETTINGS, "case.conf": self._settings}
        directory = "/etc/postgresql/$version/main/conf.d"
        commands = [f"echo {shlex.quote(text)} > {directory}/{file}" for file, text in files.items()]
        return super().installation_script(name, "\n".join(commands))

    def config_directory(self, name: str) -> Path:
        return self.hosts[name].directory / "config" / self.version / "main"

    def save_logs(self, destination: Path) -> None:
        super().save_logs(destination)
        shutil.copy(self.alerts.path, destination)


class Case(ReplicatedRound):
    """A settled cluster. `owner` has the primary, `standby` the preferred replica, and `third` the remaining host."""

    cluster: CaseCluster

    def __init__(self, cluster: CaseCluster) -> None:
        standby, self.third = (name for name in NAMES if name != cluster.owner)
        super().__init__(cluster, standby)
        self.client = cluster.client
        self.sessions = ExitStack()
        self.is_reusable = True
        self.must_recover = True
        """False if the case leaves no complete service on purpose, and so checks the rows itself."""
        self._first_write = len(self.client.writes) - 1
        self._undo_statements: list[str] = []

    # Commands

    def covey(self, arguments: str) -> str:
        """Run a command that must succeed."""
        return self.cluster.run_covey(self.third, arguments)

    def try_covey(self, arguments: str) -> tuple[int, str]:
        """Return the exit code of a command, and its output and errors."""
        output, _, code = self.covey(f"{arguments} 2>&1 && echo ' 0' || echo \" $?\"").rpartition(" ")
        self.cluster.log(f"exit code {int(code)}: {output}")
        return int(code), output

    def assert_refused(self, arguments: str, reason: str) -> None:
        code, output = self.try_covey(arguments)
        assert code != 0 and re.search(reason, output), f"exit code {code}: {output}"

    def move_to(self, name: str) -> None:
        self.covey(f"failover move {SERVICE} --to {name}")
        self.cluster.wait_for_write(lambda write: write.host == name, f"a write on {name}")

    def as_postgres(self, name: str, command: str) -> str:
        """Run one of PostgreSQL's programs on a host."""
        self.cluster.log(f"{name}: {command}")
        return self.hosts[name].run(f"{AS_POSTGRES} {PROGRAMS}/{command}")

    # The database

    def sql(self, statements: str, name: str = "", undo: str = "") -> list[str]:
        """Run statements on a host, or else at the floating address. `undo` runs there when the case has ended."""
        rows = self.client.query(statements, self._address(name))
        assert rows is not None, f"failed on {name or 'the primary'}: {statements}"
        if undo:
            self._undo_statements.append(undo)
        return rows

    def wait_for_sql(self, expression: str, name: str = "") -> None:
        query = f"SELECT {expression}"
        self.wait(lambda: self.client.query(query, self._address(name)) == ["t"], expression)

    def open_session(self, statements: str, name: str = "") -> None:
        """Run statements in a session that stays open until `sessions` is closed or the case ends."""
        self.sessions.enter_context(self.client.session(f"{statements}; SELECT 'kept open'", self._address(name)))
        self.wait_for_sql("EXISTS (SELECT FROM pg_stat_activity WHERE query = 'SELECT ''kept open'';')", name)

    def configure(self, settings: str, *names: str) -> None:
        """Put settings in `conf.d` of some hosts, or else of all, until the case ends, and reload the servers."""
        for name in names or self.cluster.nodes:
            file = self.cluster.config_directory(name) / "conf.d/case.conf"
            if file.read_text().strip() != settings.strip():
                file.write_text(settings)
                self.reload(name)

    def reload(self, name: str) -> None:
        send_signal(self.processes(name, "bin/postgres"), signal.SIGHUP)

    def processes(self, name: str, title: str) -> list[psutil.Process]:
        return [process for process in self.hosts.database_processes(name) if title in command_line(process)]

    def crash(self, name: str) -> None:
        send_signal(self.hosts.database_processes(name), signal.SIGKILL)

    def restart_replica(self, name: str) -> None:
        """Stop a replica by hand, and wait until covey has started it again."""
        (started,) = self.sql("SELECT pg_postmaster_start_time()", name)
        self.as_postgres(name, f"pg_ctl stop --no-wait -D {DATA}")
        self.wait_for_sql(f"pg_postmaster_start_time() > '{started}'", name)

    @contextmanager
    def stalled_recovery(self, name: str) -> Iterator[None]:
        """Suspend each startup process of a host, which then takes as long as one that has hours of WAL to replay."""
        ended = threading.Event()

        def suspend() -> None:
            while not ended.wait(0.02):
                send_signal(self.processes(name, ": startup"), signal.SIGSTOP)

        thread = threading.Thread(target=suspend)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
            send_signal(self.processes(name, ": startup"), signal.SIGCONT)

    @contextmanager
    def planned_outage(self) -> Iterator[None]:
        """No alert is due while an operator keeps the service down."""
        self.cluster.checker.planned_until = math.inf
        yield
        self.cluster.checker.planned_until = time.monotonic()

    replication_cut = ReplicatedRound._replication_cut
    reboot_diverged_primary = ReplicatedRound._reboot_diverged_primary
    covey_processes = ReplicatedRound._covey_processes
    discard_copy = ReplicatedRound._replace_data

    # Results

    observe = ReplicatedRound._observe
    wait_for_takeover = ReplicatedRound._wait_for_takeover
    wait_for_restart = ReplicatedRound._wait_for_restart
    wait_for_report = ReplicatedRound._wait_for_report

    def wait(self, condition: Callable[[], object], description: str) -> None:
        self.cluster.wait(condition, description)

    def wait_for_commits(self, count: int = 20) -> None:
        """Wait for commits that are sent from now on."""
        now, first = time.monotonic(), len(self.client.writes)
        self.wait(lambda: sum(write.sent > now for write in self.client.writes[first:]) >= count, "commits")

    def has_alert(self, condition: str, reason: str) -> bool:
        """Return whether an alert is active with a reason. An alert is not sent again if only its reason changes."""
        sent = self.cluster.alerts.active().get(condition)
        if sent is None:
            return False
        return bool(re.search(reason, f"{sent} {self.cluster.listing(self.third).get('reason')}"))

    def wait_for_alert(self, condition: str, reason: str) -> None:
        self.wait(lambda: self.has_alert(condition, reason), f"the alert {condition} to say: {reason}")
        self.cluster.log(f"alerts: {self.cluster.alerts.active()}")

    def wait_for_takeover_or_alert(self, reason: str) -> None:
        """After the loss of the primary, a replica takes over, or an alert says why none may."""
        self.wait(lambda: self.cluster.owner != self.owner or self.has_alert("service-down", reason), "the outcome")
        self.cluster.log(f"the owner is {self.cluster.owner}; alerts: {self.cluster.alerts.active()}")

    def instance(self, name: str) -> dict[str, object]:
        """Return a node's line in `covey failover ls`."""
        instances = self.cluster.listing(self.third).get("instances", ())
        return next((instance for instance in instances if instance["node"] == name), {})

    def finish(self) -> None:
        """Undo the case. All copies must then return with every acknowledged row, and the alerts must end."""
        cluster = self.cluster
        self.sessions.close()
        self.configure("")
        for name in NAMES:
            cluster.switches.power_on(name)
        self.wait_for_commits(1)
        cluster.wait_until_redundant()
        if not self.must_not_restart:  # The cases come much faster than failures expire.
            self.wait(lambda: cluster.call(self.third, "failover", "clear", name=SERVICE), "`failover clear`")
        cluster.wait_until_settled()
        cluster.check_data()
        if self.must_not_restart:
            cluster.checker.check_undisturbed(self._first_write)
        for statements in reversed(self._undo_statements):
            self.sql(statements)
        lasting = {"service-down", "service-degraded", "service-blocked"}
        self.wait(lambda: not lasting & cluster.alerts.active().keys(), "the alerts to end")

    def _address(self, name: str) -> str:
        return self.cluster.address(name) if name else ADDRESS


class Cases:
    """The fixture `case`: `with case() as db` runs one `Case`."""

    def __init__(self, clusters: ClusterCache, test: str) -> None:
        self._clusters, self._test = clusters, test

    @contextmanager
    def __call__(
        self, variant: Variant = REPLICATED, adopted_with: str = "", version: str = VERSION, fencing: bool = False
    ) -> Iterator[Case]:
        """`adopted_with` has settings that the database already has when covey adopts it, which takes a new cluster."""
        if adopted_with:
            self._clusters.discard()
        setup = CaseCluster, variant, version, fencing
        with self._clusters.use(
            setup, lambda: CaseCluster(variant, adopted_with, version, fencing), self._test
        ) as cluster:
            cluster.wait_until_settled()
            cluster.log(f"case {self._test}; the owner is {cluster.owner}")
            case = Case(cluster)
            if not adopted_with:  # Those settings may keep the archive from working.
                for name in cluster.nodes:
                    case.wait_for_sql(HAS_ITS_BACKLOG, name)
            with case.sessions:
                yield case
            if case.must_recover:
                case.finish()
            cluster.checker.assert_no_violations()
            print(*cluster.events, sep="\n")
            cluster.events.clear()
        if not (case.is_reusable and case.must_recover):
            self._clusters.discard()
