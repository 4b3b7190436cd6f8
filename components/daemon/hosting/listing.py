"""Tells the built-in controller `plugin` which plugins this node has, and which code they run.

The DCM asks for a discovery whenever that changes, so the controller need not poll.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress

from covey.bus.messages import Role
from covey.bus.rpc.services.service import verb
from covey.bus.server.interface import call_broker
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.plugins.requirements import find_closure, has_own_code
from covey.components.dcm.plugins.status import PluginList
from covey.components.interfaces.resources import call_resources
from covey.controllers.builtin.dcm_interface import ListedPlugin
from covey.controllers.packages.manifest import PLUGIN_CLASS
from covey.errors import CoveyError
from covey.plugins.discovery import Candidate

from .host import ComponentHost

SETTLE_SECONDS = 0.2
"""Changes within this time, such as the steps of a restart, cause one discovery."""

CALL_TIMEOUT_SECONDS = 5.0


class ListingHandlers:
    """Lists one plugin per name, since a name stands for its controller, its component and its hooks."""

    def __init__(self, rpc: RpcContext, plugins: PluginList, host: ComponentHost) -> None:
        self._bus = rpc.local_node.bus
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._host = host
        self._spawned = 0
        self._may_have_changed = asyncio.Event()
        rpc.daemon.runs.on_spawn = self._note_spawn

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def plugin_listing(self) -> list[ListedPlugin]:
        """Return each plugin with the version and the digest of the code that it has loaded, and its process."""
        status = await call_broker(self._bus, timeout=CALL_TIMEOUT_SECONDS).status()
        pids = {client.name: client.pid for client in status.parties if client.role == "component"}
        namesakes = defaultdict(list)
        for plugin in self._plugins.installed():
            namesakes[plugin.name].append(plugin)
        listing = [await self._describe(plugins, pids) for plugins in namesakes.values()]
        return [each for each in listing if each is not None]

    async def announce_changes(self) -> None:
        """Have the controller discover after each change, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_host())
            announced = None
            while True:
                await self._may_have_changed.wait()
                await asyncio.sleep(SETTLE_SECONDS)
                self._may_have_changed.clear()
                for plugin in self._plugins.installed():  # The discovery must not wait for a digest, so wait here.
                    await self._plugins.code.running(plugin)
                rows = self._plugins.list_rows(self._daemon.crashed, self._daemon.machine.running)
                states = [(row.name, row.version, row.state) for row in rows]
                summary = states, self._plugins.code.revision, self._spawned
                if summary != announced and "resources" in self._daemon.open_functions:
                    with suppress(CoveyError):  # A Resource Manager that starts discovers by itself.
                        await call_resources(self._bus, timeout=CALL_TIMEOUT_SECONDS).rediscover(cls=PLUGIN_CLASS)
                        announced = summary

    def _note_spawn(self, process: str) -> None:
        """A new process loads the code that is on disk now, also after a crash."""
        self._plugins.code.note(each for each in self._plugins.installed() if self._host.process_of(each) == process)
        self._spawned += 1
        self._may_have_changed.set()

    async def _follow_host(self) -> None:
        while True:
            await self._host.wait_for_change()
            self._may_have_changed.set()

    async def _describe(self, namesakes: list[Candidate], pids: dict[str, int]) -> ListedPlugin | None:
        """Describe the most relevant of the plugins with one name, unless a reload has just removed them."""
        row = self._plugins.find_row(namesakes[0].name, self._daemon.crashed, self._daemon.machine.running)
        if row is None:
            return None
        plugin = min(namesakes, key=lambda each: (bool(each.shadowed), each.group != row.group))
        code = self._plugins.code.peek(plugin)
        unmet = (await asyncio.to_thread(find_closure, plugin)).unmet if has_own_code(plugin) else []
        has_process = row.state in ("running", "failed")
        return ListedPlugin(
            name=row.name,
            version=code.version or row.version,
            digest=code.digest,
            state=row.state,
            pid=pids.get(self._host.process_of(plugin), 0) if has_process else 0,
            unmet=unmet,
            is_only_shipped=all(each.directory for each in namesakes),
        )
