"""The inputs of the alerts' state machines, and the methods that only other Resource Managers call for alerts."""

from typing import Protocol

import msgspec
from covey.bus.rpc.typed.interface import Interface
from covey.components.interfaces.conditions import Silence
from covey.components.resources.messages import SERVICE
from covey.controllers.schema.queries import RowListing

from .definitions import Condition, Record, Response, Webhook


class ConditionsChanged(msgspec.Struct, frozen=True):
    """The conditions with their revisions and the responses, by name, and the revision of the last clearing.

    `other_revisions` has the conditions that are evaluated elsewhere, and `undecodable` those of a newer release.
    `recovered_at` is the Unix time of a recent restore or forced recovery of the registry, or 0. `knows_own_starts`
    means that this node remembers what it had sent before, and `knows_all_starts` that there is no other sender either.
    For the cluster-wide health classes, `doubted_ids` replaces both with the rows that a lost node may have reported.
    """

    conditions: dict[str, tuple[Condition, int]]
    responses: dict[str, Response] = {}
    cleared_revision: int = 0
    silences: tuple[Silence, ...] = ()
    other_revisions: dict[str, int] = {}
    undecodable: frozenset[str] = frozenset()
    recovered_at: int = 0
    knows_own_starts: bool = False
    knows_all_starts: bool = False
    doubted_ids: dict[str, frozenset[str]] = {}


class ResponsesFinished(msgspec.Struct, frozen=True):
    """The attempt `id` to run a response has ended on `node`. Its receiver asks for a pause of `retry_after` s.

    `skipped` means that the response did not apply, and `node_name` is the name that it gave the alert's node.
    `is_permanent` means that the failure must not be retried.
    """

    id: str
    node: int
    outcome: str
    failed: bool = False
    retry_after: float = 0.0
    skipped: bool = False
    node_name: str = ""
    is_permanent: bool = False


class Undecided(msgspec.Struct):
    """The `count` resources of a node that lack the attributes `names`. `ids` has those with an alert record."""

    condition: str
    unreadable: bool
    names: list[str]
    reason: str
    count: int
    ids: list[str]


class AlertPeerMethods(Protocol):
    """The handlers are in `rpc/condition_rpc.py`."""

    async def undecided_local(self) -> list[Undecided]: ...
    async def health_local(self) -> RowListing: ...
    async def health_alerts_local(self) -> list[Record]: ...
    async def check_webhooks(self, *, webhooks: dict[str, Webhook]) -> dict[str, str]: ...


call_alert_peer = Interface(SERVICE, AlertPeerMethods)
