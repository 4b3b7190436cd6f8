"""The wanted state of one path, validated."""

import os
import re
import stat
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from covey.config.secrets.secret_text import PRIVATE_KEY_START
from covey.controllers.api.base import Failed

BODY_ATTRIBUTES = ("Content", "Template", "Target")
"""The attributes that say what is at the path. They exclude each other."""

PATH_PLACEHOLDER = "{path}"

Command = tuple[str, ...]


@dataclass(frozen=True)
class Spec:
    """`values` are the attributes that are not null. `body` is the one of `BODY_ATTRIBUTES` among them, or ""."""

    path: str
    values: Mapping[str, Any]
    body: str
    kind: str

    @property
    def validate(self) -> Sequence[str]:
        """The command that must accept new content, if any."""
        command: Sequence[str] = self.values.get("Validate", ())
        return command

    @property
    def is_ansible(self) -> bool:
        """Whether the template is rendered as Ansible would."""
        return self.values.get("Syntax") == "ansible"

    @property
    def validates_copy(self) -> bool:
        """Whether that command takes a copy, instead of needing the file in place."""
        return any(PATH_PLACEHOLDER in word for word in self.validate)

    @property
    def in_place_command(self) -> Command:
        """That command if it needs the file in place, and so may check other files too. Otherwise it is empty."""
        return () if self.validates_copy else tuple(self.validate)

    def variables(self, read_secret: Callable[[str], object]) -> dict[str, Any]:
        """Return the template's variables, with `read_secret(PATH)` for each `{file: PATH}`."""

        def resolve(value: Any) -> Any:
            if isinstance(value, list):
                return [resolve(item) for item in value]
            if not isinstance(value, dict):
                return value
            if list(value) == ["file"]:
                return read_secret(str(value["file"]))
            return {name: resolve(item) for name, item in value.items()}

        return {name: resolve(value) for name, value in self.values.get("Variables", {}).items()}

    def permissions(self, mode: int, new_content: bytes | None = None) -> Mapping[str, Any]:
        """Return the values, with a private `Mode` if there is none and `mode` would give all users a secret."""
        has_private_key = self.kind == "file" and re.search(PRIVATE_KEY_START.encode(), new_content or b"")
        is_exposed = mode & stat.S_IRWXO and (has_private_key or self.secret_files())
        return {"Mode": private_mode(mode), **self.values} if is_exposed else self.values

    def secret_files(self) -> list[str]:
        """Return the paths of the secrets among the variables."""
        paths: list[str] = []
        self.variables(paths.append)
        return paths


def private_mode(mode: int) -> str:
    """Return the `Mode` that keeps only the owner's rights."""
    return f"{mode & stat.S_IRWXU:04o}"


def parse_spec(path: str, attributes: Mapping[str, Any]) -> Spec:
    """Check what does not depend on the host. Raises Failed."""
    if not path.startswith("/") or path == "/" or not path.isprintable():
        raise Failed(f"Path must be an absolute path below /, not {path!r}")
    if path != (normal := "/" + os.path.normpath(path).lstrip("/")):
        raise Failed(f"Path must not have '.', '..' or extra slashes: {path}", f"did you mean {normal}?")
    values = {name: value for name, value in attributes.items() if value is not None}
    bodies = [name for name in BODY_ATTRIBUTES if name in values]
    if len(bodies) > 1:
        raise Failed(f"{' and '.join(bodies)} exclude each other")
    implied_kind = "link" if "Target" in values else "file"
    spec = Spec(path, values, bodies[0] if bodies else "", values.get("Type", implied_kind))
    if spec.kind == "absent" and values.keys() - {"Path", "Type"}:
        raise Failed("`Type: absent` takes no other values")
    if spec.kind == "link" and not spec.body:
        raise Failed("a link needs a Target")
    if spec.body and spec.kind != implied_kind:
        raise Failed(f"a {spec.kind} cannot have a {spec.body}")
    if not re.fullmatch(r"0?[0-7]{3,4}", values.get("Mode", "0644")):
        raise Failed(f"Mode must be octal, such as '0644', not {values['Mode']!r}")
    if spec.kind == "link" and "Mode" in values:
        raise Failed("a link cannot have a Mode")
    for name in ("Target", "Owner", "Group"):
        if name in values and not (values[name] and values[name].isprintable()):
            raise Failed(f"{name} must be printable text, and not empty")
    _check_variables(spec)
    _check_command(spec)
    return spec


def _check_command(spec: Spec) -> None:
    if spec.validates_copy and spec.kind != "file":
        raise Failed(f"only a file can be validated as a copy at {PATH_PLACEHOLDER}")
    if len(spec.validate) == 1 and " " in spec.validate[0]:
        raise Failed("Validate runs without a shell", "give each word as an item, as in [nginx, -t]")
    if not spec.validates_copy and any(re.search(r"(^|[ =])%s$", word) for word in spec.validate):
        raise Failed("Validate does not replace %s", f"write '{PATH_PLACEHOLDER}' for the file to check")


def _check_variables(spec: Spec) -> None:
    variables = spec.values.get("Variables", {})
    if variables and spec.body != "Template":
        raise Failed("Variables need a Template")
    if "Syntax" in spec.values and spec.body != "Template":
        raise Failed("Syntax needs a Template")
    if reserved := sorted({"node", "nodes", *["inventory_hostname"] * spec.is_ansible} & variables.keys()):
        raise Failed(f"a variable cannot be named {reserved[0]}, which every template already has")
    for secret in spec.secret_files():
        if not secret.startswith("/") or not secret.isprintable():
            raise Failed(f"the secret file {secret!r} needs an absolute path", "each node reads the file itself")
