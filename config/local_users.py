"""Resolve user and group names to uids.

A user takes precedence over a group of the same name. A group includes its primary and supplementary members.
"""

import grp
import pwd


def uids_of(name: str) -> frozenset[int] | None:
    """Return the uids of a user or group, or None if the name is unknown."""
    try:
        return frozenset({pwd.getpwnam(name).pw_uid})
    except KeyError, ValueError:  # ValueError is for an impossible name, such as one with U+0000.
        pass
    try:
        group = grp.getgrnam(name)
    except KeyError, ValueError:
        return None
    primary_members = {user.pw_uid for user in pwd.getpwall() if user.pw_gid == group.gr_gid}
    return frozenset(primary_members.union(*(_uids_of_user(member) for member in group.gr_mem)))


def _uids_of_user(name: str) -> set[int]:
    """Return a user's uid, or nothing for a deleted user that a group still lists."""
    try:
        return {pwd.getpwnam(name).pw_uid}
    except KeyError:
        return set()


def known_names() -> list[str]:
    """Return the names of all users and groups that the system lists."""
    return sorted({user.pw_name for user in pwd.getpwall()} | {group.gr_name for group in grp.getgrall()})
