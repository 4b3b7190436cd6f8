"""The contents in a dump of the settings: as text, or as files beside it."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from covey.cli.core.session import Session
from covey.components.operations.sources import fetch_classes, name_in_dump
from covey.components.records.declarations import RESOURCES_SECTION, Place, attribute_type, list_places
from covey.config.atomic_files import write_atomic
from covey.config.secrets.file_modes import make_output_private
from covey.controllers.schema.content import (
    as_text,
    is_content_reference,
)
from covey.errors import Failed, KeyNotFound, Refused

MAX_DUMP_BYTES = 768 * 1024
"""A dump has text inline up to this size as JSON, which leaves room for its indentation in a cluster file."""

LINE_INDENT = 12
"""The spaces before a line of inline text, at most."""


async def expand_dump(session: Session, data: dict[str, Any], directory: Path | None) -> dict[str, Any]:
    """Replace the references in a dump by sources in `directory`, or without one by their text, where possible."""
    places = [place for place in list_places(data.get(RESOURCES_SECTION) or {}) if is_content_reference(place.value)]
    classes = await fetch_classes(session, places)
    unexpanded = [place for place in places if place.cls not in classes]
    files: dict[Path, bytes] = {}
    remaining = MAX_DUMP_BYTES - len(json.dumps(data, indent=2))
    for place in places:
        if attribute_type(classes.get(place.cls), place.attribute) != "content":
            continue
        if place.has_package(classes[place.cls]):
            if directory is None or not await _expand_package(session, place, directory, files):
                unexpanded.append(place)
            continue
        try:
            content = await session.resources().content(reference=place.value)
        except KeyNotFound:
            unexpanded.append(place)
            continue
        if directory is not None:
            files[path := directory / name_in_dump(place)] = content
            place.holder[place.attribute] = {"source": _path_from_output(path)}
            continue
        text = as_text(content)
        size = len(json.dumps(text)) + LINE_INDENT * content.count(b"\n")
        if text is None or size > remaining or is_content_reference(text):
            unexpanded.append(place)
        else:
            place.holder[place.attribute] = text
            remaining -= size
    if directory is not None:
        _write_files(directory, files)
    make_output_private()
    if unexpanded:
        reason = "their classes or contents are unavailable" if directory else "pass --files DIR to get them too"
        subject = f"{unexpanded[0].name} and {len(unexpanded) - 1} more" if unexpanded[1:] else unexpanded[0].name
        session.warnings.append(f"the dump only refers to the contents of {subject}; {reason}")
    return data


async def _expand_package(session: Session, place: Place, directory: Path, files: dict[Path, bytes]) -> bool:
    """Add a package to `files` as a directory, and make that its source. Return whether the cluster still has it."""
    from covey.components.operations.packages.dumped import fetch_files

    async def fetch(reference: str) -> bytes:
        session.restart_timeout(session.timeout)  # A package has hundreds of chunks.
        return await session.resources().content(reference=reference)

    try:
        fetched = await fetch_files(place.value, fetch)
    except KeyNotFound:
        return False
    path = directory / name_in_dump(place)
    files |= {path / name: data for name, data in fetched.items()}
    place.holder[place.attribute] = {"source": _path_from_output(path)}
    return True


def _path_from_output(path: Path) -> str:
    """Return a path relative to the file that standard output goes to, or else an absolute one."""
    output = Path(os.path.realpath("/proc/self/fd/1"))
    path = path.parent.resolve() / path.name
    return os.path.relpath(path, output.parent) if output.is_file() else str(path)


def _write_files(directory: Path, files: Mapping[Path, bytes]) -> None:
    """Create private files. None is written if one would replace something else, such as an edited source."""
    try:
        new = {path: data for path, data in files.items() if not (path.is_file() and path.read_bytes() == data)}
        if taken := [path for path in new if os.path.lexists(path)]:
            raise Refused(f"{taken[0]} exists with another content", "remove it, or choose another directory")
        for path, data in new.items():
            directory.mkdir(0o700, parents=True, exist_ok=True)
            path.parent.mkdir(0o700, exist_ok=True)
            write_atomic(path, data, mode=0o600, replace=False)
        for path in files.keys() - new.keys():
            if path.stat().st_mode & 0o077:
                path.chmod(0o600)
    except OSError as error:
        raise Failed(f"cannot write {error.filename or 'the sources'}: {error.strerror}") from None
