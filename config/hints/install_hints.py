"""Says how to install a plugin or an optional library into covey's own environment.

A hint names the libraries themselves. covey is not on a package index, where its name could belong to somebody else.
"""

import shlex
import sys
from importlib.util import find_spec
from pathlib import Path

PLUGIN_INTERPRETER = "/var/lib/covey-plugins/bin/python"
"""With the Debian package, libraries go into this interpreter's environment, because covey's own is replaced."""

CURRENT_RUNTIME = "/usr/lib/covey/current"
"""With the Debian package, a link to the environment of the newest installation. Running processes keep theirs."""

PACKAGED_COMMAND = Path("/usr/bin/covey")


def is_packaged() -> bool:
    """Return whether this interpreter belongs to the Debian package."""
    return sys.prefix.startswith("/usr/lib/covey/")


def requirements_of(extra: str) -> list[str]:
    """Return the libraries of one of covey's extras, with their version bounds."""
    from importlib.metadata import requires

    entries = (entry.partition(";") for entry in requires("covey") or ())
    return [requirement.strip() for requirement, _, marker in entries if marker.strip() == f'extra == "{extra}"']


def install_hint(*requirements: str) -> str:
    """Return a hint with the command that installs packages for the running interpreter."""
    return f"run `{shlex.join([*_install_command(), *requirements])}`"


def _install_command() -> list[str]:
    environment = Path(sys.prefix)
    if is_packaged():
        return [PLUGIN_INTERPRETER, "-m", "pip", "install"]
    if (environment / "pipx_metadata.json").exists():
        # `pipx inject` may first install a directory into an empty environment, which would ask the index for covey.
        return ["pipx", "runpip", environment.name, "install"]
    if find_spec("pip") is not None:
        return [sys.executable, "-m", "pip", "install"]
    if _is_made_by_uv(environment):
        return ["uv", "pip", "install", "--python", sys.executable]
    return ["pip", "--python", sys.executable, "install"]


def _is_made_by_uv(environment: Path) -> bool:
    try:
        settings = (environment / "pyvenv.cfg").read_bytes()
    except OSError:
        return False
    return any(line.startswith(b"uv =") for line in settings.splitlines())


def covey_command() -> list[str]:
    """Return the command that runs the installed covey, even after an upgrade."""
    if is_packaged():
        return [str(PACKAGED_COMMAND)]  # The interpreter's path changes with each upgrade.
    return [sys.executable, "-P", "-m", "covey.cli"]
