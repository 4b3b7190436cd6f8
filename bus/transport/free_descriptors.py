"""Checks that this process can open more file descriptors, before something that needs them.

Trying is no alternative. libzmq aborts the process if it cannot start a context's threads, and reports a connection for
which it has no descriptor just like one to a broker that is down.
"""

import errno
import os
import resource
from contextlib import ExitStack

from covey.errors import NoDaemon, not_run

CONTEXT_DESCRIPTORS = 5
"""What a ZeroMQ context opens, up to its first socket: a mailbox, and another and a poller for each of two threads."""

CONNECTION_DESCRIPTORS = 4
"""What a `Dealer` opens: the mailboxes of its socket and of both ends of its monitor, and the connection."""


def require_descriptors(count: int) -> None:
    """Raise NoDaemon, which names the limit, unless this process can open `count` more descriptors."""
    try:
        with ExitStack() as opened:
            for _ in range(count):
                opened.callback(os.close, os.eventfd(0))
    except OSError as error:
        if error.errno == errno.EMFILE:
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            reason = f"this process has reached its limit of {limit} open files"
            hint = "close files or connections, or raise the limit: `ulimit -n`, or LimitNOFILE in a systemd unit"
        else:
            reason = os.strerror(error.errno or 0)
            hint = "check the host's memory, and its limit fs.file-max"
        raise not_run(NoDaemon(f"cannot connect to the broker: {reason}", hint)) from None
