"""pydantic field types for names, paths, secrets, addresses, identities, days and hours."""

from __future__ import annotations

import ipaddress
import os
import re
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any
from uuid import NAMESPACE_OID, uuid5

from pydantic import AfterValidator, BeforeValidator, SecretStr, ValidationInfo, WithJsonSchema

from ..file_modes import is_exposed
from ..host.adapter_selection import AUTO
from ..known_secrets import remember_secret
from ..loading.error_messages import as_yaml, closest_repair, suggestion_hint, validation_error
from ..loading.findings import quoted
from ..loading.fixes import DROP, Repair
from ..loading.yaml_scalars import SHELL_VARIABLE, shell_variable_text
from .names import LONGEST_SOCKET, NAME_PATTERN, better_name, id_problem, name_problem
from .time_windows import InvalidTimeWindow, parse_days, parse_hours

BUILT_IN_SOURCES = {
    "machine-id": "",
    "dmi": "",
    "generated": "",
    "file": "PATH",
    "command": "[PROGRAM, ARGUMENT]",
    "value": "TEXT",
}
"""The built-in identity sources and the argument that each takes."""

_LIKE_ADDRESS = re.compile(r"[0-9.]+|[0-9A-Fa-f]*:[0-9A-Fa-f.]*:[0-9A-Fa-f.:]*(%.*)?")
_INTERFACE_OR_HOST = re.compile(r"(?![0-9.]+$)[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")


def _name(name: str) -> str:
    wrong = name_problem(name)
    if wrong:
        better = better_name(name)
        raise validation_error("bad_name", *wrong, repair=Repair(better) if better else None)
    return name


def _times(read: Callable[[str], object]) -> Callable[[str], str]:
    """Return a check of a text by who reads it; the text stays as it is written."""

    def check(text: str) -> str:
        try:
            read(text)
        except InvalidTimeWindow as wrong:
            raise validation_error("bad_value", str(wrong), wrong.hint) from None
        return text

    return check


def _not_empty(path: Any) -> Any:
    if path == "":
        raise validation_error("bad_value", "the path is empty", "specify a path, or remove the line", repair=DROP)
    return path


def resolve_path(written: str | Path, folder: Path) -> Path:
    """Resolve a path from a file in `folder`. A leading `~` is the home directory."""
    return Path(os.path.normpath(folder / os.path.expanduser(written)))  # noqa: PTH111 (Path raises for unknown users)


def _path(path: Path, info: ValidationInfo) -> Path:
    text = os.fspath(path)
    if "\0" in text:
        raise validation_error("bad_value", "a path cannot contain U+0000")
    if os.path.expanduser(text).startswith("~"):  # noqa: PTH111
        raise validation_error(
            "bad_value", f"there is no home directory for {quoted(path.parts[0])}", "use an absolute path"
        )
    found = resolve_path(path, (info.context or {}).get("folder", Path.cwd()))
    variable = SHELL_VARIABLE.search(text)
    if variable and not os.path.lexists(found):  # one that exists is in use under this literal name
        message, better = shell_variable_text(variable)
        raise validation_error("bad_variable", message, f"write {better}")
    return found


def _existing(path: Path) -> Path:
    if not path.is_file():
        raise validation_error(
            "bad_value", f"there is no file {quoted(os.fspath(path), 4096)}", "paths are relative to this file"
        )
    return path


def _secret(written: Any, info: ValidationInfo) -> Any:
    """Read the secret from `{file: PATH}`, which must be private to its owner and the daemon's group."""
    if isinstance(written, SecretStr):
        remember_secret(written.get_secret_value(), "option")
        return written
    if not (isinstance(written, dict) and list(written) == ["file"] and written["file"]):
        hint = "write {file: PATH} and store the secret in that file with mode 0600"
        raise validation_error("wrong_type", "a secret must be stored in a separate file", hint)
    path = _path(Path(str(written["file"])), info)
    name = quoted(os.fspath(path), 4096)
    try:
        about = path.stat()
        if not stat.S_ISREG(about.st_mode):
            raise validation_error("bad_value", f"{name} is not a file", at=("file",))
        if is_exposed(about):
            text = f"{name} has mode {about.st_mode & 0o7777:04o}, so others can read or change the secret"
            raise validation_error("bad_value", text, f"chmod 600 {path}", at=("file",))
        found = path.read_text(encoding="utf-8-sig").rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as why:
        reason = getattr(why, "strerror", None) or "it is not UTF-8 text"
        raise validation_error("bad_value", f"{name} cannot be read: {reason}", at=("file",)) from None
    if not found:
        raise validation_error("bad_value", f"{name} is empty", at=("file",))
    remember_secret(found, "option")
    return found


def _state_folder(path: Path) -> Path:
    socket = path / "run" / "events.sock"  # the longest of those in that folder
    over = len(os.fsencode(socket)) - LONGEST_SOCKET
    if over > 0:
        message = f"the socket path {quoted(os.fspath(socket))} is {over} bytes too long"
        hint = f"choose a path that is {over} bytes shorter: the limit is {LONGEST_SOCKET}"
        raise validation_error("path_too_long", message, hint)
    return path


def adapter_address(written: str) -> str:
    """Validate and normalize an ADDRESS/PREFIX."""
    address, slash, prefix = written.partition("/")
    try:
        found = ipaddress.ip_address(address)
    except ValueError:
        text = f"{quoted(written)} is not an address with a prefix length"
        hint, repair = "write ADDRESS/PREFIX, for example 127.1.0.1/16", Repair("127.1.0.1/16")
        raise validation_error("bad_address", text, hint, repair=repair) from None
    if not slash:
        bits = 16 if found.version == 4 else 64
        hint = f"write {address}/{bits} if the subnet prefix has {bits} bits"
        repair = Repair(f"{address}/{bits}")
        raise validation_error("bad_address", f"{quoted(written)} has no prefix length", hint, repair=repair)
    if not re.fullmatch(r"[0-9]{1,3}", prefix) or not 1 <= int(prefix) <= found.max_prefixlen:
        message = f"{quoted(prefix)} is not a prefix length"
        hint = f"write a number of bits, 1 to {found.max_prefixlen}"
        repair = Repair(f"{address}/{found.max_prefixlen // 2}")
        with suppress(ValueError):  # a netmask, 255.255.0.0, says the same
            meant = ipaddress.ip_interface(written)
            if meant.network.prefixlen:
                repair = Repair(str(meant), sure=True)
                hint = f"write {repair.text}"
        raise validation_error("bad_address", message, hint, repair=repair)
    if isinstance(found, ipaddress.IPv6Address) and found.ipv4_mapped:
        raise validation_error(
            "bad_address", f"{quoted(written)} is an IPv4-mapped address", f"write {found.ipv4_mapped}"
        )
    if found.is_unspecified or found.is_multicast or int(found) == 0xFFFF_FFFF:  # the last: everybody's on the link
        raise validation_error("bad_address", f"{quoted(written)} is not a unicast address", "use the node's address")
    interface = ipaddress.ip_interface(f"{found}/{int(prefix)}")
    network = interface.network
    if isinstance(found, ipaddress.IPv4Address) and network.prefixlen < 31 and found in (network[0], network[-1]):
        which = "network" if found == network[0] else "broadcast"
        message = f"{quoted(written)} is the {which} address of its subnet"
        example = f"{network[1]}/{prefix}"
        raise validation_error(
            "bad_address", message, f"use a host address, for example {example}", repair=Repair(example)
        )
    return str(interface)


def _adapter(written: str) -> str:
    """Validate and normalize an ADDRESS/PREFIX, a subnet, or the name of an interface or host."""
    if written == AUTO:
        raise validation_error(
            "bad_address", "'auto' cannot be a list item", "write adapters: auto, or name the interfaces"
        )
    if "/" in written or _LIKE_ADDRESS.fullmatch(written):
        with suppress(ValueError):
            subnet = ipaddress.IPv4Network(written)
            if subnet.prefixlen < 31 and not (subnet[0].is_unspecified or subnet.is_multicast):
                return str(subnet)
        return adapter_address(written)
    if not _INTERFACE_OR_HOST.fullmatch(written):
        text = f"{quoted(written)} is not an address, a subnet, an interface or a host name"
        hint = "write ADDRESS/PREFIX or a name, for example 10.1.0.5/24 or eth0; the port belongs in `port:`"
        raise validation_error("bad_address", text, hint, repair=Repair("127.1.0.1/16"))
    return written


def _an_id(instead_of: str) -> Repair:
    """Propose an id that no other machine has by chance."""
    return Repair(str(uuid5(NAMESPACE_OID, instead_of)))


def identity_fields(written: Any, info: ValidationInfo) -> dict[str, Any]:
    """Validate `NAME` or `{NAME: VALUE}` and convert it to `{source, value}`."""
    at: tuple[str, ...] = ()
    name, value = written, None
    if isinstance(written, dict) and len(written) == 1:
        ((name, value),) = written.items()
        at = (name,)
    if not isinstance(name, str):
        raise validation_error("wrong_type", "'identity' must be one source", "write NAME, or {NAME: VALUE}")
    sources = (info.context or {}).get("identity_sources")
    if sources is not None and name not in sources:
        text, hint, repair = (
            f"there is no identity source {quoted(name)}",
            suggestion_hint(name, sources),
            closest_repair(name, sources),
        )
        raise validation_error("unknown_source", text, hint, at=at, at_key=bool(at), repair=repair)
    wanted = BUILT_IN_SOURCES.get(name)
    hint, repair = f"write {{{name}: {wanted}}}", Repair(wanted or "" if at else f"{{{name}: {wanted}}}")
    if wanted == "" and value is not None:
        text, hint = f"'{name}' takes no value", f"write identity: {name}"
        raise validation_error("bad_value", text, hint, at=at, repair=Repair(sure=True))
    if name == "command":
        if not (isinstance(value, list) and value and all(isinstance(part, str) and part for part in value)):
            if isinstance(value, str) and value.split():
                repair = Repair(as_yaml(value.split()), sure=len(value.split()) == 1)
            text = "'command' must be a list of strings: the program and its arguments"
            raise validation_error("wrong_type", text, hint, at=at, repair=repair)
        value = tuple(value)
    elif wanted:
        if not isinstance(value, str) or not value.strip():
            repair = _an_id("") if name == "value" else repair
            raise validation_error("wrong_type", f"'{name}' requires a non-empty string", hint, at=at, repair=repair)
        wrong = id_problem(value.strip()) if name == "value" else None
        if wrong:
            raise validation_error("bad_value", *wrong, at=at, repair=_an_id(value))
        value = os.fspath(_path(Path(value), info)) if name == "file" else value
    return {"source": name, "value": value}


Name = Annotated[str, AfterValidator(_name), WithJsonSchema({"type": "string", "pattern": NAME_PATTERN})]
Days = Annotated[str, AfterValidator(_times(parse_days))]
"""`mon-fri`, `sat,sun`."""
Hours = Annotated[str, AfterValidator(_times(parse_hours))]
"""A time range such as `08:00-18:00`."""
ResolvedPath = Annotated[
    Path, AfterValidator(_path), BeforeValidator(_not_empty), WithJsonSchema({"type": "string", "minLength": 1})
]
"""A path relative to the configuration file."""
ExistingFile = Annotated[ResolvedPath, AfterValidator(_existing)]
Secret = Annotated[
    SecretStr,
    BeforeValidator(_secret),
    WithJsonSchema(
        {
            "type": "object",
            "properties": {"file": {"type": "string"}},
            "required": ["file"],
            "additionalProperties": False,
        }
    ),
]
"""A secret controller option, configured as `{file: PATH}`. Never printed; read it with `.get_secret_value()`."""
StateDirectory = Annotated[ResolvedPath, AfterValidator(_state_folder)]
Adapter = Annotated[
    str,
    AfterValidator(_adapter),
    WithJsonSchema({"type": "string", "pattern": rf"^([0-9A-Fa-f.:]+(%[^/]+)?/[0-9.]+|{_INTERFACE_OR_HOST.pattern})$"}),
]
