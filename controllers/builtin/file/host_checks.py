"""Finds what on this host would make a declared file fail or do harm, for the warnings of a plan."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from covey.controllers.api.base import Failed, Resource

from . import changes
from .spec import Spec

QUERY_TIMEOUT_SECONDS = 2.0

_UNIT_FILE_PATTERN = re.compile(r"[\w:.\\@-]+\.(service|socket|mount|timer)")


def find_change_warnings(spec: Spec, declared: Sequence[Resource]) -> Iterator[str]:
    """Yield why a path cannot be written as the host is now. `declared` are all paths after the apply."""
    if not _will_exist(Path(spec.path).parent, declared):
        yield f"the directory {Path(spec.path).parent} does not exist; declare it, and name it in `after`"
    for attribute in ("Owner", "Group"):
        try:
            if attribute in spec.values:
                changes.find_id(attribute, spec.values[attribute])
        except Failed as error:
            yield f"{error.message}, so the change fails unless that is created first"


def _will_exist(directory: Path, declared: Sequence[Resource]) -> bool:
    """Return whether a directory exists, or a declaration may provide it: as itself, or through a link above it."""
    if os.path.isdir(directory):  # noqa: PTH112  (`Path.is_dir` raises if it may not look)
        return True
    for resource in declared:
        is_link = resource.attributes.get("Target") is not None
        if is_link and directory.is_relative_to(resource.key["Path"]):
            return True
        if resource.attributes.get("Type") == "directory" and resource.key["Path"] == str(directory):
            return True
    return False


def find_removal_warnings(path: str, environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning if a path is the file from which a running systemd unit was loaded."""
    name = Path(path).name
    if not (changes.is_unit(path) and _UNIT_FILE_PATTERN.fullmatch(name) and changes.SYSTEMD_MARKER.is_dir()):
        return
    try:
        running = _find_running_units(path, environment)
    except Failed as error:
        yield f"it could not be checked whether {name} is running: {error.message}"
        return
    if running:
        yield (
            f"{path} is the unit file of {', '.join(running)}, which is running; removing it stops nothing, "
            "but the unit may be unable to stop cleanly or to start again"
        )


def _find_running_units(path: str, environment: Mapping[str, str]) -> list[str]:
    """Return the units that were loaded from a file and are not stopped. A template has several. Raises Failed."""
    from covey.controllers.commands.systemctl import run_systemctl

    pattern = Path(path).name.replace("@.", "@*.")
    properties = "--property=Id,ActiveState,FragmentPath"
    output = run_systemctl("show", properties, "--", pattern, env=environment, timeout=QUERY_TIMEOUT_SECONDS)
    running = []
    for block in output.strip().split("\n\n"):
        unit = dict(line.split("=", 1) for line in block.splitlines() if "=" in line)
        is_loaded_from_it = os.path.realpath(unit.get("FragmentPath") or "/") == os.path.realpath(path)
        if is_loaded_from_it and unit.get("ActiveState") not in ("inactive", "failed"):
            running.append(unit["Id"])
    return running
