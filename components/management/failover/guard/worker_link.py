"""The guard's connection to one worker process."""

import asyncio
import itertools
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil
from covey.components.management.failover.lines import (
    HEARTBEAT_SECONDS,
    HUNG_HEARTBEATS,
    MAX_LINE_BYTES,
    PeerHung,
    encode_line,
    read_timely_lines,
)
from covey.components.management.failover.model.messages import Source
from covey.components.management.failover.model.steps import Step
from covey.components.management.failover.model.worker_messages import Heartbeat, Interrupt, LogLine, Perform, Result
from covey.components.records.failover import ResourceRef

from .launcher import Launcher

log = logging.getLogger("covey.failover.guard")

EXIT_TIMEOUT_SECONDS = 6.0
"""How long a worker may take to tear its controllers down."""


class WorkerLink:
    """Starts a worker and passes steps to it. Once it has `ended`, all steps fail.

    `stuck` has the resources for which a call has timed out, and may keep the controller from serving the next. With
    a `group`, the process also serves other links, and is killed only if it hangs.
    """

    def __init__(self, service: str, cgroup: Path | None, launcher: Launcher, group: str | None = None) -> None:
        self.group = group
        self.stuck: set[ResourceRef] = set()
        self.cgroup_problem = ""
        self._service = service
        self._cgroup = cgroup
        self._launcher = launcher
        self._numbers = itertools.count()
        self._pending: dict[int, tuple[Step, asyncio.Future[Result]]] = {}
        self._unsent: list[bytes] = []
        self._writer: asyncio.StreamWriter | None = None
        self._keeper: psutil.Process | None = None
        self._worker: psutil.Process | None = None
        self._end_reason = "the process of its controller has ended; see guard.log"
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(lambda _: self._fail_pending())

    @property
    def ended(self) -> bool:
        """Whether the process is gone."""
        return self._task.done()

    @property
    def idle(self) -> bool:
        return not self._pending

    @property
    def pids(self) -> tuple[int, int]:
        """The process ids of the keeper and the worker. 0 stands for one that does not exist."""
        keeper, worker = (each.pid if each and each.is_running() else 0 for each in (self._keeper, self._worker))
        return keeper, worker

    def perform(self, step: Step, source: Source | None) -> asyncio.Future[Result]:
        number = next(self._numbers)
        result = asyncio.Future[Result]()
        self._pending[number] = step, result
        cgroup = str(self._cgroup) if self._cgroup else None
        self._send(Perform(number, step.operation, step.ref, source, cgroup, step.assignment))
        if self.ended:
            self._fail_pending()
        return result

    def interrupt(self, selects: Callable[[Step], bool]) -> list[asyncio.Future[Result]]:
        """Cancel some of the steps in progress, and return their results."""
        numbers = [number for number, (step, _) in self._pending.items() if selects(step)]
        for number in numbers:
            self._send(Interrupt(number))
        return [self._pending[number][1] for number in numbers]

    def abort(self) -> None:
        """End the worker at once."""
        self._task.cancel()
        if self.group is None:
            self._kill_worker()

    async def close(self) -> None:
        """Let the worker tear its controllers down, and wait for it to exit."""
        if self._writer is not None and not self.ended:
            with suppress(OSError):
                self._writer.write_eof()
            await asyncio.wait([self._task], timeout=EXIT_TIMEOUT_SECONDS)
        self.abort()

    def _kill_worker(self) -> None:
        if self._worker is not None:
            with suppress(psutil.Error):
                self._worker.kill()

    def _send(self, request: Perform | Interrupt) -> None:
        line = encode_line(request)
        if self._writer is None:
            self._unsent.append(line)
        elif not self._writer.is_closing():
            self._writer.write(line)

    def _fail_pending(self) -> None:
        for number, (_, result) in self._pending.items():
            result.set_result(Result(number, "failed", self._end_reason))
        self._pending.clear()

    async def _run(self) -> None:
        try:
            ours, theirs = socket.socketpair()
            reader, writer = await asyncio.open_unix_connection(sock=ours, limit=MAX_LINE_BYTES)
            try:
                await self._launcher.start(theirs, self.group)
                self._writer = writer
                writer.writelines(self._unsent)
                await self._listen(reader)
            finally:
                writer.close()
                self._launcher.release(self.group)
                if self.group is None:
                    self._kill_worker()
        except (OSError, ValueError) as error:
            log.error("%s: the worker failed: %s", self._service, error)

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        decoder = msgspec.json.Decoder(Result | Heartbeat | LogLine)
        try:
            async for line in read_timely_lines(reader, is_starting=self._is_starting):
                self._receive(decoder.decode(line))
        except PeerHung:
            log.error("%s: killing the worker, which does not respond", self._service)
            seconds = HUNG_HEARTBEATS * HEARTBEAT_SECONDS
            self._end_reason = f"the guard killed its worker process, which did not respond within {seconds:g} s"
            self._kill_worker()
            if self._worker is None:
                self._launcher.kill_server()

    def _is_starting(self) -> bool:
        """Return whether the worker is still to come from a fork server that is making progress.

        On an overloaded host, the server's imports can outlast the heartbeat limit. A new server would only begin
        them again, so no worker would ever start.
        """
        return self._worker is None and self._launcher.is_server_busy()

    def _receive(self, message: Result | Heartbeat | LogLine) -> None:
        if isinstance(message, Result):
            step, result = self._pending.pop(message.number)
            if message.timed_out and step.operation != "inspect":  # That call holds up no other.
                self.stuck.add(step.ref)
            result.set_result(message)
        elif isinstance(message, LogLine):
            log.log(message.level, "%s: %s", self._service, message.text)
        else:
            self.cgroup_problem = message.cgroup_problem
            if self._worker is None:
                with suppress(psutil.Error):
                    self._worker = psutil.Process(message.worker)
                    self._keeper = psutil.Process(message.keeper)
