"""The Resource Manager's messages and state machine inputs. Any component may import this module.

Calls to controllers and the registry are modelled as messages, so that both can be simulated. A response repeats the
`id` of its request. The state machine handles timeouts and ignores duplicate or stale responses.
"""

from collections.abc import Mapping
from typing import Any, Literal

import msgspec
from covey.bus.machine import Message
from covey.bus.messages import Role
from covey.controllers.schema.catalog import Versions
from covey.controllers.schema.classes import Field

SERVICE = "resources"
GROUP = "sys.resources"
PREFIX = "/resources/"
ROLLOUT_KEY = "/declared-rollout/progress"
"""The progress of the last rollout of declarations."""

APPLIED_PREFIX = "/declared-applied/"
"""Under `NODE/digests`, each node has the declarations with `drift: report` that it has applied."""


# --- to and from a controller -----------------------------------------------------------------------------------


class Describe(Message, frozen=True):
    """Request a controller's class descriptions. Response: `Described` or `CallFailed`."""

    id: str


class Described(Message, frozen=True):
    """A controller's class descriptions, in wire form, and the settings for calling it."""

    id: str
    classes: tuple[dict[str, Any], ...]
    discover_deadline: float | None = None
    pushes: bool = False
    single_threaded: bool = False
    setup_hooks: int = 0
    options_digest: str = ""


class Discover(Message, frozen=True):
    """Request a discovery. Response: one `Discovered` per page, or `CallFailed`."""

    id: str
    deadline: float


class Discovered(Message, frozen=True):
    """A discovery result with its RFC 3339 time. `findings` describes discarded values.

    `cached` marks a result cached from the previous cluster. It is written at once, then discovery runs again.
    `more` marks a page that is not the last. `outstanding` is as in the controller's `DiscoveryPage`.
    """

    id: str
    found: tuple[Any, ...]
    at: str
    findings: tuple[Any, ...] = ()
    cached: bool = False
    more: bool = False
    outstanding: tuple[str, ...] = ()


class AwaitReports(Message, frozen=True):
    """Wait for what a controller pushes. Response: `Reported` or `CallFailed`."""

    id: str


class Reported(Message, frozen=True):
    """Pushed reports with their RFC 3339 time. `lost` means that others were dropped.

    `task_failure` says why background tasks are down. `reread` means that pushed values may have expired.
    """

    id: str
    reports: tuple[Any, ...]
    at: str
    findings: tuple[Any, ...] = ()
    lost: bool = False
    task_failure: str = ""
    reread: bool = False


class Read(Message, frozen=True):
    """Request a resource's dynamic attributes, given its persistent ones. Response: `ReadResult` or `CallFailed`."""

    id: str
    cls: str
    key: dict[str, Any]
    stored: dict[str, Any]
    deadline: float


class ReadResult(Message, frozen=True):
    """The attributes that a controller read; `findings` as in `Discovered`."""

    id: str
    attributes: Any
    findings: tuple[Any, ...] = ()


class Change(Message, frozen=True):
    """Request a change within `deadline` seconds. Response: `Changed` or `CallFailed`. Never retried.

    `recheck` is the original request if it had to wait, since a failover service may have moved meanwhile.
    `run` is the id of that request, if it has one.
    """

    id: str
    verb: Literal["set", "define", "undefine", "restore", "action"]
    deadline: float
    arguments: dict[str, Any]
    recheck: ChangeRequest | None = None
    run: str = ""


class Changed(Message, frozen=True):
    """The resulting attributes or action result of a `Change`, with its RFC 3339 time."""

    id: str
    at: str
    attributes: Any = None
    result: Any = None
    findings: tuple[Any, ...] = ()
    secret_fields: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Changed({self.id!r}, …)"  # The result may be sensitive.


class CallFailed(Message, frozen=True):
    """The error from a failed controller or registry call."""

    id: str
    code: str
    reason: str
    hint: str = ""
    is_unavailable: bool = False
    """Whether the controller has not begun the call, because it is stopping or not running."""
    retry_after: float = 0.0
    """The seconds for which the controller has asked not to be called."""


# --- to and from the registry -----------------------------------------------------------------------------------


class ReadStored(Message, frozen=True):
    """Read a registry prefix. Response: `StoredItems` or `CallFailed`."""

    id: str
    prefix: str = PREFIX


class StoredItems(Message, frozen=True):
    """The registry items under a prefix, as `(key, value, mod_revision)`."""

    id: str
    items: tuple[tuple[str, dict[str, Any], int], ...]


class Write(Message, frozen=True):
    """A transaction that applies `puts` and `deletes` if every `(key, mod_revision)` matches.

    Retries are deduplicated by `id`. Response: `Written` or `CallFailed`.
    """

    id: str
    compare: tuple[tuple[str, int], ...]
    puts: tuple[tuple[str, dict[str, Any]], ...]
    deletes: tuple[str, ...] = ()


class Written(Message, frozen=True):
    """The outcome of `Write`: `succeeded` false means that a comparison failed and nothing was written."""

    id: str
    succeeded: bool
    revision: int


# --- between nodes -----------------------------------------------------------------------------------------------


class RequestVersions(Message, frozen=True, tag="AskVersions"):
    """Request the class versions of a peer whose broadcast was missed. Retried until it responds.

    `everyone` also requests the versions of the other members, so that the sender needs no link to each of them.
    """

    everyone: bool = False


class ClassVersions(Message, frozen=True):
    """A node's classes, sent in response to `RequestVersions`. It may arrive after a later broadcast.

    `others` holds each distinct set of classes with the other members that have it.
    """

    node: int
    classes: Versions
    others: tuple[tuple[Versions, tuple[int, ...]], ...] = ()


# --- local events -----------------------------------------------------------------------------------------------


class ControllerEntry(msgspec.Struct, frozen=True):
    """A local controller. `starting` means that its process is running but its service is not yet registered."""

    name: str
    state: Literal["starting", "running", "failed"] = "running"
    reason: str = ""


class RegistryOpened(msgspec.Struct, frozen=True):
    """The registry accepts writes (step 18)."""


class IntervalsConfigured(msgspec.Struct, frozen=True):
    """The poll and discovery intervals by controller, once the join has brought the cluster's settings."""

    poll: Mapping[str, float]
    discovery: Mapping[str, float]


class BuiltinClassesLoaded(msgspec.Struct, frozen=True):
    """The classes in the built-in description files, known before controllers start (step 19)."""

    classes: Versions


class ControllersListed(msgspec.Struct, frozen=True):
    """The complete list of controllers that the DCM started (step 21)."""

    entries: tuple[ControllerEntry, ...]


class ControllerStarted(msgspec.Struct, frozen=True):
    """The DCM has started or restarted a controller after the boot. `ControllerAppeared` should follow."""

    name: str


class ControllerAppeared(msgspec.Struct, frozen=True):
    """A controller's service is on the bus, for the first time or after a restart."""

    name: str


class ControllerGone(msgspec.Struct, frozen=True):
    """A controller's service left the bus, or the controller is installed but was not started."""

    name: str
    reason: str
    is_blocked: bool = False
    """Whether the DCM will not start it again."""


class ControllerRemoved(msgspec.Struct, frozen=True):
    """A controller was uninstalled."""

    name: str


class MembersChanged(msgspec.Struct, frozen=True):
    """The nodes that are currently in the group `sys.resources`, including this one.

    `missed` means that this node has not received some of the group's earlier events.
    """

    nodes: tuple[int, ...]
    missed: bool = False


class VersionsBroadcast(msgspec.Struct, frozen=True):
    """A node's classes, delivered in the order of the group `sys.resources`."""

    node: int
    classes: Versions


class Term(msgspec.Struct, frozen=True):
    """The time for which this node holds a controller's lock, and so acts for its cluster-scoped `classes`."""

    controller: str
    classes: frozenset[str]
    lock_key: str
    token: int

    @property
    def guard(self) -> tuple[str, int]:
        """The key and the revision that a transaction compares, so that it fails once the lock has passed on."""
        return self.lock_key, self.token


class TermBegun(msgspec.Struct, frozen=True):
    """This node has become an actor. `items` are the resources that it has adopted, as in `StoredItems`."""

    term: Term
    items: tuple[tuple[str, dict[str, Any], int], ...] = ()


class TermEnded(msgspec.Struct, frozen=True):
    """This node no longer acts for a controller."""

    controller: str


class ClassesDeclared(msgspec.Struct, frozen=True):
    """The classes of this node's declared resources. News about them is announced as `class_observed`."""

    classes: frozenset[str]


class DiscoverClass(msgspec.Struct, frozen=True):
    """A class needs a discovery that begins at or after the monotonic time `since`."""

    cls: str
    since: float


class Withdrawn(msgspec.Struct, frozen=True):
    """The change with the id `run` is no longer wanted. It is dropped unless it has started."""

    run: str
    reason: str


# --- client requests, which arrive in `Asked` --------------------------------------------------------------------


class DiscoverAll(msgspec.Struct, frozen=True):
    """Run all discoveries in parallel and wait up to `wait` seconds for the results to be stored.

    Returns a `DiscoveryOutcome` for each controller. Without `rediscover`, an earlier discovery is enough.
    With `extend_on_progress`, the wait is extended while results keep arriving or being stored.
    """

    wait: float
    rediscover: bool = False
    extend_on_progress: bool = False
    changed_class: str = ""
    """A class whose controller discovers again in any case."""


class LocalDeadline(msgspec.Struct, frozen=True):
    """Request the seconds that an action or, without one, fresh reads of these local resources may take.

    Without a class, request the longest discovery timeout.
    """

    cls: str = ""
    ids: tuple[str, ...] = ()
    action: str = ""


class ReadLocal(msgspec.Struct, frozen=True):
    """Read local dynamic attributes for `ids`, or for the whole class if empty.

    Returns a list of `DynamicValues` from the last poll or, if `fresh`, read within `wait` seconds.
    """

    cls: str
    ids: tuple[str, ...] = ()
    fresh: bool = False
    wait: float = 2.0


class SelectLocal(msgspec.Struct, frozen=True):
    """Select local resources by expression. Returns a `LocalSelection`."""

    cls: str
    select: str
    fresh: bool = False
    wait: float = 2.0
    ids: tuple[str, ...] = ()


class WatchLocal(msgspec.Struct, frozen=True):
    """Wait for local changes after sequence number `since` of run `token`, or from now if `token` is empty.

    Returns `LocalChanges` within `wait` seconds, filtered by the optional expression `select`.
    """

    cls: str
    select: str = ""
    token: str = ""
    since: int = 0
    wait: float = 10.0


class ChangeRequest(msgspec.Struct, frozen=True):
    """Change a local resource. `values` holds attributes or arguments, as unparsed strings if `as_text`.

    Returns the `Row`, or an `ActionOutcome` for `run`, with `warnings` about invalid controller output. A change with
    an id in `run` can be withdrawn and announces its `ChangeState`. `force` skips the check against failover services.
    `role` is that of the caller, and None for the node's own changes. `if_reversible` refuses a user's `undefine` that
    loses the data of a declared resource.

    Only a node's own declarations use `restore`. Its `values` are the key, and its `action` is the `SavePoint`.
    Only they give `undefine` the key as `values`, with which it reaches the controller even for an unlisted resource.
    Only they set `process_tag`, which makes an action's commands part of a failover service.
    """

    what: Literal["set", "define", "undefine", "restore", "run"]
    cls: str
    id: str = ""
    values: dict[str, Any] = {}
    action: str = ""
    as_text: bool = False
    run: str = ""
    force: bool = False
    role: Role | None = None
    process_tag: str = ""
    if_reversible: bool = True

    def __repr__(self) -> str:
        return f"ChangeRequest({self.what!r}, {self.cls!r}, {self.id!r}, …)"  # The values may be sensitive.


class ChangeState(msgspec.Struct, frozen=True):
    """The notification that a change is queued or, if `begun`, sent to its controller. `result` is the action's."""

    run: str
    begun: bool
    controller: str
    key: dict[str, Any]
    result: tuple[Field, ...] = ()


class DescribeClass(msgspec.Struct, frozen=True):
    """Request the description of a local class."""

    cls: str


class ListClasses(msgspec.Struct, frozen=True):
    """Request the cluster's classes, their differences between nodes, and the nodes that have reported."""


class ListControllers(msgspec.Struct, frozen=True):
    """Request a `ControllerSummary` for each local controller."""
