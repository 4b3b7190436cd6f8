"""The `Plugin` controller: the plugins of this node, and the code of those that the cluster ships.

It fetches and unpacks a package. The DCM then switches the plugin's process to it, and records which version runs.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from covey.bus.rpc.client import connect
from covey.controllers.api.base import Controller, Found, Resource
from covey.controllers.builtin.dcm_interface import ShippingMethods, call_shipping
from covey.controllers.packages.manifest import PACKAGE_ATTRIBUTE, PLUGIN_CLASS, decode_manifest
from covey.controllers.packages.store import unpack
from covey.errors import Failed

QUERY_TIMEOUT_SECONDS = 8.0
"""The DCM is slow on a busy host, but this must stay below the timeout of a discovery."""

SWITCH_TIMEOUT_SECONDS = 600.0
"""The class's `change_deadline`. The DCM limits each step of a switch."""


class Plugin(Controller):
    """Plugins of this node."""

    description = "plugin.yaml"

    async def discover(self) -> list[Found]:
        """Return the shipped plugins."""
        async with self._connect_to_dcm(QUERY_TIMEOUT_SECONDS) as dcm:
            shipped = await dcm.plugins_shipped()
        return [
            Found(PLUGIN_CLASS, key={"Name": each.name}, Package=each.reference, Version=each.version)
            for each in shipped
        ]

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return a plugin's state and process."""
        return {}

    async def define(self, resource: Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Start a plugin from its package."""
        if not values.get(PACKAGE_ATTRIBUTE):
            hint = "declare it in a cluster file with `Package: {source: PATH}`, or install it with pip"
            raise Failed(f"the plugin {resource.key['Name']} needs a Package", hint)
        return await self.set(resource, values)

    async def set(self, resource: Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Switch a plugin to another package. Without one, a version that pip has installed runs again."""
        reference = values.get(PACKAGE_ATTRIBUTE)
        if not reference:
            await self._switch(resource, None)
            return {PACKAGE_ATTRIBUTE: None}
        manifest = decode_manifest(await asyncio.to_thread(self.node.content, reference))
        await asyncio.to_thread(unpack, manifest, self.node.content, self.node.state)
        await self._switch(resource, manifest.reference)
        return {PACKAGE_ATTRIBUTE: reference, "Version": manifest.version}

    async def undefine(self, resource: Resource) -> None:
        """Stop a shipped plugin."""
        await self._switch(resource, None)

    async def _switch(self, resource: Resource, reference: str | None) -> None:
        async with self._connect_to_dcm(SWITCH_TIMEOUT_SECONDS) as dcm:
            await dcm.plugin_switch(name=resource.key["Name"], reference=reference)

    @asynccontextmanager
    async def _connect_to_dcm(self, timeout: float) -> AsyncIterator[ShippingMethods]:
        async with connect(state=self.node.state) as bus:
            yield call_shipping(bus, timeout=timeout)
