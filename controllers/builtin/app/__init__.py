"""The `App` controller: the apps that this node keeps running.

The built-in controllers restart together, so the processes belong to the component `covey-apps`. This controller
unpacks packages, wakes that component, and passes changes to it. A node without apps opens no connection for it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any

from covey.bus.rpc.component_context import ComponentMethods, Local
from covey.bus.rpc.typed.interface import Interface
from covey.controllers.api.abilities import Preview, Previewable, Proposal
from covey.controllers.api.base import Controller, Found, Resource, action
from covey.controllers.packages.manifest import APP_CLASS, decode_manifest
from covey.controllers.packages.store import locate_version, unpack
from covey.controllers.runtime.lifecycle import teardown, validator
from covey.errors import CoveyError, Failed, NoService, Retry
from msgspec.structs import replace

from .host_checks import check_node, find_account, read_secrets, read_traits
from .interface import SERVICE, AppMethods, AppStatus, call_apps, call_host
from .records import has_records, read_records
from .spec import AppSpec, parse_spec

if TYPE_CHECKING:  # Failover's workers run controllers without a bus, and need not load ZeroMQ.
    from covey.bus.rpc.client import Client

WAKE_SECONDS = 60.0
"""How long a change waits for the supervisor's process. Half of it is for loading the component."""

STATUS_TIMEOUT_SECONDS = 3.0

_call_dcm = Interface("dcm", ComponentMethods)


class App(Controller, Previewable):
    """Apps, as declared in the cluster file."""

    description = "app.yaml"

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._bus: Client | None = None
        self._connecting = asyncio.Lock()

    @teardown
    async def disconnect(self) -> None:
        """Close the connection to the node."""
        await self._stack.aclose()

    async def discover(self) -> list[Found]:
        """Return the apps that the node has recorded, and have them started."""
        specs = await self._read_specs()
        if specs:
            await self._wake_supervisor(0.0)
        return [Found(APP_CLASS, key={"Name": name}, **self._describe(spec)) for name, spec in specs.items()]

    async def read(self, resource: Resource) -> dict[str, Any]:
        """Return the state of an app's process."""
        supervisor = call_apps(await self._connect(), timeout=STATUS_TIMEOUT_SECONDS)
        try:
            status = await supervisor.status(name=resource.key["Name"])
        except NoService:
            await self._wake_supervisor(0.0)  # A DCM that has restarted has forgotten that it is needed.
            status = AppStatus(error=f"the component {SERVICE} is not running")
        return {
            "State": status.state,
            "Pid": status.pid,
            "Restarts": status.restarts,
            "Error": status.error,
            "Crashing": status.is_crashing,
        }

    @validator
    def check_declarations(self, resources: list[Resource]) -> list[str]:
        """Find the values that no node would accept."""
        return [_find_problem(resource) for resource in resources]

    async def preview(self, resource: Resource, proposal: Proposal) -> Preview:
        """Refuse an app that this node must not run, and warn of what its host lacks so far."""
        if proposal.is_removal:
            return Preview()
        name = resource.key["Name"]
        spec = parse_spec(name, resource.attributes)
        warnings = await asyncio.to_thread(_check_host, spec, await self._fetch_local())
        present = (await self._read_specs()).get(name)
        return Preview(attributes=self._describe(present) if present else None, warnings=warnings)

    async def define(self, resource: Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Start an app, and wait until it is ready."""
        return await self._deploy(parse_spec(resource.key["Name"], values))

    async def set(self, resource: Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Replace an app's copy, and wait until the new one is ready. After a failure, the old values still apply."""
        name = resource.key["Name"]
        present = (await self._read_specs()).get(name)
        before = present.attributes if present else resource.attributes
        return await self._deploy(parse_spec(name, {**before, **values}))

    async def undefine(self, resource: Resource) -> None:
        """Stop an app, and forget it."""
        await self._change(lambda supervisor: supervisor.remove(name=resource.key["Name"]))

    @action(APP_CLASS, "Restart")
    async def restart(self, resource: Resource) -> None:
        """Replace the running copy."""
        await self._change(lambda supervisor: supervisor.restart(name=resource.key["Name"]))

    async def _deploy(self, spec: AppSpec) -> dict[str, Any]:
        check_node(spec.user, await asyncio.to_thread(read_traits, (await self._fetch_local()).settings))
        spec = replace(spec, version=await asyncio.to_thread(self._unpack, spec))
        await self._change(lambda supervisor: supervisor.deploy(spec=spec))
        return spec.attributes

    def _unpack(self, spec: AppSpec) -> str:
        """Unpack an app's package, and return its version."""
        manifest = decode_manifest(self.node.content(spec.package))
        unpack(manifest, self.node.content, self.node.state)
        return manifest.version

    def _describe(self, spec: AppSpec) -> dict[str, Any]:
        """Return the persistent attributes. A package that has vanished is drift, and is thus unpacked again."""
        if locate_version(self.node.state, spec.package).is_dir():
            return spec.attributes
        return spec.attributes | {"Package": None}

    async def _change(self, call: Callable[[AppMethods], Awaitable[None]]) -> None:
        await self._wake_supervisor(WAKE_SECONDS)
        try:
            await call(call_apps(await self._connect(), timeout=None))
        except Failed:
            raise
        except CoveyError as error:
            text = f"the component {SERVICE} did not finish the change: {error.message}"
            raise Retry(text, f"see `covey plugin why {SERVICE}`") from None

    async def _wake_supervisor(self, seconds: float) -> None:
        host = call_host(await self._connect(), timeout=seconds + STATUS_TIMEOUT_SECONDS)
        with suppress(CoveyError):  # The supervisor may run already, and each poll tries again.
            await host.component_wake(name=SERVICE, wait=seconds)

    async def _read_specs(self) -> dict[str, AppSpec]:
        if not (self.node.state and has_records(self.node.state)):
            return {}
        return read_records((await self._fetch_local()).folder)

    async def _fetch_local(self) -> Local:
        return await _call_dcm(await self._connect()).local()

    async def _connect(self) -> Client:
        from covey.bus.rpc.client import connect

        async with self._connecting:
            if self._bus is None:
                self._bus = await self._stack.enter_async_context(connect(self.node.state, component=True))
        return self._bus


def _find_problem(resource: Resource) -> str:
    try:
        parse_spec(resource.key["Name"], resource.attributes)
    except Failed as error:
        return "; ".join(filter(None, (error.message, error.hint)))
    return ""


def _check_host(spec: AppSpec, local: Local) -> list[str]:
    """Raise Failed if the node refuses an app. Only warn of a missing user or secret, which the apply may bring."""
    node = read_traits(local.settings)
    check_node(spec.user, node)
    warnings = []
    if node.ignores_user(spec.user):
        warnings.append(f"a lab cannot change to the user {spec.user}, so the app runs with all rights of the lab")
    try:
        find_account(spec, node)
        read_secrets(spec)
    except Failed as error:
        warnings.append(f"it cannot start yet: {error.message}")
    return warnings
