"""Says how to install an optional library.

A hint names the libraries themselves. covey is not on a package index, where its name could belong to somebody else.
"""

from __future__ import annotations

import shlex
import sys
from importlib.util import find_spec

PLUGIN_INTERPRETER = "/var/lib/covey-plugins/bin/python"
"""With the Debian package, libraries go into this interpreter's environment, because covey's own is replaced."""

CURRENT_RUNTIME = "/usr/lib/covey/current"
"""With the Debian package, a link to the environment of the newest installation. Running processes keep theirs."""


def is_packaged() -> bool:
    """Return whether this interpreter belongs to the Debian package."""
    return sys.prefix.startswith("/usr/lib/covey/")


def requirements_of(extra: str) -> list[str]:
    """Return the libraries of one of covey's extras, with their version bounds."""
    from importlib.metadata import requires

    entries = (entry.partition(";") for entry in requires("covey") or ())
    return [requirement.strip() for requirement, _, marker in entries if marker.strip() == f'extra == "{extra}"']


def install_hint(*requirements: str) -> str:
    """Return a hint with the command that installs libraries for the running interpreter."""
    if is_packaged():
        command = ["pip", "--python", PLUGIN_INTERPRETER, "install", *requirements]
    elif find_spec("pip") is not None:
        command = [sys.executable, "-m", "pip", "install", *requirements]
    else:
        command = ["pip", "--python", sys.executable, "install", *requirements]
    return f"run `{shlex.join(command)}`"
