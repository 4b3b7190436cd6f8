"""What an action's code can do while it runs: report progress and notice cancellation.

The current operation is a context variable, so these functions work in the action's own thread or task and in
`asyncio.to_thread`. Elsewhere they do nothing, which lets a test call an action method directly.
"""

import time
from typing import SupportsFloat, SupportsIndex

from covey.bus.rpc.services.control import Control, current
from covey.config.secrets.known_secrets import scrub

__all__ = ["Control", "cancelled", "current", "progress"]

MAX_MESSAGE_LENGTH = 200
"""Longer progress messages are truncated to this many characters."""


def progress(message: str, fraction: SupportsFloat | SupportsIndex | None = None) -> None:
    """Report what the current action or job is doing and, optionally, how much is done, from 0 to 1.

    `covey resource run` prints it and `covey resource actions` lists the latest. For a job, `Job.info` and
    `covey queue show` have the latest within about a second. It never blocks, and keeps 200 characters.
    """
    if not isinstance(message, str) or not isinstance(fraction, (SupportsFloat, SupportsIndex, type(None))):
        raise TypeError('progress takes a message and an optional fraction: covey.progress("copying", 0.5)')
    control = current.get()
    report = control.report if control else None
    if report is None:
        return
    text = " ".join(scrub(message).split()).encode(errors="replace").decode()
    if len(text) > MAX_MESSAGE_LENGTH:
        text = text[: MAX_MESSAGE_LENGTH - 1] + "…"
    report(text, None if fraction is None else min(1.0, max(0.0, float(fraction))))


def cancelled(wait: float = 0.0) -> bool:
    """Return whether the current action, job, stream or app's method should stop. After True, clean up and return.

    Waits up to `wait` seconds for that, so a plain function can use it in place of `time.sleep`.

    An action should stop if it was cancelled, it timed out, or its controller is stopping; its caller gets
    `resource.cancelled`. Async actions receive `asyncio.CancelledError` instead. A job should stop if it was cancelled,
    or if its worker has lost it or given it up, and the generator of a stream if the stream was closed. A method may
    stop once its caller has given up.
    """
    control = current.get()
    if control is None:
        time.sleep(wait)
        return False
    control.noticed = control.wait(wait)
    return control.noticed
