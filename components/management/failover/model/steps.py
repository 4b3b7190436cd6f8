"""The effects that the guard's state machines ask for. Pure: no I/O.

Steps are compared by identity, so the result of one that was abandoned cannot be mistaken for that of a later one.
"""

from dataclasses import dataclass
from typing import Literal

from covey.components.records.failover import ResourceRef

from .messages import Assignment

InstanceOperation = Literal["inspect", "launch", "halt", "follow", "rejoin", "configure"]
"""The calls of `covey.Replicable` besides the promotion. *launch* and *halt* start and stop a replica."""

Operation = Literal["probe", "start", "monitor", "stop", "verify", "require", "locate"] | InstanceOperation
"""*verify* is a probe after a stop. *require* evaluates a requirement, and *locate* only looks a resource up."""

Outcome = Literal["running", "stopped", "failed", "missing", "unknown", "unreadable"]
"""*unknown* means that the resource has no attribute that tells whether it runs. A probe is *unreadable* if it has
failed without any sign that the resource is active."""


@dataclass(frozen=True, eq=False)
class Step:
    """Perform an operation on a resource, and report `done`. A `corrected` stop uses the current settings."""

    operation: Operation
    ref: ResourceRef
    corrected: bool = False
    assignment: Assignment | None = None

    def describe(self, outcome: Outcome, reason: str) -> str:
        """Return a message for an unwanted result."""
        if self.operation == "verify":
            return f"{self.ref} is not verified as stopped: {reason or f'it is {outcome}'}"
        if self.operation in ("require", "locate"):
            return f"{self.ref}: {reason}"
        return f"{self.operation} of {self.ref}: {reason or f'it is {outcome}'}"


@dataclass(frozen=True)
class Cancel:
    """Interrupt a start, which still reports `done`."""

    step: Step


@dataclass(frozen=True, eq=False)
class Kill:
    """Kill the service's processes, and report `killed` when they are gone or cannot be killed.

    With `interrupt`, the steps in progress are ended first, by force if necessary. A `repeated` kill runs beside the
    steps, and hits only what may have come back: the daemons of systemd units, and the users of mounts. After a
    partial stop, it hits only the daemons that were started with the resource `first` or later.
    """

    interrupt: bool
    repeated: bool = False
    first: ResourceRef | None = None


Effect = Step | Cancel | Kill
