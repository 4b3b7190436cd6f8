"""Clients of the registry: a steady writer, watchers, and the promises about history and progress."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field

import covey
from covey.errors import QuotaExceeded

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World, cancel_all

from .faults import Faults

PREFIX = "/app/watched/"
COUNTS = (1, 10, 200, 1500)
MAX_CONCURRENT_WRITES = 50

PROGRESS_WITHIN_SECONDS = 60.0
"""How long a majority of working servers may go without committing a write."""


@dataclass
class Watcher:
    """`start` is a revision after its first listing. From there on, it must see every change once."""

    node: str
    opened_at: float
    start: int | None = None
    revisions: list[int] = field(default_factory=list)
    paused_until: float = 0.0


class Keys(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._acknowledged: dict[int, float] = {}
        """The time at which each acknowledged revision was requested."""
        self._latest: dict[str, int] = {}
        self._last_commit_at = world.now()
        self._compacted_before = 0
        self._watchers: list[Watcher] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._mirrors: dict[str, covey.RegistryMapping[tuple[int, str]]] = {}
        self._writer: asyncio.Task[None] | None = None

    async def set_up(self) -> None:
        await self._put(self.world.best_node(), "steady")
        self._writer = self.world.spawn(self._write_steadily())
        for node in NODES:
            await self.watch(node)

    async def _put(self, node: str, key: str, size: int = 0) -> int | None:
        requested_at = self.world.now()
        try:
            revision = await self.world.buses[node].registry.put(PREFIX + key, [next(self._numbers), "x" * size])
        except QuotaExceeded:
            self._last_commit_at = self.world.now()
        except covey.CoveyError as error:
            self._note_failure(node, requested_at, error)
        else:
            self._acknowledged[revision] = self._last_commit_at = requested_at
            self._latest[key] = max(revision, self._latest.get(key, 0))
            return revision
        return None

    def _note_failure(self, node: str, requested_at: float, error: covey.CoveyError) -> None:
        if self.world.is_calm_since(requested_at - 60):
            suffix = self.world.circumstances("abandoned-watches")
            self.world.report(f"write-fails{suffix}", f"a put on {node} failed without a fault: {error.code}: {error}")

    async def _write_steadily(self) -> None:
        world = self.world
        for node in itertools.cycle(NODES):
            await asyncio.sleep(2)
            await self._put(world.best_node() if node in world.disturbed.within(10) else node, "steady")
            since = world.now() - PROGRESS_WITHIN_SECONDS
            if self._last_commit_at < since and world.has_quorum_since(since):
                world.report("no-progress", f"no write for a minute; disturbed: {world.disturbed.since(since)}")

    @step("keys", weight=3, node=NODES, count=COUNTS, distinct=(False, True), size=(0, 0, 2000))
    async def write_keys(self, node: str, count: int, distinct: bool, size: int) -> None:
        keys = [str(index if distinct else 0) for index in range(count)]
        for first in range(0, count, MAX_CONCURRENT_WRITES):
            batch = keys[first : first + MAX_CONCURRENT_WRITES]
            if None in await asyncio.gather(*(self._put(node, key, size) for key in batch)):
                return

    @step("keys", weight=2, node=NODES)
    async def watch(self, node: str) -> None:
        watcher = Watcher(node, self.world.now())
        self._watchers.append(watcher)
        self._tasks.append(self.world.spawn(self._follow(watcher)))

    async def _follow(self, watcher: Watcher) -> None:
        async for change in self.world.buses[watcher.node].registry.watch(PREFIX):
            while watcher.start is None:
                watcher.start = await self._put(self.world.best_node(), "steady")
                await asyncio.sleep(0.1)
            watcher.revisions.append(change.revision)
            if watcher.paused_until > self.world.now():
                await asyncio.sleep(watcher.paused_until - self.world.now())

    @step("keys", node=NODES)
    async def mirror_keys(self, node: str) -> None:
        """Replace the node's mirror. The new one stays open, and must equal the registry at the end."""
        mirror = self.world.buses[node].registry.mirror(PREFIX, tuple[int, str])
        with suppress(covey.CoveyError):
            self._mirrors[node] = await AsyncExitStack().enter_async_context(mirror)

    @step("keys", seconds=(5, 60))
    async def pause_watchers(self, seconds: float) -> None:
        for watcher in self._watchers:
            watcher.paused_until = self.world.now() + seconds

    @step("keys", weight=2, node=NODES, count=COUNTS)
    async def abandon_watches(self, node: str, count: int) -> None:
        """Wait briefly for a change of a key, many times, and drop each watch without closing it."""
        self.world.tags.add("abandoned-watches")
        bus = self.world.buses[node]

        async def wait_briefly() -> None:
            with suppress(TimeoutError):
                await asyncio.wait_for(anext(bus.registry.watch("/app/quiet")), 0.2)

        for first in range(0, count, 100):
            await asyncio.gather(*(wait_briefly() for _ in range(first, min(first + 100, count))))
        await self._put(node, "steady")

    @step("keys", node=NODES, count=(1, 250))
    async def delete_prefix(self, node: str, count: int) -> None:
        """Count the keys under a prefix, rewrite one, and delete those that were counted."""
        registry, started_at = self.world.buses[node].registry, self.world.now()
        prefix = f"/app/deleted/{next(self._numbers)}/"
        with suppress(covey.CoveyError):
            await registry.txn(then=[{"op": "put", "key": f"{prefix}{index}", "value": 0} for index in range(count)])
            planned = await registry.delete_prefix(prefix, dry_run=True)
            await registry.put(f"{prefix}0", 1)
            await registry.delete_prefix(prefix, revision=planned.revision)
            remaining = [entry.key for entry in await registry.ls(prefix)]
            if remaining != [f"{prefix}0"] and self.world.is_calm_since(started_at):
                self.world.report("prefix-deletion-differs", f"{prefix} has {remaining[:5]}, not the one newer key")

    @step("keys", node=NODES, retrier=NODES)
    async def reuse_request_id(self, node: str, retrier: str) -> None:
        """INV-14: use one request id for two keys, and retry both writes with another value."""
        started_at, request_id = self.world.now(), f"reused-{next(self._numbers)}"
        prefix = f"/app/{request_id}/"
        with suppress(covey.CoveyError):
            for name, value in ((node, "first"), (retrier, "retry")):
                for key in "ab":
                    await self.world.buses[name].registry.put(prefix + key, value, request_id=request_id)
            values = [entry.value for entry in await self.world.buses[node].registry.ls(prefix)]
            if values != ["first", "first"] and self.world.is_calm_since(started_at):
                self.world.report("request-id-differs", f"{prefix} has {values}, not the first value of both keys")

    async def check(self) -> None:
        world = self.world
        for name in set(NODES) - world.disturbed.within(0):
            with suppress(covey.CoveyError):
                status = await world.buses[name].call("registry", "status", timeout=2)
                self._compacted_before = max(self._compacted_before, status.get("history_start") or 0)
        for watcher in self._reliable_watchers():
            if len(set(watcher.revisions)) != len(watcher.revisions):
                world.report(f"watch-differs{self._explain(watcher)}", f"a watch on {watcher.node} saw a change twice")
            elif skipped := self._missing(watcher, up_to=max(watcher.revisions, default=0)):
                world.report(
                    f"watch-differs{self._explain(watcher)}", f"a watch on {watcher.node} skipped {skipped[:5]}"
                )

    def _reliable_watchers(self) -> list[Watcher]:
        """Leave out those whose registry has been replaced, or whose node was in another cluster."""
        world = self.world
        return [
            watcher
            for watcher in self._watchers
            if not world.recovered.since(watcher.opened_at) and watcher.node not in world.moved.since(watcher.opened_at)
        ]

    def _missing(self, watcher: Watcher, up_to: float) -> list[int]:
        if watcher.start is None:
            return []
        first = max(watcher.start, self._compacted_before)
        return sorted({revision for revision in self._acknowledged if first < revision <= up_to} - {*watcher.revisions})

    def _explain(self, watcher: Watcher) -> str:
        return "/broker-restarted" if self.world.area(Faults).restarts[watcher.node] else ""

    async def wind_down(self) -> None:
        assert self._writer is not None
        await cancel_all([self._writer])

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if self._writer is None or not self._writer.done():
            return
        last = self._latest["steady"]
        for watcher in self._reliable_watchers():
            if watcher.start is not None and max(watcher.revisions, default=0) < last:
                yield Unsettled("watch-stalls", f"a watch on {watcher.node} has not seen revision {last}")
        with suppress(covey.CoveyError):
            entries = await self.world.buses["n1"].registry.ls(PREFIX)
            values = {entry.key.removeprefix(PREFIX): tuple(entry.value) for entry in entries}
            for node, mirror in self._mirrors.items():
                if not mirror.is_current or mirror != values:
                    yield Unsettled("mirror-differs", f"the mirror on {node} is outdated")
            stored = {entry.key: entry.mod_revision for entry in entries}
            for key, revision in self._latest.items():
                is_lost = stored.get(PREFIX + key, 0) < revision
                if is_lost and not self.world.recovered.since(self._acknowledged[revision]):
                    yield Unsettled("write-lost", f"{key} was acknowledged at revision {revision}", 0)
