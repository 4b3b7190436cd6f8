"""Clients that the brokers in this process take for other users, which a test cannot become without root."""

import os
import pwd
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from covey.bus.messages import Hello, Role
from covey.bus.server.routing.connections import Connections
from msgspec.structs import replace

# The user who runs the tests also runs their nodes, and so is an administrator there.
USER = next(name for name in ("nobody", "daemon") if pwd.getpwnam(name).pw_uid != os.getuid())
UID = pwd.getpwnam(USER).pw_uid

AS_USER, AS_OPERATOR = "as-user", "as-operator"
"""A client that asks for one of these names gets an assigned name instead, and the uid of `USER`."""

AS_STRANGER = "as-stranger"
"""As `AS_USER`, but with a uid that no entry of `applications` lists."""

_ROLES = {AS_USER: Role.LOOK, AS_OPERATOR: Role.OPERATOR, AS_STRANGER: Role.LOOK}
_STRANGER_UID = 54321


@contextmanager
def other_users() -> Iterator[None]:
    """Give the names `AS_USER`, `AS_OPERATOR` and `AS_STRANGER` their meaning."""
    register = Connections.hello

    def hello(self: Connections, key: Hashable, hello: Hello, role: Role, uid: int, *more: Any) -> Any:
        if hello.name in _ROLES:
            uid = _STRANGER_UID if hello.name == AS_STRANGER else UID
            hello, role = replace(hello, name=""), _ROLES[hello.name]
        return register(self, key, hello, role, uid, *more)

    with patch.object(Connections, "hello", hello):
        yield
