"""Keep a node's signal settings from leaking into the processes and programs that it starts.

A program inherits ignored and blocked signals across exec, but a caught signal returns to its default. A node
therefore blocks none, and catches those that it wants to ignore.
"""

import os
import signal

_RESTORED = (signal.SIGPIPE, signal.SIGXFSZ)
"""Ignored by Python itself, and restored by `subprocess`."""

_NOT_CAUGHT = (signal.SIGCHLD, signal.SIGTTIN, signal.SIGTTOU)
"""Catching these is not like ignoring them: a terminal operation, for example, would be retried without end."""


def ignore_signal(number: int) -> None:
    """Make a signal have no effect on this process, without affecting the programs that it runs."""
    signal.signal(number, lambda *_: None)


def fork() -> int:
    """Fork a process that SIGTERM ends, and whose signals never reach this process through its wake-up descriptor."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        return pid
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def reset_inherited() -> None:
    """Unblock all signals, and catch those that were ignored by whatever started the node, such as `nohup` or `&`."""
    for number in signal.valid_signals():
        if signal.getsignal(number) is not signal.SIG_IGN or number in _RESTORED:
            continue
        if number in _NOT_CAUGHT:
            signal.signal(number, signal.SIG_DFL)
        else:
            ignore_signal(number)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
