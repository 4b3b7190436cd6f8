"""The context passed to a component: its connection, its local configuration and its calls to the DCM."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from ...errors import CoveyError
from ..messages import SubnetRoute

if TYPE_CHECKING:  # Failover's workers run controllers without a bus, and need not load ZeroMQ.
    from .client import Client

Result = TypeVar("Result")

FUNCTION_POLL_SECONDS = 5.0
"""Duration of one long poll for a function, in seconds."""


class Local(msgspec.Struct, frozen=True):
    """The node's local configuration, as returned by `dcm.local`.

    `folder` is the current cluster's folder, `nodes` the node definitions by number, and `settings` the node's YAML
    sections. `servers` are the voting registry servers, `learners` those still catching up, and `stopped` those that an
    operator took offline. `ways` maps subnet prefixes to networks. `server_lists` has each other server's addresses for
    registry traffic and `server_order` the servers, both in order of preference.
    """

    state_dir: str
    folder: str
    cluster_id: str
    cluster_name: str
    node: int
    node_name: str
    node_id: str
    boot_id: str
    servers: tuple[int, ...]
    nodes: dict[int, dict[str, Any]] = {}
    settings: dict[str, Any] = {}
    learners: tuple[int, ...] = ()
    stopped: tuple[int, ...] = ()
    ways: dict[str, SubnetRoute] = {}
    server_lists: dict[int, tuple[str, ...]] = {}
    server_order: tuple[int, ...] = ()
    nodes_version: str = ""

    @property
    def registry_servers(self) -> tuple[int, ...]:
        """The nodes that run a registry server, voters first."""
        return tuple(node for node in (*self.servers, *self.learners) if node not in self.stopped)


class ComponentContext:
    """The context of one run of a component.

    When the node moves to another cluster, `main` is cancelled and called again. `kept` survives that.
    """

    def __init__(self, name: str, bus: Client, local: Local, kept: dict[str, Any] | None = None) -> None:
        self.name = name
        self.bus = bus
        self.local = local
        self.kept: dict[str, Any] = {} if kept is None else kept

    async def refresh(self) -> Local:
        """Reload the local configuration from the DCM, which sends only the nodes that changed."""
        previous = self.local
        since: dict[str, Any] = {"since": previous.nodes_version} if previous.nodes_version else {}
        response = await self.bus.call("dcm", "local", **since)
        self.local = msgspec.convert(response, Local)
        if "changed_nodes" in response:
            nodes = dict(sorted((previous.nodes | response["changed_nodes"]).items()))
            self.local = msgspec.structs.replace(self.local, nodes=nodes)
        return self.local

    async def step(self, number: int, event: str, how: str = "done", *, heard: bool = False) -> None:
        """Record a step in the boot log. With `heard`, wait until it is written."""
        deliver = self.bus.call if heard else self.bus.send
        await deliver("dcm", "step", number=number, component=self.name, event=event, how=how)

    async def need(self, function: str) -> None:
        """Wait until a function is ready on this node. The DCM reports the dependency meanwhile."""
        while True:
            try:
                response = await self.bus.call(
                    "dcm",
                    "function_wait",
                    function=function,
                    component=self.name,
                    wait=FUNCTION_POLL_SECONDS,
                    timeout=FUNCTION_POLL_SECONDS + 10,
                )
            except CoveyError:
                await asyncio.sleep(0.1)  # The DCM is restarting.
                continue
            if response["ready"]:
                return

    async def ready(self, *functions: str) -> None:
        """Tell the DCM that this component now offers these functions."""
        await self.bus.call("dcm", "ready", component=self.name, functions=list(functions))

    @staticmethod
    async def run_blocking(function: Callable[..., Result], *arguments: Any) -> Result:
        """Run a blocking function in a thread."""
        return await asyncio.to_thread(function, *arguments)
