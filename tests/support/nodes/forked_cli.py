"""A fast `covey` command for shell scripts, because one page of documentation runs dozens of commands.

`put_covey(directory)` installs a tiny program for the front of PATH. It passes its arguments, environment, working
directory and standard streams to this process, which forks the real command from a preloaded parent.
The program forwards signals and exits with the command's code. Killing it kills the command too.
"""

import atexit
import os
import select
import socket
import struct
import sys
import tempfile
import threading
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from unittest.mock import patch

from covey.components.daemon.process.fork_server import ForkServer

COMMAND = """\
#!{python} -IS
import _signal, _socket, array, os, sys
server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
server.connect({socket_path!r})
fields = [os.getcwd(), str(len(sys.argv)), *sys.argv, *(f"{{name}}={{value}}" for name, value in os.environ.items())]
request = "\\0".join(fields).encode("utf-8", "surrogateescape")
streams = [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, array.array("i", [0, 1, 2]))]
server.sendmsg([len(request).to_bytes(4, "little")], streams)
server.sendall(request)
process = int.from_bytes(server.recv(4), "little")
for number in (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP):
    _signal.signal(number, lambda which, _: os.kill(process, which))
os._exit(int.from_bytes(server.recv(4), "little"))
"""


def put_covey(directory: Path) -> None:
    """Install the command into a directory. It works for as long as this process lives."""
    directory.mkdir(parents=True, exist_ok=True)
    command = directory / "covey"
    command.write_text(COMMAND.format(python=Path(sys.executable).resolve(), socket_path=str(_start_server())))
    command.chmod(0o755)


def _start_fork_server() -> ForkServer:
    with patch.dict(os.environ, PYTHONPATH=str(Path(__file__).parents[2])):
        server = ForkServer("covey.cli:run", "support.nodes.preloaded_cli")
    atexit.register(server.close)
    return server


@cache
def _start_server() -> Path:
    """Start accepting commands, and return the path of the socket."""
    directory = tempfile.TemporaryDirectory(prefix="cv")
    atexit.register(directory.cleanup)
    socket_path = Path(directory.name) / "commands"
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(socket_path))
    listener.listen(64)
    threading.Thread(target=_serve, args=(listener, _start_fork_server()), daemon=True).start()
    return socket_path


def _serve(listener: socket.socket, server: ForkServer) -> None:
    while True:
        client, _ = listener.accept()
        threading.Thread(target=_run_command, args=(client, server), daemon=True).start()


def _run_command(client: socket.socket, server: ForkServer) -> None:
    """Fork the requested command, and send the client its process id and then its exit code."""
    with client, ExitStack() as stack:
        header, streams, _, _ = socket.recv_fds(client, 4, 3)
        files = [stack.enter_context(os.fdopen(descriptor, "rb", 0)) for descriptor in streams]
        size = int.from_bytes(header, "little")
        with client.makefile("rb") as reader:
            request = reader.read(size)
        if not header or len(request) < size:
            return  # The client was killed.
        stdin, output, errors = files
        directory, count, *rest = [os.fsdecode(field) for field in request.split(b"\0")]
        environment = dict(pair.split("=", 1) for pair in rest[int(count) :])
        argv = rest[: int(count)]
        process = server.start(argv, environment, output, errors, Path(directory), input=stdin)
        stack.close()  # A reader of the output waits until every copy of these descriptors is closed.
        with suppress(OSError):
            client.sendall(struct.pack("<I", process.pid))
        if process not in select.select([process, client], [], [])[0]:
            process.kill()  # The client was killed.
        code = process.wait()
        with suppress(OSError):
            client.sendall(struct.pack("<I", code if code >= 0 else 128 - code))
