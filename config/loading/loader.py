"""Load a YAML file into a pydantic model (strict mode), reporting all errors with their source positions.

A validator reports a custom error by raising `refusal(...)`. Its context contains `file` and `folder`. For cross-field
rules, pass `check(data, context)`. It receives the plain data even if validation failed, and yields a `Problem` for
each error, a `Part` for each subtree that has its own model, a `VerbatimAt` for each value that must keep its text, and
an `Expected` for each value whose type the model leaves open.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from pathlib import Path as FilePath
from typing import Any, BinaryIO, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from ... import errors
from ..atomic_files import write_atomic
from .drop_ins import parse_with
from .error_locator import ErrorLocator, Part, Problem
from .error_messages import validation_error
from .expected_types import Expected, reinterpret
from .findings import Finding, Position, Source, render_findings
from .fixes import Fix, apply
from .lookalikes import with_invisible_characters, with_shell_variables
from .verbatim import VerbatimAt, keep_marked, keep_text
from .yaml_text import encoding_of
from .yaml_tree import LIMITS, MAX_BYTES, Limits, Tree, parse, plain

__all__ = ["Check", "Part", "Problem", "apply_safe_fixes", "load", "read", "read_bytes", "validation_error"]

M = TypeVar("M", bound=BaseModel)


ROUNDS = 10
"""Maximum passes of `apply_safe_fixes`. Fixing a syntax error can reveal further errors."""

Check = Callable[[Any, Mapping[str, Any]], Iterable[Problem | Part | VerbatimAt | Expected]]


class ConditionalDefaults:
    """Base for models whose defaults depend on other settings."""

    @staticmethod
    def with_defaults(data: Any) -> Any:
        """Return a file's plain data, which may have any shape, with the omitted values added."""
        return data


def load(
    path: str | os.PathLike[str],
    model: type[M],
    *,
    env: Mapping[str, str] | None = None,
    context: Mapping[str, Any] | None = None,
    prefix: str = "config.",
    check: Check | None = None,
    drop_ins: bool = False,
) -> M:
    """Like `read`, but raise `InvalidFile` on error, with the findings in `.details["findings"]`."""
    found, findings = read(path, model, env=env, context=context, prefix=prefix, check=check, drop_ins=drop_ins)
    if found is None:
        raise errors.InvalidFile(render_findings(findings), findings=[finding.as_dict() for finding in findings])
    return found


def read(
    path: str | os.PathLike[str],
    model: type[M],
    *,
    env: Mapping[str, str] | None = None,
    context: Mapping[str, Any] | None = None,
    prefix: str = "config.",
    check: Check | None = None,
    drop_ins: bool = False,
) -> tuple[M | None, list[Finding]]:
    """Return the validated model (None on error) and the findings in file order.

    `env` supplies `${env:…}` and defaults to the process environment. `prefix` is prepended to generic codes.
    `drop_ins` merges the files in the adjacent `conf.d`. The string `-` is standard input, which has none.
    """
    source = Source("standard input" if path == "-" else os.fspath(path), prefix=prefix)
    try:
        data = contents(path)
    except FileNotFoundError:
        return None, [source.finding("no_file", Position(1, 1), "file not found")]
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        return None, [source.finding("unreadable", Position(1, 1), f"the file cannot be read: {reason}")]
    here = FilePath(path).absolute()
    inside = {"folder": here.parent, "file": None if path == "-" else here, **(context or {})}
    if not drop_ins:
        return read_bytes(data, model, file=source.file, env=env, context=inside, prefix=prefix, check=check)
    root, findings = parse_with(path, data, source, os.environ if env is None else env)
    found, findings = _modelled(root, findings, source, model, inside, check)
    return found, source.told(with_shell_variables(root, source, findings))


def contents(path: str | os.PathLike[str]) -> bytes:
    """Return a file, or standard input for `-`, up to one byte past the size limit. Raises OSError."""
    if path == "-":
        return _read_once(sys.stdin.buffer)
    with FilePath(path).open("rb") as file:
        return file.read(MAX_BYTES + 1)


@lru_cache(maxsize=1)
def _read_once(stream: BinaryIO) -> bytes:
    """A command may validate its file several times, but a pipe can be read only once."""
    return stream.read(MAX_BYTES + 1)


def read_bytes(
    data: bytes,
    model: type[M],
    *,
    file: str,
    env: Mapping[str, str] | None = None,
    context: Mapping[str, Any] | None = None,
    prefix: str = "config.",
    check: Check | None = None,
    literal: bool = False,
    limits: Limits = LIMITS,
) -> tuple[M | None, list[Finding]]:
    """Like `read`, for bytes. `file` labels the findings, and `literal` disables variable expansion."""
    source = Source(file, prefix=prefix)
    variables = os.environ if env is None else env
    root, findings = parse(data, source, None if literal else variables, limits)
    found, findings = _modelled(root, findings, source, model, dict(context or {}), check)
    return found, source.told(findings)


def _modelled(
    root: Tree | None,
    findings: list[Finding],
    source: Source,
    model: type[M],
    context: dict[str, Any],
    check: Check | None,
) -> tuple[M | None, list[Finding]]:
    found = None
    while root is not None:
        locator = ErrorLocator(source, model, root, list(findings))
        found = _validated(root, model, context, check, locator)
        if not reinterpret(root, locator.expected):
            findings = locator.findings
            break
    findings = with_invisible_characters(root, source, findings)
    return None if any(finding.severity == "error" for finding in findings) else found, findings


def _validated(
    root: Tree, model: type[M], context: dict[str, Any], check: Check | None, walker: ErrorLocator
) -> M | None:
    """Validate a tree once, adding its errors to `walker`."""
    keep_marked(root, model)
    completed = model.with_defaults if issubclass(model, ConditionalDefaults) else ConditionalDefaults.with_defaults
    checked = list(check(completed(plain(root)), context)) if check is not None else []
    for one in checked:
        if isinstance(one, Part):
            keep_marked(root, one.model, one.path)
        elif isinstance(one, VerbatimAt):
            keep_text(root, one.path)
        elif isinstance(one, Expected):
            walker.expected.append(one)
    values = completed(plain(root))
    found = None
    try:
        found = model.model_validate_json(json.dumps(values), strict=True, context=context)
    except ValidationError as error:
        walker.add(error.errors(include_url=False, include_input=False))
    for one in checked:
        if isinstance(one, Part):
            walker.part(one, _errors(one, values, context))
        elif isinstance(one, Problem):
            walker.problem(one)
    return found


def _errors(part: Part, values: Any, context: Mapping[str, Any]) -> list[ErrorDetails]:
    for step in part.path:
        values = values[step]
    try:
        part.model.model_validate_json(json.dumps(values), strict=True, context=dict(context))
    except ValidationError as error:
        return error.errors(include_url=False, include_input=False)
    return []


def apply_safe_fixes(check: Callable[[], Iterable[Finding]]) -> list[tuple[str, Fix]]:
    """Apply the safe fixes found by `check` until none remain, and return them with their file names.

    Files are replaced atomically. Raises OSError.
    """
    done: list[tuple[str, Fix]] = []
    for _ in range(ROUNDS):
        sure: dict[str, list[Fix]] = {}
        for found in check():
            if found.fix is not None and found.fix.sure:
                sure.setdefault(found.file, []).append(found.fix)
        made = [(file, fix) for file, fixes in sure.items() for fix in _mended(FilePath(file).resolve(), fixes)]
        if not made:
            break
        done += made
    return done


def _mended(file: FilePath, fixes: list[Fix]) -> list[Fix]:
    data = file.read_bytes()
    mark, encoding = encoding_of(data)
    text, made = apply(data.removeprefix(mark).decode(encoding), _alone(fixes))
    if made:
        _replace(file, mark + text.encode(encoding))
    return made


def _alone(fixes: list[Fix]) -> list[Fix]:
    """Drop fixes that would give two different values the same replacement."""
    olds: dict[str, set[str]] = {}
    for fix in fixes:
        olds.setdefault(fix.new, set()).add(fix.old)
    return [fix for fix in fixes if not fix.new or len(olds[fix.new]) == 1]


def _replace(file: FilePath, data: bytes) -> None:
    """Replace a file atomically, preserving its mode and owner."""
    before = file.stat()
    write_atomic(file, data, mode=before.st_mode & 0o7777, owner=(before.st_uid, before.st_gid))
