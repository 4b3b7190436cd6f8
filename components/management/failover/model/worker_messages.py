"""The lines between the guard and a service's worker. Pure: no I/O."""

import covey
import msgspec
from covey.components.records.failover import ResourceRef

from .messages import Assignment, Digests, Hazard, Source
from .steps import Operation, Outcome

KEEPER_NAME = "covey-keeper"
"""The process name by which a later guard recognises a keeper, which it leaves to reap its children and to exit."""

FORK_OPTION = "--fork"
"""The argument that makes `keeper.py` a fork server."""

OWN_WORKER = b"own"
SHARED_WORKER = b"shared"
"""The requests to a fork server. Each comes with a socket."""


class Perform(msgspec.Struct, frozen=True, tag=True):
    """Perform a step. Before a start, the worker enters `cgroup`."""

    number: int
    operation: Operation
    ref: ResourceRef
    source: Source | None
    cgroup: str | None = None
    assignment: Assignment | None = None


class Interrupt(msgspec.Struct, frozen=True, tag=True):
    """Cancel a start or a stop, which is still answered."""

    number: int


class Observation(msgspec.Struct, frozen=True):
    """What a read of a resource has shown besides its state."""

    cgroups: tuple[str, ...] = ()
    """The cgroups of a systemd unit."""
    digests: Digests | None = None
    """The digests of the resource's settings."""
    hazards: tuple[Hazard, ...] = ()
    """What undermines the guarantees for this resource."""
    wanted_by: tuple[str, ...] = ()
    """The units that start this one."""
    start_timeout: float | None = None
    """How many seconds the resource's start may take, or None if that is unknown."""
    daemons: tuple[str, ...] = ()
    """The unit and those of its parts that can start processes again after a kill."""
    restarts: int | None = None
    """systemd's count of automatic restarts."""
    mount_point: str = ""
    """Where the resource mounts a file system, whose users a kill must hit."""


class Result(msgspec.Struct, frozen=True, tag=True):
    """The result of a step."""

    number: int
    """That of the `Perform` to which this responds."""
    outcome: Outcome
    reason: str = ""
    """Explains an unwanted outcome."""
    observation: Observation | None = None
    timed_out: bool = False
    """Whether the call has timed out, so that the controller's code may still be running."""
    unloadable: bool = False
    """Whether the controller could not be loaded, so that the step was not attempted."""
    unrunnable: bool = False
    """Whether the resource's settings name a program that cannot be run."""
    instance: covey.InstanceStatus | None = None
    """What a read of a replicated resource has shown."""
    synchronous: bool = False
    """Whether the class of that resource makes commits wait for replicas."""
    diverged: bool = False
    """Whether the controller has raised `covey.Diverged`."""
    fork: int | None = None
    """The offset from which a diverged copy has writes that the primary lacks."""


class Heartbeat(msgspec.Struct, frozen=True, tag=True):
    """The worker's event loop runs. `cgroup_problem` says why it could not enter the service's cgroup."""

    keeper: int
    worker: int
    cgroup_problem: str = ""


class LogLine(msgspec.Struct, frozen=True, tag=True):
    """A line for the guard's log."""

    level: int
    text: str
