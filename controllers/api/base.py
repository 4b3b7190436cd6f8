"""The API for controller authors: `Controller`, `Found`, `Resource` and `action`.

Raise `Retry` for a temporary failure and `Failed` for a permanent one. An exception that is not a `CoveyError` is
reported as a controller bug, with its file and line.
"""

import shutil
import tempfile
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Protocol, Self, SupportsFloat, SupportsIndex

from covey.bus.annotations import list_class_members
from covey.errors import Failed, Retry, Unsupported
from covey.plugins.plugin_data import make_data_directory

GROUP = "covey.controllers"
"""The entry point group for controllers."""

MAX_RESOURCES = 50_000
"""Maximum number of resources per controller and node."""

MAX_RESOURCE_BYTES = 1000 * 1024
"""Maximum size of a stored resource in bytes, within the registry's limit for a value."""

MAX_DEADLINE_SECONDS = 86_400.0
"""Maximum timeout in seconds that a controller can ask for."""

MAX_PAUSE_SECONDS = 3600.0
"""The longest pause that a controller can ask for with `Retry(after=)`."""

Seconds = float | timedelta

_ACTIONS_ATTRIBUTE = "__covey_actions__"


def validate_deadline(value: object, operation: str) -> float:
    """Return a timeout in seconds. Raises ValueError unless it is positive and at most a day."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, SupportsFloat | SupportsIndex) and not isinstance(seconds, bool):
        with suppress(TypeError, OverflowError):
            seconds = float(seconds)
    if not isinstance(seconds, float) or not 0 < seconds <= MAX_DEADLINE_SECONDS:
        raise ValueError(
            f"the deadline for {operation} must be above 0 and at most {MAX_DEADLINE_SECONDS:g} s, not {value!r}"
        )
    return seconds


def pause_seconds(after: object) -> float:
    """Return the pause for the `after` of a `Retry`. Anything but a positive number asks for none."""
    if isinstance(after, bool) or not isinstance(after, int | float):
        return 0.0
    return float(min(after, MAX_PAUSE_SECONDS)) if after > 0 else 0.0


def requested_pause(error: BaseException) -> float:
    """Return the seconds for which an error asks covey not to call, or 0."""
    return pause_seconds(error.details.get("after")) if isinstance(error, Retry) else 0.0


class Found:
    """A discovered resource: `Found("GpuDevice", key={"Index": 0}, Model="…")`.

    Other keyword arguments are attributes, with None meaning unknown (only if they are optional).
    Persistent attributes are stored in the registry. Dynamic ones are only initial values, usually left to `read`.
    """

    __slots__ = ("attributes", "class_name", "deadlines", "key")

    def __init__(self, class_name: str, /, *, key: Mapping[str, Any], **attributes: Any) -> None:
        self.class_name = class_name
        self.key: Mapping[str, Any] = dict(key)
        self.attributes: Mapping[str, Any] = attributes
        self.deadlines: Mapping[str, Any] = {}

    def with_deadlines(self, *, read: Seconds | None = None, actions: Mapping[str, Seconds] | None = None) -> Self:
        """Give this resource its own timeouts for `read` and for actions by name, each at most a day."""
        deadlines = dict(self.deadlines)
        if read is not None:
            deadlines["read"] = validate_deadline(read, "read")
        if actions:
            deadlines["actions"] = {name: validate_deadline(value, name) for name, value in actions.items()}
        self.deadlines = deadlines
        return self

    def __repr__(self) -> str:
        return f"Found({self.class_name!r}, key={self.key!r}, …)"


@dataclass(frozen=True)
class Resource:
    """The target of a controller method.

    `attributes` holds the persistent values: those discovered, those an operator set, and defaults. `poll_interval` is
    the time between reads in seconds, as configured on this node; 0 means on demand. `probe` is true for a read that
    asks whether the resource is active at all, on a node where it is not expected to be. `headers` are those of
    the request for an action or a change.
    """

    class_name: str
    key: Mapping[str, Any]
    id: str
    attributes: Mapping[str, Any] = field(default_factory=dict)
    poll_interval: float = 0.0
    probe: bool = False
    headers: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)


@dataclass(frozen=True)
class Member:
    """A defined node of the cluster. `address` is the IP address at which other hosts reach it."""

    name: str
    address: str
    online: bool = True
    number: int = 0
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)


class ClusterReader(Protocol):
    """Implements the methods of `Node` that have the same names."""

    def declared(self, class_name: str) -> list[Resource]: ...
    def members(self) -> list[Member]: ...
    def content(self, reference: str) -> bytes: ...


@dataclass(frozen=True)
class Node:
    """The local node at the time the controller was created.

    `state` is its state directory, for `covey.connect`. All users can read what is put there, so keep files in `data`.
    `plugin` is the controller's name.

    Its methods block, unlike its properties, so a coroutine calls them through `asyncio.to_thread`.
    """

    number: int = 1
    name: str = "n1"
    cluster: str = "test"
    state: str = ""
    reader: Callable[[str], list[Resource]] | None = field(default=None, repr=False, compare=False)
    cluster_reader: ClusterReader | None = field(default=None, repr=False, compare=False)
    token_reader: Callable[[], int] | None = field(default=None, repr=False, compare=False, kw_only=True)
    plugin: str = field(default="test", kw_only=True)

    @property
    def data(self) -> Path:
        """The controller's own directory, which only the daemon's user can enter. It is created on first use.

        It outlasts restarts and moves to another cluster. In a test without a `state`, it is temporary.
        """
        return make_data_directory(self.state or self._temporary_state, self.plugin)

    @cached_property
    def _temporary_state(self) -> str:
        directory = tempfile.mkdtemp(prefix="covey-")
        weakref.finalize(self, shutil.rmtree, directory, ignore_errors=True)
        return directory

    @property
    def fencing_token(self) -> int:
        """A number that is greater for each new actor of the cluster-scoped classes, and 0 unless this node acts now.

        A backend that remembers the greatest token can reject a late request of an earlier actor. It is 1 in a test
        without a node.
        """
        return self.token_reader() if self.token_reader else 1

    @property
    def is_actor(self) -> bool:
        """Whether this node acts for the controller's cluster-scoped classes now."""
        return self.fencing_token > 0

    def resources(self, class_name: str) -> list[Resource]:
        """Return this node's resources of another controller's class that the description names in `depends`.

        Their `attributes` include the dynamic ones as last read, and no sensitive ones. Raises Retry if the class
        cannot be listed now.

        For one of the controller's own cluster-scoped classes, return what this actor or an earlier one has stored.
        """
        if self.reader is None:
            raise Failed(f"cannot read {class_name} without a node", "use the fixture `cluster` of covey.testing")
        return self.reader(class_name)

    def declared(self, class_name: str) -> list[Resource]:
        """Return the resources of one of the controller's own classes that are declared for this node.

        `attributes` has the declared values, without sensitive ones, and is empty for a resource that only `on_change`
        names. A discovery follows every change. Without quorum, this is the last known list. Raises Retry if there is
        none: early in a join, and where failover runs the controller outside the daemon.
        """
        return self.cluster_reader.declared(class_name) if self.cluster_reader else []

    def members(self) -> list[Member]:
        """Return the cluster's nodes, sorted by number. Raises Retry without quorum."""
        alone = Member(self.name, "127.0.0.1", number=self.number)
        return self.cluster_reader.members() if self.cluster_reader else [alone]

    def content(self, reference: str) -> bytes:
        """Return the bytes of a value `sha256:HEX` of `type: content`. Raises Retry if they cannot be fetched now."""
        if self.cluster_reader is None:
            raise Failed(f"cannot read the content {reference} without a node", "store it in a covey.testing.FakeNode")
        return self.cluster_reader.content(reference)


class Controller:
    """Base class for resource controllers.

    Set `description` to the name of a YAML file next to the module, or implement `describe`. One instance is created
    per process, without arguments. Synchronous methods run in their own threads and async methods on a dedicated event
    loop. Calls have timeouts and may run concurrently, unless the class is marked with `single_threaded`. That includes
    the changes of different resources in one rollout, so methods that rewrite one shared file need a lock.

    Annotate `options` with a pydantic model (`options: GpuOptions`) to receive the validated `controllers: {NAME:
    {options: …}}` from the node configuration. `options` and `node` are set before `__init__`.
    """

    description: ClassVar[str] = ""
    reuses_threads: ClassVar[bool] = False
    """Whether a plain method may run on the thread of an earlier call. That saves CPU with many resources."""
    options: Any
    node: Node

    def describe(self) -> Any:
        """Return classes that depend on the options, in the format of `classes` in a description file.

        Called once, after `__init__`. The result may be empty. Actions are dispatched to `run`. For description format
        6, return `{"covey": 6, "classes": {…}}`.
        """
        raise NotImplementedError

    def run(self, resource: Resource, action: str, arguments: dict[str, Any]) -> Any:
        """Run an action of a class from `describe` with validated arguments, and return its result mapping."""
        raise NotImplementedError

    def discover(self) -> Any:
        """Yield or return a `Found` for every existing resource. Omitted resources are marked as gone.

        Yield an `Undiscovered` for those that cannot be listed now, such as the databases of a server that is down.
        Raise `Unsupported` if this host cannot have any. The controller keeps running and shows the reason.
        """
        raise NotImplementedError

    def read(self, resource: Resource) -> Any:
        """Return the current dynamic attributes of a resource as a mapping. Raise `Gone` if it no longer exists."""
        return {}

    def set(self, resource: Resource, values: dict[str, Any]) -> Any:
        """Set writable attributes to the validated values. May return a mapping of the resulting values."""
        raise _unsupported_error(self, "set", "resources cannot be changed")

    _define_hint: ClassVar[str] = ""
    """How to add a resource to a built-in controller that takes its resources from its options."""

    def define(self, resource: Resource, values: dict[str, Any]) -> Any:
        """Create a resource from validated values, with defaults applied. May return the resulting values."""
        raise _unsupported_error(self, "define", "resources cannot be defined", self._define_hint)

    def undefine(self, resource: Resource) -> Any:
        """Remove a resource permanently. The next discovery must not report it."""
        raise _unsupported_error(self, "undefine", "resources cannot be removed")


def _unsupported_error(controller: Controller, method: str, consequence: str, hint: str = "") -> Unsupported:
    hint = hint or "make the change with another tool, then run `covey resource refresh`"
    return Unsupported(f"{type(controller).__name__} does not implement {method}(), so {consequence}", hint)


def action[Method: Callable[..., Any]](class_name: str, name: str = "") -> Callable[[Method], Method]:
    """Mark `method(resource, *, Argument=…)` as the action `name` of a class.

    The description must declare the action, its arguments and the mapping it returns. Decorators can be stacked.
    """
    if not isinstance(class_name, str) or not isinstance(name, str) or not name:
        raise TypeError('action needs a class and a name: @covey.action("GpuDevice", "Reset")')

    def mark(method: Method) -> Method:
        setattr(method, _ACTIONS_ATTRIBUTE, (*getattr(method, _ACTIONS_ATTRIBUTE, ()), (class_name, name)))
        return method

    return mark


def find_action_methods(controller: type[Controller]) -> dict[tuple[str, str], list[str]]:
    """Return the names of the methods marked for each (class, action)."""
    methods: dict[tuple[str, str], list[str]] = {}
    for name, member in list_class_members(controller):
        for pair in getattr(member, _ACTIONS_ATTRIBUTE, ()):
            methods.setdefault(pair, []).append(name)
    return methods


__all__ = ["Controller", "Failed", "Found", "Resource", "Retry", "action", "find_action_methods"]
