"""Opens and closes the local replica as the server list changes, without restarting the service.

A listed server runs a replica, a stopped server keeps its files, and a removed server's files are moved aside.
"""

import asyncio
import logging
import shutil
from functools import partial
from pathlib import Path
from typing import Any

from covey.bus.messages import CLIENT_TOPIC
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.groups import call_groups
from covey.components.registry.etcd.faults import Fault
from covey.components.registry.storage.layout import registry_directory
from covey.config.atomic_files import sync_directory
from covey.errors import CoveyError

from .engine import Engine
from .engine_choice import open_engine
from .forwarding import RequestRouter

log = logging.getLogger(__name__)

GROUP = "sys.registry"
LOCAL_TOPIC = "dcm.local"
"""Published by the DCM when the local configuration changes."""

REMOVED_REPLICA_DIRECTORY = "registry.undefined"
"""Directory that keeps a removed server's most recent replica."""

JOIN_RETRY_SECONDS = 0.2
"""Seconds between attempts to join the group."""

RELOAD_INTERVAL_SECONDS = 5.0
"""Seconds between reloads of the local configuration while no primary is known, in case an event was missed."""


class ReplicaLifecycle:
    """Manages the local replica and its membership of `sys.registry`."""

    def __init__(self, context: ComponentContext, router: RequestRouter) -> None:
        self._context = context
        self._router = router
        self._tasks: asyncio.TaskGroup | None = None
        self._engine_tasks: list[asyncio.Task[None]] = []
        self._joined = asyncio.Event()
        self.reasons_not_to_lead: set[str] = set()
        self.startup_error = ""  # Why this node cannot be the server that it is listed as.

    async def start(self) -> None:
        """Open the replica if this node is a server. Call before serving requests."""
        await self._apply_local_configuration()

    async def run(self) -> None:
        """Follow the local configuration until cancelled, propagating the replica's errors."""
        async with self._context.bus.subscribe(LOCAL_TOPIC) as events, asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            if self._router.local_engine is not None:
                self._start_engine_tasks(self._router.local_engine)
            changed = asyncio.Event()
            tasks.create_task(self._signal_changes(events, changed))
            while True:
                try:
                    await self._context.refresh()
                    await self._apply_local_configuration()
                except CoveyError as error:
                    log.debug("the local configuration cannot be read: %s", error)
                await self._wait_for_change(changed)

    async def wait_joined(self) -> None:
        """Wait until this server has joined the group or is no longer a server."""
        await self._joined.wait()

    async def avoid_leadership(self, reason: str, avoid: bool) -> None:
        """Add or withdraw a reason not to lead. The server is *reluctant* while it has any."""
        if avoid:
            self.reasons_not_to_lead.add(reason)
        else:
            self.reasons_not_to_lead.discard(reason)
        if self._router.local_engine is not None:
            await self._router.local_engine.set_reluctant(bool(self.reasons_not_to_lead))

    async def resign(self) -> None:
        """Transfer leadership if this server is the primary."""
        if self._router.local_engine is not None:
            await self._router.local_engine.resign()

    async def close(self) -> None:
        engine = self._router.local_engine
        if engine is not None:
            self._router.local_engine = None
            await engine.close()

    # --- following the server list ---

    async def _signal_changes(self, events: Any, changed: asyncio.Event) -> None:
        async for _ in events:
            changed.set()

    async def _wait_for_change(self, changed: asyncio.Event) -> None:
        """Wait for a change of the local configuration.

        Without a primary, return after a while even if none arrives.
        """
        while not changed.is_set():
            try:
                async with asyncio.timeout(RELOAD_INTERVAL_SECONDS):
                    await changed.wait()
            except TimeoutError:
                if not self._router.leading.primary:
                    break
        changed.clear()

    async def _apply_local_configuration(self) -> None:
        local = self._context.local
        servers = local.registry_servers
        self._router.names = NodeNames.from_definitions(local.nodes)
        self._router.update_nodes(servers, sorted(set(local.nodes) - {*servers, local.node}), local.server_order)
        directory = registry_directory(Path(local.folder))
        if local.node in servers:
            if self._router.local_engine is None:
                await self._open_replica(directory)
            else:
                self._router.local_engine.configure(local)
            return
        if self._router.local_engine is not None:
            await self._close_replica()
        if local.node not in (*local.servers, *local.learners):
            await asyncio.to_thread(archive_replica, directory)

    async def _open_replica(self, directory: Path) -> None:
        local, router = self._context.local, self._router
        try:
            engine = await open_engine(self._context.bus, directory, local, router.on_replica_reported)
        except Fault as fault:  # The node still works as a client of the other servers.
            if not self.startup_error:
                log.error("%s", fault.to_error())
            self.startup_error, router.engine_name = str(fault.to_error()), "etcd"
            return
        router.on_replica_opened(engine)
        self._joined.clear()
        if self._tasks is not None:
            log.info("this node is now a registry server")
            self._start_engine_tasks(engine)
            await engine.set_reluctant(bool(self.reasons_not_to_lead))

    async def _close_replica(self) -> None:
        engine = self._router.local_engine
        assert engine is not None
        log.info("this node is no longer a registry server")
        await engine.resign()
        self._router.on_replica_closed()
        for task in self._engine_tasks:
            task.cancel()
        await asyncio.gather(*self._engine_tasks, return_exceptions=True)
        self._engine_tasks = []
        self._joined.set()
        await engine.close()
        try:
            await call_groups(self._context.bus).leave(group=GROUP)
        except CoveyError as error:
            log.info("cannot leave group %s: %s", GROUP, error)

    def _start_engine_tasks(self, engine: Engine) -> None:
        assert self._tasks is not None
        self._engine_tasks = [
            self._tasks.create_task(engine.run()),
            self._tasks.create_task(self._maintain_group_membership(engine)),
        ]

    # --- the group ---

    async def _maintain_group_membership(self, engine: Engine) -> None:
        """Join the group, and join again whenever Group Services restart and lose their members."""
        await self._router.wait_for_phase("reads", "writes")
        async with self._context.bus.subscribe(CLIENT_TOPIC) as client_events:
            await self._join_group()
            engine.on_group_formed()
            self._joined.set()
            async for event in client_events:
                if event.body["party"] == "groups" and event.body["state"] == "joined" and not event.welcome:
                    await self._join_group()

    async def _join_group(self) -> None:
        await self._context.need("groups")
        join = partial(call_groups(self._context.bus).join, group=GROUP)
        report = partial(log.info, "the group %s cannot be joined yet: %s", GROUP)
        await RetryDelay(JOIN_RETRY_SECONDS, JOIN_RETRY_SECONDS).until_success(join, report)


def archive_replica(directory: Path) -> None:
    """Move a removed server's replica aside, replacing any earlier one. Blocks."""
    if not directory.is_dir():
        return
    archive = directory.with_name(REMOVED_REPLICA_DIRECTORY)
    shutil.rmtree(archive, ignore_errors=True)
    directory.rename(archive)
    sync_directory(directory.parent)
    log.info("moved this former registry server's replica to %s", archive)
