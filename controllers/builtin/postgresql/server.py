"""The processes of one PostgreSQL server: finding, starting and stopping them, and running its programs."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

import psutil
from covey.controllers.api.replication import TIMEOUT_SECONDS
from covey.controllers.commands.subprocesses import DEFAULT_PATH, CommandResult, run_command
from covey.controllers.host.procfs import is_process_killed
from covey.errors import Failed
from psycopg import pq

from .access import find_owner_method, with_owner_rule
from .directory import SHUT_DOWN_STATES, SHUTTING_DOWN_STATE, DataDirectory
from .disk import Disk
from .options import InstanceOptions
from .session import (
    RESPONSE_TIMEOUT_SECONDS,
    SUPERUSER_SETTINGS,
    SUPERUSER_SETTINGS_SINCE_17,
    Refused,
    Session,
    connection_string,
    poll,
)

DEBIAN_CONFIG = Path("/etc/postgresql")
MIN_VERSION = 15

FIRST_USER_OID = 16384
"""The id of the first table, role or other object that is created after initdb."""

REPLICA_WAIT_SECONDS = 1.0
"""How long a shutdown waits for replicas, before and after its checkpoint."""

ARCHIVE_WAIT_SECONDS = (0.1, 0.5)
"""How long after its checkpoint a shutdown lets the archiver begin another file, and finish one."""

FAST_SHUTDOWN_SECONDS = 20.0
"""After this time, a shutdown gives up its checkpoint and kills the processes."""

START_CHECK_SECONDS = 0.5
"""The time between other checks while a start waits for the server to be ready. Most starts end before the first."""

RELOAD_SECONDS = 2.0
"""How long the server is given to apply changed parameters."""

SHELL_SECONDS = 600.0
"""How long one of the user's commands may run."""

EXIT_SECONDS = 5.0
"""How long a start waits for the killed processes of the previous run."""

LIMITS = {
    "max_connections": "max_connections",
    "max_worker_processes": "max_worker_processes",
    "max_wal_senders": "max_wal_senders",
    "max_prepared_transactions": "max_prepared_xacts",
    "max_locks_per_transaction": "max_locks_per_xact",
}
"""The parameters that must be at least as high on a standby as on its last primary, and their names in pg_control."""

RECOVERY_OVERRIDES = {
    "hot_standby": "on",
    "recovery_min_apply_delay": "0",
    "recovery_target_timeline": "latest",
    **{f"recovery_target{kind}": "" for kind in ("", "_lsn", "_name", "_time", "_xid")},
}
"""With other values, a standby would not replay everything at once, or would promote itself."""

_DATA_DIRECTORY = re.compile(r"^\s*data_directory\s*=?\s*'([^']*)'", re.MULTILINE)


class Killed(Failed):
    """A program has got SIGKILL, as all programs of a service do at the end of its stop."""


class Server:
    """The server of one data directory, whoever has started it."""

    def __init__(self, options: InstanceOptions, data: DataDirectory) -> None:
        self.options = options
        self.data = data
        self.disk = Disk(data)
        self.find_config()

    def find_config(self) -> None:
        """Find the directory of postgresql.conf."""
        self.config = self.options.config or self._debian_config() or self.data.path

    def _debian_config(self) -> Path | None:
        for file in sorted(DEBIAN_CONFIG.glob("*/*/postgresql.conf")):
            with suppress(OSError):
                named = _DATA_DIRECTORY.findall(file.read_text(errors="replace"))
                if named and Path(named[-1]).resolve() == self.data.path.resolve():
                    return file.parent
        return None

    def debian_name(self) -> str:
        """Return `VERSION-NAME` if Debian's tools know this server."""
        if self.config.parent.parent != DEBIAN_CONFIG:
            return ""
        return f"{self.config.parent.name}-{self.config.name}"

    def role(self) -> Literal["primary", "replica"]:
        """Return the role that the server has while it runs. PostgreSQL removes standby.signal in a promotion."""
        is_replica = (self.data.path / "standby.signal").exists() or self.data.is_rejoining()
        return "replica" if is_replica else "primary"

    def postmaster(self) -> int:
        """Return the id of the main process, or 0."""
        with suppress(ValueError):
            if self._runs_here(pid := int(self._pid_file()[0])) and not is_process_killed(pid):
                return pid
        return next((pid for pid, title in self.processes().items() if title and not title.startswith("postgres:")), 0)

    def processes(self) -> dict[int, str]:
        """Return the titles of all processes by id, including those that have outlived the main one.

        A process that has been killed does not count. A hung disk can keep it from exiting, but it never runs again.
        """
        titles = {}
        for pid in filter(self._runs_here, psutil.pids()):
            with suppress(OSError):
                if not is_process_killed(pid):
                    titles[pid] = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
        return titles

    def _runs_here(self, pid: int) -> bool:
        """Every process of a server has the data directory as its working directory.

        The path is compared first, since the directory may have been removed, hidden by a mount, or lost with its disk.
        """
        process = Path(f"/proc/{pid}")
        try:
            if (process / "comm").read_bytes() not in (b"postgres\n", b"postmaster\n"):
                return False
            directory = str((process / "cwd").readlink()).removesuffix(" (deleted)")
            if directory == os.path.realpath(self.data.path) and (process / "root").samefile("/"):
                return True
            return (process / "cwd").samefile(self.data.path)
        except PermissionError:
            # Without the right to inspect a process, trust the file rather than start a second server.
            return self._pid_file()[0] == str(pid)
        except OSError:
            return False

    def _pid_file(self) -> list[str]:
        """Return the lines of postmaster.pid, or empty ones. A server must be stoppable after its disk has failed."""
        lines = []
        with suppress(OSError):
            lines = self.data.read(self.data.path / "postmaster.pid").splitlines()
        return [line.strip() for line in lines] + [""] * 8

    def is_ready(self) -> bool:
        """Return whether the server has finished starting, and has not begun to stop."""
        return self._pid_file()[7] == "ready"

    def explain_unready(self) -> str:
        """Return why a running server is not ready."""
        reasons = {
            "starting": "it is starting, and has not replayed enough WAL to admit sessions",
            "stopping": "it is shutting down, and waits for its sessions or its checkpoint",
            "standby": "it was started with hot_standby off",
        }
        return reasons.get(self._pid_file()[7], "its postmaster.pid is missing or incomplete")

    def _socket(self) -> str:
        port, directory = self._pid_file()[3:5]
        if not directory:
            raise Failed(f"the server in {self.data.path} is not running, or has no Unix socket")
        return connection_string(host=self.data.path / directory, port=port, user=self.data.owner().pw_name)

    def connect(self, database: str = "postgres") -> Session:
        """Connect as the superuser, by peer authentication. If pg_hba.conf has lost the rule for that, add it."""
        settings = SUPERUSER_SETTINGS
        if self._version() not in ("15", "16"):
            settings = settings | SUPERUSER_SETTINGS_SINCE_17
        try:
            return Session(self._socket(), self.data.as_owner(), settings, database)
        except Refused:
            if self.ping() != pq.Ping.OK or not self._restore_owner_rule():
                raise
        return Session(self._socket(), self.data.as_owner(), settings, database)

    def _restore_owner_rule(self) -> bool:
        """Return whether the rule was missing, and has been added."""
        with suppress(Failed, OSError):
            path, owner = self.data.path / self.configured("hba_file"), self.data.owner().pw_name
            rules = self.data.read(path)
            if rules and not find_owner_method(rules, owner):
                self.data.write(path, with_owner_rule(rules, owner))
                self.signal({})
                return True
        return False

    def ping(self) -> int:
        """Return a `pq.Ping`: REJECT while the server starts, recovers or stops, and OK for any other response."""
        target = f"{self._socket()} dbname=postgres connect_timeout=2 options='-c lock_timeout=1'"
        with self.data.as_owner():
            return pq.PGconn.ping(target.encode())

    def signal(self, parameters: Mapping[str, str]) -> None:
        """Set parameters, and tell the server to read its files, without waiting for that."""
        self.data.set_parameters(parameters)
        _send_signal(self.postmaster(), signal.SIGHUP)

    def apply(self, parameters: Mapping[str, str]) -> None:
        """Set parameters of a standby, and wait until it has them, if it admits a session that can show that."""
        with suppress(Refused):
            self.reload(parameters).close()

    def reload(self, parameters: Mapping[str, str]) -> Session:
        """Set parameters, and return a new session that has them.

        The postmaster signals all of its processes before it accepts that session. A WAL sender then reads the files
        before it handles the acknowledgement of any later commit.
        """
        self.signal(parameters)
        deadline = time.monotonic() + RELOAD_SECONDS
        attempts = poll()
        while True:
            next(attempts)
            session = self.connect()
            ignored = [name for name, value in parameters.items() if session.setting(name) != value]
            if not ignored:
                return session
            session.close()
            if time.monotonic() > deadline:
                reason = self.try_configuration() or "the server's command line may override it"
                raise Failed(f"PostgreSQL has not applied {', '.join(ignored)}: {reason}", f"see {self._log()}")

    def start_as_primary(self, parameters: Mapping[str, str]) -> None:
        """Start a primary that was shut down cleanly, with its slots, and wait until it accepts connections."""
        self.find_config()
        self.await_exit()
        self.data.set_parameters(parameters)
        self._launch({}, lambda: None)

    def start(self, parameters: Mapping[str, str], check: Callable[[], object] = lambda: None) -> None:
        """Start the stopped server as a standby, and wait until it accepts connections or `check` raises or is true.

        A limit that is configured too low for a standby is raised for this run.
        """
        self.find_config()
        if not (self.config / "postgresql.conf").exists():
            raise Failed(f"no postgresql.conf was found for {self.data.path}", "copy it, or set the option `config`")
        self.await_exit()
        self.data.make_standby()
        self.data.remove_unused_placeholders()
        self.data.set_parameters(parameters)
        self.data.remove(*self.data.path.glob("pg_replslot/covey_*"))
        try:
            self._launch({}, check)
        except Failed:
            if self.postmaster() or not (limits := self._find_required_limits()):
                raise
            self._launch(limits, check)

    def _find_required_limits(self) -> dict[str, int]:
        """Return the last primary's value of each limit that is lower here, or nothing if that is unknown."""
        self.disk.check()
        try:
            control = self.run("pg_controldata", self._version(), str(self.data.path))
            recorded = dict(re.findall(r"^(\w+) setting: +(\d+)$", control, re.MULTILINE))
            required = {name: int(recorded.get(label, 0)) for name, label in LIMITS.items()}
            return {name: value for name, value in required.items() if value > int(self.configured(name))}
        except Failed:
            return {}

    def check_upgraded(self) -> None:
        """Raise Failed if this is the empty database that a failed pg_upgrade has left beside the real one."""
        if not (former := self.data.find_other_version()):
            return
        control = self.run("pg_controldata", self._version(), str(self.data.path))
        next_oid = re.search(r"NextOID: +(\d+)", control)
        if next_oid and int(next_oid[1]) < FIRST_USER_OID:
            raise Failed(
                f"{self.data.path} holds an empty database, while {former} has one that covey has run",
                "finish pg_upgrade, or go back to that directory, or move it away",
            )

    def configured(self, name: str, overridden: bool = True) -> str:
        """Return the value that a parameter would have after a start, or else the one that covey overrides."""
        arguments = [each for each in self._arguments() if overridden or not each.startswith(f"--{name}=")]
        return self.run("postgres", self._version(), "-C", name, *arguments).removesuffix("\n")

    def try_configuration(self) -> str:
        """Return why PostgreSQL would not start with its present files, in its own words, or "".

        To compute the size of its shared memory, it checks all settings, and loads its libraries and its TLS key. That
        needs a data directory that is not locked, so it gets one that has links to everything but the lock file.
        """
        with self.data.as_owner():
            scratch = tempfile.mkdtemp(prefix="covey-trial-")
        try:
            with self.data.as_owner():
                for entry in self.data.path.iterdir():
                    if entry.name != "postmaster.pid":
                        Path(scratch, entry.name).symlink_to(entry)
            arguments = (f"--data_directory={scratch}", "--lc_messages=C")
            result = self.inspect("postgres", "-C", "shared_memory_size", *self._arguments(), *arguments)
        finally:
            self.data.remove(Path(scratch))
        if result.code == 0:
            return ""
        messages = re.findall(r"(?:LOG|FATAL):  (.*)", result.errors) or result.errors.splitlines()
        return "; ".join(messages[:3]).replace(scratch, str(self.data.path)) or "it gives no reason"

    def inspect(self, program: str, *arguments: str) -> CommandResult:
        """Run a program that only reads, for a status. Any exit code is a result."""
        command = self._command(program, self._version(), *arguments)
        return run_command(command, timeout=RESPONSE_TIMEOUT_SECONDS, env=self._environment())

    def _environment(self) -> dict[str, str]:
        return {"PATH": DEFAULT_PATH, "HOME": self.data.owner().pw_dir, "LANG": "C.UTF-8"}

    def begin_promotion(self) -> None:
        """Tell the standby to end its recovery."""
        try:
            with self.connect() as session:
                session.rows("SELECT pg_promote(false) WHERE pg_is_in_recovery()")
        except Refused:
            self.run("pg_ctl", self._version(), "promote", "--no-wait", f"--pgdata={self.data.path}")

    def has_raised_limits(self) -> bool:
        """Return whether the running server was started with higher limits than its files have."""
        command_line = self.data.read(self.data.path / "postmaster.opts")
        return any(f"--{name}=" in command_line for name in LIMITS)

    def record_limits(self) -> None:
        """Make a stopped primary write its configured limits to its log and to pg_control. No client can connect."""
        self.await_exit()
        self.run("postgres", self._version(), "--single", *self._arguments(), "postgres")

    def _version(self) -> str:
        return self.data.read(self.data.path / "PG_VERSION").strip()

    def _launch(self, limits: Mapping[str, int], check: Callable[[], object]) -> None:
        self._remove_stale_files()
        arguments = [*self._arguments(), *(f"--{name}={value}" for name, value in limits.items())]
        self._create_directories()
        with self.data.as_owner():
            log = os.open(self._log(), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
        with os.fdopen(log, "ab") as output, self.data.open_handle() as handle:
            start = output.tell()
            process = subprocess.Popen(
                self._command("postgres", self._version(), *arguments),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self.data.path,
                env=self._environment(),
                start_new_session=True,
                pass_fds=[handle],
            )
        threading.Thread(target=process.wait, name="postgres", daemon=True).start()
        checked_at = time.monotonic()
        for _ in poll():
            if self.is_ready():
                return
            if process.returncode is not None:
                raise Failed(f"PostgreSQL did not start: {self._logged_error(start)}", f"see {self._log()}")
            self.disk.check()
            if time.monotonic() - checked_at > START_CHECK_SECONDS:
                checked_at = time.monotonic()
                if check():
                    return

    def _create_directories(self) -> None:
        """Create those that a reboot may have removed. Root must not create one that only the owner's files name."""
        owner = self.data.owner()
        for directory in (self.options.socket_directory, self._log().parent):
            if directory is not None and not directory.exists():
                directory.mkdir()
                os.chown(directory, owner.pw_uid, owner.pw_gid, follow_symlinks=False)
                with self.data.as_owner():
                    directory.chmod(0o755)

    def await_exit(self) -> None:
        """Wait until the stopped server's data can be changed: its disk works, and no killed process is left."""
        self.disk.require()
        for _ in poll(EXIT_SECONDS, f"killed processes of the server in {self.data.path} have not exited"):
            if not any(map(self._runs_here, psutil.pids())):
                return

    def overrides(self) -> dict[str, object]:
        """Return the parameters that covey gives on the command line.

        A standby must not read the archive, whose timelines it would follow before covey has compared the histories.
        """
        settings = {
            "data_directory": self.data.path,
            "port": self.options.port,
            "listen_addresses": self.options.listen_addresses,
            "unix_socket_directories": self.options.socket_directory,
            "wal_log_hints": "on",
            "restore_command": "",
            **RECOVERY_OVERRIDES,
        }
        return {name: value for name, value in settings.items() if value is not None}

    def _arguments(self) -> list[str]:
        return ["-D", str(self.config), *(f"--{name}={value}" for name, value in self.overrides().items())]

    def _remove_stale_files(self) -> None:
        """Remove lock files whose process id may now be that of another process."""
        port, directory = self._pid_file()[3:5]
        socket_lock = self.data.path / directory / f".s.PGSQL.{port}.lock"
        with suppress(PermissionError):
            if self.data.read(socket_lock).splitlines()[1:2] == [str(self.data.path)]:
                self.data.remove(socket_lock)
        self.data.remove(self.data.path / "postmaster.pid")

    def _log(self) -> Path:
        if name := self.debian_name():
            return Path(f"/var/log/postgresql/postgresql-{name}.log")
        return self.data.path / "server.log"

    def _logged_error(self, start: int) -> str:
        with self.data.as_owner(), self._log().open("rb") as log:
            log.seek(start)
            lines = log.read(1 << 20).decode(errors="replace").splitlines()
        errors = [line for line in lines if "FATAL" in line or "PANIC" in line]
        errors.sort(key=lambda line: "the database system is" in line)  # These report refused clients, not the cause.
        line = next(iter(errors or lines[-1:]), "it logged nothing")
        return re.sub(r"^.*?(?=[A-Z]+:  )", "", line)  # The prefix has a time, which would change with each attempt.

    def stop(self) -> None:
        """Shut the server down, and return when it has no process."""
        if postmaster := self.postmaster():
            _send_signal(postmaster, signal.SIGINT)
            for pid in self.processes():
                _send_signal(pid, signal.SIGCONT)
            with suppress(OSError):  # Without its disk, the server cannot shut down cleanly.
                self._await_shutdown(postmaster)
        for _ in poll():
            if not (remaining := self.processes()):
                return
            for pid in remaining:
                _send_signal(pid, signal.SIGKILL)

    def _await_shutdown(self, postmaster: int) -> None:
        started = changed = time.monotonic()
        state = self.data.state()
        for _ in poll():
            now = time.monotonic()
            if not self._runs_here(postmaster) or self.disk.hangs or now - started > FAST_SHUTDOWN_SECONDS:
                return
            previous, state = state, self.data.state()
            if state != previous or state == SHUTTING_DOWN_STATE:
                changed = now
            elif now - changed > REPLICA_WAIT_SECONDS:
                changed = now
                self.terminate("walsender")
            if state in SHUT_DOWN_STATES and now - changed > ARCHIVE_WAIT_SECONDS[0]:
                self._end_archiver(with_command=now - changed > ARCHIVE_WAIT_SECONDS[1])

    def _end_archiver(self, with_command: bool) -> None:
        """A promotion may be waiting for this stop, and `Archiver` takes over the files that are left."""
        for pid in self.find("archiver"):
            with suppress(ProcessLookupError):
                os.kill(-pid if with_command else pid, signal.SIGTERM)

    def find(self, kind: str) -> list[int]:
        """Return the ids of the processes of one kind, as their titles name it."""
        return [pid for pid, title in self.processes().items() if f" {kind} " in title.replace("\0", " ")]

    def terminate(self, kind: str) -> None:
        """Ask the processes of one kind to exit."""
        for pid in self.find(kind):
            _send_signal(pid, signal.SIGTERM)

    def run_shell(self, command: str, values: Mapping[str, str], timeout: float = SHELL_SECONDS) -> CommandResult:
        """Run a shell command as the server would, with `values` for `%f` and the like. Any exit code is a result."""
        replacements = {**values, "%%": "%"}
        expanded = re.sub("%.", lambda match: replacements.get(match[0], match[0]), command)
        arguments = self._as_owner(["/bin/sh", "-c", expanded])
        # pgBackRest has one asynchronous queue on a host, from which it drops the results for any other directory.
        environment = self._environment() | {"PGBACKREST_ARCHIVE_ASYNC": "n"}
        return run_command(arguments, timeout=timeout, env=environment, directory=self.data.path)

    def run(self, program: str, version: str, *arguments: str) -> str:
        """Run a program with the replication password, and return its output. Raises Failed."""
        password = self.options.replication_password.get_secret_value()
        result = run_command(
            self._command(program, version, *arguments),
            timeout=TIMEOUT_SECONDS["rejoin"],
            env={"PATH": DEFAULT_PATH, "PGPASSWORD": password},
        )
        if result.code == -signal.SIGKILL:
            raise Killed(f"{program} was killed")
        if result.code != 0:
            raise Failed(f"{program} failed: {' '.join(result.errors.split())[-400:] or result.reason}")
        return result.output

    def program(self, name: str, version: str) -> str:
        """Return the path of a program of a major version. Raises Failed."""
        if not version.isdigit() or int(version) < MIN_VERSION:
            raise Failed(f"{self.data.path} needs PostgreSQL {MIN_VERSION} or later, not {version or 'none'}")
        usual = f"/usr/lib/postgresql/{version}/bin:/usr/pgsql-{version}/bin:{os.environ.get('PATH', DEFAULT_PATH)}"
        path = shutil.which(name, path=self.options.programs or usual)
        if path is None:
            raise Failed(f"{name} of PostgreSQL {version} was not found", "install it, or set the option `programs`")
        return path

    def _command(self, name: str, version: str, *arguments: str) -> list[str]:
        return self._as_owner([self.program(name, version), *arguments])

    def _as_owner(self, command: list[str]) -> list[str]:
        """Return a command that runs as the owner. Unlike `su`, setpriv opens no session that changes the cgroup."""
        if os.getuid() != 0:
            return command
        owner = self.data.owner()
        return ["setpriv", f"--reuid={owner.pw_uid}", f"--regid={owner.pw_gid}", "--init-groups", *command]


def _send_signal(pid: int, number: signal.Signals) -> None:
    if pid > 0:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
