"""What `covey.progress` and `covey.cancelled` act on: the running action, job, stream or app's method."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass
class Control:
    """The link to a running operation. `noticed` means that its code has learned of the cancellation."""

    report: Callable[[str, float | None], None]
    requested: threading.Event = field(default_factory=threading.Event)
    noticed: bool = False


current: ContextVar[Control | None] = ContextVar("current_operation", default=None)
