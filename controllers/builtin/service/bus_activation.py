"""Finds out whether D-Bus starts a unit on demand, which systemd's own properties do not show."""

import re
from contextlib import suppress
from pathlib import Path

from .units import Unit

DIRECTORIES = tuple(Path(prefix, "dbus-1/system-services") for prefix in ("/usr/local/share", "/usr/share", "/lib"))


def find_file(unit: Unit) -> str | None:
    """Return the file by which the system bus activates a unit, or None."""
    names = {unit.name, *unit.unit_names("Names")}
    for directory in DIRECTORIES if unit["BusName"] else ():
        path = directory / f"{unit['BusName']}.service"
        with suppress(OSError):
            text = path.read_text(errors="replace")
            if names.intersection(re.findall(r"^SystemdService\s*=\s*(\S+)", text, re.MULTILINE)):
                return str(path)
    return None
