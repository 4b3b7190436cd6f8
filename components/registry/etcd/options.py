"""The node file's `registry` section, as the etcd engine receives it. Pure: no I/O."""

from collections.abc import Mapping
from typing import Any

import msgspec


class Tls(msgspec.Struct, frozen=True):
    """Paths of PEM files. Without `ca`, the system's certificate authorities are trusted."""

    ca: str | None = None
    cert: str | None = None
    key: str | None = None


class PasswordFile(msgspec.Struct, frozen=True):
    """The file whose first line is the password."""

    file: str


class Options(msgspec.Struct, frozen=True):
    """How to reach etcd."""

    endpoints: tuple[str, ...]
    prefix: str = "/covey"
    tls: Tls | None = None
    user: str | None = None
    password: PasswordFile | None = None


def parse_options(section: Mapping[str, Any] | None) -> Options | None:
    """Return the options in a `registry` section, or None if it selects the embedded engine."""
    if not section or section.get("engine") != "etcd":
        return None
    return msgspec.convert(section, Options)
