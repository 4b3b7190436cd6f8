"""The control channel between the supervisor and the DCM: JSON lines over a socket pair.

The DCM sends `{start, directory}`, `{stop, deadline}`, `{extend, seconds}`, `{settings}`, `{serving}` and `{restart}`.
The supervisor sends `{started}`, `{stopped}`, `{exited, status, reason}`, `{shutdown}` and `{reload}`.
"""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from typing import Any

from covey.components.dcm.node.config_file import reloadable_settings
from covey.components.dcm.node.spawner import Exit


def write_line(link: socket.socket, line: dict[str, Any]) -> None:
    """Send one line. This does not block, because the buffer holds hundreds and both ends keep reading."""
    link.sendall(json.dumps(line).encode() + b"\n")


def read_lines(link: socket.socket) -> Iterator[list[dict[str, Any]]]:
    """Read once per iteration and yield the complete lines received."""
    buffer = b""
    while True:
        with suppress(ConnectionResetError):  # The other process has exited with lines unread.
            buffer += link.recv(65536)
        *complete, buffer = buffer.split(b"\n")
        yield [json.loads(line) for line in complete]


class ForkSpawner:
    """A `Spawner` that delegates to the supervisor."""

    def __init__(self, link: socket.socket, running: list[str]) -> None:
        self._link = link
        self._lines = read_lines(link)
        self._waiting: dict[tuple[str, str], list[asyncio.Future[None]]] = {}
        self._exits: asyncio.Queue[Exit] = asyncio.Queue()
        self.running = set(running)
        """Running processes, including those left by a crashed DCM."""
        self.shutdown = asyncio.Event()
        """Set when the daemon must shut down."""
        self.reload = asyncio.Event()
        self.find_directory: Callable[[str], str] = lambda _: ""
        asyncio.get_running_loop().add_reader(link, self._on_readable)

    async def start(self, name: str) -> None:
        """Start a process; returns when it is forked."""
        if name not in self.running:
            self.running.add(name)
            await self._request({"start": name, "directory": self.find_directory(name)}, "started", name)

    async def stop(self, name: str, deadline: float) -> None:
        """End a process; it is killed after `deadline` seconds."""
        if name in self.running:
            await self._request({"stop": name, "deadline": deadline}, "stopped", name)
            self.running.discard(name)

    def extend_stop(self, name: str, seconds: float) -> None:
        """Have the supervisor postpone the kill of a stopping process, and its own deadline."""
        write_line(self._link, {"extend": name, "seconds": seconds})

    def configure(self, config: Any) -> None:
        """Send changed settings to the supervisor, for the processes it starts later."""
        write_line(self._link, {"settings": reloadable_settings(config)})

    def restart_daemon(self) -> None:
        """Have the supervisor shut the node down and replace itself."""
        write_line(self._link, {"restart": True})

    def report_serving(self) -> None:
        """Tell the supervisor that the DCM accepts requests."""
        write_line(self._link, {"serving": True})

    async def exits(self) -> AsyncIterator[Exit]:
        """Yield every unexpected exit."""
        while True:
            yield await self._exits.get()

    async def _request(self, request: dict[str, Any], response_key: str, name: str) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault((response_key, name), []).append(future)
        write_line(self._link, request)
        await future

    def _on_readable(self) -> None:
        lines = next(self._lines)
        for line in lines:
            if "shutdown" in line:
                self.shutdown.set()
            elif "reload" in line:
                self.reload.set()
            elif "exited" in line:
                self.running.discard(line["exited"])
                self._exits.put_nowait(Exit(line["exited"], line["status"], line["reason"]))
            else:
                ((response_key, name),) = line.items()
                for future in self._waiting.pop((response_key, name), []):
                    if not future.done():
                        future.set_result(None)
