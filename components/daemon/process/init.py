"""The duties of process 1 in a container: reaping orphans, passing on signals, and ending what is left at the exit.

They have a process of their own, with the node as its child. A node that waited for any child would take the exit
statuses that `subprocess` and asyncio wait for.
"""

import os
import signal
import sys
import time
from contextlib import suppress

from covey.components.system.hangup import sighup_reloads
from covey.components.system.prctl import set_process_name

from .signal_state import ignore_signal

FORWARDED_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})

REMAINING_STOP_SECONDS = 5.0
"""How long the processes that outlast the node may take to exit. The kernel kills them when process 1 exits."""

_AWAITED_SIGNALS = FORWARDED_SIGNALS | {signal.SIGCHLD}


def fork_from_init() -> None:
    """If this is process 1, fork. Call this before starting any thread.

    The child returns, and runs the node. The parent acts as init, and finally exits with the child's exit code.
    """
    if os.getpid() != 1:
        return
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it is ignored, the kernel discards exit statuses.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED_SIGNALS)
    node = os.fork()
    if node == 0:
        # In init's process group, the node would get Ctrl-C from both the terminal and init. A second signal kills it.
        os.setsid()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if sighup_reloads():  # A request to reload must not end a node that is still starting.
            ignore_signal(signal.SIGHUP)
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        return
    set_process_name("covey:init")
    code = _wait_for_node(node)
    _stop_remaining()
    sys.exit(code)


def _wait_for_node(node: int) -> int:
    """Forward signals and reap children until the node exits. Return its exit code, or 128 plus its fatal signal."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == node:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code  # A negative code is minus the signal's number.
        if pid == 0:  # No child has exited.
            number = signal.sigwait(_AWAITED_SIGNALS)
            if number in FORWARDED_SIGNALS:
                os.kill(node, number)


def _stop_remaining() -> None:
    """Send SIGTERM to the container's other processes, such as daemons that actions have started, and wait for them."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(-1, signal.SIGTERM)
    deadline = time.monotonic() + REMAINING_STOP_SECONDS
    with suppress(ChildProcessError):  # No child is left.
        while (seconds := deadline - time.monotonic()) > 0:
            pid, _ = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                signal.sigtimedwait({signal.SIGCHLD}, seconds)
