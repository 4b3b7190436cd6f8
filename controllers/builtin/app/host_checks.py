"""Whether this node can run an app, and as whom. The plan and each start of a copy pass the same checks."""

import os
import pwd
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from covey.config.fields.field_types import read_secret_file
from covey.errors import Failed

from .spec import AppSpec


class Account(NamedTuple):
    """The user of an app. `groups` is None if that is the node's own user, whose ids the app then inherits."""

    name: str
    uid: int
    gid: int
    home: str
    groups: list[int] | None = None


def check_node(spec: AppSpec, settings: Mapping[str, Any]) -> None:
    """Raise Failed if a node with these settings, which runs as this process does, must refuse an app."""
    if settings["isolation"] == "inline":
        raise Failed("an inline node cannot run an app", "remove `isolation: inline`, or start it with `covey run`")
    if os.geteuid() == 0:
        if spec.user is None:
            raise Failed("this node runs as root, so an app needs a User", "name one, even if that is `root`")
    elif is_user_ignored(spec) and not settings["lab"]:
        text = f"this node runs as {_own_account().name}, so it cannot start an app as {spec.user}"
        raise Failed(text, "run the node as root, or remove User to give the app the node's own rights")


def is_user_ignored(spec: AppSpec) -> bool:
    """Return whether an app names a user that this node cannot change to. Only a lab runs it all the same."""
    return os.geteuid() != 0 and spec.user not in (None, _own_account().name)


def find_account(spec: AppSpec, settings: Mapping[str, Any]) -> Account:
    """Return the user that an app runs as. This blocks. Raises Failed."""
    check_node(spec, settings)
    if os.geteuid() != 0:
        return _own_account()
    assert spec.user is not None
    try:
        user = pwd.getpwnam(spec.user)
    except KeyError, ValueError:
        raise Failed(f"this host has no user {spec.user!r}", "create it, for example with `useradd --system`") from None
    return Account(user.pw_name, user.pw_uid, user.pw_gid, user.pw_dir, os.getgrouplist(user.pw_name, user.pw_gid))


def read_secrets(spec: AppSpec) -> dict[str, str]:
    """Return an app's secret variables, which this process hides in its log from now on. This blocks. Raises Failed."""
    secrets = {}
    for variable, path in spec.secret_files.items():
        try:
            secrets[variable] = read_secret_file(Path(path))
        except ValueError as error:
            raise Failed(f"the secret for {variable} is not usable: {error}") from None
        if "\0" in secrets[variable]:
            raise Failed(f"the secret for {variable} contains a null character")
    return secrets


def _own_account() -> Account:
    uid = os.geteuid()
    try:
        user = pwd.getpwuid(uid)
    except KeyError:  # A container may run under any id.
        return Account(str(uid), uid, os.getegid(), "/")
    return Account(user.pw_name, uid, os.getegid(), user.pw_dir)
