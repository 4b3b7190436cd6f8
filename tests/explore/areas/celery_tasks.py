"""A Celery application, and the promise that each acknowledged task runs, or is reported as lost with its worker."""

import asyncio
import itertools
import subprocess
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress

import covey
from support.celery_suite import processes
from support.queues.records import Records

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World, cancel_all

START_SECONDS = 60
"""How long a step waits for the start of the task in which it kills the worker."""


class CeleryTasks(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._records = Records(world.site.folder / "celery-records")
        self._worker: subprocess.Popen[bytes] | None = None
        self._callers: list[asyncio.Task[None]] = []
        self._caller_numbers = itertools.count()
        self._sent: dict[int, float] = {}
        """When each task was acknowledged."""

    @step("locks", weight=2, site="daemons", node=NODES, worker=NODES, count=(10, 200))
    async def send_celery_tasks(self, node: str, worker: str, count: int) -> None:
        """Send tasks, delayed tasks and chords in the background. Kill the previous worker, and start another."""
        self._replace_worker(worker)
        self._callers.append(self.world.spawn(self._send(node, count)))

    @step("locks", site="daemons", node=NODES, worker=NODES, successor=NODES, serializer=("pickle", "yaml", "json"))
    async def kill_celery_worker_in_task(self, node: str, worker: str, successor: str, serializer: str) -> None:
        """Start a worker, and in the background kill it during a task without `acks_late`, and start its successor."""
        self._replace_worker(worker)
        self._callers.append(self.world.spawn(self._kill_in_task(node, successor, serializer)))

    async def _kill_in_task(self, node: str, successor: str, serializer: str) -> None:
        sending = processes.send_doomed_task(self.world.site.nodes[node], next(self._caller_numbers), serializer)
        async with aclosing(sending) as tasks:
            async for number, _ in tasks:
                self._sent[number] = self.world.now()
        for _ in range(START_SECONDS):
            has_started = number in self._records.read("started")
            await asyncio.sleep(1)  # After the start, this lets the queue learn of it.
            if has_started:
                self._replace_worker(successor)
                return

    async def _send(self, node: str, count: int) -> None:
        caller = next(self._caller_numbers)
        async with aclosing(processes.send_tasks(self.world.site.nodes[node], caller, count)) as tasks:
            async for number, _ in tasks:
                self._sent[number] = self.world.now()

    def _replace_worker(self, node: str) -> None:
        self._kill_worker()
        self._worker = processes.start_worker(self.world.site.nodes[node], self._records.path, concurrency=1)

    def _kill_worker(self) -> None:
        if self._worker:
            processes.kill_worker(self._worker)
            self._worker = None

    async def set_up(self) -> None:
        self.world.stack.callback(self._kill_worker)

    async def repair(self) -> None:
        """Restart a worker as systemd would: Celery exits if its broker fails while it greets the other workers.

        After the last worker, remove the queue and the results as an operator would.
        """
        if self._worker and self._worker.poll() is not None:
            self._replace_worker(NODES[0])
        if self._callers and not self._worker:
            await self.world.query("covey-queue", "remove", queue="celery")
            with suppress(covey.CoveyError):
                await self.world.buses[self.world.best_node()].registry.delete_prefix("/app/celery/")

    async def wind_down(self) -> None:
        await cancel_all(self._callers)
        self._kill_worker()

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if not self._worker:
            return
        if not all(caller.done() for caller in self._callers):
            yield Unsettled("celery-task-refused", "a caller cannot send its tasks")
        missing = self._sent.keys() - self._records.read("returned").keys()
        if lost := sorted(number for number in missing if not self.world.may_have_lost(self._sent[number])):
            yield Unsettled("celery-task-lost", f"{len(lost)} tasks have not run, among them {lost[:10]}")
