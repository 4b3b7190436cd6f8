"""The methods and results of the service `covey-apps`, which supervises the processes of a node's apps."""

from typing import Protocol

from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Result

from .spec import AppSpec

SERVICE = "covey-apps"


class AppStatus(Result, frozen=True):
    """The dynamic attributes of an `App`."""

    state: str = "stopped"
    pid: int | None = None
    restarts: int = 0
    error: str | None = None
    is_crashing: bool = False


class AppMethods(Protocol):
    """The handlers are in `components/apps/service.py`."""

    async def deploy(self, *, spec: AppSpec) -> None: ...
    async def restart(self, *, name: str) -> None: ...
    async def remove(self, *, name: str) -> None: ...
    async def status(self, *, name: str) -> AppStatus: ...


class _HostMethods(Protocol):
    """The handler is in `components/daemon/hosting/component_handlers.py`."""

    async def component_wake(self, *, name: str, wait: float = ...) -> None: ...


call_apps = Interface(SERVICE, AppMethods)
call_host = Interface("dcm", _HostMethods)
