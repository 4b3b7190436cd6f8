"""Remembers which code each plugin of a node has loaded, since the files on disk can change while it runs.

The files are hashed on a thread, so neither the start of a node nor that of a plugin waits for it.
"""

import asyncio
import threading
from collections.abc import Iterable
from concurrent.futures import Future

from covey.bus.threads import run_on_daemon_thread, thread_policy
from covey.plugins.discovery import Candidate

from .installed_code import Code, read_code
from .requirements import has_own_code

_Key = tuple[str, str]

_reading = threading.Lock()
"""Lets a second reading of the same files use the hashes of the first."""


class LoadedCode:
    """The code of a node's third-party plugins, by group and name."""

    def __init__(self) -> None:
        self.revision = 0
        """Grows whenever a plugin loads code."""
        self._noted: dict[_Key, Future[Code]] = {}
        self._imported: dict[_Key, Future[Code]] = {}

    def note(self, plugins: Iterable[Candidate]) -> None:
        """Record that these plugins load the code that is on disk now."""
        for plugin in filter(has_own_code, plugins):
            self._noted[plugin.group, plugin.name] = _start_reading(plugin)
            self.revision += 1

    def keep_imported(self, plugin: Candidate) -> None:
        """Record that this process has imported a plugin, and so keeps its code until it ends."""
        key = plugin.group, plugin.name
        if key in self._noted:
            self._imported.setdefault(key, self._noted[key])

    async def running(self, plugin: Candidate) -> Code:
        """Return the code that a plugin runs. That of a built-in one is empty."""
        reading = self._find_reading(plugin)
        return await _wait_for(reading) if reading else Code()

    def peek(self, plugin: Candidate) -> Code:
        """Like `running`, but the result is empty while the files are being hashed."""
        reading = self._find_reading(plugin)
        return reading.result() if reading and reading.done() else Code()

    async def find_changed(self, plugins: Iterable[Candidate]) -> list[_Key]:
        """Return the plugins whose files or libraries have changed since they were noted, except shipped ones."""
        changed = []
        for plugin in filter(has_own_code, plugins):
            key = plugin.group, plugin.name
            if plugin.directory or key not in self._noted:
                continue
            noted = await _wait_for(self._noted[key])
            if noted.digest != (await read_installed(plugin)).digest:
                changed.append(key)
        return changed

    def _find_reading(self, plugin: Candidate) -> Future[Code] | None:
        key = plugin.group, plugin.name
        return self._imported.get(key, self._noted.get(key)) if has_own_code(plugin) else None


async def read_installed(plugin: Candidate) -> Code:
    """Return a plugin's code as it is on disk now."""
    return await _wait_for(_start_reading(plugin))


def _start_reading(plugin: Candidate) -> Future[Code]:
    def read() -> Code:
        with _reading:
            return read_code(plugin)

    return run_on_daemon_thread(read, "digest")


async def _wait_for(reading: Future[Code]) -> Code:
    with thread_policy.get().waiting():
        return await asyncio.shield(asyncio.wrap_future(reading))  # Others may wait for the same reading.
