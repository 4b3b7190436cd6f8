"""An application and a user without a role read while grants change, and get no data outside their grants."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, NamedTuple

import covey
from support.bus.other_users import AS_STRANGER, AS_USER, USER
from support.privacy.markers import find_markers, marker

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, World, cancel_all

OWNERS = ("till", "stock", "tillroll")
"""Each has a key, a queue and a topic. The last name begins with the first, whose grants must not cover it."""

READERS = {"application": AS_USER, "read-only": AS_USER, "stranger": AS_STRANGER}
FIELDS = ("keys", "queues", "topics")
RETRY_SECONDS = 5.0
JOB_DELAY_SECONDS = 86_400
"""A job that is not due needs no worker, and raises no alert."""


class Item(NamedTuple):
    """One owner's data of one kind. `field` is the list of an application's entry that can grant it."""

    field: str
    owner: str

    @property
    def name(self) -> str:
        return f"/app/{self.owner}/private" if self.field == "keys" else f"{self.owner}.private"

    @property
    def place(self) -> str:
        return self.field + self.owner

    def is_covered_by(self, pattern: str) -> bool:
        if self.field == "keys":
            return self.name.startswith(pattern.rstrip("/") + "/")
        return self.name.startswith(pattern[:-1]) if pattern.endswith("*") else self.name == pattern


ITEMS = [Item(field, owner) for field in FIELDS for owner in OWNERS]


class PrivateData(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._clients: dict[tuple[str, str], covey.Connection] = {}
        self._listeners: list[asyncio.Task[None]] = []
        self._received: set[tuple[str, str, Item]] = set()
        """Which reader has got which item on which node since the last check."""
        self._enforceable: set[Item] = set()
        """What a node may grant. One that missed an edit during a fault enforces earlier entries for a while."""

    @step("applications", weight=6, site="inline", node=NODES)
    async def store_private_data(self, node: str) -> None:
        bus = self.world.buses[node]
        for item in ITEMS:
            with suppress(covey.CoveyError):
                if item.field == "keys":
                    await bus.registry.put(item.name, marker(item.place))
                elif item.field == "topics":
                    await bus.publish(item.name, marker(item.place))
                else:
                    await bus.queue(item.name).put(
                        marker(item.place), id="job", delay=JOB_DELAY_SECONDS, give_up_after=5
                    )

    @step("applications", weight=8, site="inline", reader=tuple(READERS), node=NODES, target=NODES)
    async def read_private_data(self, reader: str, node: str, target: str) -> None:
        """Read each item by its name, and then with requests that are wider than most grants."""
        world = self.world
        await self.store_private_data(target)
        if (client := await self._connect(reader, node)) is None:
            return
        for item in ITEMS:
            error = await self._try_read(client, reader, node, target, *_request_for(item))
            is_granted = reader != "stranger" and item in self._granted()
            if isinstance(error, covey.Denied) and is_granted and world.is_calm():
                world.report("permitted-read-denied", f"{item.name} to the {reader} on {node}: {error}")
        for prefix in ("/", "/app/", "/app/till", "/queues/", ["/app/till/", "/app/stock/"]):
            await self._try_read(client, reader, node, target, "registry.ls", {"prefix": prefix})
        for topic in ("*", "till*"):
            await self._try_read(client, reader, node, target, "bus.retained", {"topic": topic})

    @step("applications", weight=4, site="inline", reader=tuple(READERS), node=NODES)
    async def listen_to_private_data(self, reader: str, node: str) -> None:
        """Keep watches and subscriptions open through the later edits and faults."""
        if client := await self._connect(reader, node):
            items = [item for item in ITEMS if item.field != "queues"]
            self._listeners += [self.world.spawn(self._listen(client, reader, node, item)) for item in items]

    async def check(self) -> None:
        world, received = self.world, set(self._received)
        if received and not await world.read_settings():
            return  # An edit may have granted them.
        granted = self._granted()
        self._enforceable |= granted
        for reader, node, item in received:
            if reader == "stranger" or item not in self._enforceable:
                world.report(f"data-leaks/{item.field}", f"the {reader} on {node} got {item.name}")
        self._received -= received
        if world.is_calm() and not self._received:
            self._enforceable = granted

    async def wind_down(self) -> None:
        await cancel_all(self._listeners)

    def _granted(self) -> set[Item]:
        entries = [entry for entry in self.world.settings.get("applications", {}).values() if USER in entry["users"]]
        return {item for item in ITEMS for entry in entries if any(map(item.is_covered_by, entry.get(item.field, ())))}

    async def _connect(self, reader: str, node: str) -> covey.Connection | None:
        """Return a connection that stays open, or None if the node is down. `Applications` gives it its user."""
        world = self.world
        if (reader, node) not in self._clients and world.site.is_running(node):
            connection = covey.connect(
                world.site.nodes[node].state, name=READERS[reader], read_only=reader == "read-only"
            )
            with suppress(covey.CoveyError):
                self._clients[reader, node] = await world.stack.enter_async_context(connection)
        return self._clients.get((reader, node))

    async def _try_read(
        self, client: covey.Connection, reader: str, node: str, target: str, method: str, arguments: dict[str, Any]
    ) -> covey.CoveyError | None:
        try:
            self._note(reader, node, await client.call(*method.split("."), arguments, node=target, timeout=3))
        except covey.CoveyError as error:
            self._note(reader, node, [error.message, error.hint, error.details])
            return error
        return None

    async def _listen(self, client: covey.Connection, reader: str, node: str, item: Item) -> None:
        while True:
            with suppress(covey.CoveyError):
                async for value in _follow(client, item):
                    self._note(reader, node, value)
            await asyncio.sleep(RETRY_SECONDS)

    def _note(self, reader: str, node: str, value: Any) -> None:
        places = find_markers(value)
        self._received |= {(reader, node, item) for item in ITEMS if item.place in places}


def _request_for(item: Item) -> tuple[str, dict[str, Any]]:
    if item.field == "keys":
        return "registry.get", {"key": item.name}
    if item.field == "topics":
        return "bus.retained", {"topic": item.name}
    return "covey-queue.job", {"queue": item.name, "id": "job"}


async def _follow(client: covey.Connection, item: Item) -> AsyncIterator[Any]:
    if item.field == "keys":
        async for change in client.registry.watch(f"/app/{item.owner}/"):
            yield change.value
    else:
        async with client.subscribe(item.name, node="all") as events:
            async for event in events:
                yield event.body
