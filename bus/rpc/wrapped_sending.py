"""The slower path of a call, a send or an event: through middleware, and then through `wait_for_ready`.

The client's method passes itself as `operation`. In that inner call `skips_middleware` is set, so it sends the message.
A helper method for sending would avoid the recursion, but would slow down every message of a plain connection.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from typing import Protocol

from .header_context import HeaderBlock
from .middleware import Message, Middleware, Wrapping
from .readiness import until_ready


class Sender(Protocol):
    """The client that sends the message."""

    waits_for_ready: bool

    @property
    def closed(self) -> bool:
        """Whether it has been closed."""


async def send_wrapped[T](
    sender: Sender,
    middleware: Sequence[Middleware],
    message: Message,
    operation: Callable[..., Awaitable[T]],
    timeout: float,
) -> T:
    """Run `operation` inside the middleware, with the headers that it sets. It sees all attempts as one message."""

    def attempt(seconds: float) -> Awaitable[T]:
        return operation(timeout=seconds) if message.kind == "call" else operation()

    async with Wrapping(middleware, "outgoing", message) if middleware else nullcontext():
        with HeaderBlock(dict(message.headers)):
            if sender.waits_for_ready:
                return await until_ready(attempt, timeout, lambda: sender.closed)
            return await attempt(timeout)
