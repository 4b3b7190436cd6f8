"""The methods of the service `resources` that controllers call, and their results.

They are declared here because controllers cannot import the components. `components/interfaces/resources.py` adds the
other methods.
"""

from typing import Annotated, Any, Protocol

import msgspec
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from msgspec import UNSET

from .classes import ClassDescription, from_wire, to_wire
from .key_notation import Key

Scope = Annotated[str, one_of("cluster", "node")]
"""What a health class describes. Other classes have no scope."""


class ClassDetails(ClassDescription, frozen=True, kw_only=True, omit_defaults=True):
    """A class and the nodes that have it. A request with `here` gets no `nodes`."""

    nodes: list[int] = []
    scope: Maybe[Scope] = UNSET

    def to_description(self) -> ClassDescription:
        """Return the description alone, with its real types."""
        return from_wire(to_wire(self))


class LastKnown(Result, frozen=True):
    """The last value of an attribute that is unknown now."""

    value: Any
    age_s: float


class Row(msgspec.Struct):
    """A resource. It is mutable, because a listing completes its rows in steps, and commands fill in `node_name`.

    `attributes` includes the key. `age_s` is the age of the dynamic attributes (or of the discovery, if there are
    none), and None if the node did not respond. `since` is when it went missing. Only a single row has `warnings`.
    """

    cls: str = msgspec.field(name="class")
    id: str
    key: dict[str, Any]
    node: int
    attributes: dict[str, Any]
    age_s: float | None
    reason: Maybe[str] = UNSET
    unreadable: Maybe[bool] = UNSET
    unreadable_since: Maybe[Time] = UNSET
    last_known: Maybe[dict[str, LastKnown]] = UNSET
    unapplied: Maybe[dict[str, Any]] = UNSET
    gone: Maybe[bool] = UNSET
    since: Maybe[Time | None] = UNSET
    orphaned: Maybe[bool] = UNSET
    class_version: Maybe[int] = UNSET
    units: Maybe[dict[str, str]] = UNSET
    warnings: Maybe[list[str]] = UNSET
    node_name: Maybe[str] = UNSET


class RowListing(Result, frozen=True):
    """Resources, sorted by node and key."""

    items: list[Row]
    warnings: list[str]


class LocalSelection(Result, frozen=True):
    """The resources of one node that match an expression, and their read errors.

    With `undiscovered` or `partial`, the registry may have further resources from before a restart.
    """

    items: list[Row]
    reasons: list[str]
    undiscovered: Maybe[bool] = UNSET
    partial: Maybe[bool] = UNSET
    standby: Maybe[bool] = UNSET
    """Whether the class is cluster-scoped, and this node is not its actor."""


class ControllerSummary(Result, frozen=True):
    """A controller as the Resource Manager of its node sees it."""

    name: str
    state: str
    reason: str
    classes: list[str]
    resources: int


class Progress(Result, frozen=True):
    """What a running action has reported."""

    message: str
    fraction: float | None


class AssignedResource(Result, frozen=True):
    """A declared resource of one node, with its values in normal form."""

    key: dict[str, Any]
    values: dict[str, Any]


class AssignedResources(Result, frozen=True):
    """The declared resources of a class. `items` is None if the caller has this `version` already."""

    version: str
    items: list[AssignedResource] | None = None


class ClusterMember(Result, frozen=True):
    """The fields of a `covey.Member`."""

    name: str
    address: str
    online: bool
    number: int
    labels: Maybe[dict[str, str]] = UNSET


class ResourceQueries(Protocol):
    """The handlers are in `components/resources/`: `service.py` and `rpc/action_rpc.py`."""

    async def class_(self, *, cls: str, here: bool = ..., of_node: int | None = ...) -> ClassDetails: ...
    async def ls(
        self, *, cls: str, of_node: int | None = ..., fresh: bool = ..., select: str = ..., gone: bool = ...
    ) -> RowListing: ...
    async def show(self, *, cls: str, key: Key, of_node: int | None = ..., fresh: bool = ...) -> Row: ...
    async def select_local(self, *, cls: str, select: str, fresh: bool = ..., wait: float = ...) -> LocalSelection: ...
    async def controllers(self) -> list[ControllerSummary]: ...
    async def declared_local(self, *, cls: str, known: str = ...) -> AssignedResources: ...
    async def members(self) -> list[ClusterMember]: ...
    async def content(self, *, reference: str) -> bytes: ...
    async def action_progress(self, *, run: str, reports: list[Progress]) -> None: ...


query_resources = Interface("resources", ResourceQueries)
