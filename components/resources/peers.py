"""The methods of the service `resources` that only Resource Managers call, and their results."""

from typing import Any, Protocol

import msgspec
from msgspec import UNSET

from ...bus.rpc.interface import Interface
from ...bus.rpc.results import Maybe, Result
from ...controllers.schema.queries import LastKnown, RowListing
from ..interfaces.resources import ActionRun, DeclaredChange, ResourcesMethods
from .declared.declaration import Declaration
from .messages import SERVICE, ChangeRequest
from .model.condition_definitions import Record, Webhook


class DynamicValues(Result, frozen=True, kw_only=True):
    """The dynamic attributes of a resource, and what else they add to its `Row`. `warning` concerns the whole class."""

    unreadable: Maybe[bool] = UNSET
    unreadable_since: Maybe[str] = UNSET
    last_known: Maybe[dict[str, LastKnown]] = UNSET
    unapplied: Maybe[dict[str, Any]] = UNSET
    warning: Maybe[str] = UNSET
    id: str
    attributes: dict[str, Any]
    age_s: float | None
    reason: str
    gone: Maybe[bool] = UNSET
    since: Maybe[str] = UNSET


class Undecided(msgspec.Struct):
    """The `count` resources of a node that lack the attributes `names`. `ids` has those with an alert record."""

    condition: str
    unreadable: bool
    names: list[str]
    reason: str
    count: int
    ids: list[str]


class PeerMethods(ResourcesMethods, Protocol):
    """All methods of `resources`. `change_local` returns a `Row` or, for an action, an `ActionOutcome`."""

    # service.py
    async def read_local(
        self, *, cls: str, ids: tuple[str, ...] = ..., fresh: bool = ..., wait: float = ...
    ) -> list[DynamicValues]: ...
    async def deadline_local(self, *, cls: str, ids: tuple[str, ...] = ..., action: str = ...) -> float: ...
    async def health_local(self) -> RowListing: ...
    async def change_local(self, *, change: ChangeRequest, who: str, uid: int) -> object: ...
    async def declared_preview(
        self, *, before: dict[str, Declaration], after: dict[str, Declaration]
    ) -> list[DeclaredChange]: ...

    # rpc/action_rpc.py
    async def actions_local(self, *, cls: str = ..., run: str = ..., limit: int = ...) -> list[ActionRun]: ...
    async def wait_local(self, *, run: str, after: int | None, wait: float) -> ActionRun: ...
    async def cancel_local(self, *, run: str, who: str, uid: int) -> ActionRun: ...
    async def detach_local(self, *, change: ChangeRequest, who: str, uid: int) -> ActionRun: ...

    # rpc/condition_rpc.py
    async def undecided_local(self) -> list[Undecided]: ...
    async def health_alerts_local(self) -> list[Record]: ...
    async def check_webhooks(self, *, webhooks: dict[str, Webhook]) -> dict[str, str]: ...


call_peer = Interface(SERVICE, PeerMethods)
