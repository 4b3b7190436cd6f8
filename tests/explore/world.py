"""What the areas of an episode share: the hosts, the active faults, the last known settings and the violations."""

import asyncio
import logging
import math
import shlex
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import covey
from covey.components.client.connection import Connection
from covey.errors import InternalError

from .host import Host
from .sites import NODES, SERVERS, Site
from .terminal import Outcome, run_command
from .wanted import Settings

Judge = Callable[[Outcome], Awaitable[None]]

GRACE_SECONDS = 45.0
"""How long a fault or a command may still have effects after it has ended."""

TARGETS = (*NODES, "@primary", "@primary", "@owner", "@owner")
"""The values of a parameter that names a node. `@owner` runs the unit db."""


@dataclass(frozen=True)
class Violation:
    """A broken promise. Equal `kind`s are taken for the same fault, so a kind names the circumstances too."""

    kind: str
    detail: str
    steps_begun: int = 0


@dataclass(frozen=True)
class Unsettled:
    """A violation only if it still holds `patience` seconds after the faults have ended."""

    kind: str
    detail: str
    patience: float = 120.0
    symptoms: tuple[str, ...] = ()
    """The kinds of problem that follow from this one, and are not reported beside it."""


class Area:
    """One part of the product: the steps that use it, and the checks of its promises."""

    def __init__(self, world: World) -> None:
        self.world = world

    async def set_up(self) -> None:
        """Become active in the new cluster."""

    def begin_command(self, line: str) -> Judge | None:
        """Note that a command begins, and return what is to be called with its outcome."""
        return None

    async def check(self) -> None:
        """Report the promises that are broken now. This runs after each step."""

    async def repair(self) -> None:
        """End this area's faults, and undo its mistakes as an operator would."""

    async def wind_down(self) -> None:
        """End this area's activity, after the repaired cluster has settled."""

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        """Yield what keeps the repaired cluster from being settled."""
        return
        yield


class Timeline:
    """When each subject, such as a host or a unit, was last affected by something."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._active: dict[object, frozenset[str]] = {}
        self._ended_at: dict[str, float] = defaultdict(lambda: -math.inf)

    def begin(self, cause: object, subjects: Iterable[str]) -> None:
        self._active[cause] = self._active.get(cause, frozenset()).union(subjects)

    def end(self, cause: object) -> None:
        self.mark(self._active.pop(cause, ()))

    @contextmanager
    def during(self, subjects: Iterable[str]) -> Iterator[None]:
        cause = object()
        self.begin(cause, subjects)
        try:
            yield
        finally:
            self.end(cause)

    def cancel(self, cause: object) -> None:
        """Forget a cause that turned out to have no effect."""
        self._active.pop(cause, None)

    def mark(self, subjects: Iterable[str]) -> None:
        self._ended_at.update(dict.fromkeys(subjects, self._now()))

    def since(self, time: float) -> set[str]:
        """Return the subjects that were affected at that time or later."""
        return {subject for subject, at in self._ended_at.items() if at >= time}.union(*self._active.values())

    def within(self, seconds: float = GRACE_SECONDS) -> set[str]:
        return self.since(self._now() - seconds)


class World:
    """The cluster as its operators and programs see it."""

    def __init__(self, site: Site, stack: AsyncExitStack) -> None:
        self.site = site
        self.stack = stack
        self.now = asyncio.get_running_loop().time
        self.started_at = 0.0
        """When the first step began."""
        self.steps_begun = 0
        self.log = logging.getLogger("explore")
        self.hosts = {name: Host(site.nodes[name].state) for name in NODES}
        self.buses: dict[str, Connection] = {}
        self.areas: list[Area] = []
        self.violations: dict[str, Violation] = {}
        self.disturbed = Timeline(self.now)
        """The hosts that a fault or a command has taken out of service."""
        self.dismissed = Timeline(self.now)
        """Those of them that were asked to hand their services over."""
        self.recent_incidents: set[str] = set()
        """Which of `service-moved` and `service-recovered` may still be firing."""
        self.slowed = Timeline(self.now)
        """The hosts with slow disks, which may delay anything but must not stop it."""
        self.recovered = Timeline(self.now)
        """The hosts whose registry was restored or forced, which discards writes."""
        self.moved = Timeline(self.now)
        """The nodes that were in another cluster or in none."""
        self.tags: set[str] = set()
        """What clients and operators have done, as far as it tells one kind of violation from another."""
        self.settings = Settings()
        """The cluster's settings when they could last be read."""
        self.planted_options: dict[str, str] = {}
        """An option to add to each line that begins with the key."""
        self.tasks: set[asyncio.Task[Any]] = set()
        self._crashes: list[BaseException] = []

    def area[A: Area](self, kind: type[A]) -> A:
        return next(area for area in self.areas if isinstance(area, kind))

    def report(self, kind: str, detail: str) -> None:
        """Record the first violation of each kind."""
        if kind not in self.violations:
            self.log.info("violation %s: %s", kind, detail)
            self.violations[kind] = Violation(kind, detail, self.steps_begun)

    def check_for_secrets(self, place: str, text: str) -> None:
        if any(password in text for password in self.site.passwords):
            self.report("secret-shown", f"a password that a template renders is in {place}")

    def circumstances(self, tag: str) -> str:
        """Return the suffix for a violation's kind, if the tag applies."""
        return f"/{tag}" if tag in self.tags else ""

    # --- faults ---

    async def repair(self) -> None:
        for area in self.areas:
            await area.repair()

    def is_calm_since(self, time: float) -> bool:
        return not self.disturbed.since(time) and not self.slowed.since(time)

    def is_calm(self) -> bool:
        return self.is_calm_since(self.now() - GRACE_SECONDS)

    def has_quorum_since(self, time: float) -> bool:
        """Whether the faults since then have left a majority of the registry servers alone."""
        return len(self.disturbed.since(time).intersection(SERVERS)) <= 1

    def may_have_lost(self, time: float) -> bool:
        """Whether a restore may have undone what was stored then, or it may have gone to another cluster."""
        since = time - GRACE_SECONDS
        return bool(self.recovered.since(since) or self.moved.since(since))

    def best_node(self) -> str:
        """Return the node that is most likely to respond."""
        now, recently = self.disturbed.within(0), self.disturbed.within()
        return min(NODES, key=lambda name: (not self.site.is_running(name), name in now, name in recently))

    async def resolve(self, target: str) -> str:
        """Return the node that one of `TARGETS` stands for now."""
        if target == "@owner":
            return next((name for name, host in self.hosts.items() if host.runs("db")), NODES[0])
        if target == "@primary":
            status = await self.query("registry", "status") or {}
            return next(
                (name for name, bus in self.buses.items() if bus.node.number == status.get("primary")), NODES[0]
            )
        return target

    # --- using the cluster ---

    async def connect(self, node: str) -> Connection:
        """Open a connection that lasts until the end of the episode. It outlives restarts of the node."""
        return await self.stack.enter_async_context(covey.connect(self.site.nodes[node].state, cluster="any"))

    async def query(self, service: str, method: str, **arguments: Any) -> Any:
        """Return a method's result, or None if the cluster cannot give it now."""
        with suppress(covey.CoveyError):
            return await self.buses[self.best_node()].call(service, method, **arguments)
        return None

    async def read_settings(self) -> bool:
        """Update `settings`, and return whether they could be read."""
        settings = await self.fetch_settings()
        if settings is None:
            return False
        self.settings = settings
        return True

    async def fetch_settings(self) -> Settings | None:
        dump = await self.query("dcm", "cluster_dump")
        if dump is None:
            return None
        nodes = await self.query("dcm", "node_ls") or ()
        settings = Settings(dump)
        settings.labels = {**self.settings.labels, **{node["name"]: node["labels"] for node in nodes}}
        return settings

    async def covey(
        self, line: str, on: str | None = None, at_prompt: Callable[[], Awaitable[object]] | None = None
    ) -> Outcome:
        """Run a command on a node, in the site's folder. Whatever it does, it must not report a bug."""
        node = self.site.nodes[on or self.best_node()]
        words = shlex.split(line)
        words += [option for command, option in self.planted_options.items() if line.startswith(command)]
        judges = [area.begin_command(line) for area in self.areas]
        with self.site.running_command():
            outcome = await run_command(words, node.environment, self.site.folder, at_prompt)
        self.log.info("%s$ covey %s -> %d %s", node.name, line, outcome.code, outcome.error or outcome.warnings or "")
        if outcome.error.get("code") == InternalError.code or "Traceback" in outcome.stderr:
            self.report("internal-error", f"`covey {line}`: {outcome.error.get('message') or outcome.stderr}")
        self.check_for_secrets(f"the output of `covey {line}`", outcome.stdout + outcome.stderr)
        for judge in filter(None, judges):
            await judge(outcome)
        return outcome

    async def insist(self, line: str, on: str | None = None, seconds: float = 120.0) -> Outcome:
        """Repeat a command while the cluster is unavailable, or while the node's daemon is still starting."""
        deadline = self.now() + seconds
        while True:
            outcome = await self.covey(line, on)
            is_starting = outcome.error.get("code") == "bus.no_service"  # The broker starts before the components.
            if not (outcome.is_uncertain or is_starting) or self.now() >= deadline:
                return outcome
            await asyncio.sleep(3)

    # --- background work ---

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a coroutine until the episode ends. An exception in it ends the episode."""
        task = asyncio.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def raise_crashes(self) -> None:
        if self._crashes:
            raise self._crashes[0]

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            self._crashes.append(error)


async def cancel_all(tasks: Iterable[asyncio.Task[Any]]) -> None:
    pending = list(tasks)
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)
