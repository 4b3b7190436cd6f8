"""pydantic field types for names, paths, secrets, addresses, identities, days and hours."""

import ipaddress
import os
import re
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any
from uuid import NAMESPACE_OID, uuid5

from covey.config.adapter_selection import AUTO
from covey.config.loading.error_messages import as_yaml, closest_repair, suggestion_hint, validation_error
from covey.config.loading.findings import quoted
from covey.config.loading.fixes import DROP, Repair
from covey.config.loading.yaml_scalars import SHELL_VARIABLE, shell_variable_text
from covey.config.secrets.file_modes import is_exposed, read_obstacle, read_only_mount_hint, source_of
from covey.config.secrets.known_secrets import REDACTED, remember_secret
from pydantic import AfterValidator, BeforeValidator, SecretStr, ValidationInfo, WithJsonSchema

from .names import MAX_SOCKET_PATH_BYTES, NAME_PATTERN, id_problem, name_problem, suggest_valid_name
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

SECRET_FILE_HINT = "write {file: PATH} and store the secret in that file with mode 0600"

ANY_HOST = "any_host"
"""A key of the validation context. If it is set, the settings are for other hosts too, so no file is opened."""

_LIKE_ADDRESS = re.compile(r"[0-9.]+|[0-9A-Fa-f]*:[0-9A-Fa-f.]*:[0-9A-Fa-f.:]*(%.*)?")
_INTERFACE_OR_HOST = re.compile(r"(?![0-9.]+$)[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")


def _validate_name(name: str) -> str:
    problem = name_problem(name)
    if problem:
        replacement = suggest_valid_name(name)
        raise validation_error("bad_name", *problem, repair=Repair(replacement) if replacement else None)
    return name


def _time_window_validator(parse: Callable[[str], object]) -> Callable[[str], str]:
    """Return a validator that checks a string with `parse`, and keeps it unchanged."""

    def check(text: str) -> str:
        try:
            parse(text)
        except InvalidTimeWindow as error:
            raise validation_error("bad_value", str(error), error.hint) from None
        return text

    return check


def _reject_empty_path(path: Any) -> Any:
    if path == "":
        raise validation_error("bad_value", "the path is empty", "specify a path, or remove the line", repair=DROP)
    return path


def resolve_path(path: str | Path, directory: Path) -> Path:
    """Resolve a path from a file in `directory`. A leading `~` is the home directory."""
    return Path(os.path.normpath(directory / os.path.expanduser(path)))  # noqa: PTH111 (Path raises for unknown users)


def _validate_path(path: Path, info: ValidationInfo) -> Path:
    text = os.fspath(path)
    if "\0" in text:
        raise validation_error("bad_value", "a path cannot contain U+0000")
    if os.path.expanduser(text).startswith("~"):  # noqa: PTH111
        raise validation_error(
            "bad_value", f"there is no home directory for {quoted(path.parts[0])}", "use an absolute path"
        )
    resolved = resolve_path(path, (info.context or {}).get("folder", Path.cwd()))
    variable = SHELL_VARIABLE.search(text)
    # A path that exists is in use under this literal name. With `$X/..`, the check would reveal whether any path does.
    if variable and not (variable[0] in os.fspath(resolved) and os.path.lexists(resolved)):
        message, replacement = shell_variable_text(variable)
        raise validation_error("bad_variable", message, f"write {replacement}")
    return resolved


def _require_file(path: Path, info: ValidationInfo) -> Path:
    with source_of(path) as source:
        is_missing = source is not None and not source.is_file()
    if is_missing and not (info.context or {}).get(ANY_HOST):
        raise validation_error(
            "bad_value", f"there is no file {quoted(os.fspath(path), 4096)}", "paths are relative to this file"
        )
    return path


def _read_secret(value: Any, info: ValidationInfo) -> Any:
    """Read the secret from `{file: PATH}`, which must be private to its owner and the daemon's group."""
    if isinstance(value, SecretStr):
        remember_secret(value.get_secret_value(), "option")
        return value
    if not is_file_reference(value):
        raise validation_error("wrong_type", "a secret must be stored in a separate file", SECRET_FILE_HINT)
    path = _validate_path(Path(str(value["file"])), info)
    with source_of(path) as source:
        return REDACTED if source is None or (info.context or {}).get(ANY_HOST) else read_secret_file(source)


def is_file_reference(value: Any) -> bool:
    """Whether a value has the form `{file: PATH}`."""
    return isinstance(value, dict) and list(value) == ["file"] and bool(value["file"])


def read_secret_file(path: Path) -> str:
    """Return the secret in a private file. Raises ValueError."""
    name = quoted(os.fspath(path), 4096)
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise validation_error("bad_value", f"{name} is not a file", at=("file",))
        if is_exposed(status):
            message = f"{name} has mode {status.st_mode & 0o7777:04o}, so others can read or change the secret"
            hint = read_only_mount_hint(path) or f"chmod 600 {path}"
            raise validation_error("bad_value", message, hint, at=("file",))
        if obstacle := read_obstacle(path, status):
            raise validation_error("bad_value", *obstacle, at=("file",))
        secret = path.read_text(encoding="utf-8-sig").rstrip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not UTF-8 text"
        hint = read_only_mount_hint(path) if isinstance(error, PermissionError) else ""
        raise validation_error("bad_value", f"{name} cannot be read: {reason}", hint, at=("file",)) from None
    if not secret:
        raise validation_error("bad_value", f"{name} is empty", at=("file",))
    remember_secret(secret, "option")
    return secret


def _validate_state_directory(path: Path) -> Path:
    socket = path / "run" / "events.sock"  # The longest socket path in that directory.
    excess = len(os.fsencode(socket)) - MAX_SOCKET_PATH_BYTES
    if excess > 0:
        message = f"the socket path {quoted(os.fspath(socket))} is {excess} bytes too long"
        hint = f"choose a path that is {excess} bytes shorter: the limit is {MAX_SOCKET_PATH_BYTES}"
        raise validation_error("path_too_long", message, hint)
    return path


def adapter_address(entry: str) -> str:
    """Validate and normalize an ADDRESS/PREFIX."""
    address, slash, prefix = entry.partition("/")
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        problem = f"{quoted(entry)} is not an address with a prefix length"
        hint, repair = "write ADDRESS/PREFIX, for example 127.1.0.1/16", Repair("127.1.0.1/16")
        raise validation_error("bad_address", problem, hint, repair=repair) from None
    if not slash:
        bits = 16 if ip.version == 4 else 64
        hint = f"write {address}/{bits} if the subnet prefix has {bits} bits"
        repair = Repair(f"{address}/{bits}")
        raise validation_error("bad_address", f"{quoted(entry)} has no prefix length", hint, repair=repair)
    if not re.fullmatch(r"[0-9]{1,3}", prefix) or not 1 <= int(prefix) <= ip.max_prefixlen:
        message = f"{quoted(prefix)} is not a prefix length"
        hint = f"write a number of bits, 1 to {ip.max_prefixlen}"
        repair = Repair(f"{address}/{ip.max_prefixlen // 2}")
        with suppress(ValueError):  # A netmask such as 255.255.0.0 has an equivalent prefix length.
            with_netmask = ipaddress.ip_interface(entry)
            if with_netmask.network.prefixlen:
                repair = Repair(str(with_netmask), sure=True)
                hint = f"write {repair.text}"
        raise validation_error("bad_address", message, hint, repair=repair)
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped:
        raise validation_error("bad_address", f"{quoted(entry)} is an IPv4-mapped address", f"write {ip.ipv4_mapped}")
    if ip.is_unspecified or ip.is_multicast or int(ip) == 0xFFFF_FFFF:  # The last is the limited broadcast.
        raise validation_error("bad_address", f"{quoted(entry)} is not a unicast address", "use the node's address")
    interface = ipaddress.ip_interface(f"{ip}/{int(prefix)}")
    network = interface.network
    if isinstance(ip, ipaddress.IPv4Address) and network.prefixlen < 31 and ip in (network[0], network[-1]):
        kind = "network" if ip == network[0] else "broadcast"
        message = f"{quoted(entry)} is the {kind} address of its subnet"
        example = f"{network[1]}/{prefix}"
        raise validation_error(
            "bad_address", message, f"use a host address, for example {example}", repair=Repair(example)
        )
    return str(interface)


def _validate_adapter(entry: str) -> str:
    """Validate and normalize an ADDRESS/PREFIX, a subnet, or the name of an interface or host."""
    if entry == AUTO:
        raise validation_error(
            "bad_address", "'auto' cannot be a list item", "write adapters: auto, or name the interfaces"
        )
    if "/" in entry or _LIKE_ADDRESS.fullmatch(entry):
        with suppress(ValueError):
            subnet = ipaddress.IPv4Network(entry)
            if subnet.prefixlen < 31 and not (subnet[0].is_unspecified or subnet.is_multicast):
                return str(subnet)
        return adapter_address(entry)
    if not _INTERFACE_OR_HOST.fullmatch(entry):
        text = f"{quoted(entry)} is not an address, a subnet, an interface or a host name"
        hint = "write ADDRESS/PREFIX or a name, for example 10.1.0.5/24 or eth0; the port belongs in `port:`"
        raise validation_error("bad_address", text, hint, repair=Repair("127.1.0.1/16"))
    return entry


def _suggest_id(instead_of: str) -> Repair:
    """Return a repair that replaces an invalid id with a UUID derived from it."""
    return Repair(str(uuid5(NAMESPACE_OID, instead_of)))


def identity_fields(raw: Any, info: ValidationInfo) -> dict[str, Any]:
    """Validate `NAME` or `{NAME: VALUE}` and convert it to `{source, value}`."""
    at: tuple[str, ...] = ()
    name, value = raw, None
    if isinstance(raw, dict) and len(raw) == 1:
        ((name, value),) = raw.items()
        at = (name,)
    if not isinstance(name, str):
        raise validation_error("wrong_type", "'identity' must be one source", "write NAME, or {NAME: VALUE}")
    sources = (info.context or {}).get("identity_sources")
    if sources is not None and name not in sources:
        message = f"there is no identity source {quoted(name)}"
        hint, repair = suggestion_hint(name, sources), closest_repair(name, sources)
        raise validation_error("unknown_source", message, hint, at=at, at_key=bool(at), repair=repair)
    argument = BUILT_IN_SOURCES.get(name)
    hint, repair = f"write {{{name}: {argument}}}", Repair(argument or "" if at else f"{{{name}: {argument}}}")
    if argument == "" and value is not None:
        message, hint = f"'{name}' takes no value", f"write identity: {name}"
        raise validation_error("bad_value", message, hint, at=at, repair=Repair(sure=True))
    if name == "command":
        if not (isinstance(value, list) and value and all(isinstance(part, str) and part for part in value)):
            if isinstance(value, str) and value.split():
                repair = Repair(as_yaml(value.split()), sure=len(value.split()) == 1)
            message = "'command' must be a list of strings: the program and its arguments"
            raise validation_error("wrong_type", message, hint, at=at, repair=repair)
        value = tuple(value)
    elif argument:
        if not isinstance(value, str) or not value.strip():
            repair = _suggest_id("") if name == "value" else repair
            raise validation_error("wrong_type", f"'{name}' requires a non-empty string", hint, at=at, repair=repair)
        problem = id_problem(value.strip()) if name == "value" else None
        if problem:
            raise validation_error("bad_value", *problem, at=at, repair=_suggest_id(value))
        value = os.fspath(_validate_path(Path(value), info)) if name == "file" else value
    return {"source": name, "value": value}


Name = Annotated[str, AfterValidator(_validate_name), WithJsonSchema({"type": "string", "pattern": NAME_PATTERN})]
Days = Annotated[str, AfterValidator(_time_window_validator(parse_days))]
"""`mon-fri`, `sat,sun`."""
Hours = Annotated[str, AfterValidator(_time_window_validator(parse_hours))]
"""A time range such as `08:00-18:00`."""
ResolvedPath = Annotated[
    Path,
    AfterValidator(_validate_path),
    BeforeValidator(_reject_empty_path),
    WithJsonSchema({"type": "string", "minLength": 1}),
]
"""A path relative to the configuration file."""
ExistingFile = Annotated[ResolvedPath, AfterValidator(_require_file)]
Secret = Annotated[
    SecretStr,
    BeforeValidator(_read_secret),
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
StateDirectory = Annotated[ResolvedPath, AfterValidator(_validate_state_directory)]
Adapter = Annotated[
    str,
    AfterValidator(_validate_adapter),
    WithJsonSchema({"type": "string", "pattern": rf"^([0-9A-Fa-f.:]+(%[^/]+)?/[0-9.]+|{_INTERFACE_OR_HOST.pattern})$"}),
]
