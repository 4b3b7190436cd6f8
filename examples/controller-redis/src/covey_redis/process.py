"""Starts, finds and signals a server's processes without keeping any state in memory.

The server inherits a lock on its pid file, and so do the children that it forks to save data. The kernel releases the
lock when the last of them exits. A free lock therefore proves a stop, which a refused connection does not.
"""

import fcntl
import os
import pwd
import signal
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import covey

LOG_TAIL_LINES = 3


class ServerProcess:
    """The processes of one server, and their files in the runtime directory."""

    def __init__(self, runtime_directory: Path, name: str) -> None:
        self.socket = runtime_directory / name / "redis.sock"
        self.marker = runtime_directory / name / "redis.pid"
        self._pid_file = runtime_directory / f"{name}.pid"
        self._log_file = runtime_directory / f"{name}.log"

    def exists(self) -> bool:
        """Return whether any process of the server exists, even one that hangs."""
        try:
            with self._pid_file.open() as file:
                return not _try_lock(file, fcntl.LOCK_SH)
        except FileNotFoundError:
            return False

    def spawn(self, program: str, user: str, configuration: str) -> bool:
        """Start the server, as `user` if this process is root. Return False if another process holds the lock."""
        identity = _identity(user)
        with suppress(FileExistsError):
            self._pid_file.parent.mkdir(parents=True)
            self._pid_file.parent.chmod(0o755)  # The server must reach its socket whatever the daemon's umask is.
        self.socket.parent.mkdir(mode=0o700, exist_ok=True)
        if identity:
            os.chown(self.socket.parent, identity["user"], identity["group"])
        self._pid_file.touch(mode=0o600)
        self._log_file.touch(mode=0o600)
        with self._pid_file.open() as lock:
            if not _try_lock(lock, fcntl.LOCK_EX):
                return False
            self._pid_file.write_text("")
            with self._log_file.open("w") as log:
                process = subprocess.Popen(
                    [program, "-"],  # On standard input, the password is in no file and no command line.
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    cwd="/",
                    env={"PATH": os.environ.get("PATH", os.defpath)},
                    umask=0o077,
                    pass_fds=[lock.fileno()],
                    start_new_session=True,
                    **identity,
                )
            self._pid_file.write_text(str(process.pid))
        # The thread writes the configuration, and later reaps the process.
        threading.Thread(target=process.communicate, args=[configuration.encode()], daemon=True).start()
        return True

    def has_shut_down(self) -> bool:
        """Return whether the server exited gracefully. Only then does Redis remove the pid file that it writes."""
        return not self.exists() and not self.marker.exists()

    def terminate(self, number: int = signal.SIGTERM) -> bool:
        """Send a signal, by default the one to save and exit. Return False if its pid has not been recorded yet."""
        pid = self._pid_file.read_text()
        if pid and self.exists():
            with suppress(ProcessLookupError):
                os.killpg(int(pid), number)  # Unlike a pid, a group's id is not reused while a child lives.
        return bool(pid)

    def log_tail(self) -> str:
        """Return the last lines that the server printed."""
        lines = self._log_file.read_text(errors="replace").strip().splitlines()
        return " | ".join(lines[-LOG_TAIL_LINES:])


def _try_lock(file: IO[str], mode: int) -> bool:
    try:
        fcntl.flock(file, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _identity(user: str) -> dict[str, Any]:
    """Return the arguments that make `Popen` give up root's privileges."""
    if os.geteuid() != 0:
        return {}
    try:
        entry = pwd.getpwnam(user)
    except KeyError:
        raise covey.Failed(f"there is no user {user}", "create it, or set the option 'user'") from None
    return {"user": entry.pw_uid, "group": entry.pw_gid, "extra_groups": os.getgrouplist(user, entry.pw_gid)}
