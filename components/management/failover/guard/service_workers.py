"""Chooses the worker for each step of a service.

A service that is not active here is only probed, and shares a process with the others. To start, monitor and stop, it
has a worker of its own, so that no controller of another service can delay it. That worker loads the controllers anew.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from covey.components.management.failover.model.messages import Plan, Source
from covey.components.management.failover.model.steps import Step
from covey.components.management.failover.model.worker_messages import Result
from covey.components.records.failover import Phase, ResourceRef

from .launcher import Launcher
from .worker_link import WorkerLink

log = logging.getLogger("covey.failover.guard")


CODELESS_CONTROLLERS = ("exec", "ocf", "service")
"""Built-in controllers whose revisions depend on their options. Their code changes only with covey's own."""


def _group_of(plan: Plan) -> str:
    """A process can hold only one revision of a controller's code, so services share it only if they agree on that."""
    sources = filter(None, plan.sources + plan.watched_sources)
    revisions = {(source["controller"], source["revision"]) for source in sources}
    return repr(sorted(revision for revision in revisions if revision[0] not in CODELESS_CONTROLLERS))


class ServiceWorkers:
    """The workers of one service. Each is started by the first step that needs it."""

    def __init__(self, service: str, cgroup: Path | None, launcher: Launcher) -> None:
        self.own: WorkerLink | None = None
        self._shared: WorkerLink | None = None
        self._abandoned: WorkerLink | None = None
        self._may_share = True
        self._service = service
        self._cgroup = cgroup
        self._launcher = launcher
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def stuck(self) -> set[ResourceRef]:
        """The resources for which a call to the service's own worker has timed out."""
        return self.own.stuck if self.own else set()

    @property
    def pids(self) -> tuple[int, int]:
        """The process ids of the service's keeper and its own worker, or 0."""
        return self.own.pids if self.own else (0, 0)

    def perform(self, step: Step, source: Source | None, plan: Plan, phase: Phase) -> asyncio.Future[Result]:
        is_paused = self.own is not None and phase != "stopped"
        shares = self._may_share and phase in ("probing", "stopped", "found") and not is_paused
        shares = shares and not plan.definition.replicated  # A replica is active in any phase.
        link = self._shared_link(plan) if shares else self._own_link(plan)
        return self.track(self._complete(step, source, plan, link, link.perform(step, source)))

    def prepare(self, plan: Plan) -> asyncio.Future[Any]:
        """Load the controllers in the service's own worker, ahead of a start."""
        link = self._own_link(plan)
        return asyncio.gather(*(link.perform(Step("locate", ref), each) for ref, each in plan.resource_sources.items()))

    def interrupt(self, selects: Callable[[Step], bool]) -> list[asyncio.Future[Result]]:
        """Cancel some of the steps in progress, and return the results of those in the service's own worker."""
        if self._shared is not None:
            self._shared.interrupt(selects)
        return self.own.interrupt(selects) if self.own else []

    def release_own(self) -> None:
        """End the own worker of a service that has stopped, unless it is still needed."""
        if self._may_share and self.own is not None and self.own.idle:
            self._retire(self.own)
            self.own = None

    def renew(self, *, share_again: bool) -> None:
        """End the workers, so that the next steps load the controllers again."""
        self._retire(self.own)
        self._retire(self._shared)
        self.own = self._shared = self._abandoned = None
        self._may_share = self._may_share or share_again

    async def close(self) -> None:
        """End the workers, and wait for them and for the tasks that were passed to `track`."""
        self.renew(share_again=False)
        await asyncio.gather(*self._tasks)

    async def _complete(
        self, step: Step, source: Source | None, plan: Plan, link: WorkerLink, sent: asyncio.Future[Result]
    ) -> Result:
        result = await sent
        if link is self._shared and (link.ended or result.timed_out):
            log.warning("%s: using a worker of its own, since the shared one does not respond", self._service)
            self._may_share = False
            self._abandoned = link
            self._shared = None
            self._retire(link)
        if link is self._abandoned and link.ended:
            # The controller of another service may be to blame, so the step must not count as failed.
            return await self._own_link(plan).perform(step, source)
        cannot_stop = step.operation in ("stop", "verify") and result.unloadable
        if cannot_stop and self._shared is not None and not self._shared.ended:
            # The controller's files may have been broken since the shared worker loaded them.
            return await self._shared.perform(step, source)
        return result

    def _shared_link(self, plan: Plan) -> WorkerLink:
        group = _group_of(plan)
        if self._shared is None or self._shared.ended or self._shared.group != group:
            self._retire(self._shared)
            self._shared = WorkerLink(self._service, None, self._launcher, group)
        return self._shared

    def _own_link(self, plan: Plan) -> WorkerLink:
        if self.own is None or self.own.ended:
            self.own = WorkerLink(self._service, self._cgroup, self._launcher)
            for ref, source in plan.resource_sources.items():  # A stop must not have to wait for the disk.
                self.own.perform(Step("locate", ref), source)
        return self.own

    def _retire(self, link: WorkerLink | None) -> None:
        if link is not None:
            self.track(link.close())

    def track[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
