"""What `covey.progress` and `covey.cancelled` act on: the running action, job, stream or app's method."""

import threading
from collections.abc import Callable
from contextvars import ContextVar

import msgspec

_waiters: dict[threading.Event, Control] = {}
"""An event for each thread in `Control.wait`. Each call of an app has a control, and events are slow to create."""


class Control(msgspec.Struct, eq=False):
    """The link to a running operation. `noticed` means that its code has learned of the cancellation."""

    report: Callable[[str, float | None], None] | None = None
    is_cancelled: bool = False
    noticed: bool = False

    def cancel(self) -> None:
        """Ask the operation to stop."""
        self.is_cancelled = True
        for waiter, control in _waiters.copy().items():
            if control is self:
                waiter.set()

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for `cancel`, and return whether it was called."""
        if seconds == 0:
            return self.is_cancelled
        waiter = threading.Event()
        _waiters[waiter] = self
        try:
            return self.is_cancelled or waiter.wait(seconds)
        finally:
            del _waiters[waiter]


current: ContextVar[Control | None] = ContextVar("current_operation", default=None)
