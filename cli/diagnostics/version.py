"""`covey version`: print version information."""

from typing import Any

from covey import __version__
from covey.cli.core.command_types import standalone_command
from covey.cli.core.output import Block, Fields
from covey.cli.core.session import print_local_result

_LIBRARIES = ("pyzmq", "msgspec", "pydantic", "PyYAML", "pluggy", "lz4", "click", "rich", "psutil")


@standalone_command("version", examples=["covey version -o json"])
def command() -> int:
    """Print the versions of covey, Python and covey's dependencies.

    Describes this installation, not the running daemon. For a bug report, `covey support-bundle` collects this output
    with the status and logs of all nodes.
    """
    return print_local_result(installed_versions(), _render)


def installed_versions() -> dict[str, Any]:
    """Return the versions of this installation."""
    import platform
    from importlib import metadata

    data: dict[str, Any] = {
        "covey": __version__,
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "libraries": {},
    }
    for name in _LIBRARIES:
        try:
            data["libraries"][name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            data["libraries"][name] = None
    return data


def _render(data: dict[str, Any]) -> list[Block]:
    own = [(name, data[name]) for name in ("covey", "python", "system")]
    return [Fields([*own, *data["libraries"].items()])]
