"""Merge the drop-in files in `conf.d` into a configuration, in name order.

Mappings are merged, and setting a value twice is an error. Paths are relative to the main file.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path

from .findings import Finding, Source
from .yaml_tree import MAX_BYTES, Scalar, Section, Tree, parse

FOLDER = "conf.d"


def files(path: str | os.PathLike[str]) -> list[Path]:
    """List a file's drop-ins. Raises OSError if the directory exists but is unreadable."""
    if path == "-":
        return []
    folder = Path(path).parent / FOLDER
    try:
        return sorted(each for each in folder.iterdir() if re.fullmatch(r"[^.].*\.ya?ml", each.name))
    except (FileNotFoundError, NotADirectoryError):
        return []


def parse_with(
    path: str | os.PathLike[str], data: bytes, source: Source, env: Mapping[str, str]
) -> tuple[Tree | None, list[Finding]]:
    """Like `parse`, but merge the file's drop-ins into the tree."""
    root, findings = parse(data, source, env)

    def unreadable(what: Path, reason: str | None) -> None:
        place = source.place(source.join("", str(what)))
        findings.append(source.finding("unreadable", place, f"cannot be read: {reason}"))

    try:
        there = files(path)
    except OSError as why:
        unreadable(Path(path).parent / FOLDER, why.strerror)
        there = []
    for each in there:
        try:
            if not stat.S_ISREG(each.stat().st_mode):  # a pipe would never end
                unreadable(each, "not a regular file")
                continue
            with each.open("rb") as file:
                more = file.read(MAX_BYTES + 1)
        except OSError as why:
            unreadable(each, why.strerror)
            continue
        tree, found = parse(more, source, env, file=str(each))
        findings += [one for one in found if not one.code.endswith(".empty")]  # all of it may be commented out
        if isinstance(root, Section) and isinstance(tree, Section):
            _join(root, tree, source, findings)
        elif tree is not None:
            findings.append(source.finding("wrong_type", tree.place, "a drop-in file must be a mapping"))
    return root, findings


def _is_null(tree: Tree) -> bool:
    """Whether a key has no value, like a section whose children are all commented out."""
    return isinstance(tree, Scalar) and tree.value is None


def _join(into: Section, more: Section, source: Source, findings: list[Finding]) -> None:
    for key, value in more.items.items():
        there = into.items.get(key)
        if isinstance(there, Section) and _is_null(value):
            continue
        if there is None or (_is_null(there) and (isinstance(value, Section) or _is_null(value))):
            into.items[key], into.keys[key] = value, more.keys[key]
        elif isinstance(there, Section) and isinstance(value, Section):
            _join(there, value, source, findings)
        else:
            file, line = source.origin(into.keys[key].line)
            message = f"'{key}' is also set in {file}:{line}"
            findings.append(source.finding("duplicate_key", more.keys[key], message, "keep one of them"))
