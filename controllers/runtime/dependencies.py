"""Lets a controller's code read the local resources of the classes that it depends on."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING

from ...errors import CoveyError, Failed, Retry
from ..api.base import Resource
from ..schema.code_values import attributes_for_code
from ..schema.queries import query_resources

if TYPE_CHECKING:  # Failover's workers run controllers without a bus, and need not load ZeroMQ.
    from ...bus.rpc.client import Client

READ_TIMEOUT_SECONDS = 4.0
"""The timeout of a listing, which is shorter than the default deadline of the `read` that may be waiting for it."""


class Dependencies:
    """Lists resources for any thread of a controller. `classes` are those that its description names in `depends`."""

    def __init__(self, bus: Client | None) -> None:
        self.classes: Collection[str] = ()
        self._bus = bus
        self._loop = asyncio.get_running_loop()

    def __call__(self, class_name: str) -> list[Resource]:
        """Implement `Node.resources`."""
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


async def _list_resources(bus: Client, class_name: str) -> list[Resource]:
    resources = query_resources(bus)
    try:
        async with asyncio.timeout(READ_TIMEOUT_SECONDS):
            description = (await resources.class_(cls=class_name, here=True)).to_description()
            # The registry lags behind a discovery, so the Resource Manager's own list comes first.
            local = await resources.select_local(cls=class_name, select="true")
            rows = {row.id: row for row in local.items}
            if incomplete := local.undiscovered or local.partial:
                stored = await resources.ls(cls=class_name, of_node=bus.node.number)
                rows = {row.id: row for row in stored.items} | rows
    except (CoveyError, TimeoutError) as error:
        raise Retry(f"cannot read {class_name}: {getattr(error, 'message', 'timed out')}") from None
    # After a failed discovery, an empty list would make the caller mark its own resources as gone.
    if incomplete and not rows:
        raise Retry(f"cannot read {class_name}: {'; '.join(local.reasons) or 'its discovery has not finished'}")
    return [
        Resource(
            class_name,
            attributes_for_code(description, row.key),
            row.id,
            attributes_for_code(description, row.attributes),
        )
        for row in rows.values()
    ]
