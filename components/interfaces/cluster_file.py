"""The methods and results of `dcm` for the cluster file, its history and drift."""

from collections.abc import Collection
from typing import Annotated, Any, Literal, Protocol, TypedDict

import msgspec
from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from covey.controllers.packages.platform import Platform
from msgspec import UNSET

from .fates import Cause, Fate
from .rollouts import ROLLOUT_STATES, RolloutStatus


class Change(Result, frozen=True):
    """A change of one object. `before` and `after` are written as in the file, or None.

    `owner` is the object's owner, if it has one. `previous_owner` is present if the change replaces that.
    """

    section: str
    name: str
    action: Literal["create", "update", "delete"]
    before: Any = None
    after: Any = None
    owner: Maybe[str] = UNSET
    previous_owner: Maybe[str | None] = UNSET
    matching_nodes: Maybe[list[str]] = UNSET
    """In a plan, the nodes that match now if `after` selects its nodes by labels."""


class ContentSource(Result, frozen=True, omit_defaults=True):
    """The file of a value `{source: PATH}` as the client has read it, or the `problem` that prevented that."""

    reference: str = ""
    is_private: bool = False
    has_private_key: bool = False
    problem: str = ""
    hint: Maybe[str] = UNSET


class NodeChange(Result, frozen=True):
    """What some nodes will do to a resource because of the entry `name`.

    `skip` leaves a difference as it is, and `release` leaves a resource that is no longer declared. The `note` of a
    release, if any, says why the resource must not be undefined after this apply. A client makes a confirmed release
    `undefine`. That row differs from one about a removal of an earlier apply in having a `removal`.
    `diffs` has the lines of a unified diff for each attribute whose long text differs on these nodes.
    `is_adopted` marks a released resource that covey is not known to have created.
    """

    section: str
    name: str
    nodes: list[str]
    cls: str = msgspec.field(name="class")
    key: str
    action: Annotated[str, one_of("define", "set", "skip", "release", "undefine", "unknown")]
    note: str
    diffs: Maybe[dict[str, list[str]]] = UNSET
    is_adopted: Maybe[bool] = UNSET
    removal: Maybe[Annotated[str, one_of("delete", "restore", "leave", "refuse")]] = UNSET
    """What `--undefine` does with a released resource, or would do. `removal_note` explains it."""
    removal_note: Maybe[str] = UNSET
    is_irreversible: Maybe[bool] = UNSET
    """Marks a step after which covey cannot bring some data back: its own, or that of a saved copy."""
    is_correction: Maybe[bool] = UNSET
    """Marks a step for an unchanged declaration of the file. No rollout of the apply includes it."""
    references: Maybe[dict[str, str]] = UNSET
    """The value of each reference of the declaration on these nodes as text, or "known after apply"."""
    halted_step: Maybe[str] = UNSET
    """The id of a deletion or a restore whose one attempt has failed."""
    next_action: Maybe[Annotated[str, one_of("define", "undefine")]] = UNSET
    """Present if the apply may permit another attempt. It is the row's `action` if `attempts` has `halted_step`."""
    fate: Maybe[Fate] = UNSET
    """What the nodes do. `removal`, `removal_note` and `is_irreversible` follow from it."""

    @property
    def outcome(self) -> str:
        """The outcome of the `fate`."""
        return self.fate.outcome if self.fate else "unknown"

    def has_cause(self, cause: Cause) -> bool:
        """Return whether the fate has a cause."""
        return self.fate is not UNSET and cause in self.fate.causes

    @property
    def is_another_attempt(self) -> bool:
        """Whether the row repeats a halted step."""
        return self.action == self.next_action


class Effect(Result, frozen=True):
    """What a change does to a service, or to a resource such as a unit. Unless it is `certain`, it only may.

    `node` is None if it is not known yet, and `to` is the likely destination of a move. `run` stands for any other
    action. After `pending_restart`, the service runs with its earlier settings until it is restarted. An effect
    that `is_hazard` is an outage that lasts, and that is not the purpose of the command.
    """

    service: str
    node: str | None
    action: Annotated[str, one_of("stop", "restart", "move", "start", "run", "pending_restart", "block_commits")]
    certain: bool
    note: str = ""
    to: str | None = None
    is_hazard: Maybe[bool] = UNSET

    @property
    def interrupts(self) -> bool:
        """Whether something that serves now stops doing so, if only for a moment."""
        return self.action in ("stop", "restart", "move", "block_commits")


Question = Literal["change", "deletion", "interruption", "hazard"]
"""What a caller wants to confirm before it is committed."""


class Conditions(TypedDict, total=False):
    """The arguments that make an apply conditional."""

    if_version: int
    ask: list[Question]
    confirmed: str
    undefine: list[tuple[str, str, str]]
    attempts: list[str]
    if_reversible: bool


class CancelledRemoval(Result, frozen=True):
    """A resource whose pending removal ends, on some nodes or on all. `name` is that of its former declaration."""

    name: str
    cls: str = msgspec.field(name="class")
    key: str
    is_in_flight: Maybe[bool] = UNSET
    """Marks a resource that a call which was already sent may still remove. Only further attempts are cancelled."""


class Applied(Result, frozen=True, kw_only=True):
    """What an apply has changed, or would change. `kept` names the objects that the file omits, by section.

    `current_version` is that of the settings after the call, or 0. A plan's `digest` identifies its changes,
    interruptions and irreversible steps.
    """

    plan: bool
    changed: bool
    changes: list[Change]
    node_changes: list[NodeChange] = []
    kept: dict[str, list[str]]
    services: Maybe[list[str]] = UNSET
    """The failover services that the file has, changed or not."""
    revision: int | None
    warnings: Maybe[list[str]] = UNSET
    effects: list[Effect] = []
    current_version: Maybe[int] = UNSET
    digest: Maybe[str] = UNSET
    rollout: Maybe[RolloutStatus] = UNSET
    """A client adds this, after it has waited or if the rollout continues."""
    unfinished: dict[str, list[str]] = {}
    """By section, the objects of the file that an earlier apply has not brought to all nodes."""
    owner: Maybe[str] = UNSET
    """The owner that the file names, or to which the rollback is limited."""
    owners: Maybe[list[str]] = UNSET
    """The owners whose entries change."""
    cancelled_removals: Maybe[list[CancelledRemoval]] = UNSET
    """These are not settings, so they do not count for `changed`."""

    def raises(self, questions: Collection[Question]) -> bool:
        """Return whether it includes any of the given kinds: "change", "deletion", "interruption" or "hazard"."""
        found: dict[Question, bool] = {
            "change": self.changed,
            "deletion": any(change.action == "delete" for change in self.changes),
            "interruption": any(effect.interrupts for effect in self.effects),
            "hazard": any(effect.is_hazard for effect in self.effects),
        }
        return any(found[question] for question in questions)


class RolledBack(Applied, frozen=True, kw_only=True):
    """The result of applying an earlier version."""

    version: int


class Origin(Result, frozen=True):
    """The command that changes settings, and the user and node of its caller."""

    command: str
    uid: int
    node: int


class ChangeSummary(Result, frozen=True):
    """A change without its values."""

    section: str
    name: str
    action: Annotated[str, one_of("create", "update", "delete")]
    owner: Maybe[str] = UNSET
    previous_owner: Maybe[str | None] = UNSET


class VersionSummary(Result, frozen=True):
    """Who changed what in a version of the settings. `changes` has the first ones, and `count` covers all."""

    version: int
    at: Time
    by: str
    command: str
    count: int
    changes: list[ChangeSummary]
    owners: Maybe[list[str]] = UNSET
    """The owners whose entries it has changed."""
    rollout: Maybe[Annotated[str, one_of(*ROLLOUT_STATES, "rolled_back", "replaced", "skipped")]] = UNSET
    """How the rollout of its declarations has ended, or its present state. `skipped` refers to a removal."""
    skipped_removals: Maybe[list[str]] = UNSET
    """The former declarations whose resources have stayed, for the last few versions that have some."""

    @property
    def rollback_to(self) -> int | None:
        """The target version if a rollback has created this version, and otherwise None."""
        match self.command.split():
            case ["cluster", "rollback", number, *_] if number.isdecimal():
                return int(number)
        return None


class VersionDiff(Result, frozen=True):
    """The changes between two versions. `to` is None for the current settings."""

    from_: int = msgspec.field(name="from")
    to: int | None
    changes: list[Change]
    warnings: Maybe[list[str]] = UNSET


class NodeDifference(Result, frozen=True):
    """Something that differs on a node, or could not be checked. `name` tells those of one `kind` apart."""

    node: int
    node_name: str
    kind: str
    message: str
    hint: str
    name: str
    state: Annotated[str, one_of("differs", "unknown")]


class NodeCorrection(Result, frozen=True):
    """A declared resource that had drifted, and that its node has restored."""

    node: int
    node_name: str
    name: str
    at: Time
    message: str


class Drift(Result, frozen=True):
    """The comparison of all `nodes`. One that does not respond counts as a difference.

    `other_clusters` has the cluster of each node that is in another one, by the node's name. Those are not compared.
    """

    clean: bool
    nodes: int
    differences: list[NodeDifference]
    corrected: list[NodeCorrection]
    other_clusters: Maybe[dict[str, str]] = UNSET


class SettingsStatus(Result, frozen=True):
    """The cluster's section `controllers` as a node runs it.

    `pending` says why that is not the newest. `overrides` names the settings in which the node file departs from it.
    """

    controllers: dict[str, dict[str, Any]]
    pending: str
    overrides: list[str]
    not_installed: list[str]


class Contributions(Result, frozen=True):
    """What a component adds to covey's own functions. `covey.Component` describes the fields."""

    name: str
    features: tuple[str, ...] = ()
    findings: dict[str, str] = {}
    in_use: tuple[str, ...] = ()
    public_settings: tuple[str, ...] = ()


class ClusterFileMethods(Protocol):
    """The handlers are in `components/management/cluster_file/`, except for the last three."""

    # apply.py
    async def cluster_apply(
        self,
        *,
        text: str,
        file: str = ...,
        plan: bool = ...,
        prune: bool = ...,
        sections: list[str] | None = ...,
        sources: dict[str, ContentSource] | None = ...,
        if_version: int | None = ...,
        ask: list[Question] | None = ...,
        confirmed: str | None = ...,
        undefine: list[tuple[str, str, str]] | None = ...,
        take_over: bool = ...,
        attempts: list[str] | None = ...,
        if_reversible: bool = ...,
    ) -> Applied: ...
    async def cluster_rollback(
        self,
        *,
        version: int | None = ...,
        owner: str | None = ...,
        plan: bool = ...,
        if_version: int | None = ...,
        ask: list[Question] | None = ...,
        confirmed: str | None = ...,
        undefine: list[tuple[str, str, str]] | None = ...,
        attempts: list[str] | None = ...,
        if_reversible: bool = ...,
    ) -> RolledBack: ...
    async def cluster_halted_steps(self) -> list[NodeChange]: ...
    async def cluster_dump(self, *, version: int | None = ..., owner: str | None = ...) -> dict[str, Any]: ...

    # history/handlers.py
    async def cluster_history(self, *, owner: str | None = ...) -> list[VersionSummary]: ...
    async def cluster_diff(self, *, old: int, new: int | None = ..., owner: str | None = ...) -> VersionDiff: ...
    async def settings_commit(
        self, *, compare: list[dict[str, Any]], then: list[dict[str, Any]], changes: list[Change], origin: Origin
    ) -> bool: ...

    # drift/handlers.py
    async def cluster_drift(self) -> Drift: ...

    # application_section.py
    async def applications_catch_up(self) -> None: ...

    # controller_settings.py
    async def settings_status(self) -> SettingsStatus: ...
    async def controllers_wait(self, *, digest: str, names: list[str]) -> list[str]: ...
    async def controllers_catch_up(self) -> None: ...
    async def controller_is_current(self, *, name: str) -> bool: ...

    # components/daemon/hosting/feature_handlers.py
    async def version(self) -> str: ...
    async def features(self) -> list[str]: ...
    async def contributions(self) -> list[Contributions]: ...
    async def platform(self) -> Platform: ...
    async def package_permit(self) -> None: ...
