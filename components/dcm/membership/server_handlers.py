"""RPC methods that change the registry's servers and its quota. They audit and forward to the registry.

Starting a server needs a quorum that may depend on that server, so its node starts it before the change commits.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.definitions import Replica
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.settings import SERVER_CHANGE_TIMEOUT_SECONDS
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.registry import RegistryMethods, ServersResult, call_registry
from covey.components.records.registry_keys import QUOTA_KEY
from covey.components.registry.settings import GIB, MAX_QUOTA_BYTES, MIB, MIN_QUOTA_BYTES
from covey.errors import BadArguments, CoveyError, NoQuorum, ReadOnly, Refused, Timeout

RETRY_DELAY_SECONDS, ATTEMPT_TIMEOUT_SECONDS = 0.5, 5.0
"""Seconds between attempts while waiting for a quorum, and the timeout of each."""


class ServerHandlers:
    """Changes the registry servers. A change returns once it is committed."""

    def __init__(self, rpc: RpcContext) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node

    @verb(Role.ADMIN)
    async def registry_define_server(self, request: Request, *, number: int) -> ServersResult:
        """Make a node a registry server. It votes once it has caught up."""
        return await self._change_servers(
            request, "registry_define_server", number, lambda registry: registry.define_server(server=number)
        )

    @verb(Role.ADMIN)
    async def registry_undefine_server(self, request: Request, *, number: int, forced: bool = False) -> ServersResult:
        """Remove a registry server, other than the last. The node stays in the cluster."""
        return await self._change_servers(
            request,
            "registry_undefine_server",
            number,
            lambda registry: registry.undefine_server(server=number, forced=forced),
            forced,
        )

    @verb(Role.ADMIN)
    async def registry_online(self, request: Request, *, number: int) -> ServersResult:
        """Start a stopped registry server."""
        return await self._change_servers(
            request,
            "registry_online",
            number,
            lambda registry: registry.server_online(server=number),
            starts_server=True,
        )

    @verb(Role.COMPONENT)
    async def registry_begin(self) -> None:
        """Start this node's registry server even if it is listed as stopped, so that a quorum can form."""

        def without_stop(old: Replica) -> Replica:
            stopped = tuple(number for number in old.servers.stopped if number != old.node.number)
            return msgspec.structs.replace(old, servers=msgspec.structs.replace(old.servers, stopped=stopped))

        await self._local_node.refresh(without_stop)

    async def _start_server_on(self, number: int) -> None:
        # An unreachable node cannot start its server, but the quorum may not need it.
        with suppress(CoveyError):
            await call_dcm(self._local_node.bus, node=number, timeout=2 * RETRY_DELAY_SECONDS).registry_begin()

    @verb(Role.ADMIN)
    async def registry_offline(self, request: Request, *, number: int, forced: bool = False) -> ServersResult:
        """Stop the registry server of a node; refused when the quorum would be lost, unless `forced`."""
        return await self._change_servers(
            request,
            "registry_offline",
            number,
            lambda registry: registry.server_offline(server=number, forced=forced),
            forced,
        )

    @verb(Role.ADMIN)
    async def registry_quota(self, request: Request, *, quota_bytes: int) -> None:
        """Set the size beyond which the registry refuses writes that add data."""
        if not MIN_QUOTA_BYTES <= quota_bytes <= MAX_QUOTA_BYTES:
            hint = f"use {MIN_QUOTA_BYTES // MIB}MiB to {MAX_QUOTA_BYTES // GIB}GiB"
            raise BadArguments(f"a quota of {quota_bytes:,} bytes is out of range", hint)
        bus = self._local_node.bus
        async with self._rpc.audited(request, "registry_quota", quota_bytes=quota_bytes):
            self._local_node.require_replica()
            if (await call_registry(bus).status()).engine == "etcd":
                raise Refused("this registry is limited by etcd's quota", "set etcd's --quota-backend-bytes instead")
            await call_registry(bus).put(key=QUOTA_KEY, value=quota_bytes)

    async def _change_servers(
        self,
        request: Request,
        action: str,
        number: int,
        change: Callable[[RegistryMethods], Awaitable[ServersResult]],
        forced: bool = False,
        starts_server: bool = False,
    ) -> ServersResult:
        """Have the registry change its servers. With `starts_server`, start it and retry until there is a quorum."""
        timeout = min(request.budget or SERVER_CHANGE_TIMEOUT_SECONDS, SERVER_CHANGE_TIMEOUT_SECONDS)
        async with self._rpc.audited(request, action, number=number, forced=forced or None):
            self._local_node.require_replica()
            deadline = asyncio.get_running_loop().time() + timeout
            while True:
                if starts_server:
                    await self._start_server_on(number)
                remaining = deadline - asyncio.get_running_loop().time()
                if starts_server:
                    timeout = min(max(remaining, RETRY_DELAY_SECONDS), ATTEMPT_TIMEOUT_SECONDS)
                # Every attempt has the same id, so that the registry applies the change only once.
                registry = call_registry(self._local_node.bus, request_id=request.request_id, timeout=timeout)
                try:
                    return await change(registry)
                except NoQuorum, ReadOnly, Timeout:
                    if not starts_server or remaining < 0:
                        raise
                await asyncio.sleep(RETRY_DELAY_SECONDS)
