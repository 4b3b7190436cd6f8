"""The headers that the current task or thread gives to what it sends.

*Explicit* headers are set with `covey.headers`. *Inherited* ones are those of the request that is being handled.
Requests carry both kinds. Events carry only explicit ones, because the publisher does not choose who reads them.

*Housekeeping* is what covey sends of its own accord, such as renewals and polls. It has no headers and no middleware.
"""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import Context, ContextVar, Token, copy_context
from typing import Any, NoReturn

from covey.bus.headers import check_headers
from covey.errors import UsageError


class FrozenHeaders(dict[str, str]):
    """Headers that cannot be changed, so that messages can share them, and a request or an event has a hash."""

    __slots__ = ()

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[Any, ...]:
        return FrozenHeaders, (dict(self),)

    def _refuse_change(self, *arguments: Any, **keywords: Any) -> NoReturn:
        raise TypeError("received headers are read-only; use covey.headers to send others")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse_change


NO_HEADERS = FrozenHeaders()

current_headers: ContextVar[dict[str, str]] = ContextVar("current_headers", default=NO_HEADERS)
"""The headers for requests. A value is within the limits, and is never changed."""

explicit_headers: ContextVar[dict[str, str]] = ContextVar("explicit_headers", default=NO_HEADERS)
"""The headers for events."""

skips_middleware: ContextVar[bool] = ContextVar("skips_middleware", default=False)


class HeaderBlock:
    """A `with` block in which messages have exactly these headers and pass no middleware."""

    __slots__ = ("_headers", "_tokens")

    def __init__(self, values: dict[str, str]) -> None:
        self._headers = values
        self._tokens: tuple[Token[Any], ...] = ()

    def __enter__(self) -> None:
        if self._tokens:
            raise UsageError("this block of headers is already in use", "call covey.headers for each `with`")
        self._tokens = self._set_variables()

    def _set_variables(self) -> tuple[Token[Any], ...]:
        return current_headers.set(self._headers), explicit_headers.set(self._headers), skips_middleware.set(True)

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object) -> None:
        try:
            for token in self._tokens:
                token.var.reset(token)
        except ValueError:
            if kind is not GeneratorExit:  # The garbage collector closes an abandoned coroutine in any context.
                raise
        self._tokens = ()


class _ExplicitBlock(HeaderBlock):
    """A `with` block that adds explicit headers."""

    __slots__ = ()

    def _set_variables(self) -> tuple[Token[Any], ...]:
        """Add the block's headers to those for requests and those for events. Return the tokens that undo this."""
        for_requests = current_headers.get() | self._headers
        check_headers(for_requests)
        return current_headers.set(for_requests), explicit_headers.set(explicit_headers.get() | self._headers)


def headers(values: Mapping[str, str], /) -> AbstractContextManager[None]:
    """Add headers to the requests and events that this task or thread sends in a `with` block.

    They replace outer and inherited headers of the same names. A task that is created in the block keeps them.
    Raises UsageError unless names and values are text, and TooLarge beyond the limits.
    """
    if type(values) is not dict and not isinstance(values, Mapping):  # The first test is much faster.
        raise UsageError(f"headers must be a mapping, not {type(values).__name__}")
    return _ExplicitBlock(dict(values))


def housekeeping() -> AbstractContextManager[None]:
    """Return a `with` block in which messages have no headers and skip middleware.

    The same applies to the tasks, timers and subscriptions that are created in the block.
    """
    return HeaderBlock(NO_HEADERS)


def clear_headers() -> None:
    """Remove all headers from the current context, and stop skipping middleware."""
    current_headers.set(NO_HEADERS)
    explicit_headers.set(NO_HEADERS)
    skips_middleware.set(False)


def context_without_headers() -> Context:
    """Return a copy of the current context for work that outlives the current request."""
    context = copy_context()
    context.run(clear_headers)
    return context
