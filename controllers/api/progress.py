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
    """Report what the current action is doing and, optionally, how much is done, from 0 to 1.

    `covey resource run` prints it and `covey resource actions` lists the latest. It never blocks.
    """
    if not isinstance(message, str) or not isinstance(fraction, (SupportsFloat, SupportsIndex, type(None))):
        raise TypeError('progress takes a message and an optional fraction: covey.progress("copying", 0.5)')
    control = current.get()
    if control is None or control.report is None:
        return
    text = " ".join(scrub(message).split()).encode(errors="replace").decode()
    if len(text) > MAX_MESSAGE_LENGTH:
        text = text[: MAX_MESSAGE_LENGTH - 1] + "…"
    control.report(text, None if fraction is None else min(1.0, max(0.0, float(fraction))))


def cancelled(wait: float = 0.0) -> bool:
    """Return whether the current action, job, stream or app's method should stop. After True, clean up and return.

    Waits up to `wait` seconds for that, so a plain function can use it in place of `time.sleep`.

    An action should stop if it was cancelled, it timed out, or its controller is stopping; its caller gets
    `resource.cancelled`. Async actions receive `asyncio.CancelledError` instead. A job should stop if its worker has
    lost it or given it up, and the generator of a stream if the stream was closed. A method may stop once its
    caller has given up.
    """
    control = current.get()
    if control is None:
        time.sleep(wait)
        return False
    control.noticed = control.wait(wait)
    return control.noticed
