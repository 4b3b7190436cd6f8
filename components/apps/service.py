"""The service `covey-apps`, and the component's `main`."""

import asyncio
from contextlib import suppress

import covey
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.plugins import PluginObstacle
from covey.controllers.builtin.app.interface import SERVICE, AppStatus
from covey.controllers.builtin.app.spec import AppSpec

from .node_apps import NodeApps

ONLINE_POLL_SECONDS = 0.1

STOP_EXTENSION_SECONDS = 10.0
"""How much time the node is asked for at once, for as long as an app is stopping."""

DCM_TIMEOUT_SECONDS = 2.0


class AppService:
    """Supervises this node's apps for the controller `app`."""

    def __init__(self, apps: NodeApps) -> None:
        self._apps = apps

    @covey.verb(covey.Role.COMPONENT, long_poll=True)
    async def deploy(self, *, spec: AppSpec) -> None:
        """Run an app, whose package is unpacked, and wait until it is ready."""
        await self._apps.deploy(spec)

    @covey.verb(covey.Role.COMPONENT, long_poll=True)
    async def restart(self, *, name: str) -> None:
        """Replace an app's copy, and wait until the new one is ready."""
        await self._apps.restart(name)

    @covey.verb(covey.Role.COMPONENT, long_poll=True)
    async def remove(self, *, name: str) -> None:
        """Forget an app, and wait until it has stopped."""
        await self._apps.remove(name)

    @covey.verb(covey.Role.COMPONENT, read_only=True, routine=True)
    async def status(self, *, name: str) -> AppStatus:
        """Return the state of an app's process."""
        return self._apps.status(name)

    @covey.verb(covey.Role.COMPONENT, read_only=True, routine=True)
    async def obstacles(self) -> list[PluginObstacle]:
        """Return the apps that keep this node from being ready."""
        return list(self._apps.find_obstacles())


async def main(context: covey.ComponentContext) -> None:
    """Supervise the apps until cancelled, and then let them finish.

    They go on through a rejoin, in which this process is kept: that has no time to wait for them.
    """
    context.bus.inherits_headers = False
    if "apps" in context.kept and context.kept["apps"][0].local.cluster_id != context.local.cluster_id:
        await _stop_apps(context)  # The rejoin has ended in a move.
    if "apps" not in context.kept:
        apps = NodeApps(context.local)
        context.kept["apps"] = apps, asyncio.create_task(apps.run())
    apps, supervising = context.kept["apps"]
    try:
        async with context.bus.serve(SERVICE, AppService(apps)):
            await context.ready(SERVICE)
            await _wait_until_online(context)
            apps.is_online.set()
            await asyncio.shield(supervising)
    except asyncio.CancelledError:
        if not await _is_rejoining(context):
            await _stop_apps(context)
        raise


async def _wait_until_online(context: covey.ComponentContext) -> None:
    dcm = call_dcm(context.bus, timeout=DCM_TIMEOUT_SECONDS)
    while True:
        with suppress(covey.CoveyError):
            if (await dcm.cluster_status()).node_state == "online":
                return
        await asyncio.sleep(ONLINE_POLL_SECONDS)


async def _is_rejoining(context: covey.ComponentContext) -> bool:
    try:
        return await call_dcm(context.bus, timeout=DCM_TIMEOUT_SECONDS).is_rejoining()
    except covey.CoveyError:
        return False


async def _stop_apps(context: covey.ComponentContext) -> None:
    apps, supervising = context.kept.pop("apps")
    stopping = asyncio.create_task(apps.stop())
    while not stopping.done():
        await context.extend_stop(STOP_EXTENSION_SECONDS)
        await asyncio.wait([stopping], timeout=STOP_EXTENSION_SECONDS / 5)
    supervising.cancel()
    stopping.result()
