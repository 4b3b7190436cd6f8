"""Background watches that keep the local configuration and the broker up to date, and audit bus events."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from ....bus.messages import TAPPED_TOPIC
from ....bus.rpc.retry_delay import RetryDelay
from ....errors import CoveyError
from ...groups.messages import VOTED_TOPIC
from ...registry.watch import RegistryBatch, RegistryWatch
from ..node import lifecycle_events
from ..node.cluster_queries import GLOBAL, GlobalConfig, GlobalMirror, read_mirror
from ..node.crash_points import reached
from ..node.state import LocalNode, new_id
from ..settings import BROKER_AGAIN, LONG_POLL, LOOK_AGAIN, ROOM_LOOK
from .driver import JOINED, Daemon

log = logging.getLogger(__name__)


class Watcher:
    """Watches the registry, Liveness and the broker."""

    def __init__(self, home: LocalNode, daemon: Daemon) -> None:
        self._home = home
        self._daemon = daemon
        self._fresh = asyncio.Lock()
        self._mirror: GlobalMirror | None = None

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow())
            tasks.create_task(self._own_place())
            tasks.create_task(self._broker())
            tasks.create_task(self._refused())
            tasks.create_task(self._voted())
            tasks.create_task(self._tapped())

    # --- the registry -----------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Read the configuration once, then apply the changes that the registry reports."""
        retry = RetryDelay(*LOOK_AGAIN)
        while not self._home.bus.closed:
            await self._daemon.settled(JOINED)
            try:
                await self._follow_cluster(self._home.here().cluster.id, retry)
            except CoveyError as error:
                log.debug("cannot watch the global configuration: %s", error)
                await retry.wait()

    async def _follow_cluster(self, cluster_id: str, retry: RetryDelay) -> None:
        """Apply the changes of one cluster's configuration until the node leaves that cluster."""

        def is_joined() -> bool:
            return self._daemon.machine.state in JOINED and self._home.here().cluster.id == cluster_id

        watch = RegistryWatch(self._home.bus, GLOBAL, poll=LONG_POLL, retry=retry, keep_retrying=is_joined)
        async for batch in watch.batches():
            async with self._fresh:
                if not is_joined():
                    return
                await self._apply(cluster_id, batch)

    async def _apply(self, cluster_id: str, batch: RegistryBatch) -> None:
        mirror = self._mirror
        if mirror is None or mirror.cluster_id != cluster_id:
            mirror = GlobalMirror(cluster_id, {"items": [], "revision": 0})
        # A listing must not undo a newer revision that `renew` has read, and changes need a copy to apply to.
        is_usable = batch.revision >= mirror.revision if batch.is_listing else mirror.revision > 0
        if not is_usable:
            mirror = await read_mirror(self._home.bus, cluster_id)
        else:
            mirror.apply(batch)
        self._mirror = mirror
        if batch.is_listing:
            await self._take(mirror.config())
        else:
            reached("j7", self._home)
            await self._take(mirror.config())
            reached("c4", self._home)

    async def renew(self) -> None:
        """Read the whole configuration from the registry and update the local one."""
        async with self._fresh:
            self._mirror = await read_mirror(self._home.bus, self._home.here().cluster.id)
            await self._take(self._mirror.config())

    async def _take(self, found: GlobalConfig) -> None:
        own = self._home.here().node
        entry = found.entry(own.number)
        if entry is None or entry.definition.definition_id != own.definition_id:
            log.warning("the cluster no longer lists this node's definition; the next join will check it")
        elif self._daemon.machine.state in JOINED:
            await self._home.refresh(found.renewed)

    async def seen(self) -> None:
        """Update now, so that a caller who changed the cluster through this node reads its own write."""
        with suppress(CoveyError):  # it is changed; this node learns it a little later then
            await self.renew()

    # --- the view ---------------------------------------------------------------------------------------------

    async def _own_place(self) -> None:
        """Liveness says, again and again, when this boot was removed from the view or refused as a clone."""
        async for event in self._home.bus.subscribe("liveness.*"):
            if event.welcome or self._home.replica is None or not isinstance(event.body, dict):
                continue
            if event.topic == "liveness.removed" and event.body.get("boot_id") == self._home.boot_id:
                self._daemon.feed(lifecycle_events.Removed(new_id(), self._home.server))
            elif event.topic == "liveness.refused":
                self._daemon.feed(lifecycle_events.CloneTold(_clone(self._home.here().node.number, self._home.name)))

    # --- the broker -------------------------------------------------------------------------------------------

    async def _broker(self) -> None:
        """A broker that was started again knows nothing: tell it anew who this node is. Also write postponed files."""
        bus = self._home.bus
        while True:
            bus.welcomed.clear()
            wait = ROOM_LOOK
            here, told = self._home.replica, self._home.bus.node
            number, boot = (here.node.number, self._home.boot_id) if here else (0, "")
            if (told.number, told.boot_id) != (number, boot):
                try:
                    await self._home.tell_broker(again=True)
                except CoveyError as why:
                    log.debug("cannot configure the broker: %s", why)
                    wait = BROKER_AGAIN
            await self._home.save_again()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await bus.welcomed.wait()

    async def _refused(self) -> None:
        """Write down whom the broker did not let in from outside; it tells each kind seldom, with a count."""
        async for event in self._home.bus.subscribe("bus.refused"):
            if isinstance(event.body, dict) and not getattr(event, "welcome", False):
                told = {name: event.body.get(name) for name in ("address", "key", "count")}
                await self._home.audit("bus", "refused", str(event.body.get("reason", "")), **told)

    async def _tapped(self) -> None:
        """Write down who looks at what passes the broker."""
        async for event in self._home.bus.subscribe(TAPPED_TOPIC):
            if isinstance(event.body, dict) and not event.welcome:
                told = {name: event.body.get(name) for name in ("uid", "filter", "payload", "last")}
                await self._home.audit(str(event.body.get("by", "")), "tap", "begun", **told)

    async def _voted(self) -> None:
        """Write down how the votes of groups ended that this node coordinated."""
        async for event in self._home.bus.subscribe(VOTED_TOPIC):
            if isinstance(event.body, dict) and not event.welcome:
                told = {name: value for name, value in event.body.items() if name not in ("by", "outcome")}
                by, outcome = str(event.body.get("by", "")), str(event.body.get("outcome", ""))
                await self._home.audit(by, "group_vote", outcome, **told)


def _clone(number: int, name: str) -> str:
    return (
        f"node number {number} is already online under another boot id: this host ({name}) and that one are clones; "
        "redefine one of them with its own identity"
    )
