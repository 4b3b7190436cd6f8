"""Lets a controller's code read the resources that it depends on, its declarations, contents and the members."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from covey.bus.rpc.header_context import housekeeping
from covey.controllers.api.base import Member, Resource
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.code_values import attributes_for_code
from covey.controllers.schema.queries import AssignedResources, ResourceQueries, Row, query_resources
from covey.errors import BadAttribute, CoveyError, Failed, KeyNotFound, Retry

if TYPE_CHECKING:  # Failover's workers run controllers without a bus, and need not load ZeroMQ.
    from covey.bus.rpc.client import Client

READ_TIMEOUT_SECONDS = 4.0
"""The timeout of a listing, which is shorter than the default deadline of the `read` that may be waiting for it."""

REFRESH_TIMEOUT_SECONDS = 2.0
"""How long to wait for the declarations before the last known ones are used."""

MEMBERS_CACHE_SECONDS = 10.0
"""How long the members are reused while no new view is published. A new name, address or label takes this long."""

VIEW_TOPIC = "liveness.view"


class Dependencies:
    """Serves any thread of a controller. `classes` are those that its description names in `depends`."""

    def __init__(self, bus: Client | None) -> None:
        self.classes: Collection[str] = ()
        self.own_classes: Mapping[str, ClassDescription] = {}
        self._declared: dict[str, tuple[str, list[Resource]]] = {}  # With the version of each list.
        self._members: list[Member] | None = None
        self._members_task: asyncio.Task[None] | None = None
        self._bus = bus
        self._loop = asyncio.get_running_loop()

    def __call__(self, class_name: str) -> list[Resource]:
        """Implement `Node.resources`."""
        if (own := self.own_classes.get(class_name)) and own.cluster_scoped:
            return self._query_from_thread(f"the known {class_name} resources", partial(_list_stored, own))
        if class_name not in self.classes:
            raise Failed(
                f"cannot read {class_name}: it is not a dependency that another controller provides",
                f"add `depends: [{class_name}]` to a class of the description, and read it after `__init__`",
            )
        if self._bus is None:
            raise Failed(
                f"cannot read {class_name} without the daemon",
                "failover runs a controller outside the daemon: take these settings from its options",
            )
        return asyncio.run_coroutine_threadsafe(_list_resources(self._bus, class_name), self._loop).result()

    def declared(self, class_name: str) -> list[Resource]:
        """Implement `Node.declared`."""
        if (description := self.own_classes.get(class_name)) is None:
            hint = "name one of the controller's own classes, and read it after `__init__`"
            raise Failed(f"cannot read the declarations of {class_name}", hint)
        version, resources = self._declared.get(class_name, ("", []))
        try:
            listing = self._query_from_thread(
                f"the declarations of {class_name}",
                partial(self._read_declared, class_name, version),
                REFRESH_TIMEOUT_SECONDS,
            )
        except Retry:
            if not version:
                raise
            return list(resources)
        if self._bus is not None and listing.items is not None:
            resources = [
                Resource(
                    class_name,
                    attributes_for_code(description, item.key),
                    description.id_of(self._bus.node.number, item.key),
                    attributes_for_code(description, item.values),
                )
                for item in listing.items
            ]
            self._declared[class_name] = (listing.version, resources)
        return list(resources)

    def members(self) -> list[Member]:
        """Implement `Node.members`."""
        return list(self._members or self._query_from_thread("the cluster's nodes", self._read_members))

    def content(self, reference: str) -> bytes:
        """Implement `Node.content`."""
        return self._query_from_thread("a content", lambda queries: queries.content(reference=reference))

    def close(self) -> None:
        """Stop following the members."""
        if self._members_task is not None:
            self._members_task.cancel()

    async def _read_declared(self, class_name: str, known: str, queries: ResourceQueries) -> AssignedResources:
        listing = await queries.declared_local(cls=class_name, known=known)
        if listing.items is not None and self._members_task is not None:
            # New labels may have selected these declarations, so the cached members must not be used with them.
            self._members_task.cancel()
            self._members = None
        return listing

    async def _read_members(self, queries: ResourceQueries) -> list[Member]:
        members = await _list_members(queries)
        if self._bus is not None and (self._members_task is None or self._members_task.done()):
            with housekeeping():
                self._members_task = asyncio.create_task(self._cache_members(self._bus, queries))
        return members

    async def _cache_members(self, bus: Client, queries: ResourceQueries) -> None:
        """Keep the members until the view changes, so that polling them costs nothing."""
        with suppress(CoveyError, TimeoutError):
            async with asyncio.timeout(MEMBERS_CACHE_SECONDS), bus.subscribe(VIEW_TOPIC) as events:
                try:
                    self._members = await _list_members(queries)  # After subscribing, so that no change is missed.
                    async for event in events:
                        if not event.welcome:
                            return
                finally:
                    self._members = None

    def _query_from_thread[T](
        self, subject: str, call: Callable[[ResourceQueries], Awaitable[T]], timeout: float = READ_TIMEOUT_SECONDS
    ) -> T:
        async def query() -> T:
            if self._bus is None:
                raise Retry("the controller runs outside the daemon")
            return await call(query_resources(self._bus, timeout=timeout))

        try:
            return asyncio.run_coroutine_threadsafe(query(), self._loop).result()
        except (BadAttribute, Failed, KeyNotFound) as error:
            raise Failed(error.message, error.hint) from None
        except CoveyError as error:
            raise Retry(f"cannot read {subject}: {error.message}") from None


async def _list_members(queries: ResourceQueries) -> list[Member]:
    members = await queries.members()
    return [Member(each.name, each.address, each.online, each.number, each.labels or {}) for each in members]


async def _list_resources(bus: Client, class_name: str) -> list[Resource]:
    resources = query_resources(bus)
    try:
        async with asyncio.timeout(READ_TIMEOUT_SECONDS):
            description = (await resources.class_(cls=class_name, here=True)).to_description()
            # The registry lags behind a discovery, so the Resource Manager's own list comes first.
            local = await resources.select_local(cls=class_name, select="true")
            rows = {row.id: row for row in local.items}
            if incomplete := local.undiscovered or local.partial:
                of_node = None if description.cluster_scoped else bus.node.number
                stored = await resources.ls(cls=class_name, of_node=of_node)
                rows = {row.id: row for row in stored.items} | rows
    except (CoveyError, TimeoutError) as error:
        raise Retry(f"cannot read {class_name}: {getattr(error, 'message', 'timed out')}") from None
    # After a failed discovery, an empty list would make the caller mark its own resources as gone.
    if incomplete and not rows:
        raise Retry(f"cannot read {class_name}: {'; '.join(local.reasons) or 'its discovery has not finished'}")
    return [_to_resource(description, row) for row in rows.values()]


async def _list_stored(description: ClassDescription, queries: ResourceQueries) -> list[Resource]:
    """Return what this actor or an earlier one has discovered or defined. This waits for no discovery."""
    return [_to_resource(description, row) for row in (await queries.ls(cls=description.name)).items]


def _to_resource(description: ClassDescription, row: Row) -> Resource:
    key = attributes_for_code(description, row.key)
    return Resource(description.name, key, row.id, attributes_for_code(description, row.attributes))
