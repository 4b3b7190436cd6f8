"""The process of one copy: its command and environment, its keeper, its `READY=1` and its output."""

import asyncio
import json
import os
import secrets
import signal
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from covey.bus.rpc.component_context import Local
from covey.config.secrets.secret_variables import SECRET_NAMES_VARIABLE
from covey.controllers.builtin.app.host_checks import find_account, read_secrets, read_traits
from covey.controllers.commands.process_tags import TAG_VARIABLE, find_by_tag_variable
from covey.controllers.packages.store import locate_version
from covey.errors import Failed

from .keeper import Launch
from .machine import Release
from .output import MAX_LINE_BYTES, Output

SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

LAST_OUTPUT_SECONDS = 1.0
"""How long to read after the keeper has exited. A process that it could not kill may hold the pipe for ever."""

_CREDENTIALS = struct.Struct("iII")
"""The process, user and group that the kernel reports for a datagram."""


def prepare_launch(release: Release, local: Local) -> Launch:
    """Return how to start a copy. This blocks. Raises Failed."""
    spec = release.spec
    account = find_account(spec, read_traits(local.settings))
    package = locate_version(local.state_dir, spec.package)
    if not package.is_dir():
        raise Failed(f"its package is missing from {package}")
    environment = {
        "HOME": account.home,
        "USER": account.name,
        "LOGNAME": account.name,
        "LANG": "C.UTF-8",
        "PATH": os.pathsep.join([str(package / "bin"), str(Path(sys.executable).parent), SYSTEM_PATH]),
        **spec.plain_variables,
        **(release.secrets or read_secrets(spec)),
        SECRET_NAMES_VARIABLE: " ".join(spec.secret_files),
        "COVEY_STATE": local.state_dir,
        TAG_VARIABLE: _make_tag(spec.name, local),
    }
    # The node may have found covey itself through its own variable.
    paths = [str(package), environment.get("PYTHONPATH"), os.environ.get("PYTHONPATH")]
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    command = [sys.executable, "-P", "-B", "-m", "covey.cli.run.supervised", spec.run, str(package)]
    if account.groups is None:
        return Launch(command=command, environment=environment, uid=None, gid=None, groups=None)
    return Launch(command=command, environment=environment, uid=account.uid, gid=account.gid, groups=account.groups)


def kill_leftovers(name: str, local: Local) -> None:
    """Kill what the copies of an app have left because their keeper was killed. Call it only while there is no copy."""
    for pid in find_by_tag_variable(_make_tag(name, local)):
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def _make_tag(name: str, local: Local) -> str:
    return f"app:{name}:{local.state_dir}"


class CopyProcess:
    """One copy. It can be asked to end before it has started."""

    def __init__(self, name: str) -> None:
        self.pid: int | None = None
        self.output = Output(name)
        self._must_terminate = asyncio.Event()
        self._must_kill = asyncio.Event()

    def terminate(self) -> None:
        """Have the copy sent SIGTERM."""
        self._must_terminate.set()

    def kill(self) -> None:
        """Have the copy killed, with all that it has started. This follows `terminate`."""
        self._must_kill.set()

    async def run(self, launch: Launch, on_ready: Callable[[], None]) -> str:
        """Run the copy until it has ended, and return how. Cancelling this kills it. Raises OSError."""
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            notifications = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            notifications.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, True)
            notifications.setblocking(False)
            address = f"covey-app-{secrets.token_hex(16)}"
            notifications.bind(f"\0{address}")
            launch["environment"]["NOTIFY_SOCKET"] = f"@{address}"

            own_end, keepers_end = map(stack.enter_context, socket.socketpair())
            responses, requests = await asyncio.open_unix_connection(sock=own_end)
            stack.enter_context(closing(requests))
            read_end, write_end = os.pipe()
            pipe = stack.enter_context(os.fdopen(read_end, "rb", buffering=0))
            with keepers_end, os.fdopen(write_end, "wb", buffering=0) as output:
                keeper = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-P", "-m", f"{__package__}.keeper"),
                    stdin=keepers_end.fileno(),
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
            lines = asyncio.StreamReader(MAX_LINE_BYTES)
            transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), pipe)
            stack.enter_context(closing(transport))
            logging = asyncio.create_task(self.output.follow(lines))
            stack.callback(logging.cancel)

            requests.write(json.dumps(launch).encode() + b"\n")
            stack.callback(asyncio.create_task(self._pass_requests(requests)).cancel)
            self.pid = await _read_number(responses)
            loop.add_reader(notifications, self._read_notification, notifications, on_ready)
            stack.callback(loop.remove_reader, notifications)
            code = await _read_number(responses)
            await keeper.wait()
            await asyncio.wait([logging], timeout=LAST_OUTPUT_SECONDS)
        return self._describe_exit(code)

    async def _pass_requests(self, requests: asyncio.StreamWriter) -> None:
        await self._must_terminate.wait()
        if not requests.is_closing():
            requests.write(b"\n")
        await self._must_kill.wait()
        requests.transport.abort()

    def _read_notification(self, notifications: socket.socket, on_ready: Callable[[], None]) -> None:
        """Any process can send to the socket, so only the copy's own datagrams count."""
        with suppress(BlockingIOError):
            # There is no room for descriptors after the credentials, so the kernel discards any.
            data, ancillary, _, _ = notifications.recvmsg(4096, socket.CMSG_SPACE(_CREDENTIALS.size))
            senders = [_CREDENTIALS.unpack(body)[0] for _, kind, body in ancillary if kind == socket.SCM_CREDENTIALS]
            if senders == [self.pid] and b"READY=1" in data.split(b"\n"):
                on_ready()

    def _describe_exit(self, code: int | None) -> str:
        if self.pid is None:
            return "it could not be started"
        if code is None:
            return "it was killed"
        return f"it exited with code {code}" if code >= 0 else f"it was ended by signal {-code}"


async def _read_number(responses: asyncio.StreamReader) -> int | None:
    """Return the keeper's next response, or None if the connection has ended."""
    try:
        line = await responses.readline()
    except ConnectionError:
        return None
    return int(line) if line else None
