"""Replaces a supervisor whose node has stopped with a new daemon.

The process id stays, so a container, a lab or a shell that has started the daemon notices nothing.
"""

import os
import signal
import sys
from pathlib import Path
from typing import NoReturn

from covey.components.system.hangup import sighup_reloads
from covey.config.hints.install_hints import covey_command

from . import console


def replace_daemon(file: Path) -> NoReturn:
    """Run `covey node start FILE` in place of this process."""
    if sighup_reloads():  # A request to reload must not end a node that is still starting.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    sys.stdout.flush()
    sys.stderr.flush()
    console.restore_stderr()
    command = [*covey_command(), "node", "start", str(file)]
    os.execv(command[0], command)
