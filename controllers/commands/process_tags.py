"""Marks the commands of an action, so that another process can find them and all that they start.

A *tag* is the name of a cgroup beneath the daemon's, which each command enters. Without cgroups, it is the value of an
environment variable. A process can shed either, but it still descends from a tagged one; see `tag_keeper.py`.
"""

import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from covey.controllers.host.cgroups import delegated_cgroup

TAG_VARIABLE = "COVEY_PROCESS_TAG"

_KEEPER_COMMAND = (sys.executable, "-I", "-S", "-B", str(Path(__file__).with_name("tag_keeper.py")))

_current_tag = ContextVar("process_tag", default="")


@contextmanager
def tagging_commands(tag: str) -> Iterator[None]:
    """Give a tag, unless it is "", to the commands that are run in this context."""
    with _current_tag.set(tag):
        yield


def tag_command(
    command: Sequence[str], env: Mapping[str, str], directory: str | Path
) -> tuple[Sequence[str], Mapping[str, str]]:
    """Return the command line and the environment that run a command with the current tag.

    The command is wrapped in the *keeper*, `tag_keeper.py`, whose first argument is the cgroup to enter, or "".
    """
    tag = _current_tag.get()
    if not tag:
        return command, env
    if not _is_runnable(os.fspath(command[0]), env, directory):
        # Left unwrapped, the command fails to start with an exception. Under the keeper it would give an exit code.
        return command, env
    daemon_cgroup = delegated_cgroup()
    if daemon_cgroup is None:
        return [*_KEEPER_COMMAND, "", *command], {**env, TAG_VARIABLE: tag}
    return [*_KEEPER_COMMAND, str(daemon_cgroup / tag), *command], env


def find_by_tag_variable(tag: str) -> set[int]:
    """Return the ids of the processes that have this tag in their environment.

    This can block, because reading a process's environment waits for the kernel's lock on that process's memory.
    """
    entry = f"{TAG_VARIABLE}={tag}".encode()
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # It has exited, or belongs to another user.
            if entry in (process / "environ").read_bytes().split(b"\0"):
                found.add(int(process.name))
    return found


def _is_runnable(program: str, env: Mapping[str, str], directory: str | Path) -> bool:
    """Return whether an executable `program` is found with this environment and working directory."""
    if "/" in program:
        program = str(Path(directory, program).absolute())
    return shutil.which(program, path=env.get("PATH", os.defpath)) is not None
