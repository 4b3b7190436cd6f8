"""The context passed to a component: its connection, its local configuration and its calls to the DCM."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import msgspec
from covey.bus.messages import SubnetRoute
from msgspec import UNSET

from .header_context import housekeeping
from .timing.retry_delay import RetryDelay
from .typed.interface import Interface, OneWay
from .typed.results import Maybe, Result

if TYPE_CHECKING:  # Failover's workers run controllers without a bus, and need not load ZeroMQ.
    from .client import Client


FUNCTION_POLL_SECONDS = 5.0
"""Duration of one long poll for a function, in seconds."""


class Local(Result, frozen=True, kw_only=True):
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
    cluster: dict[str, str] | None = None
    node: int
    node_name: str
    node_id: str
    definition_id: str = ""
    boot_id: str
    servers: tuple[int, ...]
    learners: tuple[int, ...] = ()
    stopped: tuple[int, ...] = ()
    primary_server: int | None = None
    nodes: dict[int, dict[str, Any]] = {}
    ways: dict[str, SubnetRoute] = {}
    server_lists: dict[int, tuple[str, ...]] = {}
    server_order: tuple[int, ...] = ()
    settings: dict[str, Any] = {}
    changed_nodes: Maybe[dict[int, dict[str, Any]]] = UNSET
    """Takes the place of `nodes` if the request has named an earlier `nodes_version`."""
    nodes_version: Maybe[str] = UNSET
    options_withheld: Maybe[bool] = UNSET

    @property
    def registry_servers(self) -> tuple[int, ...]:
        """The nodes that run a registry server, voters first."""
        return tuple(node for node in (*self.servers, *self.learners) if node not in self.stopped)


class FunctionState(Result, frozen=True):
    """Whether a function became ready in time."""

    ready: bool


class ComponentMethods(Protocol):
    """The methods of `dcm` that every component calls. The handlers are in `components/daemon/hosting/`."""

    async def local(self, *, since: str = ...) -> Local: ...
    async def step(self, *, number: int, component: str, event: str, how: str = ...) -> None: ...
    async def ready(self, *, component: str, functions: list[str]) -> None: ...
    async def function_wait(self, *, function: str, component: str, wait: float) -> FunctionState: ...


_call_dcm = Interface("dcm", ComponentMethods)


class ComponentContext:
    """The context of one run of a component.

    When the node moves to another cluster, `main` is cancelled and called again. `kept` survives that.
    """

    def __init__(self, name: str, bus: "Client", local: Local, kept: dict[str, Any] | None = None) -> None:  # noqa: UP037
        self.name = name
        self.bus = bus
        self.local = local
        self.kept: dict[str, Any] = {} if kept is None else kept

    async def refresh(self) -> Local:
        """Reload the local configuration from the DCM, which sends only the nodes that changed."""
        previous, dcm = self.local, _call_dcm(self.bus)
        local = await (dcm.local(since=previous.nodes_version) if previous.nodes_version else dcm.local())
        if local.changed_nodes is not UNSET:
            nodes = dict(sorted((previous.nodes | local.changed_nodes).items()))
            local = msgspec.structs.replace(local, nodes=nodes, changed_nodes=UNSET)
        self.local = local
        return self.local

    async def step(self, number: int, event: str, how: str = "done", *, heard: bool = False) -> None:
        """Record a step in the boot log. With `heard`, wait until it is written."""
        dcm = _call_dcm(self.bus if heard else OneWay(self.bus))
        await dcm.step(number=number, component=self.name, event=event, how=how)

    async def need(self, function: str) -> None:
        """Wait until a function is ready on this node. The DCM reports the dependency meanwhile."""
        dcm = _call_dcm(self.bus, timeout=FUNCTION_POLL_SECONDS + 10)
        poll = partial(dcm.function_wait, function=function, component=self.name, wait=FUNCTION_POLL_SECONDS)
        is_ready, retry = False, RetryDelay(0.2, 0.2)  # A call fails while the DCM is being restarted.
        while not is_ready:
            with housekeeping():
                is_ready = (await retry.until_success(poll)).ready

    async def ready(self, *functions: str) -> None:
        """Tell the DCM that this component now offers these functions."""
        await _call_dcm(self.bus).ready(component=self.name, functions=list(functions))

    @staticmethod
    async def run_blocking[T](function: Callable[..., T], *arguments: Any) -> T:
        """Run a blocking function in a thread."""
        return await asyncio.to_thread(function, *arguments)
