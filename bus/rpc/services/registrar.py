"""Decides which of a client's services its hello offers: not those that drain, and not those whose name is taken.

A broker accepts or rejects a hello as a whole. If it rejects a reconnection, the client therefore registers without
services, and then adds them one at a time. Until a service is accepted again, it is *suspended*.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

from covey.errors import CoveyError

from .exit_signal import draining_before_exit, draining_workers_on_exit
from .request_dispatch import RequestDispatcher
from .service import Service

log = logging.getLogger(__name__)

RESTORE_RETRY_SECONDS = 2.0
"""Seconds between attempts to get back a service's name."""

DRAIN_CHECK_SECONDS = 0.05
"""Seconds between the hellos of a service with a backlog. One after each request would slow the drain."""

LAST_HELLO_TIMEOUT_SECONDS = 1.0
"""Seconds that a service whose drain time has passed waits for the broker to stop sending it requests."""


class Registrar:
    """`send_hello(waiter)` sends a hello with the `offered` services, and completes `waiter` with the response."""

    def __init__(
        self,
        dispatcher: RequestDispatcher,
        send_hello: Callable[[asyncio.Future[None] | None], None],
        is_connected: Callable[[], bool],
    ) -> None:
        self._dispatcher = dispatcher
        self._send_hello = send_hello
        self._is_connected = is_connected
        self.is_closed = False
        """Whether the client was closed, or belongs to the parent of this process."""
        self.awaited: tuple[str, ...] = ()
        """The draining services for which, by the broker's last `Welcome`, other nodes may still have requests."""
        self._loop = asyncio.get_running_loop()
        self._restoring: asyncio.Task[None] | None = None
        self._candidate: Service | None = None  # The suspended service that the next hello offers.
        self._drain_waiters: set[asyncio.Future[None]] = set()

    def offered(self) -> list[Service]:
        """Return the services for the next hello."""
        services = (service for service in self._dispatcher.services.values() if not service.is_draining)
        return [service for service in services if service.error is None or service is self._candidate]

    def draining(self) -> tuple[str, ...]:
        """Return the shared services that are draining, for the next hello."""
        services = (service for service in self._dispatcher.services.values() if service.shared)
        return tuple(service.name for service in services if service.is_draining and not service.is_drained)

    def suspend_all(self, error: CoveyError) -> bool:
        """Stop offering the services after a rejected reconnection. Return whether there were any."""
        services = self.offered()
        for service in services:
            service.error = error
        return bool(services)

    def start_restoring(self) -> None:
        """Offer the suspended services, now that the client is registered, until the broker accepts them."""
        if self._suspended():
            self._restoring = self._loop.create_task(self._restore(), name="restore services")

    def connection_ended(self) -> None:
        """Stop waiting for responses to hellos."""
        self.awaited = ()
        if self._restoring:
            self._restoring.cancel()
        for waiter in self._drain_waiters:
            waiter.cancel()

    @asynccontextmanager
    async def draining_on_exit(self, service: Service, seconds: float) -> AsyncIterator[None]:
        """Drain a service when the context ends, or before a signal ends the program. At an exit, workers go first."""
        if not seconds:
            async with draining_workers_on_exit():
                yield
            return
        drain = partial(self._drain, service, seconds)
        with draining_before_exit(drain):
            try:
                async with draining_workers_on_exit():
                    yield
            finally:
                await drain()

    async def _drain(self, service: Service, seconds: float) -> None:
        """Stop offering a service, and wait for its requests. Draining again does not extend the time."""
        if service.is_drained or self.is_closed:
            return
        if service.drain_deadline is None:
            service.drain_deadline = self._loop.time() + seconds
        try:
            async with asyncio.timeout_at(service.drain_deadline):
                await self._synchronize()
                # The broker refills a slot as soon as it is free. If a round trip of an idle service brings no request,
                # none is waiting on this node.
                while True:
                    await self._dispatcher.wait_for_handlers(service.name)
                    received = service.received_messages
                    await self._synchronize()
                    is_idle = service.received_messages == received and self._dispatcher.is_idle(service.name)
                    if is_idle and service.name not in self.awaited:
                        return
                    await asyncio.sleep(DRAIN_CHECK_SECONDS)
        except TimeoutError:
            log.warning(
                "'%s' did not finish its requests within %g s; `covey bus status` counts the lost one-way requests",
                service.name,
                seconds,
            )
            # Failing the running requests frees their slots, which the broker must no longer refill.
            service.is_drained = True
            with suppress(TimeoutError):
                async with asyncio.timeout(LAST_HELLO_TIMEOUT_SECONDS):
                    await self._synchronize()

    async def _synchronize(self) -> None:
        """Send a hello, and wait for its response or for the end of the connection."""
        if self.is_closed or not self._is_connected():
            return
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._drain_waiters.add(waiter)
        try:
            self._send_hello(waiter)
            await asyncio.gather(waiter, return_exceptions=True)  # A rejection concerns a service that is offered.
        finally:
            self._drain_waiters.discard(waiter)

    def _suspended(self) -> list[Service]:
        return [service for service in self._dispatcher.services.values() if service.error and not service.is_draining]

    async def _restore(self) -> None:
        reported: set[str] = set()
        while services := self._suspended():
            for service in services:
                service.error = await self._offer(service)
                if service.error is None:
                    self._send_hello(None)  # A hello that was sent in the meantime did not have it.
                elif service.error.details.get("grants_unknown"):
                    log.debug("'%s' waits for its node to join", service.name)
                elif service.name not in reported:
                    reported.add(service.name)
                    log.error("cannot serve '%s' after reconnecting, retrying: %s", service.name, service.error)
            await asyncio.sleep(RESTORE_RETRY_SECONDS)

    async def _offer(self, service: Service) -> CoveyError | None:
        """Add a suspended service to one hello, and return the error if the broker rejects it."""
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._candidate = service
        self._send_hello(waiter)
        self._candidate = None
        try:
            await waiter
        except CoveyError as error:
            return error
        return None
