"""Obtains a lease, renews it and decides how long it may be relied on. Pure: no I/O.

The primary restarts a lease's time to live after it receives a renewal. The holder counts from when it *sent* that
renewal and subtracts a margin, so it gives up first, however late the response is (INV-36).
"""

from math import inf
from typing import Any, ClassVar, Literal

import msgspec
from covey import errors
from covey.components.interfaces.registry import LeaseResult, ListResult, WatchResult
from covey.components.records.registry_keys import check_lease_id, check_ttl
from covey.errors import BadArguments, CoveyError, LeaseNotFound

MAX_CLOCK_DRIFT = 0.01
"""The difference between the clock rates of two hosts that the default margin allows for."""

RENEWALS_PER_TTL = 4
"""Renewals per `ttl - margin`. The registry may therefore be unavailable for three quarters of that time."""

FIRST_RETRY_SECONDS = 0.2
"""Seconds before a failed request is first repeated."""

RESEND_SECONDS = 1.0
"""Seconds after which another renewal is sent, although the last one is still unanswered."""

CALL_TIMEOUT_SECONDS = 10.0
"""Timeout in seconds for one request."""

WATCH_SECONDS = 10.0
"""Seconds per long poll."""

TRANSIENT_RETRY_SECONDS = 10.0
"""Seconds for which transient errors are retried when the caller does not want to wait."""

TRANSIENT_ERRORS = (
    errors.ConnectionLost,
    errors.NoQuorum,
    errors.NoService,
    errors.Overloaded,
    errors.ReadOnly,
    errors.RequestExpired,
    errors.ServiceDied,
    errors.Timeout,
    errors.Unreachable,
)


class _Call(msgspec.Struct, frozen=True):
    """An effect: call a method of the registry, and feed the outcome back as `CallResult`."""

    sent_at: float
    lease: str
    timeout: ClassVar[float] = CALL_TIMEOUT_SECONDS


class Grant(_Call, frozen=True):
    """Obtain a lease. `lease` is empty."""

    ttl: float


class Renew(_Call, frozen=True):
    """Renew the lease."""


class Enqueue(_Call, frozen=True):
    """Write a contender's key under the lease, unless it exists. The result may be the listing that follows."""

    key: str
    value: Any


class ListQueue(_Call, frozen=True):
    """List a lock's queue."""

    prefix: str


class WatchKeys(_Call, frozen=True):
    """Wait up to `WATCH_SECONDS` for a change of some keys."""

    keys: tuple[str, ...]
    from_revision: int
    timeout = WATCH_SECONDS + CALL_TIMEOUT_SECONDS


Call = Grant | Renew | Enqueue | ListQueue | WatchKeys
Outcome = LeaseResult | ListResult | WatchResult | CoveyError


class CallResult(msgspec.Struct, frozen=True):
    """An input: the result of a call, or its error."""

    call: Call
    result: Outcome


def default_margin(ttl: float) -> float:
    """Return the margin that covers clock drift, and up to a second for the holder to stop."""
    return min(check_ttl(ttl) / 10, 1.0) + MAX_CLOCK_DRIFT * ttl


def is_transient(error: CoveyError) -> bool:
    """Whether a request that failed with this error may succeed later."""
    return isinstance(error, TRANSIENT_ERRORS)


class LeaseMachine:
    """One holder's view of a lease: `waiting`, then `held`, and `ended`, with an `error` if it fails or is lost.

    Waiting fails at `give_up_at`. With `lease`, an existing lease is renewed and none is granted. The driver varies
    `retry_delay`, which follows each error.
    """

    def __init__(self, ttl: float, margin: float | None = None, lease: str | None = None) -> None:
        self.ttl = check_ttl(ttl)
        self.margin = default_margin(ttl) if margin is None else margin
        if not isinstance(self.margin, int | float) or not 0 <= self.margin < self.ttl * 2 / 3:
            raise BadArguments(
                f"a margin of {margin!r} s does not fit a time to live of {ttl:g} s", "use less than 2/3"
            )
        self.lease = "" if lease is None else check_lease_id(lease)
        self.state: Literal["waiting", "held", "ended"] = "waiting"
        self.error: CoveyError | None = None  # Why it ended, or else the last transient error.
        self.expires = -inf  # The registry keeps the lease at least until then.
        self.give_up_at = inf
        self.retry_delay = FIRST_RETRY_SECONDS
        self.adopted = lease is not None
        self._renew_at = 0.0
        self._calls: list[Call] = []

    @property
    def valid_until(self) -> float:
        """When the holder must stop relying on the lease."""
        return self.expires - self.margin

    @property
    def deadline(self) -> float | None:
        """When `step` must be called next."""
        if self.state == "ended":
            return None
        deadline = min(
            self._renew_at, self.valid_until if self.state == "held" else self.give_up_at, self._subclass_deadline()
        )
        return None if deadline == inf else deadline

    def step(self, now: float, event: CallResult | None = None) -> list[Call]:
        """Process a response or the passing of time, and return the calls to make."""
        if self.state == "held" and now >= self.valid_until:
            detail = f"; last error: {self.error.message}" if self.error else ""
            self.end(CoveyError(f"no renewal was acknowledged for {self.ttl - self.margin:.3g} s{detail}"))
        if event is not None and self.state != "ended":
            self._handle_result(now, event.call, event.result)
        if self.state == "waiting" and self._is_ready(now):
            self.state, self.error = "held", None
        if self.state == "waiting" and now >= self.give_up_at:
            self.end(self._acquire_error())
        if self.state != "ended":
            self._send_requests(now)
        calls, self._calls = self._calls, []
        return calls

    def reuse(self, lease: str, expires: float) -> None:
        """Begin with a lease of the same `ttl` that this process has obtained earlier, instead of a new one."""
        self.lease, self.expires = lease, expires
        self._renew_at = expires - self.ttl + self._renewal_interval

    def is_fresh(self, now: float) -> bool:
        """Return whether no renewal is due."""
        return now < self.expires - self.ttl + self._renewal_interval

    def end(self, error: CoveyError | None = None) -> None:
        """Stop renewing."""
        if self.state != "ended":
            self.state, self.error = "ended", error

    def _subclass_deadline(self) -> float:
        """Return when a subclass has something to do."""
        return inf

    def _is_ready(self, now: float) -> bool:
        """Whether enough of the lease is left to start using it."""
        return self.valid_until - now > (self.ttl - self.margin) / 2

    def _acquire_error(self) -> CoveyError:
        return self.error or errors.Timeout("the registry did not respond in time", "see `covey registry status`")

    def _send_requests(self, now: float) -> None:
        if now < self._renew_at:
            return
        if self.lease:
            self._renew_at = now + min(RESEND_SECONDS, self._renewal_interval)
            self._calls.append(Renew(now, self.lease))
        else:
            self._renew_at = inf
            self._calls.append(Grant(now, self.lease, self.ttl))

    @property
    def _renewal_interval(self) -> float:
        return (self.ttl - self.margin) / RENEWALS_PER_TTL

    def _handle_result(self, now: float, call: Call, result: Outcome) -> None:
        if call.lease != self.lease:
            return  # The result concerns a lease that has been replaced.
        if isinstance(result, CoveyError):
            self._renew_at = min(self._renew_at, now + self.retry_delay)
            self._handle_error(now, result)
            return
        assert isinstance(result, LeaseResult)
        if result.ttl < self.ttl:
            self.end(BadArguments(f"lease {result.lease} has a time to live of only {result.ttl:g} s"))
        elif call.sent_at + self.ttl > self.expires:
            self.lease, self.expires, self.error = result.lease, call.sent_at + self.ttl, None
            self._renew_at = call.sent_at + self._renewal_interval

    def _handle_error(self, now: float, error: CoveyError) -> None:
        if isinstance(error, LeaseNotFound) and self.state == "waiting" and not self.adopted:
            self._restart(now)
        elif is_transient(error):
            self.error = error
        else:
            self.end(error)

    def _restart(self, now: float) -> None:
        """Replace a lease that expired before it was used."""
        self.lease, self.expires, self._renew_at = "", -inf, now + self.retry_delay
