"""`covey.StandaloneResources`: use a node's resources from a process that must work without the daemon."""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib import import_module
from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.component_context import ComponentContext, Local
from covey.bus.rpc.services.service import Request
from covey.controllers.api.base import GROUP
from covey.controllers.api.replication import InstanceStatus
from covey.controllers.schema.classes import from_wire
from covey.controllers.schema.key_notation import names_resource
from covey.controllers.schema.queries import query_resources
from covey.controllers.schema.selection import compile_selection
from covey.errors import CoveyError, ResourceNotFound
from covey.plugins.discovery import find_plugins, rescan
from covey.plugins.manager import PluginManager

from .interface import call_controller
from .rpc import ControllerService
from .runner import load_service, preload

CALL_TIMEOUT_SECONDS = 3.0
"""The timeout for fetching a resource's stored attributes and its controller's revision."""

_REQUEST = Request("standalone", 0, Role.COMPONENT)
_CONTROLLER_IDENTITY_FIELDS = ("controller", "revision", "options", "folder", "node")
_PRELOADED_MODULES = ("builtin.exec.description", "builtin.exec.output", "builtin.ocf.instance", "builtin.service")
_run_numbers = itertools.count(1)


async def resource_source(context: ComponentContext, cls: str, key: str) -> dict[str, Any] | None:
    """Return what `StandaloneResources.open` needs for a resource of this node, or None if no controller has the class.

    The result is JSON data. It changes when the controller is reloaded with other options, secrets or code. Its
    `options` may contain secrets, so keep it where only the daemon's user can read it.
    """
    bus = context.bus
    controllers = await query_resources(bus).controllers()
    name = next((controller.name for controller in controllers if cls in controller.classes), None)
    if name is None:
        return None
    local, stored = context.local, {}
    description = await query_resources(bus).class_(cls=cls, here=True)
    # A dynamic attribute is state. It changes when the resource starts, which must not look like a new setting.
    if writable := [each.name for each in description.attributes if each.writable and each.kind == "persistent"]:
        with suppress(ResourceNotFound):
            row = await query_resources(bus, timeout=CALL_TIMEOUT_SECONDS).show(cls=cls, key=key, of_node=local.node)
            stored = {field: row.attributes[field] for field in writable if field in row.attributes}
    revision = ""
    with suppress(CoveyError):  # The controller may be restarting.
        controller = call_controller(bus, service=f"controller.{name}", timeout=CALL_TIMEOUT_SECONDS)
        revision = await controller.revision(cls=cls)
    return {
        "class": cls,
        "key": key,
        "stored": stored,
        "controller": name,
        "revision": revision,
        "options": ((local.settings.get("controllers") or {}).get(name) or {}).get("options") or {},
        "folder": local.settings.get("folder", ""),
        "node": {field: getattr(local, field) for field in ("node", "node_name", "cluster_name", "state_dir")},
    }


def resource_test(description: Mapping[str, Any], expression: str) -> Callable[[Mapping[str, Any]], bool | None]:
    """Compile an expression for a class, as the method `resources.class` describes it. Raises BadExpression.

    The function takes a resource's attributes, and returns None if unknown values leave the result open.
    """
    return compile_selection(from_wire(dict(description)), expression)


class StandaloneResource:
    """A resource whose controller runs in this process. `description` describes its class."""

    def __init__(
        self, service: ControllerService, description: dict[str, Any], found: dict[str, Any], stored: dict[str, Any]
    ) -> None:
        self.description = description
        self._service = service
        self._persistent = found["key"] | found["attributes"] | stored
        self._target = {"cls": found["class"], "key": found["key"], "stored": stored}
        self._deadlines = {action.name: action.deadline for action in from_wire(description).actions}
        self._deadlines |= found.get("deadlines", {}).get("actions", {})

    def deadline(self, action: str) -> float | None:
        """Return the seconds after which `run` gives up on an action, or None if the class has no such action."""
        return self._deadlines.get(action)

    async def read(self, *, probe: bool = False) -> dict[str, Any]:
        """Return the attributes. `probe` becomes `Resource.probe`. Raises the controller's error, or Timeout."""
        return dict(self._persistent | (await self._service.read(_REQUEST, probe=probe, **self._target)).attributes)

    async def run(self, action: str, cancel: asyncio.Event | None = None) -> dict[str, Any]:
        """Run an action without arguments until its deadline, and return its result. Setting `cancel` interrupts it."""
        async with self._interruptible(cancel) as run:
            return dict((await self._service.action(_REQUEST, name=action, run=run, **self._target)).result)

    async def instance_status(self) -> InstanceStatus:
        """Call `Replicable.instance_status`."""
        status = await self._service.replicate("instance_status", run="", **self._target)
        assert status is not None
        return status

    async def replicate(self, method: str, *arguments: Any, cancel: asyncio.Event | None = None) -> None:
        """Call another method of `Replicable`, with the arguments that follow the resource."""
        async with self._interruptible(cancel) as run:
            await self._service.replicate(method, *arguments, run=run, **self._target)

    @asynccontextmanager
    async def _interruptible(self, cancel: asyncio.Event | None) -> AsyncIterator[str]:
        """Yield the id for a call that is cancelled when the event is set."""
        run = f"standalone-{next(_run_numbers)}"

        async def interrupt() -> None:
            await (cancel or asyncio.Event()).wait()
            while True:  # Repeat the request, because the action may not have begun yet.
                await self._service.cancel(run=run)
                await asyncio.sleep(0.05)

        interrupting = asyncio.create_task(interrupt())
        try:
            yield run
        finally:
            interrupting.cancel()


class _SharedController:
    """A controller, shared by the open resources that have the same settings."""

    def __init__(self) -> None:
        self.users = 0
        self.stack = AsyncExitStack()
        self._lock = asyncio.Lock()
        self._service: ControllerService | None = None

    async def find(self, source: Mapping[str, Any]) -> StandaloneResource:
        async with self._lock:
            if self._service is None:
                self._service = await self._load(source)
            service, cls, key = self._service, source["class"], source["key"]
            await service.profile()
            discovery = await service.discover(_REQUEST)
        for found in discovery.found:
            if found["class"] == cls and names_resource(key, found["id"], found["key"]):
                description = next(candidate for candidate in await service.classes() if candidate["name"] == cls)
                return StandaloneResource(service, description, found, source["stored"])
        raise ResourceNotFound(
            "; ".join([f"there is no {cls} '{key}'", *(finding["message"] for finding in discovery.findings[:1])])
        )

    async def _load(self, source: Mapping[str, Any]) -> ControllerService:
        name = source["controller"]
        settings = {"folder": source["folder"], "controllers": {name: {"options": source["options"]}}}
        local = Local(**source["node"], folder="", cluster_id="", node_id="", boot_id="", servers=(), settings=settings)
        if all(candidate.name != name for candidate in find_plugins()):
            await asyncio.to_thread(rescan)  # The controller may have been installed since this interpreter started.
        service = await load_service(None, PluginManager(), name, self.stack, {}, local)
        await service.classes()  # This raises the reason if the controller could not be loaded.
        return service


class StandaloneResources:
    """Runs controllers in this process, in addition to the daemon's instances. Their set-up hooks run here too."""

    def __init__(self) -> None:
        self._instances: dict[str, _SharedController] = {}

    @staticmethod
    def preload() -> None:
        """Import the built-in controllers that run programs, so that processes forked later share their memory."""
        for name in _PRELOADED_MODULES:
            import_module(f"..{name}", __package__)
        plugins = PluginManager()
        others = {candidate.name for candidate in plugins.loadable(GROUP)} - {"service"}
        preload(plugins, {name: {"enabled": False} for name in others})

    @asynccontextmanager
    async def open(self, source: Mapping[str, Any]) -> AsyncIterator[StandaloneResource]:
        """Discover the resource that `covey.resource_source` describes. Raises ResourceNotFound or PluginError."""
        settings = json.dumps([source.get(name) for name in _CONTROLLER_IDENTITY_FIELDS], sort_keys=True)
        instance = self._instances.setdefault(settings, _SharedController())
        instance.users += 1
        try:
            yield await instance.find(source)
        finally:
            instance.users -= 1
            if not instance.users:
                del self._instances[settings]
                await instance.stack.aclose()
