"""The file formats of registry transactions and exports.

Both use the YAML 1.2 core schema, without variable expansion. Exports quote any string that a YAML 1.1 or 1.2 parser
would read as another type, so values round-trip exactly.

Export format 2 ends with a count and a checksum of its keys. Format 1 has neither, and suits hand-written files.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, TypedDict

from covey.cli.core.file_arguments import input_name, read_input
from covey.cli.core.output import print_warning
from covey.cli.core.yaml_output import dump_yaml
from covey.components.interfaces import registry
from covey.components.records.registry_keys import USER_PREFIX, check_key, pack_value
from covey.config.fields.strict_model import StrictModel
from covey.config.loading.findings import printable, render_findings
from covey.config.loading.loader import Check, Problem, read_bytes
from covey.config.loading.yaml_tree import Limits
from covey.errors import CoveyError, InvalidFile
from pydantic import BaseModel, Field

LIMITS = Limits(bytes=64 * 1024 * 1024, depth=80, nodes=4_000_000)
"""Higher than for configuration files: values nest up to 64 levels, and exports can have many keys."""

EXPORT_FORMAT = 2
_HEADER = """\
# Export of the covey registry keys under {prefix}. Load it with `covey registry import FILE`.
# If you edit the keys, change the next line to `covey: 1`, which skips the checksum at the end.
"""
_FORMAT_1_HEADERS = (b"# What a covey registry holds below ", b"# Export of the covey registry keys under ")
"""How generated exports begin. Unlike hand-written files, they always end with a line break."""
_FORMAT_2 = re.compile(rb"^covey: 2\r?$", re.MULTILINE)
_END = re.compile(rb"^end *:(?: *\{[^{}]*\}|\s+keys:)", re.MULTILINE)
_DAMAGED_HINT = "nothing was changed; export it again, or if you edited it on purpose, change `covey: 2` to `covey: 1`"


class Comparison(StrictModel):
    """One comparison."""

    key: str = Field(description="Key to compare.")
    mod_revision: int = Field(ge=0, description="Expected revision of its last change; 0 if it must not exist.")


class Operation(StrictModel):
    """One change."""

    op: Literal["put", "delete"] = Field(description="Operation.")
    key: str = Field(description="Key to change.")
    value: Any = Field(default=None, description="JSON value to write, for `put`.")


class Transaction(StrictModel):
    """A transaction."""

    compare: list[Comparison] = Field(default=[], description="Comparisons that must all succeed.")
    then: list[Operation] = Field(default=[], description="Operations to apply if all comparisons succeed.")
    otherwise: list[Operation] = Field(default=[], description="Operations to apply if any comparison fails.")


class Trailer(StrictModel):
    """The last line of an export, which proves that it is complete."""

    keys: int
    sha256: str


class Export(StrictModel):
    """An export: its origin and the values by key."""

    covey: Literal[1, 2] = Field(examples=[1])
    exported: Any = None
    keys: dict[str, Any] = Field(examples=[{}])
    end: Trailer | None = None


class TransactionArguments(TypedDict):
    """The arguments of `registry.txn`."""

    compare: tuple[registry.Comparison, ...]
    then: tuple[registry.Operation, ...]
    otherwise: tuple[registry.Operation, ...]


def read_transaction(file: str) -> TransactionArguments:
    """Read a transaction from a file (`-`: standard input); raises InvalidFile."""
    transaction = _parse(*_read_input(file), Transaction, _check_transaction)
    return TransactionArguments(
        compare=tuple(registry.Comparison(item.key, item.mod_revision) for item in transaction.compare),
        then=tuple(registry.Operation(item.op, item.key, item.value) for item in transaction.then),
        otherwise=tuple(registry.Operation(item.op, item.key, item.value) for item in transaction.otherwise),
    )


def read_export(file: str) -> dict[str, Any]:
    """Return the values by key from an exported file (`-`: standard input); raises InvalidFile."""
    name, data = _read_input(file)
    _refuse_truncated(name, data)
    export = _parse(name, data, Export, _check_export)
    if export.covey == 1:
        if data.startswith(_FORMAT_1_HEADERS) and export.end is None:
            print_warning(f"{name} is an export of format 1, which cannot prove that it is complete")
    elif export.end is None:
        raise InvalidFile(f"{name} is truncated: it has no `end:` line", _DAMAGED_HINT)
    elif export.end.keys != len(export.keys):
        raise InvalidFile(f"{name} has {len(export.keys)} keys, but {export.end.keys} were exported", _DAMAGED_HINT)
    elif export.end.sha256 != _digest(export.keys):
        raise InvalidFile(f"{name} was changed or damaged after the export: its checksum does not match", _DAMAGED_HINT)
    return export.keys


def _refuse_truncated(name: str, data: bytes) -> None:
    """Name truncation as the cause, instead of whichever syntax error the cut leaves."""
    if len(data) > LIMITS.bytes:
        return
    if _FORMAT_2.search(data[:4096]) and not _END.search(data):
        raise InvalidFile(f"{name} is truncated: its `end:` line is missing or incomplete", _DAMAGED_HINT)
    if data.startswith(_FORMAT_1_HEADERS) and not data.endswith((b"\n", b"\r")) and not _END.search(data):
        hint = "nothing was changed; if the last line is complete, add a line break after it"
        raise InvalidFile(f"{name} is truncated: it ends in the middle of a line", hint)


def _read_input(file: str) -> tuple[str, bytes]:
    """Return a file's name for messages, and its bytes up to one past the limit."""
    return input_name(file), read_input(file, LIMITS.bytes + 1)


def _parse[M: BaseModel](name: str, data: bytes, model: type[M], check: Check) -> M:
    parsed, findings = read_bytes(data, model, file=name, check=check, literal=True, limits=LIMITS)
    if parsed is None:
        raise InvalidFile(
            render_findings(findings), "nothing was changed", findings=[finding.as_dict() for finding in findings]
        )
    return parsed


def _check_transaction(data: Any, _context: Mapping[str, Any]) -> Iterator[Problem]:
    if not isinstance(data, dict):
        return
    for index, item in _mappings_in(data, "compare"):
        yield from _key_problems(("compare", index, "key"), item.get("key"), writable_only=False)
    for part in ("then", "otherwise"):
        first_index: dict[str, int] = {}
        for index, item in _mappings_in(data, part):
            key, path = item.get("key"), (part, index)
            yield from _key_problems((*path, "key"), key)
            if isinstance(key, str) and first_index.setdefault(key, index) != index:
                message = f"duplicate key {key!r} in `{part}`, items {first_index[key] + 1} and {index + 1}"
                yield Problem((*path, "key"), "duplicate_key", message, "keep only the last operation on this key")
            if item.get("op") == "put" and "value" not in item:
                yield Problem(path, "missing", "put requires a 'value'", "add `value: …` (null is allowed)")
            elif item.get("op") == "delete" and "value" in item:
                yield Problem((*path, "value"), "bad_value", "delete does not take a 'value'", "remove it")
            else:
                yield from _value_problems((*path, "value"), key, item.get("value"))


def _mappings_in(data: dict[str, Any], part: str) -> Iterator[tuple[int, dict[str, Any]]]:
    items = data.get(part)
    for number, item in enumerate(items if isinstance(items, list) else []):
        if isinstance(item, dict):
            yield number, item


def _check_export(data: Any, _context: Mapping[str, Any]) -> Iterator[Problem]:
    keys = data.get("keys") if isinstance(data, dict) else None
    for key, value in keys.items() if isinstance(keys, dict) else ():
        yield from _key_problems(("keys", key), key, at_key=True)
        yield from _value_problems(("keys", key), key, value)


def _key_problems(
    path: tuple[str | int, ...], key: Any, *, writable_only: bool = True, at_key: bool = False
) -> Iterator[Problem]:
    if not isinstance(key, str):
        return
    error = _error_from(lambda: check_key(key))
    if error:
        yield Problem(path, error.code, error.message, error.hint, at_key=at_key)
    elif writable_only and not key.startswith(USER_PREFIX):
        what = f"key {key!r} is reserved for covey's components"
        yield Problem(path, "registry.reserved_key", what, f"use a key under {USER_PREFIX}", at_key=at_key)


def _value_problems(path: tuple[str | int, ...], key: Any, value: Any) -> Iterator[Problem]:
    error = _error_from(lambda: pack_value(str(key), value))
    if error:
        yield Problem(path, error.code, error.message, error.hint)


def _error_from(check: Callable[[], object]) -> CoveyError | None:
    try:
        check()
    except CoveyError as error:
        return error
    return None


def format_export(prefix: str, origin: dict[str, Any], keys: dict[str, Any]) -> str:
    """Return the text of an export."""
    header = _HEADER.format(prefix=printable(prefix))
    body = dump_yaml({"covey": EXPORT_FORMAT, "exported": origin, "keys": keys})
    return f'{header}{body}end: {{keys: {len(keys)}, sha256: "{_digest(keys)}"}}\n'


def _digest(keys: dict[str, Any]) -> str:
    """Hash the values instead of the text, so that comments and line endings do not matter."""
    return hashlib.sha256(json.dumps(keys, default=repr).encode()).hexdigest()
