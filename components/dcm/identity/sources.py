"""The built-in sources of a host's original id, registered as the plugin `identity`. Reading one blocks."""

from __future__ import annotations

import subprocess
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ....config import id_problem
from ....controllers.commands.subprocesses import run_command
from ....errors import Failed, IdentityUnreadable, InvalidFile
from ....plugins.hookspecs import IdentitySource, hookimpl
from ....plugins.manager import PluginManager
from ..storage.layout import Layout
from ..storage.store import make_folder, read_document, write_document

COMMAND_SECONDS = 5.0
_MACHINE_ID = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))
_PRODUCT_UUID = Path("/sys/class/dmi/id/product_uuid")
_FIX = "make the source readable, or choose another with `node: {identity: …}` in the node's YAML"


@hookimpl
def covey_identity_sources() -> list[IdentitySource]:
    """Declare the built-in identity sources."""
    return [
        IdentitySource("machine-id", _machine_id),
        IdentitySource("dmi", _dmi),
        IdentitySource("generated", _generated),
        IdentitySource("file", _file),
        IdentitySource("command", _command),
        IdentitySource("value", _value),
    ]


def installed_sources(plugins: PluginManager) -> dict[str, IdentitySource]:
    """Load the plugins that declare sources and return them by name; one that reuses a name is listed as failed."""
    plugins.load("covey")
    found: dict[str, IdentitySource] = {}
    for plugin, sources in plugins.call("covey_identity_sources"):
        names = [source.name for source in sources]
        taken = [name for number, name in enumerate(names) if name in found or name in names[:number]]
        if taken:
            plugins.fail("covey", plugin, f"the identity source {taken[0]!r} is already declared")
        else:
            found.update(zip(names, sources, strict=True))
    return found


def read_original(setting: Any, state_dir: Path, sources: Mapping[str, IdentitySource]) -> str:
    """Return the id that the configured source gives: `setting` is a source's name or `{name: value}`.

    Raises IdentityUnreadable when the source gives none, InvalidFile when there is no such source. Blocks.
    """
    name, value = next(iter(setting.items())) if isinstance(setting, Mapping) else (setting, None)
    if name not in sources:
        raise InvalidFile(f"there is no identity source {name!r}", "available: " + ", ".join(sorted(sources)))
    try:
        text = sources[name].read(value, state_dir).strip()
    except (OSError, UnicodeDecodeError, subprocess.SubprocessError, Failed) as why:
        raise IdentityUnreadable(f"the identity source {name!r} cannot be read: {why}", _FIX) from why
    if not text:
        hint = "create one with `systemd-machine-id-setup`; or " if name == "machine-id" else ""
        raise IdentityUnreadable(f"the identity source {name!r} is empty", hint + _FIX)
    wrong = id_problem(text)
    if wrong:
        raise IdentityUnreadable(
            f"the identity source {name!r} returned an invalid id: {wrong[0]}", f"{wrong[1]}; {_FIX}"
        )
    return text


def _machine_id(_value: Any, _state_dir: Path) -> str:
    for path in _MACHINE_ID:
        if path.exists():
            return path.read_text(encoding="ascii")
    raise FileNotFoundError(f"neither {_MACHINE_ID[0]} nor {_MACHINE_ID[1]} exists")


def _dmi(_value: Any, _state_dir: Path) -> str:
    return _PRODUCT_UUID.read_text(encoding="ascii").lower()


def adopt_generated(state_dir: Path, id: str) -> None:
    """Make `id` the generated identity of a state directory."""
    path = Layout(state_dir).identity_file
    make_folder(path.parent)
    write_document(path, "generated identity", {"id": id})


def _generated(_value: Any, state_dir: Path) -> str:
    path = Layout(state_dir).identity_file
    kept = read_document(path, "generated identity", dict[str, str])
    if kept is None:
        kept = {"id": uuid.uuid4().hex}
        adopt_generated(state_dir, kept["id"])
    return kept["id"]


def _file(value: Any, _state_dir: Path) -> str:
    with Path(value).open("rb") as file:
        return file.read(4096).decode("utf-8")


def _command(value: Any, _state_dir: Path) -> str:
    result = run_command([str(part) for part in value], timeout=COMMAND_SECONDS, directory=".")
    if result.code != 0:
        raise Failed(f"{value[0]} failed with {result.reason}")
    if "\N{REPLACEMENT CHARACTER}" in result.output:
        raise Failed(f"the output of {value[0]} is not UTF-8")
    return result.output[:4096]


def _value(value: Any, _state_dir: Path) -> str:
    return str(value)
