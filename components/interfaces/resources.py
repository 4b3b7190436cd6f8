"""The methods and results of the service `resources`.

`class_`, `ls`, `show`, `select_local` and `controllers` are declared in `controllers/schema/queries.py`, and the
methods that only Resource Managers call in `components/resources/peers.py`.
"""

from contextlib import suppress
from enum import Enum
from typing import Annotated, Any, Protocol

import msgspec
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from covey.controllers.schema.key_notation import Key
from covey.controllers.schema.queries import LastKnown, Progress, ResourceQueries, Row, Scope
from covey.errors import CoveyError
from msgspec import UNSET

from .cluster_file import Change
from .conditions import ConditionMethods
from .health import Finding
from .rollouts import RolloutMethods

ACTOR_LOCKS = "covey.actor:"
"""With a controller's name, this is the lock whose holder acts for its cluster-scoped classes."""


RunState = Annotated[str, one_of("queued", "running", "cancelling", "done", "failed", "cancelled", "timeout")]


class ClassSummary(msgspec.Struct):
    """One version of a class and the nodes that have it."""

    cls: str = msgspec.field(name="class")
    version: int
    controller: str
    nodes: list[int]
    scope: Maybe[Scope] = UNSET
    cluster_scoped: Maybe[bool] = UNSET
    node_names: Maybe[list[str]] = UNSET


class ClassListing(Result, frozen=True):
    """The classes of the cluster. `told` has the nodes that have reported theirs."""

    items: list[ClassSummary]
    warnings: list[str]
    told: list[int]


class ActorStatus(Result, frozen=True):
    """The node that acts for a controller's cluster-scoped classes and its fencing token, or else the `reason`."""

    controller: str
    classes: list[str]
    node: int | None = None
    node_name: str | None = None
    token: int | None = None
    reason: str = ""
    warnings: list[str] = []


class CandidateStatus(Result, frozen=True):
    """Whether a node acts for a controller, or else the `obstacle` that keeps it from queuing for the lock."""

    is_acting: bool = False
    obstacle: str = ""
    warning: str = ""


class ResourceEvent(Result, frozen=True):
    """A change of a resource. `attributes` is its new state."""

    type: str
    cls: str = msgspec.field(name="class")
    id: str
    key: dict[str, Any]
    node: int
    attributes: dict[str, Any]


class StoredEvent(ResourceEvent, frozen=True):
    """A change in the registry: `changed`, `gone` or `deleted`."""

    revision: int | None


class StoredEvents(Result, frozen=True):
    """The changes in a range of revisions. Resume from `to + 1`."""

    from_: int = msgspec.field(name="from")
    to: int
    events: list[StoredEvent]


class LocalChange(ResourceEvent, frozen=True):
    """A change that a node has seen. `changed` names the attributes."""

    type: Annotated[str, one_of("appeared", "changed", "gone")]
    changed: list[str]
    unreadable: Maybe[bool] = UNSET
    unreadable_since: Maybe[Time] = UNSET
    reason: Maybe[str] = UNSET
    last_known: Maybe[dict[str, LastKnown]] = UNSET


class LocalChanges(Result, frozen=True):
    """A node's changes, and the least number that were `missed`. Resume with this `token` and `since=to`."""

    token: str
    to: int
    missed: int
    events: list[LocalChange]


class DiscoveryOutcome(Result, frozen=True):
    """How the discovery of one controller has ended."""

    name: str
    state: Annotated[str, one_of("done", "failed", "late")]
    reason: str


class DeclaredResource(Result, frozen=True):
    """The name of a declaration in the cluster file, and its resource."""

    name: str
    cls: str = msgspec.field(name="class")
    key: str


class DeclaredDifference(DeclaredResource, frozen=True):
    """A declared resource whose `state` is missing, different, failed, invalid, unknown or pending.

    `is_left` marks a difference that the node is meant to leave, as on a standby or with `drift: report`.
    `is_in_flight` marks a pending removal with a call that may still take effect, so that it is too late to cancel.
    `is_in_progress` marks one that the node is working on, or was told to try again.
    """

    state: str
    attributes: list[str]
    message: str
    hint: str
    is_left: Maybe[bool] = UNSET
    is_in_flight: Maybe[bool] = UNSET
    is_in_progress: Maybe[bool] = UNSET


REMOVING, NOT_REMOVED = "removing", "not_removed"
"""The further states of a `DeclaredDifference`: a pending removal before and after a failed attempt."""


class KeptResource(msgspec.Struct):
    """A resource whose pending removal was given up on some nodes."""

    cls: str = msgspec.field(name="class")
    key: str
    nodes: list[int]
    node_names: Maybe[list[str]] = UNSET
    is_in_flight: Maybe[bool] = UNSET
    """Marks a resource that a call which was already sent may still remove."""


class DeclaredValues(Result, frozen=True):
    """What the declaration `name` asks of a resource on its node, without the sensitive values."""

    name: str
    values: dict[str, Any]
    difference: DeclaredDifference | None


class DeclaredCorrection(DeclaredResource, frozen=True):
    """A correction of drift."""

    message: str
    at: Time


class DeclaredStatus(Result, frozen=True):
    """How a node's resources compare with the `count` declarations that concern it."""

    count: int
    items: list[DeclaredDifference]
    corrected: list[DeclaredCorrection]


class Origin(Enum):
    """Where a declared resource came from."""

    CREATED = "created"
    ADOPTED = "adopted"
    """Its node has no record of creating it."""
    FOREIGN = "foreign"
    """It was found, and its adoption has failed or has never reached its node."""
    UNKNOWN = "unknown"
    """Its node cannot be asked, or cannot identify it."""


class Ability(Enum):
    """What a class can do with a resource."""

    RESTORE = "restore"
    """It can delete it, and save and restore it."""
    DELETE = "delete"
    NONE = "none"
    """Its controller has no `undefine`."""
    MANAGE = "manage"
    """It only manages what something else provides, as with systemd units."""


class DeclaredChange(DeclaredResource, frozen=True, omit_defaults=True):
    """A node's facts about a resource, from which its fate is decided. `action` and `diffs` are as in `NodeChange`.

    `note` describes the difference, and `failure` says why the change will fail. `warnings` are the controller's. For a
    release, they are about its removal.
    """

    action: str
    note: str
    diffs: Maybe[dict[str, list[str]]] = UNSET
    failure: str = ""
    warnings: tuple[str, ...] = ()
    is_offline: bool = False
    """Marks a row that the planning node has made for a node that it cannot ask."""
    awaits_value: bool = False
    """Whether the action is `unknown` only because the value of a reference is."""
    restores_copy: Maybe[bool] = UNSET
    """Whether a `define` brings a deleted resource back from its copy."""
    has_copy: Maybe[bool] = UNSET
    """Whether there is a copy from an earlier deletion, which this change passes over or replaces, if that is known."""
    has_earlier_original: bool = False
    """Whether an original was saved under other options. For a `set`, it also means that this replaces it."""
    loss: str = ""
    """Which data the controller expects the change, or the removal, to destroy for good."""

    # The rest is about a released resource.
    origin: Origin = Origin.UNKNOWN
    ability: Ability | None = None
    is_failed: bool = False
    """Whether a failed change has defined it."""
    is_unlisted: bool = False
    """Whether its failed creation may still appear, within its class's `settle` time."""
    stays: str = ""
    """Why the controller would decline to delete it."""
    overwritten: dict[str, str] = {}
    """As text, the values that covey has found and replaced, if it cannot be restored."""
    has_original: Maybe[bool] = UNSET
    """Whether it was saved, which precedes covey's first change if its class is restorable."""
    managed_since: int | None = None
    """The version of the settings at which the node's record of it begins."""
    has_had_other_options: bool = False
    """Whether the controller's options have changed since then."""
    has_other_options: bool = False
    """Whether the node has yet to adopt it under those options."""


class RunError(Result, frozen=True):
    """Why an action has failed."""

    code: str
    message: str
    hint: str


class ProgressReport(Result, frozen=True):
    """A report of an action, numbered from 1."""

    number: int
    message: str
    fraction: float | None


class ActionOutcome(msgspec.Struct, kw_only=True):
    """The response to `run`. Only that of a detached action has the fields that `ActionRun` requires.

    `secret_fields` names the result's fields to hide although they are not declared sensitive.
    """

    run: Maybe[str] = UNSET
    cls: str = msgspec.field(name="class")
    id: str
    key: dict[str, Any]
    node: int
    action: str
    state: Maybe[RunState] = UNSET
    who: Maybe[str] = UNSET
    uid: Maybe[int] = UNSET
    submitted: Maybe[Time] = UNSET
    started: Maybe[Time | None] = UNSET
    ended: Maybe[Time | None] = UNSET
    progress: Maybe[Progress | None] = UNSET
    result: dict[str, Any] | None
    error: Maybe[RunError | None] = UNSET
    secret_fields: Maybe[list[str]] = UNSET
    warnings: Maybe[list[str]] = UNSET
    node_name: Maybe[str] = UNSET


class ActionRun(ActionOutcome, kw_only=True):
    """A queued, running or finished action, with its sensitive results redacted. Only `action_wait` has `reports`."""

    run: str
    state: RunState
    who: str
    uid: int
    submitted: Time
    started: Time | None
    ended: Time | None
    progress: Progress | None
    error: RunError | None
    warnings: list[str]
    reports: Maybe[list[ProgressReport]] = UNSET


class ActionListing(Result, frozen=True):
    """Actions in the order of submission."""

    items: list[ActionRun]
    warnings: list[str]


class Purged(Result, frozen=True):
    """The numbers of deleted resources and alerts, the `skipped` nodes, and the `conditions` that stay defined."""

    name: str
    classes: list[str]
    resources: int
    alerts: int
    skipped: list[int]
    conditions: list[str]


ANY_CHANGE = "*change"
"""Stands for `set`, `define` and `undefine` as the `action` of `deadline`. No action can have this name."""

CHANGE_MARGIN_SECONDS = 20.0
"""The time for a change to reach its controller, and for the result to be stored."""


async def change_timeout(resources: ResourcesMethods, cls: str) -> float:
    """Return how long a client waits for `set`, `define` or `undefine` by default."""
    deadline = 10.0
    with suppress(CoveyError):  # The change itself will report the error.
        deadline = max(deadline, await resources.deadline(cls=cls, action=ANY_CHANGE))
    return deadline + CHANGE_MARGIN_SECONDS


class ResourcesMethods(ResourceQueries, ConditionMethods, RolloutMethods, Protocol):
    """The handlers are in `components/resources/`."""

    # service.py
    async def classes(self) -> ClassListing: ...
    async def content(self, *, reference: str) -> bytes: ...
    async def content_missing(self, *, references: list[str]) -> list[str]: ...
    async def content_stage(self, *, contents: list[bytes]) -> None: ...
    async def content_commit(self, *, references: list[str]) -> None: ...
    async def content_show(self, *, changes: list[Change]) -> list[Change]: ...
    async def deadline(
        self, *, cls: str = ..., key: Key = ..., of_node: int | None = ..., action: str = ...
    ) -> float: ...
    async def watch(
        self,
        *,
        cls: str = ...,
        from_revision: int | None = ...,
        wait: float = ...,
        select: str = ...,
        of_node: int | None = ...,
    ) -> StoredEvents: ...
    async def actors(self) -> list[ActorStatus]: ...
    async def watch_local(
        self, *, cls: str, select: str = ..., token: str = ..., since: int = ..., wait: float = ...
    ) -> LocalChanges: ...
    async def declared(self, *, fresh: bool = ..., wait: float = ..., actor: str = ...) -> DeclaredStatus: ...
    async def findings(self) -> list[Finding]: ...
    async def misfits(self, *, controller: str, planned: list[dict[str, Any]] | None = ...) -> list[str]: ...
    async def rollout_findings(self) -> list[Finding]: ...
    async def declaration(self, *, cls: str, resource: str) -> DeclaredValues | None: ...
    async def rediscover(self, *, cls: str) -> None: ...
    async def refresh(self, *, wait: float = ...) -> list[DiscoveryOutcome]: ...
    async def discover(self, *, wait: float | None = ...) -> list[DiscoveryOutcome]: ...
    async def set(
        self, *, cls: str, key: Key, values: dict[str, Any], of_node: int | None = ..., as_text: bool = ...
    ) -> Row: ...
    async def define(
        self, *, cls: str, values: dict[str, Any], of_node: int | None = ..., as_text: bool = ...
    ) -> Row: ...
    async def keep(self, *, cls: str, key: str, of_node: int | None = ...) -> KeptResource: ...
    async def spell_out_units(self, *, entries: dict[str, Any]) -> dict[str, Any]: ...
    async def undefine(
        self, *, cls: str, key: Key, of_node: int | None = ..., force: bool = ..., if_reversible: bool = ...
    ) -> Row: ...
    async def run(
        self,
        *,
        cls: str,
        key: Key,
        action: str,
        arguments: dict[str, Any] = ...,
        of_node: int | None = ...,
        as_text: bool = ...,
        detach: bool = ...,
        force: bool = ...,
    ) -> ActionOutcome: ...

    # rpc/action_rpc.py
    async def actions(self, *, cls: str = ..., of_node: int | None = ..., limit: int = ...) -> ActionListing: ...
    async def action_wait(self, *, run: str, after: int | None = ..., wait: float = ...) -> ActionRun: ...
    async def action_cancel(self, *, run: str) -> ActionRun: ...

    # rpc/condition_rpc.py
    async def purge(self, *, name: str, skip_offline: bool = ..., plan: bool = ...) -> Purged: ...


call_resources = Interface("resources", ResourcesMethods)
