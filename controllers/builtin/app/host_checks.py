"""Whether this node can run an app, and as whom. The plan and each start of a copy pass the same checks."""

import os
import pwd
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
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


class NodeTraits(msgspec.Struct, frozen=True):
    """What decides whether a node runs an app. `user` is the name of the node's own."""

    user: str
    is_root: bool
    is_lab: bool
    is_inline: bool

    def ignores_user(self, user: str | None) -> bool:
        """Return whether an app names a user that the node cannot change to. Only a lab runs it all the same."""
        return not self.is_root and user not in (None, self.user)


def read_traits(settings: Mapping[str, Any]) -> NodeTraits:
    """Return the traits of this process's node, given the `settings` that its components get. This blocks."""
    account = _own_account()
    return NodeTraits(account.name, account.uid == 0, settings["lab"], settings["isolation"] == "inline")


def check_node(user: str | None, node: NodeTraits) -> None:
    """Raise Failed if a node must refuse an app with this `User`."""
    if node.is_inline:
        hint = "remove that setting, or start the app with `covey run`"
        raise Failed("`isolation: inline` allows no process for an app", hint)
    if node.is_root and user is None:
        raise Failed("the node runs as root, so an app needs a User", "name one, even if that is `root`")
    if node.ignores_user(user) and not node.is_lab:
        text = f"the node runs as {node.user}, so it cannot start an app as {user}"
        raise Failed(text, "run the node as root, or remove User to give the app the node's own rights")


def find_account(spec: AppSpec, node: NodeTraits) -> Account:
    """Return the user that an app runs as on this host. This blocks. Raises Failed."""
    check_node(spec.user, node)
    if not node.is_root:
        return _own_account()
    assert spec.user is not None
    try:
        user = pwd.getpwnam(spec.user)
    except KeyError, ValueError:
        hint = "create it, for example with `useradd --system`; its grant applies within 10 s"
        raise Failed(f"this host has no user {spec.user!r}", hint) from None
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
