"""Tries a package on this node for the node that plans it, which may lack its platform or its secret files."""

import asyncio
from typing import Any, Protocol

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import verb
from covey.bus.rpc.typed.interface import Interface
from covey.components.dcm.node.cluster_controllers import own_entries
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.plugins.inspector import call_in_new_process
from covey.components.interfaces.resources import call_resources
from covey.components.management.declared.store.content_store import TRANSFER_TIMEOUT_SECONDS
from covey.config.overrides import merge_settings
from covey.controllers.api.base import Node
from covey.controllers.builtin.app.host_checks import NodeTraits, read_traits
from covey.controllers.packages.manifest import Manifest
from covey.controllers.packages.platform import Platform, read_platform
from covey.controllers.packages.store import unpack
from covey.controllers.runtime.trial import TrialRequest
from covey.errors import Failed, KeyNotFound, PluginError
from covey.plugins.discovery import find_plugins

from .inspection import HOOKS_GROUP, PackageRequest, PackageTrial, inspect_package


class Host(msgspec.Struct, frozen=True):
    """What decides whether a node can run a package. `installed` has the package of each plugin that pip installed."""

    platform: Platform
    traits: NodeTraits
    installed: dict[str, str]


class TrialOrder(msgspec.Struct, frozen=True, kw_only=True):
    """The plugin `name` of a package whose contents the node `planner` has."""

    manifest: Manifest
    name: str
    planner: int
    is_selected: bool
    """Whether the plugin is declared for the node that tries it."""
    settings: dict[str, Any]
    """Its entry of the section `controllers`."""
    text: str
    """A cluster file that has this entry, if there is one."""
    file: str


class _Methods(Protocol):
    async def package_host(self) -> Host: ...
    async def package_try(self, *, order: TrialOrder) -> PackageTrial: ...


call_package_trials = Interface("dcm", _Methods)


class PackageTrialHandlers:
    """Answers a plan's questions about packages."""

    def __init__(self, local_node: LocalNode) -> None:
        self._local_node = local_node

    @verb(Role.COMPONENT)
    async def package_host(self) -> Host:
        """Return this node's platform, its isolation, and the plugins that are installed in its environment."""
        plugins = [each for each in await asyncio.to_thread(find_plugins) if each.group != HOOKS_GROUP]
        installed = {each.name: each.package for each in plugins if not each.shadowed}
        traits = await asyncio.to_thread(read_traits, self._local_node.settings.sections)
        return Host(await asyncio.to_thread(read_platform), traits, installed)

    @verb(Role.COMPONENT)
    async def package_try(self, *, order: TrialOrder) -> PackageTrial:
        """Unpack a package, and import one of its plugins in a new process. Nothing that runs is changed."""
        try:
            request = self._make_request(order, await self._unpack(order))
            return await call_in_new_process(inspect_package, request, request.directory)
        except (Failed, KeyNotFound, PluginError, OSError) as error:
            return PackageTrial(getattr(error, "message", str(error)))

    async def _unpack(self, order: TrialOrder) -> str:
        loop = asyncio.get_running_loop()
        resources = call_resources(self._local_node.bus, node=order.planner, timeout=TRANSFER_TIMEOUT_SECONDS)

        async def read(reference: str) -> bytes:
            return await resources.content(reference=reference)

        def read_blocking(reference: str) -> bytes:
            return asyncio.run_coroutine_threadsafe(read(reference), loop).result()

        state_dir = str(self._local_node.layout.state_dir)
        return str(await asyncio.to_thread(unpack, order.manifest, read_blocking, state_dir))

    def _make_request(self, order: TrialOrder, directory: str) -> PackageRequest:
        local_node = self._local_node
        replica = local_node.require_replica()
        node = Node(replica.node.number, replica.node.name, replica.cluster.name, str(local_node.layout.state_dir))
        settings = merge_settings(order.settings, own_entries(local_node.settings.config).get(order.name, {}))
        folder = local_node.settings.sections["folder"]
        trial = TrialRequest(order.name, settings.get("options", {}), folder, node, order.text, order.file)
        runs = order.is_selected and settings.get("enabled", True)
        return PackageRequest(directory, order.manifest.name, trial, runs)
