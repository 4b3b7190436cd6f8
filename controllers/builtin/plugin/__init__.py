"""The `Plugin` controller: the plugins of this node, and the code of those that the cluster ships.

It fetches and unpacks a package. The DCM then switches the plugin's process to it, and records which version runs.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from covey.bus.rpc.client import connect
from covey.controllers.api.base import Controller, Found, Resource
from covey.controllers.builtin.dcm_interface import ListedPlugin, ShippingMethods, call_shipping
from covey.controllers.packages.manifest import PACKAGE_ATTRIBUTE, PLUGIN_CLASS, decode_manifest
from covey.controllers.packages.store import unpack
from covey.errors import Failed

CACHE_SECONDS = 0.5
"""How long one listing serves the reads of all plugins."""

QUERY_TIMEOUT_SECONDS = 8.0
"""The DCM is slow on a busy host, but this must stay below the timeout of a discovery."""

SWITCH_TIMEOUT_SECONDS = 600.0
"""The class's `change_deadline`. The DCM limits each step of a switch."""


class Plugin(Controller):
    """Plugins of this node."""

    description = "plugin.yaml"

    def __init__(self) -> None:
        self._listed: dict[str, ListedPlugin] = {}
        self._listed_until = 0.0
        self._listing = asyncio.Lock()

    async def discover(self) -> list[Found]:
        """Return all plugins. A shipped one counts from its first start until its removal has been recorded."""
        async with self._connect_to_dcm(QUERY_TIMEOUT_SECONDS) as dcm:
            await self._list(dcm)
            shipped = await dcm.plugins_shipped()
        installed = [each for each in self._listed.values() if not each.is_only_shipped]
        # Without the explicit None, a Package that was once set would be kept, although another version runs.
        values = {each.name: {"Version": each.version or None, PACKAGE_ATTRIBUTE: None} for each in installed}
        values |= {each.name: {"Version": each.version, PACKAGE_ATTRIBUTE: each.reference} for each in shipped}
        return [Found(PLUGIN_CLASS, key={"Name": name}, **attributes) for name, attributes in values.items()]

    async def read(self, resource: Resource) -> dict[str, Any]:
        """Return which code a plugin runs, and how it is doing."""
        async with self._listing:
            if asyncio.get_running_loop().time() >= self._listed_until:
                async with self._connect_to_dcm(QUERY_TIMEOUT_SECONDS) as dcm:
                    await self._list(dcm)
        plugin = self._listed.get(resource.key["Name"])
        if plugin is None:  # The next discovery tells whether it is gone or only being switched.
            return {"Digest": None, "State": None, "Pid": None, "Unmet": []}
        return {
            "Digest": plugin.digest or None,
            "State": plugin.state,
            "Pid": plugin.pid or None,
            "Unmet": plugin.unmet,
        }

    async def _list(self, dcm: ShippingMethods) -> None:
        self._listed = {each.name: each for each in await dcm.plugin_listing()}
        self._listed_until = asyncio.get_running_loop().time() + CACHE_SECONDS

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
