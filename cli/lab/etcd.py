"""Runs a lab's etcd members from the `etcd` program on PATH."""

import http.client
import json
import os
import shutil
from collections.abc import Sequence
from itertools import dropwhile

from covey.bus.polling import Poll
from covey.errors import LabFailed, Refused

from .layout import Member, dir_argument
from .processes import Daemon, find_daemon, log_start, log_tail, write_pid_file

HEALTH_TIMEOUT_SECONDS = 2.0
"""Timeout for one health check."""


def find_program() -> str:
    """Return the path of etcd. Raises LabFailed if it is not installed."""
    path = shutil.which("etcd")
    if path is None:
        raise LabFailed("there is no `etcd` program on PATH", "install it, for example with `apt install etcd-server`")
    return path


def start(member: Member, members: Sequence[Member], *flags: str) -> Daemon:
    """Start one of `members` in a new session, with additional `flags`. Raises Refused if it is already running."""
    if (daemon := find_daemon(member)) is not None:
        hint = f"`covey lab stop {member.name}{dir_argument(member.directory)}` stops it"
        raise Refused(f"{member.name} is already running, process {daemon.pid}", hint)
    command = [
        find_program(),
        f"--name={member.name}",
        f"--data-dir={member.state}",
        f"--listen-client-urls={member.url}",
        f"--advertise-client-urls={member.url}",
        f"--listen-peer-urls={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
        "--initial-cluster=" + ",".join(f"{peer.name}={peer.peer_url}" for peer in members),
        "--auto-compaction-retention=1h",
        "--logger=zap",
        *flags,
    ]
    environment = {  # etcd would read its flags from ETCD_*, and send its peer traffic to a proxy.
        name: value
        for name, value in os.environ.items()
        if not (name.startswith("ETCD_") and name != "ETCD_UNSUPPORTED_ARCH") and not name.lower().endswith("_proxy")
    }
    try:
        with member.log.open("ab") as log:
            log_start(log, command)
            outputs = [(os.POSIX_SPAWN_DUP2, log.fileno(), number) for number in (1, 2)]
            actions = [(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0), *outputs]
            try:
                pid = os.posix_spawn(command[0], command, environment, file_actions=actions, setsid=True)
            except NotImplementedError:  # Python was built for an old C library. A process group escapes Ctrl-C too.
                pid = os.posix_spawn(command[0], command, environment, file_actions=actions, setpgroup=0)
    except OSError as error:
        raise LabFailed(f"cannot start {member.name}: {error.strerror or error}") from None
    write_pid_file(member, pid)
    return Daemon(member, pid)


def is_healthy(member: Member) -> bool:
    """Whether a member responds and has a quorum."""
    connection = http.client.HTTPConnection(member.addresses[0], member.port, timeout=HEALTH_TIMEOUT_SECONDS)
    try:
        connection.request("GET", "/health")
        return str(json.load(connection.getresponse())["health"]) == "true"
    except OSError, ValueError, KeyError, http.client.HTTPException:
        return False
    finally:
        connection.close()


def wait_healthy(members: Sequence[Member], seconds: float) -> None:
    """Wait until these members are healthy. Raises LabFailed with the end of the log of one that is not."""
    waiting = list(members)
    for _ in Poll(0.05, timeout=seconds):
        waiting = list(dropwhile(is_healthy, waiting))
        if not waiting:
            return
        if stopped := [member for member in members if find_daemon(member) is None]:
            raise _failure(stopped[0], "exited")
    raise _failure(waiting[0], "is not healthy")


def _failure(member: Member, problem: str) -> LabFailed:
    return LabFailed(f"{member.name} {problem}; last log lines:\n{log_tail(member.log, 5)}", f"see {member.log}")
