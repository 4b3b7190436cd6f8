"""Polls until the cluster reaches a state. `--help` loads this module, so it imports nothing heavy at the top."""

from collections.abc import Awaitable, Callable

from covey.components.client.routine_calls import polling
from covey.errors import ConnectionLost, CoveyError, NoDaemon, NoQuorum, NoService, NotOnline, ServiceDied, Timeout

from .operation import Operation

POLL_INTERVAL_SECONDS = 0.2

FIRST_POLL_INTERVAL_SECONDS = 0.03
"""Most waits are short, so the interval starts with this, and grows to `POLL_INTERVAL_SECONDS`."""

POLL_INTERVAL_GROWTH = 1.3

TRANSIENT_ERRORS: tuple[type[CoveyError], ...] = (ConnectionLost, NoDaemon, NoQuorum, NoService, NotOnline, ServiceDied)
"""Transient errors during a startup, restart or election."""

MAX_DISCONNECTED_SECONDS = 10.0
"""How long the local daemon may be unreachable before a wait fails."""


async def with_transient_timeout[T](call: Awaitable[T]) -> T:
    """Await a call for `poll_until`, which is to repeat it after a timeout. Losing the primary can cause one."""
    try:
        return await call
    except Timeout as error:
        raise NoQuorum(error.message) from None


async def poll_until[T](
    operation: Operation,
    fetch: Callable[[], Awaitable[T]],
    describe: Callable[[T], str],
    is_done: Callable[[T], bool],
    goal: str,
    report: Callable[[str], None] | None = None,
) -> T:
    """Poll `fetch` until `is_done` accepts its result, and return that result. Raises Timeout or NoDaemon.

    `describe` summarises a result. Each new summary goes to `report`, or else to the operation.
    """
    import asyncio

    last_summary = ""
    previous_message = operation.timeout_message
    timed_out = f"timed out after {operation.timeout:g} s waiting for {goal}"
    # The operation's timer can expire during a fetch or a sleep, and must then give the same message as this loop.
    operation.timeout_message = f"{timed_out}; the first check has not finished"
    remaining_at_last_contact = operation.remaining_seconds
    interval = FIRST_POLL_INTERVAL_SECONDS
    while True:
        try:
            with polling(operation.bus):
                data = await fetch()
            summary = describe(data)
            if is_done(data):
                operation.timeout_message = previous_message
                return data
            remaining_at_last_contact = operation.remaining_seconds
        except Timeout:
            if operation.remaining_seconds > POLL_INTERVAL_SECONDS:
                raise
            # The call had only the operation's remaining time, so its timeout says nothing about the service.
            raise Timeout(operation.timeout_message, operation.timeout_hint) from None
        except TRANSIENT_ERRORS as error:
            summary = error.message
            if not isinstance(error, ConnectionLost | NoDaemon):
                remaining_at_last_contact = operation.remaining_seconds
            elif operation.remaining_seconds < remaining_at_last_contact - MAX_DISCONNECTED_SECONDS:
                raise NoDaemon(
                    f"lost the connection to the daemon while waiting for {goal}: {error.message}",
                    "the operation may still complete; start the daemon and check again",
                ) from None
        if summary != last_summary:
            last_summary = summary
            operation.timeout_message = f"{timed_out}; last state: {summary}"
            if report is not None:
                report(summary)
            else:
                operation.report_state(summary)
        if operation.remaining_seconds <= POLL_INTERVAL_SECONDS:
            raise Timeout(operation.timeout_message, operation.timeout_hint)
        await asyncio.sleep(interval)
        interval = min(interval * POLL_INTERVAL_GROWTH, POLL_INTERVAL_SECONDS)
