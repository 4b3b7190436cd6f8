"""The `failover` section of a file: the model of a service, and its stored form."""

from typing import Annotated, Any, Literal

import covey
import msgspec
from covey.components.records.failover import Definition, ResourceRef
from covey.config.fields import strict_model
from covey.config.fields.label_types import Selector, validate_selector
from covey.config.fields.quantities import SIZE_PATTERN, validate_size
from covey.config.labels import NO_NODE
from pydantic import BeforeValidator, ConfigDict, Field, TypeAdapter, WithJsonSchema, field_validator

MAX_SERVICES = 100
MAX_RESOURCES = 32
MAX_REQUIREMENTS = 32
MAX_COPIES = 16
MAX_LAG_BYTES = 2**40

MIN_RENEWAL_SECONDS = 3.0
"""Seconds of a lease that must remain for renewing it, which is about what an election of the registry takes."""

PUBLIC = covey.Setting(public=True)
_DEFAULT = Definition(resources=())
_WORDS = TypeAdapter(tuple[covey.Verbatim, ...])
_Word = Annotated[str, Field(min_length=1, max_length=256)]


def _read_lag(value: Any) -> Any:
    """Convert a size. A plain number is in bytes, as a dump has it."""
    return validate_size(value) if isinstance(value, str) and not value.isdecimal() else value


_Lag = Annotated[
    int,
    Field(ge=0, le=MAX_LAG_BYTES),
    BeforeValidator(_read_lag),
    WithJsonSchema({"type": ["integer", "string"], "pattern": SIZE_PATTERN, "minimum": 0, "maximum": MAX_LAG_BYTES}),
]


class StrictModel(strict_model.StrictModel):
    model_config = ConfigDict(defer_build=True)


class _Reference(StrictModel):
    cls: Annotated[_Word, PUBLIC] = Field(alias="class", description="Resource class.", examples=["Service"])
    key: Annotated[covey.Verbatim, Field(min_length=1, max_length=1024), PUBLIC] = Field(
        description="The resource's key, the same on all nodes.", examples=["nginx"]
    )


class RequirementEntry(_Reference):
    """A condition on a resource of the node."""

    when: Annotated[Annotated[str, Field(min_length=1)] | None, PUBLIC] = Field(
        default=None, description="Expression that must be true. Default: it runs, or a unit restarts.", examples=["Up"]
    )
    check: Annotated[tuple[covey.Verbatim, ...], covey.Setting(public="0")] = Field(
        default=(), description="A program and its arguments that must succeed too, within 5 s."
    )

    def ref(self) -> ResourceRef:
        """Return the stored form."""
        return ResourceRef(self.cls, self.key, running=self.when or "", check=self.check)


class ResourceEntry(_Reference):
    """One resource of a service."""

    start: _Word = Field(default="Start", description="The action that starts it.")
    stop: _Word = Field(default="Stop", description="The action that stops it, and succeeds if it is stopped.")
    running: str = Field(default="", description="Expression that is true while it runs.", examples=["'Count > 0'"])
    check_only: bool = Field(default=False, description="Check it while the service runs, but never start or stop it.")

    def ref(self) -> ResourceRef:
        """Return the stored form."""
        return ResourceRef(self.cls, self.key, self.start, self.stop, self.running)


class ReplicatedEntry(_Reference):
    """A resource that has an instance on each of the service's nodes."""

    copies: Annotated[Annotated[int, Field(ge=1, le=MAX_COPIES)] | None, PUBLIC] = Field(
        default=None,
        description="Writes wait while fewer instances have them, including the primary. Default: 2, or 1 with two "
        "`nodes`. Only for a synchronous class.",
    )
    max_lag: Annotated[_Lag, PUBLIC] = Field(
        default=_DEFAULT.max_lag,
        description="How far behind a replica may be and still take over, as a size or in bytes. "
        "Only for an asynchronous class.",
    )


class ServiceEntry(StrictModel):
    """A service, which runs on one node at a time."""

    replicated: ReplicatedEntry | None = Field(
        default=None, description="Runs as a replica on all `nodes`, and is promoted before the `resources` start."
    )
    resources: tuple[ResourceEntry, ...] = Field(
        default=(), min_length=1, max_length=MAX_RESOURCES, description="Started in this order and stopped in reverse."
    )
    requires: tuple[RequirementEntry, ...] = Field(
        default=(), max_length=MAX_REQUIREMENTS, description="A node may run the service only while all of these hold."
    )
    nodes: Annotated[tuple[covey.Verbatim, ...] | Selector, PUBLIC] = Field(
        default=(),
        description="Node names by preference, or the labels that a node must have. Default: all that have the "
        "resources.",
    )
    stop_timeout: Annotated[covey.Duration, covey.between("1s", "1h"), PUBLIC] = Field(
        default=_DEFAULT.stop_timeout, description="Time that stopping all resources can take."
    )
    start_timeout: Annotated[Annotated[covey.Duration, covey.between("1s", "1d")] | None, PUBLIC] = Field(
        default=None,
        description="Time that starting all resources, or the restart of a required unit, can take before the service "
        "moves. Default: the start actions' own deadlines, and 1 min for a required unit.",
    )
    lease: Annotated[Annotated[covey.Duration, covey.between("1s", "1d")] | None, PUBLIC] = Field(
        default=None, description="Time after which another node takes over from a silent one."
    )
    monitor: Annotated[covey.Duration, covey.between("100ms", "1h"), PUBLIC] = Field(
        default=_DEFAULT.monitor, description="Time between checks of the running resources."
    )
    failures: Annotated[Annotated[int, Field(ge=1, le=100)] | None, PUBLIC] = Field(
        default=None,
        description="Consecutive failed checks before a restart. Default: one if a resource has stopped, and "
        "otherwise as many as fail in 10 s.",
    )
    restarts: Annotated[int, PUBLIC] = Field(
        default=_DEFAULT.restarts, ge=0, le=100, description="Restarts on a node before it moves."
    )
    failure_window: Annotated[covey.Duration, covey.between("1s", "7d"), PUBLIC] = Field(
        default=_DEFAULT.failure_window, description="How long a failure counts."
    )
    failback: bool = Field(default=False, description="Move it back when a preferred node returns.")
    kill: bool = Field(default=True, description="Kill its processes if a stop fails or would outlast the lease.")
    fence: Annotated[tuple[covey.Verbatim, ...] | Literal["none"], covey.Setting(public="0")] = Field(
        default=(),
        description="A program and its arguments that must succeed before a takeover. `{node}` is expanded. With "
        "`none`, the service may run on nodes that have neither a fence device nor a watchdog.",
    )
    fence_timeout: Annotated[covey.Duration, covey.between("1s", "1h"), PUBLIC] = Field(
        default=_DEFAULT.fence_timeout, description="Time after which the fence command is killed."
    )

    @field_validator("nodes", mode="before")
    @classmethod
    def _validate_nodes(cls, value: Any) -> Any:
        """Validate only the form that was written, since a union would also report why it is not the other."""
        if isinstance(value, dict):
            return validate_selector(value)
        return _WORDS.validate_python(value)

    @field_validator("fence", mode="before")
    @classmethod
    def _validate_fence(cls, value: Any) -> Any:
        if value == "none":
            return value
        if not isinstance(value, list | tuple):
            raise ValueError("must be `none`, or a list of a program and its arguments")
        return _WORDS.validate_python(value)

    def definition(self) -> Definition:
        """Return the stored form."""
        settings = {name: value for name, value in self if name not in ("replicated", "resources", "requires")}
        if isinstance(self.nodes, dict):
            settings |= {"nodes": (NO_NODE,), "selector": self.nodes}
        settings["fence"] = () if self.fence == "none" else self.fence or None
        definition = Definition(
            **settings,
            resources=tuple(entry.ref() for entry in self.resources if not entry.check_only),
            checks=tuple(entry.ref() for entry in self.resources if entry.check_only),
            requires=tuple(entry.ref() for entry in self.requires),
        )
        if (replicated := self.replicated) is None:
            return definition
        resources = (ResourceRef(replicated.cls, replicated.key, replicated=True), *definition.resources)
        # msgspec omits a default only if it is the same object.
        max_lag = _DEFAULT.max_lag if replicated.max_lag == _DEFAULT.max_lag else replicated.max_lag
        return msgspec.structs.replace(definition, resources=resources, copies=replicated.copies, max_lag=max_lag)


DURATIONS = tuple(field.name for field in msgspec.structs.fields(Definition) if field.type in (float, float | None))


def as_file_entry(value: dict[str, Any]) -> dict[str, Any]:
    """Return a registry value as it is written in a file."""
    entry: dict[str, Any] = {
        name: f"{each:.9f}".rstrip("0").rstrip(".") + "s" if name in DURATIONS else each for name, each in value.items()
    }
    resources = [*entry.pop("resources"), *(ref | {"check_only": True} for ref in entry.pop("checks", ()))]
    head: dict[str, Any] = {}
    if resources and resources[0].get("replicated"):
        ref = resources.pop(0)
        settings = {name: entry.pop(name) for name in ("copies", "max_lag") if name in entry}
        head["replicated"] = {"class": ref["class"], "key": ref["key"], **settings}
    if resources:
        head["resources"] = resources
    if "selector" in entry:
        entry["nodes"] = entry.pop("selector")
    if "fence" in entry:
        entry["fence"] = entry["fence"] or "none"
    if "requires" in entry:
        entry["requires"] = [
            {"when" if name == "running" else name: each for name, each in ref.items()} for ref in value["requires"]
        ]
    return head | entry


def lease_fits(definition: Definition) -> bool:
    """Return whether the lease leaves time both to renew it and to stop the service."""
    return definition.ttl - definition.margin >= MIN_RENEWAL_SECONDS and definition.margin < definition.ttl * 2 / 3


def shortest_lease(definition: Definition) -> int:
    """Return the shortest lease in whole seconds that fits the stop time."""
    return next(lease for lease in range(1, 86400) if lease_fits(msgspec.structs.replace(definition, lease=lease)))
