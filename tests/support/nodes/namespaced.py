"""Forks `covey` into other namespaces, which takes a tenth of the CPU time that a new interpreter does."""

import atexit
import ctypes
import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import IO

from covey.cli import run
from covey.components.daemon.process.fork_server import ForkedProcess, ForkServer

HOLDER_VARIABLE = "COVEY_TEST_NAMESPACES_OF"
NAMESPACES = ("net", "uts", "mnt")


def fork_covey(
    prefix: Sequence[str], words: Sequence[str], environment: Mapping[str, str], log: IO[bytes], directory: Path
) -> ForkedProcess:
    """Start `covey WORDS…` in the namespaces in which `prefix`, such as `ip netns exec NAME`, runs its arguments."""
    pipe = subprocess.PIPE
    command = [*prefix, "sh", "-c", "echo $$; read joined"]
    with subprocess.Popen(command, cwd=directory, stdin=pipe, stdout=pipe, stderr=log) as holder:
        assert holder.stdout is not None
        variables = {**environment, HOLDER_VARIABLE: str(int(holder.stdout.readline()))}
        process = _fork_server().start(["covey", *words], variables, log, log, directory, input=holder.stdin)
        holder.stdin.close()  # The child has the only other copy, so the holder exits when the child has joined it.
    return process


@cache
def _fork_server() -> ForkServer:
    from unittest.mock import patch

    with patch.dict(os.environ, PYTHONPATH=str(Path(__file__).parents[2])):
        server = ForkServer(f"{__name__}:join_and_run", "covey.cli.node.commands", "covey.cli.config.commands")
    atexit.register(server.close)
    return server


def join_and_run() -> None:
    """In the forked process, join the holder's namespaces, release the holder and run the command."""
    holder, directory = os.environ.pop(HOLDER_VARIABLE), Path.cwd()
    libc = ctypes.CDLL(None, use_errno=True)
    with ExitStack() as stack:
        for file in [stack.enter_context(Path(f"/proc/{holder}/ns/{name}").open("rb")) for name in NAMESPACES]:
            if libc.setns(file.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot join {file.name}")
        os.dup2(stack.enter_context(Path(os.devnull).open("rb")).fileno(), 0)
    os.chdir(directory)  # Joining a mount namespace changes the working directory.
    run()
