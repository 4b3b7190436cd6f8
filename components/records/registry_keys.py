"""The keys, values and lease arguments that the registry accepts. Clients and servers both check them. Pure: no I/O."""

import math
import re
from collections.abc import Iterable
from datetime import datetime
from typing import Any

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.bus.values import models
from covey.components.interfaces.registry import Prefix
from covey.errors import BadArguments, BadKey, ReservedKey, TooLarge

MAX_KEY_BYTES = 512
MAX_PREFIXES = 16  # Every change is matched against every watcher's prefixes.
MAX_VALUE_BYTES = 1024 * 1024
MAX_VALUE_DEPTH = 64
MIN_TTL_SECONDS = 1.0
MAX_TTL_SECONDS = 365 * 86_400.0

USER_PREFIX = "/app/"
LOCKS_PREFIX = f"{USER_PREFIX}locks/"
RESTART_LOCK = "covey.restart"
"""Held while a node restarts or leaves, so that two concurrent operations do not each rely on the other's node."""
APPLICATIONS_PREFIX = "/cluster/applications/"
"""The entries of `applications`. They are part of the global configuration, which each node reads and watches."""

FORMER_NAMES_PREFIX = "/index/former-name/"
"""A key for each name that a node has lost. After a rename, its value has the node's `number`."""

NODES_PREFIX = "/nodes/"
CONTENT_PREFIX = "/content/"
"""Declared contents. Only components write them, but they count against the quota like the users' keys."""
SERVERS_KEY = "/cluster/servers"
QUOTA_KEY = "/registry/quota"
_pack = msgspec.msgpack.Encoder(enc_hook=models.encode).encode
_unpack = msgspec.msgpack.Decoder().decode


_is_simple_key = re.compile("(?:/[ -.0-~]+)+").fullmatch
"""Fast path for keys of printable ASCII."""

_is_lease_id = re.compile("[0-9a-f]{16}").fullmatch

_SCALARS = frozenset({str, int, bool, type(None)})
"""Types whose values are always valid JSON."""


def check_key(key: str) -> str:
    """Return the key if it is an absolute path with no empty segment, else raise `BadKey`."""
    if len(key) <= MAX_KEY_BYTES and _is_simple_key(key):
        return key
    if not key.startswith("/"):
        suggestion = "/" + key if key.startswith("app/") else "/app/" + key
        raise BadKey(f"the key {_quote(key)} does not begin with a slash", f"did you mean {_quote(suggestion)}?")
    if key.endswith("/") or "//" in key:
        raise BadKey(f"the key {_quote(key)} has an empty segment", "remove the extra slash")
    _check_text(key, "key")
    return key


def check_prefix(prefix: str) -> str:
    """Return the prefix if a valid key can start with it, else raise `BadKey`."""
    if not prefix.startswith("/"):
        raise BadKey(f"the prefix {_quote(prefix)} does not begin with a slash", "use `/` to match all keys")
    if "//" in prefix:
        raise BadKey(f"the prefix {_quote(prefix)} has an empty segment", "remove the extra slash")
    _check_text(prefix, "prefix")
    return prefix


def check_prefixes(prefix: Prefix) -> tuple[str, ...]:
    """Return the prefixes sorted, without those covered by another. Raises `BadKey`."""
    prefixes: list[str] = []
    for candidate in sorted({prefix} if isinstance(prefix, str) else prefix):
        if not prefixes or not candidate.startswith(prefixes[-1]):
            prefixes.append(check_prefix(candidate))
    if not 0 < len(prefixes) <= MAX_PREFIXES:
        raise BadKey(f"{len(prefixes)} prefixes given", f"a request accepts 1 to {MAX_PREFIXES}")
    return tuple(prefixes)


def check_user_keys(keys: Iterable[str]) -> None:
    """Raise `ReservedKey` for a key outside `/app/`, or `BadKey` if that key is also invalid."""
    for key in keys:
        if not key.startswith(USER_PREFIX):
            check_key(key)
            raise ReservedKey(
                f"the key {_quote(key)} is reserved for covey's components",
                f"choose a key under {USER_PREFIX}",
                key=key,
            )


def check_lease_id(lease_id: str) -> str:
    """Return the id if it is well-formed, else raise `BadArguments`."""
    if not _is_lease_id(lease_id):
        raise BadArguments(
            f"{_quote(lease_id)} is not a lease id", "an id has 16 hexadecimal digits; see `covey lease ls`"
        )
    return lease_id


def check_ttl(ttl: float) -> float:
    """Return a time to live in seconds if it is within the limits, else raise `BadArguments`."""
    if isinstance(ttl, bool) or not isinstance(ttl, int | float):
        raise BadArguments(f"the time to live must be a number of seconds, not {type(ttl).__name__}")
    if not MIN_TTL_SECONDS <= ttl <= MAX_TTL_SECONDS:
        raise BadArguments(
            f"a time to live of {ttl} s is out of range",
            f"use {MIN_TTL_SECONDS:g} s to {MAX_TTL_SECONDS / 86_400:g} days",
        )
    return float(ttl)


def pack_value(key: str, value: object) -> bytes:
    """Pack a value in JSON's types, with times and keys as strings; raise `BadArguments` or `TooLarge`."""
    if type(value) not in _SCALARS:
        value = _to_json(key, value, MAX_VALUE_DEPTH)
    try:
        packed = _pack(value)
    except (OverflowError, UnicodeEncodeError) as error:
        raise BadArguments(
            f"the value of {_quote(key)} cannot be stored: {error}", "integers are limited to 64 bits"
        ) from error
    if len(packed) > MAX_VALUE_BYTES:
        raise TooLarge(
            f"the value of {_quote(key)} has {len(packed)} bytes, at most {MAX_VALUE_BYTES} are allowed",
            "store large data in a file and its path in the registry",
        )
    return packed


def unpack_value(packed: bytes) -> Any:
    """Return the JSON value of packed bytes."""
    return _unpack(packed)


class _ServerList(msgspec.Struct):
    servers: list[int] = []
    learners: list[int] = []
    stopped: list[int] = []


def unpack_server_list(packed: bytes) -> dict[str, Any]:
    """Return the value of `SERVERS_KEY`. Raises ValueError if it is not a server list."""
    try:
        value: dict[str, Any] = _unpack(packed)
        msgspec.convert(value, _ServerList)
    except DECODE_ERRORS as error:
        raise ValueError(f"{SERVERS_KEY} is invalid: {error}") from None
    return value


def _check_text(text: str, noun: str) -> None:
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise BadKey(f"the {noun} {_quote(text)} is not valid Unicode") from None
    if size > MAX_KEY_BYTES:
        raise BadKey(f"the {noun} {_quote(text)} has {size} bytes, at most {MAX_KEY_BYTES} are allowed")
    if not text.isprintable():
        raise BadKey(f"the {noun} {_quote(text)} contains a non-printable character")


def _to_json(key: str, value: object, depth: int) -> object:
    """Return a value in JSON's types; raises `BadArguments`. A typed read reverses each conversion."""
    if isinstance(value, dict) and depth:
        return _to_json_object(key, value, depth)
    if isinstance(value, float):
        if math.isfinite(value):
            return value
        raise BadArguments(
            f"the value of {_quote(key)} contains {value}, which is not valid JSON", "use null or a string"
        )
    if value is None or isinstance(value, (bool, int, str)):
        return value
    if isinstance(value, datetime):
        return msgspec.to_builtins(value)
    if depth == 0:
        raise BadArguments(f"the value of {_quote(key)} is nested more than {MAX_VALUE_DEPTH} levels deep")
    if isinstance(value, (list, tuple)):
        return [each if type(each) in _SCALARS else _to_json(key, each, depth - 1) for each in value]
    raise BadArguments(f"the value of {_quote(key)} contains type {type(value).__name__}: only JSON values are stored")


def _to_json_object(key: str, mapping: dict[Any, object], depth: int) -> dict[str, object]:
    members: dict[str, object] = {}
    for name, element in mapping.items():
        text = name if type(name) is str else _to_json_name(key, name)
        if text in members:
            raise BadArguments(f"the value of {_quote(key)} has two object keys that are both stored as {_quote(text)}")
        members[text] = element if type(element) in _SCALARS else _to_json(key, element, depth - 1)
    return members


def _to_json_name(key: str, name: object) -> str:
    if isinstance(name, str):
        return name
    if isinstance(name, bool) or not isinstance(name, (int, float, datetime)):  # No typed read converts a boolean key.
        message = f"the value of {_quote(key)} has an object key of type {type(name).__name__}"
        raise BadArguments(message, "use strings, numbers or times as keys")
    return msgspec.json.encode(_to_json(key, name, 0)).decode().strip('"')


def _quote(text: str) -> str:
    return ascii(text if len(text) <= 80 else text[:77] + "...")
