"""What a node needs to know to run an app, and the rules for those values. Pure: no I/O."""

import json
import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import msgspec
from covey.errors import Failed

DEFAULT_STOP_TIMEOUT = timedelta(seconds=130)

RESERVED_VARIABLES = ("COVEY_OWNER", "COVEY_PROCESS_TAG", "COVEY_SECRET_VARIABLES", "COVEY_STATE", "NOTIFY_SOCKET")
"""The node sets these, and cannot supervise an app that has other values."""

_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_VARIABLE_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class AppSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The values of an `App`. `environment` has only the paths of secrets, and `version` is that of the package."""

    name: str
    package: str
    version: str = ""
    run: str
    user: str | None = None
    environment: dict[str, Any] = {}
    overlap: bool = True
    stop_seconds: float = DEFAULT_STOP_TIMEOUT.total_seconds()

    @property
    def attributes(self) -> dict[str, Any]:
        """The persistent attributes of its resource."""
        return {
            "Package": self.package,
            "Version": self.version,
            "Run": self.run,
            "User": self.user,
            "Environment": self.environment,
            "Overlap": self.overlap,
            "StopTimeout": timedelta(seconds=self.stop_seconds),
        }

    @property
    def secret_files(self) -> dict[str, str]:
        """The path of each secret, by variable."""
        return {name: value["file"] for name, value in self.environment.items() if _is_secret(value)}

    @property
    def plain_variables(self) -> dict[str, str]:
        """The variables that are not secret. A value that is not a string is written as JSON."""
        plain = {name: value for name, value in self.environment.items() if not _is_secret(value)}
        return {name: value if isinstance(value, str) else json.dumps(value) for name, value in plain.items()}

    def runs_like(self, other: AppSpec) -> bool:
        """Return whether a process of `other` is also one of this spec."""
        is_same_program = (self.package, self.run, self.user) == (other.package, other.run, other.user)
        return is_same_program and (self.plain_variables, self.secret_files) == (
            other.plain_variables,
            other.secret_files,
        )


def parse_spec(name: str, values: Mapping[str, Any]) -> AppSpec:
    """Return the spec for the values of an `App`, of which None stands for the default. Raises Failed."""
    if not _NAME_PATTERN.fullmatch(name):
        raise Failed(f"{name!r} cannot be the name of an app", "use up to 64 letters, digits, `_`, `.` and `-`")
    if not values.get("Package"):
        raise Failed("an app needs a Package", "write {source: PATH} or {requirement: TEXT}")
    run = values.get("Run") or ""
    module, _, attribute = run.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), attribute)):
        raise Failed(f"Run must be MODULE:NAME, not {run!r}", "for `app` in shop.py, write shop:app")
    environment = dict(values.get("Environment") or {})
    for variable, value in environment.items():
        _check_variable(variable, value)
    return AppSpec(
        name=name,
        package=values["Package"],
        run=run,
        user=values.get("User") or None,
        environment=environment,
        overlap=values.get("Overlap") is not False,
        stop_seconds=(values.get("StopTimeout") or DEFAULT_STOP_TIMEOUT).total_seconds(),
    )


def _check_variable(name: str, value: Any) -> None:
    if not _VARIABLE_PATTERN.fullmatch(name):
        raise Failed(f"Environment: {name!r} cannot be the name of a variable", "use letters, digits and `_`")
    if name in RESERVED_VARIABLES:
        raise Failed(f"Environment: the node sets {name} itself")
    if value is None:
        raise Failed(f"Environment: {name} has no value", 'write "" for an empty one')
    if isinstance(value, str) and "\0" in value:
        raise Failed(f"Environment: {name} contains a null character")
    if _is_secret(value):
        path = value["file"]
        if not (isinstance(path, str) and path.startswith("/") and path.isprintable()):
            raise Failed(f"Environment: the secret file {path!r} needs an absolute path", "each node reads it itself")


def _is_secret(value: Any) -> bool:
    return isinstance(value, Mapping) and value.keys() == {"file"}
