"""A class with `scope: cluster`, and the promises that one node acts for it and that each resource exists once."""

from collections.abc import AsyncIterator
from contextlib import suppress

import covey
from covey.components.interfaces.resources import ACTOR_LOCKS

from explore.directory import CALLS, ENTRIES
from explore.sites import NODES, OTHER_CLUSTERS
from explore.steps import step
from explore.world import Area, Unsettled, World

CONTROLLER = "directory"
NAMES = ("www", "mail")


class Actors(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._entries = world.site.folder / ENTRIES
        self._calls = world.site.folder / CALLS
        self._checked_calls = 0
        self._last_call = ("", 0)
        self._deposed: set[int] = set()
        """The tokens whose keys were deleted. Unlike an expiry, that leaves an actor no time to stop."""

    @step("actors", weight=6, node=NODES, name=NAMES, value=("a", "b", "c"))
    async def write_entry(self, node: str, name: str, value: str) -> None:
        path = self._entries / name
        line = f"set Entry {name} Value={value}" if path.exists() else f"define Entry Name={name} Value={value}"
        outcome = await self.world.covey(f"resource {line}", node)
        if outcome.code == 0 and not (path.exists() and path.read_text() == value):
            self.world.report("entry-not-written", f"`covey resource {line}` has succeeded without an effect")

    @step("actors", weight=2, node=NODES, name=NAMES)
    async def remove_entry(self, node: str, name: str) -> None:
        outcome = await self.world.covey(f"resource undefine Entry {name} --yes", node)
        if outcome.code == 0 and (self._entries / name).exists():
            self.world.report("entry-not-removed", f"the removal of {name} has succeeded without an effect")

    @step("actors", weight=3)
    async def depose_actor(self) -> None:
        """Delete the actor's key from the lock's queue, as an admin may."""
        bus = self.world.buses[self.world.best_node()]
        with suppress(covey.CoveyError):
            if holder := await bus.lock_holder(ACTOR_LOCKS + CONTROLLER):
                await bus.call("registry", "delete", key=covey.lock_prefix(holder.name) + holder.lease)
                self._deposed.add(holder.token)

    @step("actors", weight=2, node=NODES)
    async def cut_off_from_directory(self, node: str) -> None:
        self.world.hosts[node].set_flag("no-directory", True)

    async def check(self) -> None:
        lines = self._calls.read_text().splitlines()
        for line in lines[self._checked_calls :]:
            cluster, node, token_text = line.split()
            if cluster in OTHER_CLUSTERS:  # Each cluster has its own actor, and counts its own tokens.
                continue
            token = int(token_text)
            if token in self._deposed:
                continue
            last_node, last_token = self._last_call
            is_late = token < last_token or (token == last_token and node != last_node)
            if is_late and not self.world.recovered.within():
                self.world.report("two-actors", f"{node} has called with the token {token} after {self._last_call}")
            self._last_call = (node, token)
        self._checked_calls = len(lines)

    async def repair(self) -> None:
        for host in self.world.hosts.values():
            host.set_flag("no-directory", False)

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        for actor in await self.world.query("resources", "actors") or ():
            if actor["node"] is None:
                yield Unsettled("unsettled/no-actor", actor["reason"])
        if listing := await self.world.query("resources", "ls", cls="Entry"):
            listed = sorted((row["key"]["Name"], row["attributes"]["Value"]) for row in listing["items"])
            actual = sorted((path.name, path.read_text()) for path in self._entries.iterdir())
            if listed != actual:
                yield Unsettled("unsettled/entries", f"{listed} are listed, and the backend has {actual}")
