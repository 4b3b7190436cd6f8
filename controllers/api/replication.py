"""The API by which a controller makes a class replicable: `Replicable` and the values that its methods exchange.

Failover decides which instance is the primary, and which replicas hold every acknowledged write. The controller only
acts on its node's instance, and says what it sees.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Literal

from covey.errors import Unsupported

from .base import Resource

TIMEOUT_SECONDS = {
    "instance_status": 5.0,
    "start_instance": 3600.0,
    "stop_instance": 3600.0,
    "follow": 30.0,
    "rejoin": 86_400.0,
    "promote": 3600.0,
    "restart_primary": 3600.0,
    "configure_primary": 10.0,
}
"""The timeout of each method of `Replicable`."""


@dataclass(frozen=True, kw_only=True)
class InstanceStatus:
    """What a controller sees of its node's instance.

    An instance is a `primary` if it accepts writes or is about to, and a `replica` in any other state in which it has
    a process.

    `data_id` identifies this copy of the data, in at most 32 lower-case letters and digits. It is empty if there is no
    data, or only what an interrupted `rejoin` has left. It must change whenever the copy may have lost a write: after
    a wipe, a restore or a rejoin, and after a restart that loses data. `origin` identifies the database, and is the
    same for all of its copies; files that are no database have a data id and no origin. `term` is the highest term in
    which this copy has followed or been the primary, or 0. All three are also reported while the instance is stopped.

    `position` is `(timeline, offset)`, or None while it is unknown. A primary's covers every write that it has
    acknowledged, and a replica's everything that it has stored durably. Offsets are in bytes, and never decrease while
    an instance is the primary.

    A replica is `streaming` while it receives from a primary. A primary has `streams`: the offset that each connected
    replica has stored durably, by data id. Its `wait_for` has the data ids for which commits really wait, and is empty
    if somebody has replaced that setting with one that promises less.

    `pid` is the main process, which a kill of the service must reach, or 0. `warnings` tell an operator what
    undermines the guarantees, and what to do about it.

    The remaining fields are optional. Failover does without those that a class leaves out.
    """

    role: Literal["stopped", "replica", "primary"]
    data_id: str = ""
    origin: str = ""
    term: int = 0
    position: tuple[int, int] | None = None
    streaming: bool = False
    streams: dict[str, int] = field(default_factory=dict)
    wait_for: tuple[str, ...] = ()
    pid: int = 0
    warnings: tuple[str, ...] = ()

    replayed: int | None = None
    """The offset up to which a replica has applied its log. Its position never falls below that, even in a crash.

    A class that reports this or `shutdown` must let its offsets continue across timelines.
    """
    shutdown: tuple[int, int] | None = None
    """The position at which a stopped instance was shut down cleanly as a primary, if it has not run since.

    Read it after you have found the instance stopped, because a status may be read during the shutdown.
    """
    promoted_by_hand: bool = False
    """Whether this copy has been promoted without failover, so that it may have writes that no other copy has."""
    recovering: str = ""
    """Why a running instance admits no session yet. Failover does not wait long if another copy could serve."""
    refusing: str = ""
    """Why clients cannot commit on a primary, if a move would not help. Failover raises an alert and leaves it."""
    unfit: str = ""
    """Why the instance could not be restarted, reconfigured or used as the primary. No planned move relies on it."""
    alerts: tuple[str, ...] = ()
    """Other faults that will stop writes or lose data unless somebody acts. They make the service degraded."""


@dataclass(frozen=True)
class Primary:
    """The instance to follow. `address` is the IP address of its node."""

    node: str
    address: str
    term: int


@dataclass(frozen=True)
class PrimarySettings:
    """What a primary needs to know.

    A commit is acknowledged only after *every* replica in `wait_for` has stored it durably. These are data ids, and
    one that no replica has makes all commits wait. It is empty for an asynchronous class. `peers` has the IP address
    of each node that may have an instance, by name, including this one.
    """

    term: int
    wait_for: tuple[str, ...] = ()
    peers: dict[str, str] = field(default_factory=dict)


class Replicable(ABC):
    """A second base class for a `Controller` that has a class with `replication` in its description.

    The methods may be coroutines. Each must be safe to repeat, also after its process was killed. `instance_status`
    is called several times a second, and during the other calls. A long call should watch `covey.cancelled()`.
    """

    @abstractmethod
    def instance_status(self, resource: Resource) -> InstanceStatus | Awaitable[InstanceStatus]:
        """Return the current status. Raise `Failed` if the instance has a process but does not respond."""

    @abstractmethod
    def start_instance(self, resource: Resource) -> Awaitable[None] | None:
        """Start the instance as a replica that follows nobody, even if it was a primary. Return when it is up."""

    @abstractmethod
    def stop_instance(self, resource: Resource) -> Awaitable[None] | None:
        """Stop the instance, even if it hangs. A primary first sends what it has to the replicas that respond."""

    @abstractmethod
    def follow(self, resource: Resource, primary: Primary) -> Awaitable[None] | None:
        """Store the primary's term durably, and then make the running replica stream from it, under its data id.

        Raise `Diverged` and change nothing if that cannot work without discarding data. A stream that already comes
        from this primary should not be interrupted. Raise `Failed` unless a primary of the same origin responds there:
        it may have been wiped since failover last saw it.

        `Diverged(message, fork=OFFSET)` says from which offset on this copy has writes that the primary lacks, with 0
        for an unknown one. Failover keeps the copy if some of those writes were acknowledged.
        """

    @abstractmethod
    def rejoin(self, resource: Resource, primary: Primary) -> Awaitable[None] | None:
        """Replace the data of the stopped instance with the primary's, and give it the primary's term.

        The old data id must be gone, durably, before any data is. This is called only for an instance without data,
        or for an outdated copy of the same database. The instance may be left stopped. First check the primary as
        `follow` does.
        """

    @abstractmethod
    def promote(self, resource: Resource, settings: PrimarySettings) -> Awaitable[None] | None:
        """Store the term durably, and make the running replica a primary that obeys `settings` from its first write.

        It must first apply everything that it has stored. Return when it accepts writes.
        """

    @abstractmethod
    def configure_primary(self, resource: Resource, settings: PrimarySettings) -> Awaitable[None] | None:
        """Store the term durably, and return once every later commit obeys `settings`. Never promote the instance.

        This is also the first call for a primary that was running before its service was defined.
        """

    def restart_primary(self, resource: Resource, settings: PrimarySettings) -> Awaitable[None] | None:
        """Start the stopped instance as a primary that obeys `settings` from its first write. This is optional.

        It is called after a planned stop or restart of the service, if the instance still reports that `shutdown` and
        no other node has claimed the service since. After `Unsupported`, failover calls `start_instance` and `promote`
        instead.
        """
        raise Unsupported("this class starts every instance as a replica")
