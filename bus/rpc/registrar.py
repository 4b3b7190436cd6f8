"""Decides which of a client's services its hello offers: not those that drain, and not those whose name is taken.

A broker accepts or rejects a hello as a whole. If it rejects a reconnection, the client therefore registers without
services, and then adds them one at a time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from ...errors import CoveyError
from .request_dispatch import RequestDispatcher
from .service import Service

log = logging.getLogger(__name__)

RESTORE_RETRY_SECONDS = 2.0
"""Seconds between attempts to get back a service's name."""


class Registrar:
    """`send_hello(waiter)` sends a hello with the `offered` services, and completes `waiter` with the response."""

    def __init__(
        self, dispatcher: RequestDispatcher, send_hello: Callable[[asyncio.Future[None] | None], None]
    ) -> None:
        self._dispatcher = dispatcher
        self._send_hello = send_hello
        self._loop = asyncio.get_running_loop()
        self._restoring: asyncio.Task[None] | None = None
        self._candidate: Service | None = None  # The suspended service that the next hello offers.
        self._drain_waiters: set[asyncio.Future[None]] = set()

    def offered(self) -> list[Service]:
        """Return the services for the next hello."""
        services = (service for service in self._dispatcher.services.values() if not service.is_draining)
        return [service for service in services if service.error is None or service is self._candidate]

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
        if self._restoring:
            self._restoring.cancel()
        for waiter in self._drain_waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def drain(self, service: Service, seconds: float, *, is_connected: bool) -> None:
        """Stop offering a service, and wait for the requests that it has been sent."""
        service.is_draining = True
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._drain_waiters.add(waiter)
        try:
            async with asyncio.timeout(seconds):
                if is_connected:
                    self._send_hello(waiter)
                    # The response follows the last request. A rejection would be about another service.
                    await asyncio.gather(waiter, return_exceptions=True)
                await self._dispatcher.wait_until_idle(service.name)
        except TimeoutError:
            log.warning("'%s' did not finish its requests within %g s", service.name, seconds)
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
