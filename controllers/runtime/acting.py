"""Keeps a controller's code from working on cluster-scoped classes unless its node is their *actor*.

The Resource Manager holds the actor's lock. After each renewal it passes the lock's fencing token and deadline on, as a
*grant*. The deadline is enforced here, in the process that runs the code, so it holds even if the rest of the node is
frozen or gone:

- No call begins after the deadline.
- At the deadline, the changes and tasks that still run are cancelled.
- If one of them outlasts that, the kernel ends the process, before the lock can pass to another node.
"""

import asyncio
import inspect
import logging
import math
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from covey.bus.lease_clock import lease_clock
from covey.errors import Retry

from .executor import call_on_loop

log = logging.getLogger(__name__)

CANCEL_GRACE_SECONDS = 0.5
"""How long after the deadline cancelled code may take to return. This is half the margin of the lock's lease."""


class Acting:
    """One controller's permission to act."""

    _loop: asyncio.AbstractEventLoop  # It is known from the first grant on.

    def __init__(self, name: str) -> None:
        self.may_end_process = False
        """Whether only controllers run in this process, so that the node survives its end."""
        self.on_deadline: Callable[[], None] = lambda: None
        """Called when a grant runs out, to cancel what still runs."""
        self._name = name
        self._token = 0
        self._deadline = -math.inf
        self._has_resigned = False
        self._timer: asyncio.TimerHandle | None = None
        self._returned = asyncio.Event()
        self._running: list[str] = []  # The names of the guarded methods that have begun and not returned.
        self._lock = threading.RLock()  # The controller's threads read the grant and change `_running`.

    def fencing_token(self) -> int:
        """Return the token of the present grant, or 0 without one."""
        with self._lock:
            return self._token if lease_clock() < self._deadline else 0

    @property
    def may_begin(self) -> bool:
        """Whether a new call is allowed now."""
        with self._lock:
            return bool(self.fencing_token()) and not self._has_resigned

    def require(self) -> None:
        """Raise Retry unless a new call is allowed now."""
        if not self.may_begin:
            message = f"this node is not the actor of the controller {self._name}"
            raise Retry(message, f"nothing was done; see `covey plugin why {self._name}`", stopping=self._name)

    def grant(self, token: int, deadline: float) -> None:
        """Begin or extend a grant. Raises Retry if that one has ended, or if calls of an earlier one still run."""
        self._loop = asyncio.get_running_loop()
        with self._lock:
            if token == self._token:
                self.require()  # A discovery relies on the grant having had no gap.
            elif self._running:
                raise Retry(f"{self._running[0]} is still running, although its node has lost the lock")
            self._token = token
            self._has_resigned = False
            self._set_deadline(deadline)

    def resign(self, deadline: float) -> None:
        """Allow no further calls. Those that are running may go on until `deadline`, at most as long as the grant."""
        with self._lock:
            self._has_resigned = True
            if deadline < self._deadline:
                self._set_deadline(deadline)

    async def wait_until_idle(self) -> None:
        """Wait until no guarded method runs."""
        while self._running:
            self._returned.clear()
            await self._returned.wait()

    def guard(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a change or a task, so that it begins only under a grant and does not outlast it."""

        @wraps(method)
        def sync_wrapper(*arguments: Any, **keywords: Any) -> Any:
            with self._tracking(method.__name__):
                return method(*arguments, **keywords)

        @wraps(method)
        async def async_wrapper(*arguments: Any, **keywords: Any) -> Any:
            with self._tracking(method.__name__):
                return await method(*arguments, **keywords)

        return async_wrapper if inspect.iscoroutinefunction(method) else sync_wrapper

    @contextmanager
    def _tracking(self, name: str) -> Iterator[None]:
        """Run on the method's own thread, since a call may wait for that thread for any time."""
        with self._lock:
            self.require()
            self._running.append(name)
            self._update_alarm()
        try:
            yield
        finally:
            with self._lock:
                self._running.remove(name)
                self._update_alarm()
            call_on_loop(self._loop, self._returned.set)

    def _set_deadline(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._deadline = deadline
        if math.isfinite(deadline):
            self._timer = self._loop.call_later(deadline - lease_clock(), self._handle_deadline)
        self._update_alarm()

    def _handle_deadline(self) -> None:
        self._has_resigned = True  # A timer may fire a little early.
        if running := ", ".join(sorted(set(self._running))):
            consequence = "its process is ended" if self.may_end_process else "it may collide with the next actor"
            text = "controller %s: this node is no longer the actor; unless %s stops now, %s"
            log.warning(text, self._name, running, consequence)
        self.on_deadline()

    def _update_alarm(self) -> None:
        """Have the kernel end the process if a method outlasts the grant.

        SIGALRM has no handler here, so this also works while the interpreter is stuck, and as a frozen process thaws.
        """
        if not self.may_end_process:
            return
        if not self._running:
            signal.setitimer(signal.ITIMER_REAL, 0)
            return
        remaining = self._deadline + CANCEL_GRACE_SECONDS - lease_clock()
        signal.setitimer(signal.ITIMER_REAL, max(remaining, 0.001))
