"""`covey run --reload`: runs the app in a child process, and replaces that after each edit."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from covey.cli.plugin.dev_loop import FileWatcher

log = logging.getLogger(__name__)

STOP_STEP_SECONDS = 5.0
"""How long the child gets after each signal: to finish its handlers, and then to cancel them."""

_CHILD_CODE = """
import os, signal
from covey.cli import run
from covey.components.system.prctl import die_with_parent
die_with_parent(os.getppid(), signal.SIGTERM)
run()
"""


def run_with_reload(arguments: list[str]) -> None:
    """Run `covey ARGUMENTS` until SIGINT, SIGTERM or SIGHUP, and restart it whenever a source file changes."""

    async def run_until_signal() -> None:
        work = asyncio.create_task(_restart_on_changes(arguments))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, work.cancel)
        with suppress(asyncio.CancelledError):
            await work

    asyncio.run(run_until_signal())


async def _restart_on_changes(arguments: list[str]) -> NoReturn:
    files = FileWatcher(Path.cwd(), None)
    while True:
        child = _start(arguments)
        try:
            changed = await _wait_for_change(files, child)
            log.info("%s changed; restarting", ", ".join(sorted(path.name for path in changed)))
        finally:
            await _stop(child)


def _start(arguments: list[str]) -> subprocess.Popen[bytes]:
    # Cached bytecode would hide an edit that keeps a file's size and is made within the same second.
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}
    # In this process's session, the child would get Ctrl-C twice: from the terminal, and from `_stop`.
    command = [sys.executable, "-P", "-c", _CHILD_CODE, *arguments]
    return subprocess.Popen(command, env=environment, start_new_session=True)


async def _wait_for_change(files: FileWatcher, child: subprocess.Popen[bytes]) -> set[Path]:
    while not (changed := await files.changed()):
        if child.returncode is None and child.poll() is not None:
            log.warning("the app has exited with status %d; save a file to start it again", child.returncode)
    return changed


async def _stop(child: subprocess.Popen[bytes]) -> None:
    """Stop the child in order. Kill it if that takes too long, or if this is cancelled."""
    try:
        for _ in range(2):
            child.terminate()
            with suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(child.wait, STOP_STEP_SECONDS)
    finally:
        child.kill()
        child.wait()
