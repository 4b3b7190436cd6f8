"""User and group names are resolved to UIDs through the system's databases."""

import grp
import pwd

import pytest
from covey.config import local_users


def user(name: str, uid: int, gid: int) -> pwd.struct_passwd:
    return pwd.struct_passwd((name, "x", uid, gid, "", "/", "/bin/sh"))


def group(name: str, gid: int, *members: str) -> grp.struct_group:
    return grp.struct_group((name, "x", gid, list(members)))


@pytest.fixture(autouse=True)
def system(monkeypatch: pytest.MonkeyPatch) -> None:
    users = [user("root", 0, 0), user("mary", 1000, 100), user("john", 1001, 1001), user("ops", 7, 7)]
    groups = [group("root", 0), group("staff", 100, "john", "gone"), group("empty", 5), group("ops", 8, "mary")]
    monkeypatch.setattr(pwd, "getpwnam", lambda name: {entry.pw_name: entry for entry in users}[name])
    monkeypatch.setattr(grp, "getgrnam", lambda name: {entry.gr_name: entry for entry in groups}[name])
    monkeypatch.setattr(pwd, "getpwall", lambda: users)
    monkeypatch.setattr(grp, "getgrall", lambda: groups)


def test_users_groups_and_unknown_names_are_resolved() -> None:
    assert local_users.uids_of("mary") == {1000}
    # It is mary's primary group, john is a listed member, and the member "gone" has no account.
    assert local_users.uids_of("staff") == {1000, 1001}
    assert local_users.uids_of("empty") == set()
    assert local_users.uids_of("nobody-here") is None


def test_a_user_comes_before_a_group_of_that_name() -> None:
    assert local_users.uids_of("ops") == {7}


def test_name_with_a_null_byte_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject_null_byte(_: str) -> object:
        raise ValueError("embedded null byte")

    monkeypatch.setattr(pwd, "getpwnam", reject_null_byte)
    monkeypatch.setattr(grp, "getgrnam", reject_null_byte)
    assert local_users.uids_of("a\0b") is None
