"""The file formats of registry transactions and exports.

Both use the YAML 1.2 core schema, without variable expansion. Exports quote any string that a YAML 1.1 or 1.2 parser
would read as another type, so values round-trip exactly.

Export format 2 ends with a count and a checksum of its keys. Format 1 has neither, and suits hand-written files.
"""

from __future__ import annotations

import hashlib
import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, TypeVar

from pydantic import BaseModel, ConfigDict, Field

from ...components.registry.keys import USERS, check_key, pack_value
from ...config.loading.findings import printable, render_findings
from ...config.loading.loader import Check, Problem, read_bytes
from ...config.loading.yaml_tree import Limits
from ...errors import CoveyError, InvalidFile
from ..core.output import print_note
from ..core.yaml_output import dump_yaml

LIMITS = Limits(bytes=64 * 1024 * 1024, depth=80, nodes=4_000_000)
"""Higher than for configuration files: values nest up to 64 levels, and exports can have many keys."""

FORMAT = 2
_HEAD = """\
# Export of the covey registry keys under {prefix}. Load it with `covey registry import FILE`.
# If you edit the keys, change the next line to `covey: 1`, which skips the checksum at the end.
"""
_FORMAT_1_HEADS = (b"# What a covey registry holds below ", b"# Export of the covey registry keys under ")
"""How generated exports begin. Unlike hand-written files, they always end with a line break."""
_FORMAT_2 = re.compile(rb"^covey: 2\r?$", re.MULTILINE)
_END = re.compile(rb"^end *:(?: *\{[^}]*\}|\s+keys:)", re.MULTILINE)
_DAMAGED = "nothing was changed; export it again, or if you edited it on purpose, change `covey: 2` to `covey: 1`"


class _Part(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Comparison(_Part):
    """One comparison."""

    key: str = Field(description="Key to compare.")
    mod_revision: int = Field(ge=0, description="Expected revision of its last change; 0 if it must not exist.")


class Operation(_Part):
    """One change."""

    op: Literal["put", "delete"] = Field(description="Operation.")
    key: str = Field(description="Key to change.")
    value: Any = Field(default=None, description="JSON value to write, for `put`.")


class Change(_Part):
    """A transaction."""

    compare: list[Comparison] = Field(default=[], description="Comparisons that must all succeed.")
    then: list[Operation] = Field(default=[], description="Operations to apply if all comparisons succeed.")
    otherwise: list[Operation] = Field(default=[], description="Operations to apply if any comparison fails.")


class End(_Part):
    """The last line of an export, which proves that it is complete."""

    keys: int
    sha256: str


class Export(_Part):
    """An export: its origin and the values by key."""

    covey: Literal[1, 2] = Field(examples=[1])
    exported: Any = None
    keys: dict[str, Any] = Field(examples=[{}])
    end: End | None = None


M = TypeVar("M", bound=BaseModel)


def read_transaction(file: str) -> dict[str, Any]:
    """Return the arguments of `registry.txn` from a file (`-`: standard input); raises InvalidFile."""
    found = _parsed(*_contents(file), Change, _check_change)
    return {
        "compare": [one.model_dump() for one in found.compare],
        "then": [one.model_dump() for one in found.then],
        "otherwise": [one.model_dump() for one in found.otherwise],
    }


def read_export(file: str) -> dict[str, Any]:
    """Return the values by key from an exported file (`-`: standard input); raises InvalidFile."""
    name, data = _contents(file)
    _refuse_truncated(name, data)
    found = _parsed(name, data, Export, _check_export)
    if found.covey == 1:
        if data.startswith(_FORMAT_1_HEADS) and found.end is None:
            print_note(f"warning: {name} is an export of format 1, which cannot prove that it is complete")
    elif found.end is None:
        raise InvalidFile(f"{name} is truncated: it has no `end:` line", _DAMAGED)
    elif found.end.keys != len(found.keys):
        raise InvalidFile(f"{name} has {len(found.keys)} keys, but {found.end.keys} were exported", _DAMAGED)
    elif found.end.sha256 != _digest(found.keys):
        raise InvalidFile(f"{name} was changed or damaged after the export: its checksum does not match", _DAMAGED)
    return found.keys


def _refuse_truncated(name: str, data: bytes) -> None:
    """Name truncation as the cause, instead of whichever syntax error the cut leaves."""
    if len(data) > LIMITS.bytes:
        return
    if _FORMAT_2.search(data[:4096]) and not _END.search(data):
        raise InvalidFile(f"{name} is truncated: its `end:` line is missing or incomplete", _DAMAGED)
    if data.startswith(_FORMAT_1_HEADS) and not data.endswith((b"\n", b"\r")) and not _END.search(data):
        hint = "nothing was changed; if the last line is complete, add a line break after it"
        raise InvalidFile(f"{name} is truncated: it ends in the middle of a line", hint)


def _contents(file: str) -> tuple[str, bytes]:
    """Return a file's name for messages, and its bytes up to one past the limit."""
    try:
        if file == "-":
            return "standard input", sys.stdin.buffer.read(LIMITS.bytes + 1)
        with Path(file).open("rb") as opened:
            return file, opened.read(LIMITS.bytes + 1)
    except OSError as why:
        raise InvalidFile(
            f"cannot read {file}: {why.strerror or why}", "pass a file, or - for standard input"
        ) from None


def _parsed(name: str, data: bytes, model: type[M], check: Check) -> M:
    found, findings = read_bytes(data, model, file=name, check=check, literal=True, limits=LIMITS)
    if found is None:
        raise InvalidFile(
            render_findings(findings), "nothing was changed", findings=[finding.as_dict() for finding in findings]
        )
    return found


def _check_change(data: Any, _context: Mapping[str, Any]) -> Iterator[Problem]:
    if not isinstance(data, dict):
        return
    for number, one in _items(data, "compare"):
        yield from _key_problems(("compare", number, "key"), one.get("key"), users=False)
    for part in ("then", "otherwise"):
        seen: dict[str, int] = {}
        for number, one in _items(data, part):
            key, path = one.get("key"), (part, number)
            yield from _key_problems((*path, "key"), key)
            if isinstance(key, str) and seen.setdefault(key, number) != number:
                what = f"duplicate key {key!r} in `{part}`, items {seen[key] + 1} and {number + 1}"
                yield Problem((*path, "key"), "duplicate_key", what, "keep only the last operation on this key")
            if one.get("op") == "put" and "value" not in one:
                yield Problem(path, "missing", "put requires a 'value'", "add `value: …` (null is allowed)")
            elif one.get("op") == "delete" and "value" in one:
                yield Problem((*path, "value"), "bad_value", "delete does not take a 'value'", "remove it")
            else:
                yield from _value_problems((*path, "value"), key, one.get("value"))


def _items(data: dict[str, Any], part: str) -> Iterator[tuple[int, dict[str, Any]]]:
    found = data.get(part)
    for number, one in enumerate(found if isinstance(found, list) else []):
        if isinstance(one, dict):
            yield number, one


def _check_export(data: Any, _context: Mapping[str, Any]) -> Iterator[Problem]:
    keys = data.get("keys") if isinstance(data, dict) else None
    for key, value in keys.items() if isinstance(keys, dict) else ():
        yield from _key_problems(("keys", key), key, at_key=True)
        yield from _value_problems(("keys", key), key, value)


def _key_problems(
    path: tuple[str | int, ...], key: Any, *, users: bool = True, at_key: bool = False
) -> Iterator[Problem]:
    if not isinstance(key, str):
        return
    wrong = _refused(lambda: check_key(key))
    if wrong:
        yield Problem(path, wrong.code, wrong.message, wrong.hint, at_key=at_key)
    elif users and not key.startswith(USERS):
        what = f"key {key!r} is reserved for covey's components"
        yield Problem(path, "registry.reserved_key", what, f"use a key under {USERS}", at_key=at_key)


def _value_problems(path: tuple[str | int, ...], key: Any, value: Any) -> Iterator[Problem]:
    wrong = _refused(lambda: pack_value(str(key), value))
    if wrong:
        yield Problem(path, wrong.code, wrong.message, wrong.hint)


def _refused(check: Callable[[], object]) -> CoveyError | None:
    try:
        check()
    except CoveyError as wrong:
        return wrong
    return None


def dump(prefix: str, about: dict[str, Any], keys: dict[str, Any]) -> str:
    """Return the text of an export."""
    head = _HEAD.format(prefix=printable(prefix))
    body = dump_yaml({"covey": FORMAT, "exported": about, "keys": keys})
    return f'{head}{body}end: {{keys: {len(keys)}, sha256: "{_digest(keys)}"}}\n'


def _digest(keys: dict[str, Any]) -> str:
    """Hash the values instead of the text, so that comments and line endings do not matter."""
    return hashlib.sha256(json.dumps(keys, default=repr).encode()).hexdigest()
