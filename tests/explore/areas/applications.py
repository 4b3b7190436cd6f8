"""A client without a role, which can write exactly what the section `applications` lists, and causes nothing else."""

from contextlib import suppress

import covey
from support.bus.other_users import AS_USER, USER, other_users

from explore.controller import CLASSES, UNDISCOVERED
from explore.host import Host
from explore.sites import NODES
from explore.steps import step
from explore.world import Area, World

KEYS = ("/app/till/total", "/app/stock/total", "/app/nobodys/total")


class Applications(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._clients: dict[str, covey.Connection] = {}

    async def set_up(self) -> None:
        """The clients stay connected through all edits. Only a broker in this process can mistake their user."""
        if self.world.site.kind == "inline":
            self.world.stack.enter_context(other_users())
            for name in NODES:
                connection = covey.connect(self.world.site.nodes[name].state, name=AS_USER)
                self._clients[name] = await self.world.stack.enter_async_context(connection)

    @step("applications", weight=8, site="inline", node=NODES)
    async def write_as_application(self, node: str) -> None:
        world = self.world
        if not await world.read_settings():
            return
        entries = world.settings.get("applications", {}).values()
        prefixes = tuple(prefix for entry in entries if USER in entry["users"] for prefix in entry.get("keys", ()))
        for key in KEYS:
            with suppress(covey.CoveyError):
                is_written = await self._try_write(node, key)
                # A node that missed an edit during a fault may enforce the previous entries until it catches up.
                if is_written != key.startswith(prefixes) and (world.is_calm() or key == KEYS[-1]):
                    kind = "forbidden-write" if is_written else "permitted-write-denied"
                    world.report(kind, f"{key} on {node}, with the prefixes {prefixes}")

    @step("applications", weight=4, site="inline", node=NODES, target=NODES, cls=tuple(CLASSES))
    async def read_undiscovered_key(self, node: str, target: str, cls: str) -> None:
        client, key = self._clients[node], {"Name": UNDISCOVERED}
        for service, method in (("controller.simulated", "read"), ("resources", "show")):
            with suppress(covey.CoveyError):
                await client.call(service, method, node=target, cls=cls, key=key)
        if Host(self.world.site.nodes[target].state).has(UNDISCOVERED):
            self.world.report("forbidden-read", f"a client of {node} made {target} read an undiscovered {cls}")

    async def _try_write(self, node: str, key: str) -> bool:
        try:
            await self._clients[node].registry.put(key, 1)
        except covey.Denied:
            return False
        return True
