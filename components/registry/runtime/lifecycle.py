"""Opens and closes the local replica as the server list changes, without restarting the service.

A listed server runs a replica, a stopped server keeps its files, and a removed server's files are moved aside.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
from pathlib import Path
from typing import Any

from ....bus.messages import CLIENT_TOPIC
from ....bus.rpc.component_context import ComponentContext
from ....config.atomic_files import sync_directory
from ....errors import CoveyError
from ..etcd.faults import Fault
from ..storage.layout import folder_of
from .engine import Engine
from .engine_choice import open_engine
from .forwarding import ForwardEngine

log = logging.getLogger(__name__)

GROUP = "sys.registry"
LOCAL_TOPIC = "dcm.local"
"""Published by the DCM when the local configuration changes."""

ASIDE = "registry.undefined"
"""Directory that keeps a removed server's most recent replica."""

RETRY = 0.2
"""Seconds between attempts to join the group."""

LOOK_AGAIN = 5.0
"""Seconds between reloads of the local configuration while no primary is known, in case an event was missed."""


class ReplicaLifecycle:
    """Manages the local replica and its membership of `sys.registry`."""

    def __init__(self, context: ComponentContext, engine: ForwardEngine) -> None:
        self._context = context
        self._engine = engine
        self._tasks: asyncio.TaskGroup | None = None
        self._works: list[asyncio.Task[None]] = []
        self._member = asyncio.Event()
        self.problem = ""  # why this node cannot be the server that it is listed as

    async def begin(self) -> None:
        """Open the replica if this node is a server. Call before serving requests."""
        await self._follow()

    async def run(self) -> None:
        """Follow the local configuration until cancelled, propagating the replica's errors."""
        async with self._context.bus.subscribe(LOCAL_TOPIC) as events, asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            if self._engine.own is not None:
                self._work(self._engine.own)
            changed = asyncio.Event()
            tasks.create_task(self._hear(events, changed))
            while True:
                try:
                    await self._context.refresh()
                    await self._follow()
                except CoveyError as problem:
                    log.debug("the local configuration cannot be read: %s", problem)
                await self._until(changed)

    async def joined(self) -> None:
        """Wait until this server has joined the group or is no longer a server."""
        await self._member.wait()

    async def leave(self) -> None:
        """Transfer leadership if this server is the primary."""
        if self._engine.own is not None:
            await self._engine.own.leave()

    async def end(self) -> None:
        """Close the replica."""
        own = self._engine.own
        if own is not None:
            self._engine.own = None
            await own.close()

    # --- following ---

    async def _hear(self, events: Any, changed: asyncio.Event) -> None:
        async for _ in events:
            changed.set()

    async def _until(self, changed: asyncio.Event) -> None:
        """Wait for news of the list; look by oneself now and then while no primary is known."""
        while not changed.is_set():
            try:
                async with asyncio.timeout(LOOK_AGAIN):
                    await changed.wait()
            except TimeoutError:
                if not self._engine.known.primary:
                    break
        changed.clear()

    async def _follow(self) -> None:
        local = self._context.local
        servers = local.registry_servers
        self._engine.listed(servers, sorted(set(local.nodes) - {*servers, local.node}), local.server_order)
        folder = folder_of(Path(local.folder))
        if local.node in servers:
            if self._engine.own is None:
                await self._open(folder)
            else:
                self._engine.own.configure(local)
            return
        if self._engine.own is not None:
            await self._close()
        if local.node not in (*local.servers, *local.learners):
            await asyncio.to_thread(put_aside, folder)

    async def _open(self, folder: Path) -> None:
        local, engine = self._context.local, self._engine
        try:
            own = await open_engine(self._context.bus, folder, local, engine.copy_said)
        except Fault as fault:  # the node still works as a client of the other servers
            if not self.problem:
                log.error("%s", fault.error())
            self.problem, engine.engine_name = str(fault.error()), "etcd"
            return
        engine.copy_opened(own)
        self._member.clear()
        if self._tasks is not None:
            log.info("this node is now a registry server")
            self._work(own)

    async def _close(self) -> None:
        own = self._engine.own
        assert own is not None
        log.info("this node is no longer a registry server")
        await own.leave()
        self._engine.copy_closed()
        for work in self._works:
            work.cancel()
        await asyncio.gather(*self._works, return_exceptions=True)
        self._works = []
        self._member.set()
        await own.close()
        try:
            await self._context.bus.call("groups", "leave", group=GROUP)
        except CoveyError as problem:
            log.info("cannot leave group %s: %s", GROUP, problem)

    def _work(self, own: Engine) -> None:
        assert self._tasks is not None
        self._works = [self._tasks.create_task(own.run()), self._tasks.create_task(self._keep_joined(own))]

    # --- the group ---

    async def _keep_joined(self, own: Engine) -> None:
        """Be a member of the group, also after Group Services were restarted and have forgotten us."""
        await self._engine.reach("reads", "writes")
        async with self._context.bus.subscribe(CLIENT_TOPIC) as parties:
            await self._join()
            own.group_formed()
            self._member.set()
            async for event in parties:
                if event.body["party"] == "groups" and event.body["state"] == "joined" and not event.welcome:
                    await self._join()

    async def _join(self) -> None:
        while True:
            await self._context.need("groups")
            try:
                await self._context.bus.call("groups", "join", group=GROUP)
                return
            except CoveyError as problem:
                log.info("the group %s cannot be joined yet: %s", GROUP, problem)
                await asyncio.sleep(RETRY)


def put_aside(folder: Path) -> None:
    """Move a removed server's replica aside, replacing any earlier one. Blocks."""
    if not folder.is_dir():
        return
    aside = folder.with_name(ASIDE)
    shutil.rmtree(aside, ignore_errors=True)
    folder.rename(aside)
    sync_directory(folder.parent)
    log.info("moved this former registry server's replica to %s", aside)
