"""Client requests that wait for a view change. Pure: no I/O."""

from typing import NamedTuple

from covey.bus.machine import Asked, Reply
from covey.components.interfaces.liveness import ViewReached
from covey.errors import Timeout

from .settings import Settings


class Waiter(NamedTuple):
    """One open request. `request` is its id, and `kind` its class: one result completes all of the same class."""

    request: int
    kind: type
    expires_at: float
    cause: str


class PendingRequests:
    """Open requests. Each gets exactly one reply: a result or a timeout."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._waiters: list[Waiter] = []

    def add(self, request: Asked, now: float) -> None:
        """Keep a request open."""
        expires_at = now + self.settings.request_timeout
        self._waiters.append(Waiter(request.request, type(request.question), expires_at, request.cause))

    def has(self, kind: type) -> bool:
        """Return whether a request of this kind is open."""
        return any(waiter.kind is kind for waiter in self._waiters)

    def complete(self, kind: type, result: ViewReached) -> list[Reply]:
        completed = [waiter for waiter in self._waiters if waiter.kind is kind]
        self._waiters = [waiter for waiter in self._waiters if waiter.kind is not kind]
        return [Reply(waiter.request, result, waiter.cause) for waiter in completed]

    def expire(self, now: float) -> list[Reply]:
        """Fail the requests that have timed out."""
        if not self._waiters:
            return []
        expired = [waiter for waiter in self._waiters if now >= waiter.expires_at]
        self._waiters = [waiter for waiter in self._waiters if now < waiter.expires_at]
        error = Timeout(
            f"the membership change was not committed within {self.settings.request_timeout:g} s",
            "it may still take effect; `covey liveness status` shows the view and the leader",
        )
        return [Reply(waiter.request, error, waiter.cause) for waiter in expired]

    @property
    def deadline(self) -> float | None:
        """When the next request times out."""
        return min((waiter.expires_at for waiter in self._waiters), default=None)
