"""A replicated service, which its first step defines: no acknowledged write is lost, and redundancy returns."""

import asyncio
import json
from collections.abc import AsyncIterator
from copy import deepcopy
from importlib import import_module
from typing import Any

from covey.components.records.failover import STATES

from explore.sites import SERVERS
from explore.steps import step
from explore.world import Area, Unsettled, World

from .commands import Commands
from .faults import DURATIONS, Faults
from .outcomes import Outcomes
from .services import MAX_BACKOFF_SECONDS, Services

SERVICE = "books"
DEFINITION = {"replicated": {"class": "Ledger", "key": "main"}, "nodes": [*SERVERS]}

COPIES = (*SERVERS, "@writer", "@writer")
"""The values of a parameter that names a copy. `@writer` has acknowledged the last write."""

LINES = (
    *(f"failover move --to {node} {SERVICE}" for node in SERVERS),
    *(f"failover {verb} {node}" for verb in ("standby", "unstandby") for node in SERVERS),
    *(f"failover {verb} {SERVICE}" for verb in ("pause", "resume", "stop", "start", "restart")),
)

WRITE_INTERVAL_SECONDS = 0.25
"""Shorter than any power loss, which the writer passes on to the ledger."""


class Replicas(Area):
    """The ledger's copies are in this process's memory, so the steps need the inline site."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._ledger: Any = None
        self._acknowledged: set[int] = set()
        self._destroyed: set[int] = set()  # The rows whose last copy was wiped.
        self._reverted: set[str] = set()
        self._writer, self._term = SERVERS[0], 0
        self._writing = asyncio.Lock()
        self._has_lost_roster = False  # To a command or a restore. Copies may then be left to an operator.

    async def _define(self) -> None:
        world = self.world
        if self._ledger is None:
            self._ledger = import_module("covey_ledger")
            self._ledger.create(SERVERS[0], [0], "primary")
            world.spawn(self._write())
            world.area(Outcomes).primaries[SERVICE] = self._primaries
        if await world.read_settings() and not self._is_defined:
            (world.site.folder / "books.yaml").write_text(json.dumps({"covey": 1, "failover": {SERVICE: DEFINITION}}))
            async with self._writing:
                await world.covey("failover define books.yaml --no-wait")
                await world.read_settings()
            await self._wait_for_redundancy(15)

    async def _wait_for_redundancy(self, seconds: float) -> None:
        deadline = self.world.now() + seconds
        while not self._is_redundant and self.world.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    @property
    def _is_defined(self) -> bool:
        return SERVICE in self.world.area(Services).definitions

    @property
    def _copies(self) -> dict[str, Any]:
        return {node: self._ledger.copies[node] for node in SERVERS}

    def _primaries(self) -> set[str]:
        return {node for node, copy in self._copies.items() if copy.role == "primary"}

    def _resolve(self, copy: str) -> str:
        return self._writer if copy == "@writer" else copy

    # --- steps ---

    @step("replication", weight=6, site="inline", on=SERVERS, line=LINES)
    async def command_on_replicated(self, on: str, line: str) -> None:
        await self._define()
        await self.world.area(Commands).run(on, line)

    @step("replication", weight=3, site="inline", copy=COPIES, seconds=DURATIONS)
    async def cut_stream(self, copy: str, seconds: float | None) -> None:
        await self._define()
        node = self._resolve(copy)

        async def end() -> None:
            self._ledger.cut.discard(node)

        self._ledger.cut.add(node)
        self.world.area(Faults).hold([], seconds, end)

    @step("replication", weight=2, site="inline", copy=COPIES)
    async def crash_instance(self, copy: str) -> None:
        await self._define()
        self._crash(self._resolve(copy))

    @step("replication", weight=2, site="inline", copy=COPIES)
    async def wipe_copy(self, copy: str) -> None:
        await self._define()
        self._wipe(self._resolve(copy))

    @step("replication", weight=2, site="inline", copy=COPIES)
    async def revert_copy(self, copy: str) -> None:
        """Stop the service, and start it again after one copy has gone back to a snapshot."""
        await self._define()
        node, commands = self._resolve(copy), self.world.area(Commands)
        snapshot = deepcopy(self._copies[node])
        await asyncio.sleep(2)
        was_redundant = self._is_redundant
        await commands.run(SERVERS[0], f"failover stop {SERVICE}")
        await asyncio.sleep(2)
        service = await self.world.query("failover", "why", name=SERVICE) or {}
        is_complete = sum(bool(each["in_sync"]) for each in service.get("instances", ())) == len(SERVERS)
        is_stopped = all(each.role == "stopped" for each in self._copies.values())
        if was_redundant and is_complete and is_stopped and snapshot.data_id == self._copies[node].data_id:
            self.world.log.info("the copy on %s is reverted", node)
            self._copies[node].rows = snapshot.rows
            self._reverted.add(node)
        await commands.run(SERVERS[0], f"failover start --no-wait {SERVICE}")

    @step("replication", site="inline", survivor=SERVERS)
    async def lose_complete_copies(self, survivor: str) -> None:
        await self.cut_stream(survivor, 6)
        await asyncio.sleep(5)
        for node in SERVERS:
            if node != survivor:
                self._wipe(node)
        await asyncio.sleep(10)

    @step("replication", weight=2, site="inline", commands=["failover promote"], node=SERVERS)
    async def accept_data_loss(self, node: str) -> None:
        await self._define()
        async with self._writing:
            rows = set(self._copies[node].rows)
            outcome = await self.world.covey(f"failover promote {SERVICE} --to {node} --accept-data-loss --no-wait")
            if not outcome.is_refused:
                self._acknowledged &= rows
                self._has_lost_roster = True

    def _crash(self, node: str) -> None:
        copy = self._copies[node]
        copy.role, copy.upstream = "stopped", ""

    def _wipe(self, node: str) -> None:
        """Some data always survives."""
        if any(copy.data_id for other, copy in self._copies.items() if other != node):
            self.world.log.info("the copy on %s is wiped", node)
            rows = set(self._ledger.copies.pop(node).rows)
            self._destroyed |= rows.difference(*(copy.rows for copy in self._copies.values()))

    # --- writes, which are judged at once ---

    async def _write(self) -> None:
        row = 0
        while True:
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)
            self._follow_roster()
            for node in SERVERS:
                row += 1
                if not self.world.hosts[node].has("power"):
                    self._crash(node)
                elif not self._writing.locked() and self._ledger.write(node, row):
                    self._on_acknowledged(node, row)

    def _follow_roster(self) -> None:
        """Without the roster, nobody can know that the last copy of a write was wiped."""
        was_undefined = bool(self._term) and not self._is_defined
        if was_undefined or self.world.recovered.within():
            self._has_lost_roster = True
            self._acknowledged -= self._destroyed

    def _on_acknowledged(self, node: str, row: int) -> None:
        copy = self._copies[node]
        if copy.term < self._term:
            self.world.report("two-primaries", f"{node} acknowledged a write after its successor {self._writer} had")
        if missing := self._acknowledged.difference(copy.rows):
            self.world.report("replicated-write-lost", f"{node} serves without {len(missing)} acknowledged writes")
        self._writer, self._term = node, copy.term
        self._acknowledged.add(row)

    # --- recovery ---

    async def repair(self) -> None:
        """Accept a loss only if no complete copy is left, and move away only what covey must not overwrite."""
        if self._ledger is None or not self._is_defined:
            return
        service = await self.world.query("failover", "why", name=SERVICE)
        state = await self.world.query("registry", "get", key=STATES + SERVICE)
        if service is None or state is None:
            return
        synced = state["value"].get("roster", {}).get("synced", {})
        replaced = {node for node, data_id in synced.items() if self._copies[node].data_id != data_id}
        outdated = {node for node in self._reverted if not self._acknowledged <= set(self._copies[node].rows)}
        is_lost = bool(synced) and synced.keys() <= replaced | outdated
        if is_lost or (self._has_lost_roster and "different histories" in str(service)):
            await self.accept_data_loss(max(SERVERS, key=lambda node: len(self._copies[node].rows)))
        for instance in service["instances"] if self._has_lost_roster else ():
            if "it is kept" in instance["note"]:
                self._wipe(instance["node"])

    @property
    def _is_redundant(self) -> bool:
        primary = self._copies[self._writer]
        replicas = {copy.data_id for copy in self._ledger.replicas(self._writer)}
        return len(replicas) == len(SERVERS) - 1 and set(primary.wait_for) == replicas

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if self._ledger is None or not self._is_defined:
            return
        service = await self.world.query("failover", "why", name=SERVICE) or {}
        instances = service.get("instances", ())
        if not self._is_redundant or sum(bool(instance["in_sync"]) for instance in instances) < len(SERVERS):
            yield Unsettled("redundancy-not-restored", f"{SERVICE} has {instances}", MAX_BACKOFF_SECONDS + 100)
