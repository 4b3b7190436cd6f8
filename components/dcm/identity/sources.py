"""The built-in sources of a host's original id, registered as the plugin `identity`. Reading one blocks."""

import subprocess
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import make_directory, read_document, write_document
from covey.config.fields.names import id_problem
from covey.controllers.commands.subprocesses import run_command
from covey.errors import Failed, IdentityUnreadable, InvalidFile
from covey.plugins.hookspecs import IdentitySource, hookimpl
from covey.plugins.manager import PluginManager

COMMAND_TIMEOUT_SECONDS = 5.0
_MACHINE_ID_PATHS = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))
_PRODUCT_UUID_PATH = Path("/sys/class/dmi/id/product_uuid")
_HINT = "make the source readable, or choose another with `node: {identity: …}` in the node's YAML"
_MACHINE_ID_HINT = (
    "in a container, write `node: {identity: generated}` and keep the state directory on a volume; "
    "on a host, run `systemd-machine-id-setup`"
)


@hookimpl
def covey_identity_sources() -> list[IdentitySource]:
    """Declare the built-in identity sources."""
    return [
        IdentitySource("machine-id", _read_machine_id),
        IdentitySource("dmi", _read_dmi),
        IdentitySource("generated", _read_generated),
        IdentitySource("file", _read_file),
        IdentitySource("command", _read_command),
        IdentitySource("value", _read_value),
    ]


def installed_sources(plugins: PluginManager) -> dict[str, IdentitySource]:
    """Load the plugins that declare sources and return them by name; one that reuses a name is listed as failed."""
    plugins.load("covey")
    by_name: dict[str, IdentitySource] = {}
    for plugin, sources in plugins.call("covey_identity_sources"):
        names = [source.name for source in sources]
        duplicates = [name for index, name in enumerate(names) if name in by_name or name in names[:index]]
        if duplicates:
            plugins.fail("covey", plugin, f"the identity source {duplicates[0]!r} is already declared")
        else:
            by_name.update(zip(names, sources, strict=True))
    return by_name


def read_original_id(setting: Any, state_dir: Path, sources: Mapping[str, IdentitySource]) -> str:
    """Return the id that the configured source gives: `setting` is a source's name or `{name: value}`.

    Raises IdentityUnreadable when the source gives none, InvalidFile when there is no such source. Blocks.
    """
    name, value = next(iter(setting.items())) if isinstance(setting, Mapping) else (setting, None)
    if name not in sources:
        raise InvalidFile(f"there is no identity source {name!r}", "available: " + ", ".join(sorted(sources)))
    hint = _MACHINE_ID_HINT if name == "machine-id" else _HINT
    try:
        text = sources[name].read(value, state_dir).strip()
    except (OSError, UnicodeDecodeError, subprocess.SubprocessError, Failed) as error:
        raise IdentityUnreadable(f"the identity source {name!r} cannot be read: {error}", hint) from error
    if not text:
        raise IdentityUnreadable(f"the identity source {name!r} is empty", hint)
    problem = id_problem(text)
    if problem:
        raise IdentityUnreadable(
            f"the identity source {name!r} returned an invalid id: {problem[0]}", f"{problem[1]}; {hint}"
        )
    return text


def _read_machine_id(_value: Any, _state_dir: Path) -> str:
    for path in _MACHINE_ID_PATHS:
        if path.exists():
            return path.read_text(encoding="ascii")
    raise FileNotFoundError(f"neither {_MACHINE_ID_PATHS[0]} nor {_MACHINE_ID_PATHS[1]} exists")


def _read_dmi(_value: Any, _state_dir: Path) -> str:
    # Kernel versions differ in the case of these digits, and an upgrade must not change the id.
    return _PRODUCT_UUID_PATH.read_text(encoding="ascii").lower()


def adopt_generated(state_dir: Path, id: str) -> None:
    """Make `id` the generated identity of a state directory."""
    path = Layout(state_dir).identity_file
    make_directory(path.parent)
    write_document(path, "generated identity", {"id": id})


def _read_generated(_value: Any, state_dir: Path) -> str:
    path = Layout(state_dir).identity_file
    document = read_document(path, "generated identity", dict[str, str])
    if document is None:
        document = {"id": uuid.uuid4().hex}
        adopt_generated(state_dir, document["id"])
    return document["id"]


def _read_file(value: Any, _state_dir: Path) -> str:
    with Path(value).open("rb") as file:
        return file.read(4096).decode("utf-8")


def _read_command(value: Any, _state_dir: Path) -> str:
    result = run_command([str(part) for part in value], timeout=COMMAND_TIMEOUT_SECONDS, directory=".")
    if result.code != 0:
        raise Failed(f"{value[0]} failed with {result.reason}")
    # `run_command` substitutes this for invalid bytes, so different outputs could otherwise give the same id.
    if "\N{REPLACEMENT CHARACTER}" in result.output:
        raise Failed(f"the output of {value[0]} is not UTF-8")
    return result.output[:4096]


def _read_value(value: Any, _state_dir: Path) -> str:
    return str(value)
