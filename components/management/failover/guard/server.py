"""The guard: a process outside the daemon's process tree that runs a node's services on the component's orders.

Its workers have their own instances of the controllers, and it needs neither the bus, the registry nor the state disk.
So it still stops services in time when the daemon is killed or hangs. It exits when the component is gone and nothing
is left to stop.
"""

import asyncio
import fcntl
import logging
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import covey
import msgspec
from covey.components.management.failover.host.watchdog import FEED_INTERVAL_SECONDS, Watchdog, is_watchdog_running
from covey.components.management.failover.lines import HEARTBEAT_SECONDS, MAX_LINE_BYTES, encode_line, read_lines
from covey.components.management.failover.model.messages import Command, GuardReport, Order
from covey.components.records.failover import VERSION
from covey.components.records.guard_files import GUARD_SOCKET
from covey.components.system.thread_reserve import PoolWithReserve

from .files import GuardFiles
from .guarded_service import GuardedService
from .launcher import Launcher

log = logging.getLogger("covey.failover.guard")

FIRST_CONTACT_SECONDS = 30.0
"""Seconds that a new guard waits for the component."""

MAX_BLOCKING_THREADS = 1024
"""A search of a hung mount keeps its thread, so there must be enough for all mounts of all services."""


class Guard:
    """Drives the runners, the watchdog and the connection to the component."""

    def __init__(self, files: GuardFiles, launcher: Launcher) -> None:
        self._files = files
        self._launcher = launcher
        self._services: dict[str, GuardedService] = {}
        self._watchdog = Watchdog()
        self._device: str | None = None
        self._client: asyncio.StreamWriter | None = None
        self._wait_until = covey.lease_clock() + FIRST_CONTACT_SECONDS
        self._terminating = False
        self._wake = asyncio.Event()
        self._closing: set[asyncio.Task[None]] = set()
        self._sent: tuple[float, GuardReport | None] = (0.0, None)

    async def run(self, socket: Path) -> None:
        """Serve on a socket until there is nothing left to do."""
        server = await asyncio.start_unix_server(self._serve, socket, limit=MAX_LINE_BYTES)
        while True:
            self._wake.clear()
            now = covey.lease_clock()
            for service in self._services.values():
                service.runner.has_daemon = self._client is not None
                service.advance(now)
            self._feed(now)
            self._report(now)
            if self._idle(now):
                break
            times = [at for service in self._services.values() if (at := service.wake_at(now)) is not None]
            with suppress(TimeoutError):  # the limit also covers a suspended host, whose timers stand still
                async with asyncio.timeout(min([now + FEED_INTERVAL_SECONDS, *times]) - now):
                    await self._wake.wait()
        server.close()
        socket.unlink(missing_ok=True)
        await asyncio.gather(*self._closing, *(service.close() for service in self._services.values()))
        await self._launcher.close()

    def _idle(self, now: float) -> bool:
        wanted = not self._terminating and (self._client is not None or now < self._wait_until)
        return not (wanted or self._watchdog.armed or any(service.runner.busy for service in self._services.values()))

    def terminate(self) -> None:
        """Handle SIGTERM, as at a shutdown of the host: stop all services that are being managed, and then exit."""
        self._terminating = True
        for service in self._services.values():
            if service.runner.order.mode != "leave":
                service.runner.obey(Order("stop", service.runner.order.epoch))
        self._wake.set()

    # --- the component ----------------------------------------------------------------------------------------

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._client is not None:
            self._client.close()
        self._client = writer
        self._wait_until = 0.0
        self._sent = (0.0, None)
        self._wake.set()
        try:
            async for line in read_lines(reader):
                if self._client is not writer:
                    break
                self._obey(msgspec.json.decode(line, type=Command))
                self._wake.set()
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("the connection to the component failed: %s", error)
        finally:
            writer.close()
            if self._client is writer:
                self._client = None
            self._wake.set()

    def _obey(self, command: Command) -> None:
        service = self._services.get(command.service)
        order = command.order
        plan = command.plan
        self._device = command.watchdog
        if order is None:
            if service is not None and not service.runner.busy:
                task = asyncio.create_task(self._services.pop(command.service).close())
                self._closing.add(task)
                task.add_done_callback(self._closing.discard)
            return
        if self._terminating and order.mode in ("run", "keep"):
            order = msgspec.structs.replace(order, mode="stop")
        if service is None and plan is not None:
            service = GuardedService(
                command.service, plan, order, self._files, self._wake.set, self._arm, self._launcher
            )
            self._services[command.service] = service
        if service is not None:
            service.number = command.number
            service.obey(order, plan)

    def _report(self, now: float) -> None:
        """Send changes and heartbeats. While the component does not read, only the latest report matters."""
        if self._client is None or self._client.is_closing() or self._client.transport.get_write_buffer_size():
            return
        statuses = {name: (service.number, service.status(now)) for name, service in self._services.items()}
        is_taken = self._device is not None and not self._watchdog.armed and is_watchdog_running(self._device)
        report = GuardReport(statuses, VERSION, self._watchdog.problem, is_taken)
        if report != self._sent[1] or now >= self._sent[0] + HEARTBEAT_SECONDS:
            self._sent = (now, report)
            self._client.write(encode_line(report))

    # --- the watchdog -----------------------------------------------------------------------------------------

    def _arm(self, order: Order) -> None:
        """Raises Failed if the node has a watchdog that cannot protect a service under this order."""
        if self._device and order.expires is not None and order.deadline is not None:
            self._watchdog.arm(self._device, order.expires - order.deadline)

    def _feed(self, now: float) -> None:
        active = [service.runner for service in self._services.values() if service.runner.expires is not None]
        for runner in active:
            if runner.phase != "probing":
                with suppress(covey.Failed):  # Its next start or monitor reports this.
                    self._arm(runner.order)
        if active:
            self._watchdog.feed(now, min(runner.expires or 0.0 for runner in active))
        else:
            self._watchdog.disarm()


async def _run(guard: Guard) -> None:
    asyncio.get_running_loop().set_default_executor(PoolWithReserve(MAX_BLOCKING_THREADS))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, guard.terminate)
    await guard.run(Path(GUARD_SOCKET))


def main(directory: str) -> None:
    """Detach from the caller and run, unless the node already has a guard."""
    os.chdir(directory)
    with Path("lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        if os.fork():
            os._exit(0)
        os.setsid()
        sys.dont_write_bytecode = True  # The installation may be on the state disk.
        files = GuardFiles(Path(directory))
        exit_code = 0
        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", handlers=[files.log])
        try:
            asyncio.run(_run(Guard(files, Launcher())))
        except Exception:
            log.exception("the guard failed")
            exit_code = 1
        files.close()
        os._exit(exit_code)  # A thread that waits for the disk or for a kill must not keep the lock.
