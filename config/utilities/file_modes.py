"""Who besides its owner may access a file that holds a key or a secret, and for which user that is judged."""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple


class DaemonUser(NamedTuple):
    """The user that a daemon runs as, with all of its groups."""

    uid: int
    gids: frozenset[int]
    name: str

    def may(self, access: int, status: os.stat_result) -> bool:
        """Whether a file's mode gives this user an access such as `os.R_OK`."""
        shift = 6 if status.st_uid == self.uid else 3 if status.st_gid in self.gids else 0
        return self.uid == 0 or (status.st_mode >> shift) & access == access


class Credentials(NamedTuple):
    """The directory that systemd fills only while the daemon runs, and the sources of its files by name."""

    directory: Path
    sources: Mapping[str, Path]


_user: ContextVar[DaemonUser | None] = ContextVar("daemon_user", default=None)
_credentials: ContextVar[tuple[Credentials, set[str]] | None] = ContextVar("credentials", default=None)


def daemon_user() -> DaemonUser:
    """Return the user for whom files are judged: that of this process, unless `checking_for` names another."""
    uid = os.geteuid()
    return _user.get() or DaemonUser(uid, frozenset((os.getegid(), *os.getgroups())), str(uid or "root"))


@contextmanager
def checking_for(user: DaemonUser | None, credentials: Credentials) -> Iterator[set[str]]:
    """Judge files for a daemon in another process. Yields the names of the credentials that could not be checked."""
    unchecked: set[str] = set()
    user_token, credentials_token = _user.set(user), _credentials.set((credentials, unchecked))
    try:
        yield unchecked
    finally:
        _user.reset(user_token)
        _credentials.reset(credentials_token)


@contextmanager
def source_of(path: Path) -> Iterator[Path | None]:
    """Yield the file to check for a path. For a credential, that is its source, or None if it cannot be read."""
    credentials, unchecked = _credentials.get() or (None, set())
    if credentials is None or path.parent != credentials.directory:
        yield path
        return
    source = credentials.sources.get(path.name)
    if source is None or (os.geteuid() and not os.access(source, os.R_OK)):
        unchecked.add(path.name)
        yield None
        return
    # systemd reads the source as root, so it may belong to anybody.
    token = _user.set(DaemonUser(source.stat().st_uid if source.exists() else 0, frozenset(), "root"))
    try:
        yield source.resolve()
    finally:
        _user.reset(token)


def read_obstacle(path: Path, status: os.stat_result) -> tuple[str, str] | None:
    """Return a message and a hint if files are judged for another user, who could not read this one."""
    user = _user.get()
    if user is None or user.may(os.R_OK, status):
        return None
    return f"{path} cannot be read by the daemon's user {user.name}", f"chown {user.name} {shlex.quote(str(path))}"


def shared_with_own_group(status: os.stat_result) -> bool:
    """Whether the file is deliberately readable by a group of the daemon: 0440, or root's 0640.

    A user's own file with mode 0640 does not count, because that is what a lax umask produces.
    """
    user = daemon_user()
    if not status.st_mode & stat.S_IRGRP or status.st_gid not in user.gids:
        return False
    return status.st_uid == 0 != user.uid or (status.st_uid == user.uid and not status.st_mode & stat.S_IWUSR)


def is_exposed(status: os.stat_result) -> bool:
    """Whether others have any access, except that a group of the daemon may read."""
    allowed = stat.S_IRGRP if shared_with_own_group(status) else 0
    return bool(status.st_mode & (stat.S_IRWXG | stat.S_IRWXO) & ~allowed)


def is_repairable_key(path: Path, *, is_generated: bool) -> bool:
    """Whether a key is exposed, and a starting node makes it private instead of refusing it.

    That holds for the key that the daemon has generated, and for any key of its user that `fsGroup` has exposed.
    """
    try:
        status = path.lstat()
        directory_mode = path.parent.stat().st_mode
    except OSError:
        return False
    if not stat.S_ISREG(status.st_mode) or not is_exposed(status):
        return False
    if status.st_uid != daemon_user().uid or _is_mounted_read_only(path):
        return False
    is_fs_group = stat.S_IMODE(status.st_mode) == 0o660 and bool(directory_mode & stat.S_ISGID)
    return is_generated or is_fs_group


def read_only_mount_hint(path: str | Path) -> str:
    """Return how to correct the owner and mode of a secret on a read-only mount, or "" if it is on none."""
    if not _is_mounted_read_only(path):
        return ""
    return (
        "it is mounted read-only: in Kubernetes, set `defaultMode: 0440` on the volume and `fsGroup` in the pod's "
        f"securityContext; elsewhere, run `chown {daemon_user().uid}` and `chmod 600` on the original file"
    )


def _is_mounted_read_only(path: str | Path) -> bool:
    try:
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    except OSError:
        return False
