"""A process that reads from a cluster as some user, and reports the markers that it finds. Only root can start one."""

import asyncio
import atexit
import inspect
import json
import os
import pwd
import socket
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import cache
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import covey
import zmq
from click.testing import CliRunner
from covey.cli.root import root
from covey.components.daemon.process.fork_server import ForkServer
from covey.errors import CoveyError

from support.privacy.markers import find_markers

TIMEOUT_SECONDS = 100.0
CALL_TIMEOUT_SECONDS = 20.0
CONCURRENT_CALLS = 4


class Call(NamedTuple):
    method: str
    arguments: dict[str, Any]
    node: int


class Seen(NamedTuple):
    """The outcome of one attempt to read. `error` is an error's code, or "" after a success."""

    source: str
    detail: str
    error: str
    markers: set[str]


class Reader:
    """Runs the methods of `Session` in a process of its own."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __getattr__(self, method: str) -> Any:
        def run(*arguments: Any) -> Any:
            self._connection.send((method, arguments))
            assert self._connection.poll(TIMEOUT_SECONDS), f"the reader did not finish {method}"
            return self._connection.recv()

        return run


@contextmanager
def running_reader() -> Iterator[Reader]:
    ours, theirs = socket.socketpair()
    with theirs, theirs.makefile("rb") as requests, tempfile.TemporaryFile() as output:
        process = _fork_server().start([__name__], os.environ, output, output, input=requests)
        requests.close()
        theirs.close()
        try:
            with Connection(ours.detach()) as connection:
                yield Reader(connection)
        finally:
            process.kill()
            process.wait()
            output.seek(0)
            print(output.read().decode()[-3000:], end="")


@cache
def _fork_server() -> ForkServer:
    with mock.patch.dict(os.environ, PYTHONPATH=str(Path(__file__).parents[2])):
        server = ForkServer(f"{__name__}:main", "covey.components.client.connection", nodes=False)
    atexit.register(server.close)
    return server


class Session:
    """What a reader can do."""

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._bus: Any = None
        self._listeners: list[asyncio.Task[None]] = []
        self._subscriptions: list[Any] = []
        self._sockets: dict[str, zmq.Socket[bytes]] = {}
        self._heard: dict[tuple[str, str], set[str]] = {}

    def become(self, user: str) -> None:
        """Change the user. Use each feature as root first, since others may be unable to read its libraries."""
        uid = pwd.getpwnam(user).pw_uid
        os.setresuid(0, 0, 0)
        os.setgroups([])
        os.setresgid(uid, uid, 0)
        os.setresuid(uid, uid, 0)

    async def connect(self, state: Path, user: str, read_only: bool) -> None:
        async with covey.connect(state) as self._bus:
            await self.call([Call("bus.ping", {}, 0), Call("bus.absent", {}, 0)])
            await self._bus.subscribe("dcm.state").get(TIMEOUT_SECONDS)
        self.become(user)
        self._bus = await self._stack.enter_async_context(covey.connect(state, read_only=read_only))

    async def stop_listening(self) -> None:
        for listener in self._listeners:
            listener.cancel()
        for subscription in self._subscriptions:
            await subscription.aclose()
        for each in self._sockets.values():
            each.close(linger=0)

    async def result_of(self, call: Call) -> tuple[str, Any]:
        """Return "" and the result, or an error's code and all that the error carries."""
        service, method = call.method.rsplit(".", 1)
        try:
            node = call.node or None
            return "", await self._bus.call(service, method, call.arguments, node=node, timeout=CALL_TIMEOUT_SECONDS)
        except CoveyError as error:
            return error.code, [error.message, error.hint, error.details, getattr(error, "__notes__", ())]

    async def call(self, calls: list[Call]) -> list[Seen]:
        slots = asyncio.Semaphore(CONCURRENT_CALLS)

        async def look(call: Call) -> Seen:
            async with slots:
                error, result = await self.result_of(call)
            return Seen(call.method, f"{call.arguments} on n{call.node}", error, find_markers(result))

        return await asyncio.gather(*map(look, calls))

    def call_plainly(self, state: Path, calls: list[Call]) -> list[Seen]:
        """Call through a REQ socket, with JSON."""
        seen = []
        with zmq.Context.instance().socket(zmq.REQ) as plain:
            plain.linger, plain.rcvtimeo = 0, int(CALL_TIMEOUT_SECONDS * 1000)
            plain.connect(f"ipc://{state}/run/bus.sock")
            for call in calls:
                plain.send_multipart([f"{call.method}@{call.node}".encode(), json.dumps(call.arguments).encode()])
                status, reply = plain.recv_multipart()
                error = "" if status == b"ok" else json.loads(reply)["code"]
                seen.append(Seen("bus.sock", str(call), error, find_markers(reply)))
        return seen

    async def listen(self, topics: list[str], sockets: list[Path]) -> None:
        """Subscribe to each topic on this node and on all nodes, and to everything on each plain socket."""
        for path in sockets:
            plain = self._sockets[str(path)] = zmq.Context.instance().socket(zmq.SUB)
            plain.reconnect_ivl = 1000
            plain.subscribe(b"")
            plain.connect(f"ipc://{path}")
        for topic in topics:
            for node in (None, "all"):
                subscription = self._bus.subscribe(topic, node=node)
                self._subscriptions.append(subscription)
                with suppress(covey.errors.Denied):
                    await subscription.ready()
                self._listeners.append(asyncio.create_task(self._collect(topic, subscription)))

    async def _collect(self, pattern: str, subscription: Any) -> None:
        with suppress(covey.errors.Denied):
            async for event in subscription:
                heard = self._heard.setdefault((f"subscribe {pattern}", event.topic), set())
                heard |= find_markers([event.body, dict(event.headers)])

    async def heard(self) -> list[Seen]:
        """Return what has arrived since `listen`. The calls follow the events that each node has sent so far."""
        await self.call([Call("bus.ping", {}, node) for node in (1, 2, 3)])
        for path, plain in self._sockets.items():
            while plain.poll(0):
                self._heard.setdefault((Path(path).name, path), set()).update(find_markers(plain.recv_multipart()))
        return [Seen(source, detail, "", markers) for (source, detail), markers in self._heard.items()]

    def read_files(self, paths: list[Path]) -> list[Seen]:
        """Open each path directly, which also works in a directory that the user cannot list."""
        seen = []
        for path in paths:
            try:
                seen.append(Seen("file", str(path), "", find_markers(_open(path))))
            except OSError as error:
                seen.append(Seen("file", str(path), type(error).__name__, set()))
        return seen

    def run_commands(self, state: Path, commands: list[str]) -> list[Seen]:
        """Run `covey` in this process, which is far cheaper than one process for each command."""
        seen = []
        for command in commands:
            output = CliRunner().invoke(root, ["--state", str(state), "-o", "json", *command.split()]).output
            error = json.loads(output)["error"]["code"] if output.startswith('{"schema": "covey/error') else ""
            seen.append(
                Seen(
                    f"covey {command}",
                    output[:300] if error else "",
                    error if output else "silent",
                    find_markers(output),
                )
            )
        return seen


def _open(path: Path) -> Any:
    """Return a file's content or a directory's names. A socket has none, but must allow a connection."""
    mode = path.stat().st_mode
    if not stat.S_ISSOCK(mode):
        return [each.name for each in path.iterdir()] if stat.S_ISDIR(mode) else path.read_bytes()
    if not os.access(path, os.W_OK):
        raise PermissionError(path)
    return b""


def main() -> None:
    session = Session()
    with Connection(os.dup(sys.stdin.fileno())) as connection, asyncio.Runner() as runner:
        while True:
            method, arguments = connection.recv()
            result = getattr(session, method)(*arguments)
            connection.send(runner.run(result) if inspect.iscoroutine(result) else result)
