"""Merge the drop-in files in `conf.d` into a configuration, in name order.

Mappings are merged, and setting a value twice is an error. Paths are relative to the main file.
"""

import os
import re
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path

from .findings import Finding, Source
from .yaml_tree import MAX_BYTES, Scalar, Section, Tree, parse

DROP_IN_DIRECTORY = "conf.d"


def list_drop_ins(path: str | os.PathLike[str]) -> list[Path]:
    """List a file's drop-ins. Raises OSError if the directory exists but is unreadable."""
    if path == "-":
        return []
    directory = Path(path).parent / DROP_IN_DIRECTORY
    try:
        return sorted(path for path in directory.iterdir() if re.fullmatch(r"[^.].*\.ya?ml", path.name))
    except FileNotFoundError, NotADirectoryError:
        return []


def parse_with_drop_ins(
    path: str | os.PathLike[str], data: bytes, source: Source, env: Mapping[str, str] | None
) -> tuple[Tree | None, list[Finding]]:
    """Like `parse`, but merge the file's drop-ins into the tree."""
    root, findings = parse(data, source, env)

    def report_unreadable(file_path: Path, reason: str | None) -> None:
        position = source.position(source.join("", str(file_path)))
        findings.append(source.finding("unreadable", position, f"cannot be read: {reason}"))

    try:
        drop_ins = list_drop_ins(path)
    except OSError as error:
        report_unreadable(Path(path).parent / DROP_IN_DIRECTORY, error.strerror)
        drop_ins = []
    for drop_in in drop_ins:
        try:
            if not stat.S_ISREG(drop_in.stat().st_mode):  # Reading a pipe could block forever.
                report_unreadable(drop_in, "not a regular file")
                continue
            with drop_in.open("rb") as file:
                contents = file.read(MAX_BYTES + 1)
        except OSError as error:
            report_unreadable(drop_in, error.strerror)
            continue
        tree, new_findings = parse(contents, source, env, file=str(drop_in))
        findings += [
            finding for finding in new_findings if not finding.code.endswith(".empty")
        ]  # It may be commented out.
        if isinstance(root, Section) and isinstance(tree, Section):
            _merge(root, tree, source, findings)
        elif tree is not None:
            findings.append(source.finding("wrong_type", tree.position, "a drop-in file must be a mapping"))
    return root, findings


def walk_settings(tree: Tree, keys: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Tree]]:
    """Yield the keys and the value of each setting, which is anything but a section with children."""
    if isinstance(tree, Section) and tree.items:
        for key, value in tree.items.items():
            yield from walk_settings(value, (*keys, key))
    else:
        yield keys, tree


def map_settings_to_files(root: Tree | None, source: Source) -> dict[str, str]:
    """Return the file that gives each setting a value, by the setting's dotted name."""
    settings = () if root is None else walk_settings(root)
    return {".".join(keys): source.origin(value.position.line)[0] for keys, value in settings if not _is_null(value)}


def _is_null(tree: Tree) -> bool:
    """Whether a key has no value, like a section whose children are all commented out."""
    return isinstance(tree, Scalar) and tree.value is None


def _merge(target: Section, addition: Section, source: Source, findings: list[Finding]) -> None:
    for key, value in addition.items.items():
        existing = target.items.get(key)
        if isinstance(existing, Section) and _is_null(value):
            continue
        if existing is None or (_is_null(existing) and (isinstance(value, Section) or _is_null(value))):
            target.items[key], target.keys[key] = value, addition.keys[key]
        elif isinstance(existing, Section) and isinstance(value, Section):
            _merge(existing, value, source, findings)
        else:
            file, line = source.origin(target.keys[key].line)
            message = f"'{key}' is also set in {file}:{line}"
            findings.append(source.finding("duplicate_key", addition.keys[key], message, "keep one of them"))
