"""`bus.resources.watch`: list a class, then follow its changes on every node.

Dynamic attributes stay on their node, so each node is polled separately. A node's next poll starts only when the reader
asks for more, so a slow one falls behind and lists again.
"""

import asyncio
import logging
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus.rpc.calls.long_polls import PollingIterator
from covey.bus.rpc.client import DEFAULT_TIMEOUT_SECONDS, Client
from covey.bus.rpc.timing.retry_delay import RetryDelay, jittered
from covey.components.interfaces.resources import LocalChange, LocalChanges, call_resources
from covey.components.records.registry_keys import NODES_PREFIX
from covey.errors import CoveyError, Denied, ResourceNotFound, UnknownNode, UsageError

from .registry.watch import RegistryChange, RegistryWatch
from .resource_results import ResourceChange, ResourceList, ResourceRow

log = logging.getLogger(__name__)


POLL_SECONDS = 10.0
"""Duration of one long poll."""

RETRY_SECONDS = (1.0, 8.0)
"""The first and the longest delay after a failure."""

ListResources = Callable[..., Awaitable[ResourceList]]


class _NodeWatch:
    """The resources that one node reports, as the reader knows them."""

    def __init__(self, bus: Client, cls: str, select: str, node: int, ls: ListResources, of_node: int | None) -> None:
        """`of_node` selects the rows. It differs from `node` for a class that one node reports for the cluster."""
        self._of_node = of_node
        self._bus, self._cls, self._select, self._node, self._ls = bus, cls, select, node, ls
        self._rows: dict[str, ResourceRow] = {}
        self._cursor: tuple[str, int] | None = None  # Without a token and position, the next step is a listing.
        self._retry = RetryDelay(*RETRY_SECONDS)
        self._has_failed = False

    async def step(self) -> list[ResourceChange]:
        """Poll the node once and return the changes."""
        if self._has_failed:
            await self._retry.wait()
        cursor, self._cursor, self._has_failed = self._cursor, None, True
        try:
            response = await self._poll(cursor)
            # Only a listing shows that a resource has stopped matching the selection.
            is_selective = self._select or any(self._of_node not in (None, each.node) for each in response.events)
            if not cursor or response.missed or (is_selective and response.events):
                changes = self.replace(await self._list())
            else:
                changes = [change for event in response.events for change in self._apply(event)]
        except Denied:  # The role was withdrawn.
            raise
        except CoveyError as error:
            self._bus.binding.check_not_left()
            log.debug("cannot watch %s on node %d: %s", self._cls, self._node, error)
            try:
                return self.replace(await self._list())  # These are the stored rows, marked as unreadable.
            except CoveyError:
                unknown = {"unreadable": True, "reason": error.message, "age_s": None}
                return self.replace([msgspec.structs.replace(row, **unknown) for row in self._rows.values()])
        # An unreadable row may stem from a listing that failed to reach the node, which no event would correct.
        is_listed = all(row.age_s is not None or not row.unreadable for row in self._rows.values())
        if is_listed:
            self._cursor, self._has_failed = (response.token, response.to), False
            self._retry.reset()
        return changes

    def replace(self, rows: Iterable[ResourceRow]) -> list[ResourceChange]:
        """Take a listing as the new state, and return the difference."""
        listed = {row.id: row for row in rows}
        gone = [ResourceChange("gone", self._rows.pop(key)) for key in sorted(self._rows.keys() - listed.keys())]
        return [change for row in listed.values() for change in self._update(row)] + gone

    async def _poll(self, cursor: tuple[str, int] | None) -> LocalChanges:
        wait = jittered(POLL_SECONDS) if cursor else 0.0
        token, since = cursor or ("", 0)
        resources = call_resources(self._bus, node=self._node, timeout=wait + DEFAULT_TIMEOUT_SECONDS)
        return await resources.watch_local(cls=self._cls, wait=wait, token=token, since=since)

    async def _list(self) -> list[ResourceRow]:
        """List the node's resources. A selection is evaluated on the node, so it cannot lag behind the events."""
        return await self._ls(self._cls, select=self._select or "true", node=self._of_node)

    def _apply(self, event: LocalChange) -> list[ResourceChange]:
        row = ResourceRow(
            event.cls,
            event.id,
            event.node,
            event.key,
            event.attributes,
            0.0,
            bool(event.unreadable),
            event.reason or "",
        )
        if event.type != "gone":
            return self._update(row)
        return [ResourceChange("gone", self._rows.pop(row.id))] if row.id in self._rows else []

    def _update(self, row: ResourceRow) -> list[ResourceChange]:
        previous, self._rows[row.id] = self._rows.get(row.id), row
        if previous is None:
            return [ResourceChange("appeared", row)]
        old, new = previous.attributes, row.attributes
        changed = tuple(name for name in old | new if old.get(name) != new.get(name))
        return [ResourceChange("changed", row, changed)] if changed or previous.unreadable != row.unreadable else []


async def _next_or_none(watch: RegistryWatch) -> RegistryChange | None:
    return await anext(watch, None)


def _cancel_polls(polls: set[asyncio.Task[Any]]) -> None:
    """Cancel tasks from any thread, because the garbage collector may run on any."""
    for poll in list(polls):
        with suppress(RuntimeError):  # The loop is closed.
            poll.get_loop().call_soon_threadsafe(poll.cancel)


class ResourceWatch(PollingIterator[ResourceChange]):
    """An async iterator over the `ResourceChange`s of a class, created by `bus.resources.watch`.

    One task at a time may iterate. Cancelling its wait loses no change. The iteration and the polls end with `close`,
    the end of an `async with` block, the connection, or garbage collection.
    """

    def __init__(
        self,
        bus: Client,
        cls: str,
        select: str,
        node: int | str | None,
        ls: ListResources,
        node_number: Callable[[int | str | None], Awaitable[int | None]],
    ) -> None:
        super().__init__()
        self._bus, self._cls, self._select, self._node = bus, cls, select, node
        self._ls, self._node_number = ls, node_number
        self._is_validated = self._is_cluster_wide = False
        self._definitions = RegistryWatch(bus, NODES_PREFIX)
        self._next_definition: asyncio.Future[RegistryChange | None] | None = None
        self._nodes: dict[int, _NodeWatch] = {}
        self._steps: dict[int, asyncio.Task[list[ResourceChange]]] = {}
        self._pending: deque[ResourceChange] = deque()
        self._polls: set[asyncio.Task[Any]] = set()  # They must not refer to this object, or it is never collected.
        weakref.finalize(self, _cancel_polls, self._polls)

    def close(self) -> None:
        """End the polls and the iteration, also for a task that is waiting."""
        super().close()
        _cancel_polls(self._polls)

    async def _next_item(self) -> ResourceChange:
        if not self._pending:
            await self._unless_closed(self._wait_for_changes)
        if self._is_closed or not self._pending:
            raise StopAsyncIteration
        return self._pending.popleft()

    async def _wait_for_changes(self) -> None:
        await self._validate()
        while not (self._pending or self._is_closed or self._bus.closed):
            await self._wait_for_steps()

    def _start_poll[T](self, poll: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(poll)
        self._polls.add(task)
        task.add_done_callback(self._polls.discard)
        return task

    async def _validate(self) -> None:
        """Raise for an unknown class or node or an invalid selection, waiting until that can be checked."""
        retry = RetryDelay(*RETRY_SECONDS)
        while not (self._is_validated or self._bus.closed):
            try:
                self._node = await self._node_number(self._node)
                await self._ls(self._cls, select=self._select, node=self._node)
                with suppress(ResourceNotFound):  # Stored resources can be watched while no node has their class.
                    await self._follow_cluster_class()
                self._is_validated = True
            except UsageError, Denied, ResourceNotFound, UnknownNode:
                raise
            except CoveyError as error:
                self._bus.binding.check_not_left()
                log.debug("cannot watch %s: %s", self._cls, error)
                await retry.wait()

    async def _follow_cluster_class(self) -> None:
        """Follow only the connected node, if it reports this class for the whole cluster."""
        description = await call_resources(self._bus).class_(cls=self._cls)
        self._is_cluster_wide = description.scope == "cluster"
        if self._is_cluster_wide:
            assert not isinstance(self._node, str)
            (number,) = description.nodes
            self._nodes[number] = _NodeWatch(self._bus, self._cls, self._select, number, self._ls, self._node)

    async def _wait_for_steps(self) -> None:
        """Wait until a node has responded or the defined nodes have changed."""
        self._next_definition = self._next_definition or self._start_poll(_next_or_none(self._definitions))
        for number, node in self._nodes.items():
            if number not in self._steps:
                self._steps[number] = self._start_poll(node.step())
        running: list[asyncio.Future[Any]] = [self._next_definition, *self._steps.values()]
        await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        if self._is_closed:
            return
        for number in [number for number, step in self._steps.items() if step.done()]:
            self._pending += self._steps.pop(number).result()
        if self._next_definition.done():
            definition, self._next_definition = self._next_definition, None
            if (change := definition.result()) and not self._is_cluster_wide:
                self._apply_definition(change)
        if self._bus.closed:  # The polls failed only because of that.
            self._pending.clear()

    def _apply_definition(self, change: RegistryChange) -> None:
        """Start following a node that is defined, or stop following one that was undefined."""
        number = int(change.key.removeprefix(NODES_PREFIX))
        if change.type == "put" and self._node in (None, number):
            self._nodes.setdefault(number, _NodeWatch(self._bus, self._cls, self._select, number, self._ls, number))
        elif change.type == "delete" and number in self._nodes:
            self._pending += self._nodes.pop(number).replace([])
            if step := self._steps.pop(number, None):
                step.cancel()
