"""The methods and results of the services `controller.NAME`.

What a controller's code has reported stays untyped: the Resource Manager validates it and discards only the bad parts.
"""

from typing import Any, Protocol

import msgspec
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Result
from covey.controllers.api.abilities import SavePoint
from covey.controllers.schema.queries import AssignedResource
from covey.plugins.log_handlers import Level
from msgspec import UNSET


class ControllerStatus(Result, frozen=True):
    """Whether a controller is `running` or has `failed`. `why` has the tracebacks."""

    name: str
    state: str
    reason: str
    why: str
    classes: list[str]


class Profile(Result, frozen=True):
    """How to call a controller."""

    discover_deadline: float | None
    pushes: bool
    single_threaded: bool
    setup_hooks: int = 0
    """The set-up hooks that precede the next discovery. Each may take as long as a discovery."""
    options_digest: str = ""


class DiscoveryPage(Result, frozen=True):
    """Resources as `{class, id, key, attributes}`. Here and below, `findings` describes discarded values."""

    found: list[Any]
    findings: list[Any] = []
    more: Maybe[bool] = UNSET
    outstanding: Maybe[list[str]] = UNSET
    """On the first page, the paths of the resources whose timed-out changes were running when the discovery began."""


class PushedReports(Result, frozen=True):
    """Reports as `{what, class, id, key, attributes}`. `lost` calls for a discovery.

    `task_failure` says why background tasks are down. `reread` means that pushed values may have expired.
    """

    reports: list[Any]
    findings: list[Any]
    lost: bool
    task_failure: str = ""
    reread: bool = False


class ReportedAttributes(Result, frozen=True):
    """The attributes of a resource after a read or a change."""

    attributes: Any
    findings: list[Any] = []


class ReportedResult(Result, frozen=True):
    """The result of an action. `secret_fields` names the fields to hide although they are not declared sensitive."""

    result: Any
    findings: list[Any] = []
    secret_fields: Maybe[list[str]] = UNSET


class ReportedPreview(Result, frozen=True):
    """The fields of a `Preview`. `failure` says why the change would fail."""

    attributes: dict[str, Any] | None = {}
    diffs: dict[str, list[str]] = {}
    warnings: list[str] = []
    failure: str = ""
    stays: str = ""
    is_created: bool | None = None
    loss: str = ""


class RunningOperation(Result, frozen=True):
    """An action or a change in progress. `id` is empty unless it can be cancelled."""

    id: str
    cls: str = msgspec.field(name="class")
    key: dict[str, Any]
    action: str
    seconds: float


class ControllerMethods(Protocol):
    """The handlers are in `controllers/runtime/rpc.py`."""

    async def status(self) -> ControllerStatus: ...
    async def classes(self) -> list[dict[str, Any]]: ...
    async def revision(self, *, cls: str = ...) -> str: ...
    async def log_level(self, *, level: Level | None = ...) -> str: ...
    async def profile(self) -> Profile: ...
    async def act(self, *, token: int, deadline: float) -> bool: ...
    async def resign(self, *, deadline: float) -> None: ...
    async def discover(self, *, paged: bool = ...) -> DiscoveryPage: ...
    async def next_page(self) -> DiscoveryPage: ...
    async def reports(self, *, wait: float = ...) -> PushedReports: ...
    async def read(
        self, *, cls: str, key: dict[str, Any], stored: dict[str, Any] | None = ...
    ) -> ReportedAttributes: ...
    async def validate(self, *, cls: str, items: list[AssignedResource]) -> list[str]: ...
    async def can_undefine(self, *, cls: str) -> bool: ...
    async def set(
        self, *, cls: str, key: dict[str, Any], values: dict[str, Any], stored: dict[str, Any] | None = ...
    ) -> ReportedAttributes: ...
    async def define(self, *, cls: str, key: dict[str, Any], values: dict[str, Any]) -> ReportedAttributes: ...
    async def undefine(
        self, *, cls: str, key: dict[str, Any], stored: dict[str, Any] | None = ...
    ) -> ReportedAttributes: ...
    async def save(self, *, cls: str, items: list[AssignedResource], point: SavePoint) -> list[str]: ...
    async def restore(
        self, *, cls: str, key: dict[str, Any], point: SavePoint, stored: dict[str, Any] | None = ...
    ) -> ReportedAttributes: ...
    async def has_removal_copy(self, *, cls: str, items: list[AssignedResource]) -> list[bool | None]: ...
    async def preview(
        self,
        *,
        cls: str,
        items: list[AssignedResource],
        declared: list[AssignedResource],
        is_removal: bool = ...,
        wants_attributes: bool = ...,
        wants_diffs: bool = ...,
    ) -> list[ReportedPreview]: ...
    async def action(
        self,
        *,
        cls: str,
        key: dict[str, Any],
        name: str,
        arguments: dict[str, Any] | None = ...,
        stored: dict[str, Any] | None = ...,
        run: str = ...,
        below_admin: bool = ...,
        process_tag: str = ...,
    ) -> ReportedResult: ...
    async def running(self) -> list[RunningOperation]: ...
    async def cancel(self, *, run: str) -> None: ...
    async def drain(self, *, wait: float = ..., hold: float = ...) -> list[RunningOperation]: ...


call_controller = Interface("controller", ControllerMethods)
"""Needs `service="controller.NAME"`."""
