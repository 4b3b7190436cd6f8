"""The methods and results of the service `failover`, besides those that `interfaces/failover.py` has for the core."""

from typing import Annotated, Protocol

import covey
from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from covey.components.interfaces.failover import Service
from covey.components.interfaces.maintenance import MaintenanceMethods
from covey.components.records.failover import Definition
from msgspec import UNSET

from .model.messages import ASYNCHRONOUS_STALL_SECONDS, Device, Digests, Hazard


def describe_loss(name: str, max_lag: int) -> str:
    """Return what a service with asynchronous replication may lose."""
    limit = f"up to {max_lag} bytes, besides those of the last {ASYNCHRONOUS_STALL_SECONDS:g} s"
    return f"{name} replicates asynchronously, so a failover may lose acknowledged writes: {limit}"


class ExplainedService(Service, frozen=True, kw_only=True):
    """A service, with sentences about its placement."""

    explanation: list[str]


class DefinedService(Service, frozen=True, kw_only=True):
    """A service, and what `covey failover define` has done to it."""

    change: Annotated[str, one_of("created", "updated", "unchanged")]


class UndefinedService(Result, frozen=True):
    """A removed service. Unless it is `stopped`, a node that does not report may still run it."""

    name: str
    stopped: bool


class ServiceEvent(Result, frozen=True):
    """An entry of a service's history."""

    service: str
    at: Time
    node: str
    event: str
    detail: str


class Inspection(Result, frozen=True):
    """A node's version of failover, and its hazards and digests by service."""

    version: int
    hazards: dict[str, tuple[Hazard, ...]] = {}
    digests: dict[str, dict[str, Digests]] = {}
    has_watchdog: Maybe[bool] = UNSET

    @property
    def takes_part(self) -> bool:
        """Whether the node runs failover. Version 0 stands for a node that lacks the plugin, or has blocked it."""
        return self.version != 0


class DeviceProblem(Result, frozen=True):
    """Why a device cannot work. `path` leads from the section `fencing` to the value at fault."""

    path: tuple[str, ...]
    message: str
    hint: str = ""


class DeviceStatus(Result, frozen=True):
    """What a device says about a node. It is *unknown* if the device works but has no status."""

    device: str
    level: int
    status: Annotated[str, one_of("on", "off", "unknown", "failed")]
    error: str = ""


class FenceResult(Result, frozen=True):
    """A node that was `fenced` by the `devices`, or only asked about."""

    node: str
    fenced: bool
    devices: list[DeviceStatus]


class FailoverMethods(MaintenanceMethods, Protocol):
    """The handlers are in `rpc.py`."""

    async def why(self, *, name: str) -> ExplainedService: ...
    async def history(self, *, name: str | None = ...) -> list[ServiceEvent]: ...
    async def inspect(self, *, services: dict[str, Definition]) -> Inspection: ...
    async def try_checks(self, *, commands: list[list[str]]) -> list[str]: ...
    async def inspect_devices(self, *, devices: dict[str, Device]) -> list[DeviceProblem]: ...
    async def fence(self, *, name: str | int, test: bool = ...) -> FenceResult: ...
    async def move(self, *, name: str, to: str | int, wait: bool = ..., force: bool = ...) -> Service: ...
    async def stop(self, *, name: str, wait: bool = ...) -> Service: ...
    async def start(self, *, name: str, wait: bool = ...) -> Service: ...
    async def promote(self, *, name: str, to: str | int, wait: bool = ...) -> Service: ...
    async def restart(self, *, name: str, wait: bool = ...) -> Service: ...
    async def standby(self, *, name: str | int, wait: bool = ...) -> list[Service]: ...
    async def unstandby(self, *, name: str | int) -> list[Service]: ...
    async def pause(self, *, name: str | None = ...) -> list[Service]: ...
    async def resume(self, *, name: str | None = ..., force: bool = ..., wait: bool = ...) -> list[Service]: ...
    async def clear(self, *, name: str | None = ..., force: bool = ...) -> list[Service]: ...
    async def undefine(self, *, name: str) -> UndefinedService: ...


call_failover = covey.Interface("failover", FailoverMethods)
