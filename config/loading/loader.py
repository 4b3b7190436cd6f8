"""Load a YAML file into a pydantic model (strict mode), reporting all errors with their source positions.

A validator reports a custom error by raising `validation_error(...)`. Its context contains `file` and `folder`. For
cross-field rules, pass `check(data, context)`. It receives the plain data even if validation failed, and yields a
`Problem` for each error, a `Part` for each subtree that has its own model, a `VerbatimAt` for each value that must keep
its text, and an `Expected` for each value whose type the model leaves open.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from pathlib import Path as FilePath
from typing import Any, BinaryIO

from covey import errors
from covey.config.atomic_files import write_atomic
from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from .conditional_defaults import ConditionalDefaults
from .drop_ins import map_settings_to_files, parse_with_drop_ins
from .error_locator import ErrorLocator, Part
from .error_messages import validation_error
from .expected_types import Expected, reinterpret
from .findings import Finding, Position, Problem, Source, render_findings
from .fixes import Fix, apply_fixes
from .lookalikes import misread_numbers, with_invisible_characters, with_shell_variables
from .verbatim import VerbatimAt, keep_marked, keep_text
from .yaml_text import encoding_of
from .yaml_tree import LIMITS, MAX_BYTES, Limits, Tree, parse, plain

__all__ = ["Check", "Part", "Problem", "apply_safe_fixes", "load", "read", "read_bytes", "validation_error"]


MAX_FIX_PASSES = 10
"""Maximum passes of `apply_safe_fixes`. Fixing a syntax error can reveal further errors."""

Check = Callable[[Any, Mapping[str, Any]], Iterable[Problem | Part | VerbatimAt | Expected]]


def load[M: BaseModel](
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
    instance, findings = read(path, model, env=env, context=context, prefix=prefix, check=check, drop_ins=drop_ins)
    if instance is None:
        raise errors.InvalidFile(render_findings(findings), findings=[finding.as_dict() for finding in findings])
    return instance


def read[M: BaseModel](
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
        data = read_contents(path)
    except FileNotFoundError:
        return None, [source.finding("no_file", Position(1, 1), "file not found")]
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        return None, [source.finding("unreadable", Position(1, 1), f"the file cannot be read: {reason}")]
    absolute = FilePath(path).absolute()
    full_context = {"folder": absolute.parent, "file": None if path == "-" else absolute, **(context or {})}
    if not drop_ins:
        return read_bytes(data, model, file=source.file, env=env, context=full_context, prefix=prefix, check=check)
    root, findings = parse_with_drop_ins(path, data, source, os.environ if env is None else env)
    full_context["files_by_setting"] = map_settings_to_files(root, source)
    instance, findings = _build_model(root, findings, source, model, full_context, check)
    return instance, source.localize(with_shell_variables(root, source, findings))


def read_contents(path: str | os.PathLike[str]) -> bytes:
    """Return a file, or standard input for `-`, up to one byte past the size limit. Raises OSError."""
    if path == "-":
        return _read_once(sys.stdin.buffer)
    with FilePath(path).open("rb") as file:
        return file.read(MAX_BYTES + 1)


@lru_cache(maxsize=1)
def _read_once(stream: BinaryIO) -> bytes:
    """A command may validate its file several times, but a pipe can be read only once."""
    return stream.read(MAX_BYTES + 1)


def read_bytes[M: BaseModel](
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
    instance, findings = _build_model(root, findings, source, model, dict(context or {}), check)
    return instance, source.localize(findings)


def _build_model[M: BaseModel](
    root: Tree | None,
    findings: list[Finding],
    source: Source,
    model: type[M],
    context: dict[str, Any],
    check: Check | None,
) -> tuple[M | None, list[Finding]]:
    instance = None
    while root is not None:
        locator = ErrorLocator(source, model, root, list(findings))
        instance = _validate_tree(root, model, context, check, locator)
        if not reinterpret(root, locator.expected):
            findings = locator.findings
            break
    findings = with_invisible_characters(root, source, findings)
    if not any(finding.severity == "error" for finding in findings):
        typed = [field.alias or name for name, field in model.model_fields.items() if field.annotation is not Any]
        findings = [*findings, *misread_numbers(root, source, typed)]
    return None if any(finding.severity == "error" for finding in findings) else instance, findings


def _validate_tree[M: BaseModel](
    root: Tree, model: type[M], context: dict[str, Any], check: Check | None, locator: ErrorLocator
) -> M | None:
    """Validate a tree once, adding its errors to `locator`."""
    keep_marked(root, model)
    with_defaults = model.with_defaults if issubclass(model, ConditionalDefaults) else ConditionalDefaults.with_defaults
    directory = context.get("folder", FilePath())
    results = list(check(with_defaults(plain(root), directory), context)) if check is not None else []
    for result in results:
        if isinstance(result, Part):
            keep_marked(root, result.model, result.path)
        elif isinstance(result, VerbatimAt):
            keep_text(root, result.path)
        elif isinstance(result, Expected):
            locator.expected.append(result)
        elif isinstance(result, Problem) and result.wrong_file:
            locator.add_problem(result)
            return None
    context["written"] = plain(root)
    values = with_defaults(context["written"], directory)
    instance = None
    try:
        instance = model.model_validate_json(json.dumps(values), strict=True, context=context)
    except ValidationError as error:
        locator.add(error.errors(include_url=False, include_input=False))
    for result in results:
        if isinstance(result, Part):
            locator.add_part(result, _validate_part(result, values, context))
        elif isinstance(result, Problem):
            locator.add_problem(result)
    return instance


def _validate_part(part: Part, values: Any, context: Mapping[str, Any]) -> list[ErrorDetails]:
    for step in part.path:
        values = values[step]
    try:
        part.model.model_validate_json(json.dumps(values), strict=True, context=dict(context))
    except ValidationError as error:
        found = error.errors(include_url=False, include_input=False)
        return [details for details in found if not (part.partial and details["type"] == "missing")]
    return []


def apply_safe_fixes(check: Callable[[], Iterable[Finding]]) -> list[tuple[str, Fix]]:
    """Apply the safe fixes found by `check` until none remain, and return them with their file names.

    Files are replaced atomically. Raises OSError.
    """
    applied: list[tuple[str, Fix]] = []
    for _ in range(MAX_FIX_PASSES):
        safe_fixes: dict[str, list[Fix]] = {}
        for finding in check():
            if finding.fix is not None and finding.fix.sure:
                safe_fixes.setdefault(finding.file, []).append(finding.fix)
        new_fixes = [
            (file, fix) for file, fixes in safe_fixes.items() for fix in _fix_file(FilePath(file).resolve(), fixes)
        ]
        if not new_fixes:
            break
        applied += new_fixes
    return applied


def _fix_file(file: FilePath, fixes: list[Fix]) -> list[Fix]:
    data = file.read_bytes()
    bom, encoding = encoding_of(data)
    text, applied = apply_fixes(data.removeprefix(bom).decode(encoding), _without_collisions(fixes))
    if applied:
        status = file.stat()
        owner = status.st_uid, status.st_gid
        write_atomic(file, bom + text.encode(encoding), mode=status.st_mode & 0o7777, owner=owner)
    return applied


def _without_collisions(fixes: list[Fix]) -> list[Fix]:
    """Drop fixes that would give two different values the same replacement."""
    originals: dict[str, set[str]] = {}
    for fix in fixes:
        originals.setdefault(fix.new, set()).add(fix.old)
    return [fix for fix in fixes if not fix.new or len(originals[fix.new]) == 1]
