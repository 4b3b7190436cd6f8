"""Keeps a forked child from inheriting the signal handlers of covey, of an event loop, and of an app's web server.

Such a handler only tells its process to stop in order, which in a child nobody does. The child would survive the
SIGTERM with which `multiprocessing` ends it. With an event loop's handler, it would also pass that signal to its parent
through their shared wake-up descriptor, and the parent would stop instead. The program's other handlers are inherited.
"""

import os
import signal
import threading

_WITHHELD_PACKAGES = ("asyncio.", "uvloop.", "uvicorn.", "covey.apps.", "covey.components.client.")
"""The packages whose signal handlers a child does not inherit. A node's daemon manages those of its own processes."""


def _is_withheld(handler: object) -> bool:
    handler = getattr(handler, "__wrapped__", handler)  # `exit_signal` wraps the handlers.
    function = getattr(handler, "func", handler)  # `asyncio.run` handles SIGINT with a `partial`.
    return str(getattr(function, "__module__", "")).startswith(_WITHHELD_PACKAGES)


class _Fork(threading.local):
    """A thread's fork. The signals are blocked meanwhile, because one may reach the child before it has reset them."""

    numbers: frozenset[int] = frozenset()
    newly_blocked: frozenset[int] = frozenset()


_fork = _Fork()


def _block() -> None:
    _fork.numbers = frozenset(number for number in signal.valid_signals() if _is_withheld(signal.getsignal(number)))
    _fork.newly_blocked = _fork.numbers - signal.pthread_sigmask(signal.SIG_BLOCK, ())
    signal.pthread_sigmask(signal.SIG_BLOCK, _fork.newly_blocked)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _fork.newly_blocked)


def _reset() -> None:
    if _fork.numbers:
        signal.set_wakeup_fd(-1)
    for number in _fork.numbers:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)
