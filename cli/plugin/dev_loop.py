"""The loop of `covey plugin dev`: watch a package's files, restart its plugins and report their states."""

import asyncio
import os
import signal
import tempfile
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click
from covey.bus.rpc.client import Client
from covey.components.interfaces.dcm import call_dcm
from covey.errors import CoveyError, InvalidFile, Refused

from .dev_node import DevNode
from .options import RESTART_TIMEOUT_SECONDS

SCAN_INTERVAL_SECONDS = 0.3

SOURCE_SUFFIXES = (".py", ".yaml", ".yml", ".toml")
SKIPPED_DIRECTORIES = ("__pycache__", "build", "dist", "node_modules")


class Plugins(NamedTuple):
    """The entry point names of a package."""

    controllers: list[str]
    components: list[str]


class FileWatcher:
    """Detects changes in a package's source files."""

    def __init__(self, directory: Path, config: Path | None) -> None:
        self._directory = directory
        self.startup_files = {directory / "pyproject.toml", *([config] if config else [])}
        """The files that are read when the node starts."""
        self._stamps = self._scan()

    async def changed(self) -> set[Path]:
        """Wait for one interval and return the files that changed, once the editor has finished writing."""
        before = self._stamps
        while True:
            await asyncio.sleep(SCAN_INTERVAL_SECONDS)
            last, self._stamps = self._stamps, self._scan()
            if last == self._stamps:
                return {path for path, _ in before.items() ^ last.items()}

    def _scan(self) -> dict[Path, tuple[int, int]]:
        paths = list(self.startup_files)
        for root, directories, names in os.walk(self._directory):
            directories[:] = [name for name in directories if _is_source(Path(root, name))]
            paths += [Path(root, name) for name in names if name.endswith(SOURCE_SUFFIXES) and not name.startswith(".")]
        stamps = {}
        for path in paths:
            with suppress(OSError):
                status = path.stat()
                stamps[path] = status.st_mtime_ns, status.st_size
        return stamps


def _is_source(directory: Path) -> bool:
    return not (
        directory.name.startswith(".") or directory.name in SKIPPED_DIRECTORIES or (directory / "pyvenv.cfg").exists()
    )


def read_plugins(directory: Path) -> Plugins:
    """Return the controllers and components that a package declares. Raises InvalidFile."""
    file = directory / "pyproject.toml"
    hint = "create a package with `covey plugin new`, or see `covey plugin check`"
    try:
        project = tomllib.loads(file.read_text(encoding="utf-8"))["project"]
        groups = project.get("entry-points", {})
        plugins = Plugins(*(list(groups.get(group, {}).keys()) for group in ("covey.controllers", "covey.components")))
    except (OSError, ValueError, KeyError, AttributeError) as error:
        raise InvalidFile(f"cannot read the project in {file}: {error}", hint) from None
    if not any(plugins) or not project.get("name"):
        raise InvalidFile(f"{file} needs a name and a controller or component entry point", hint)
    return plugins


async def develop(directory: Path, config: Path | None, debug: bool = False) -> None:
    """Run the package until SIGINT, SIGTERM or SIGHUP. Raises InvalidFile if it is not a plugin package."""
    read_plugins(directory)
    parent = None if len(tempfile.gettempdir()) <= 60 else "/tmp"  # The length of socket paths is limited.
    with tempfile.TemporaryDirectory(prefix="covey-dev-", dir=parent) as work_directory:
        work = asyncio.ensure_future(_run_nodes(DevNode(Path(work_directory), debug), directory, config))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, work.cancel)
        with suppress(asyncio.CancelledError):
            await work


async def _run_nodes(node: DevNode, directory: Path, config: Path | None) -> None:
    files = FileWatcher(directory, config)
    while True:
        try:
            plugins = read_plugins(directory)
            async with node.running(directory, plugins.components, config) as bus:
                _print(f"the node is online; in another terminal: export COVEY_STATE={node.state}")
                await _restart_on_changes(
                    node, bus, files, list(dict.fromkeys([*plugins.controllers, *plugins.components]))
                )
            _print("restarting the node")
        except CoveyError as error:
            _print(f"{error.message}; save a file to try again")
            while not await files.changed():
                pass


async def _restart_on_changes(node: DevNode, bus: Client, files: FileWatcher, names: list[str]) -> None:
    """Restart the plugins after each change; return when the node itself must restart."""
    last_printed: dict[str, str] = {}
    while True:
        node.check()
        for name in names:
            await _print_state_change(bus, name, last_printed)
        changed = await files.changed()
        if changed & files.startup_files:
            return
        if changed:
            _print(f"{', '.join(sorted(path.name for path in changed))} changed; restarting {', '.join(names)}")
            last_printed.clear()
            for name in names:
                with suppress(Refused):  # It is blocked or disabled, which is printed next.
                    await call_dcm(bus, timeout=RESTART_TIMEOUT_SECONDS).plugin_restart(name=name, force=True)


async def _print_state_change(bus: Client, name: str, last_printed: dict[str, str]) -> None:
    status = await call_dcm(bus).plugin_why(name=name)
    line = f"{name}: {status.state}" + (f": {status.reason}" if status.reason else "")
    if last_printed.get(name) != line:
        last_printed[name] = line
        _print(line + (f" ({', '.join(status.classes)})" if status.classes else ""))


def _print(text: str) -> None:
    click.echo(f"dev: {text}")
