"""The methods of the service `resources` that only Resource Managers call, and their results."""

from typing import Protocol

import msgspec

from ...bus.rpc.interface import Interface
from ...controllers.schema.queries import RowListing
from ..alerts.definitions import Record, Webhook
from ..interfaces.resources import ActionRun, ResourcesMethods
from .messages import SERVICE, ChangeRequest
from .model.rows import DynamicValues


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

    # rpc/action_rpc.py
    async def actions_local(self, *, cls: str = ..., run: str = ..., limit: int = ...) -> list[ActionRun]: ...
    async def wait_local(self, *, run: str, after: int | None, wait: float) -> ActionRun: ...
    async def cancel_local(self, *, run: str, who: str, uid: int) -> ActionRun: ...
    async def withdraw_local(self, *, run: str) -> None: ...
    async def detach_local(self, *, change: ChangeRequest, who: str, uid: int) -> ActionRun: ...

    # rpc/condition_rpc.py
    async def undecided_local(self) -> list[Undecided]: ...
    async def health_alerts_local(self) -> list[Record]: ...
    async def check_webhooks(self, *, webhooks: dict[str, Webhook]) -> dict[str, str]: ...


call_peer = Interface(SERVICE, PeerMethods)
