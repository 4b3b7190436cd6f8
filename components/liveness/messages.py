"""Messages, events and requests of the liveness component. Any component may import this module.

A *view* is the agreed member list. Its id is `(epoch, n)`: the epoch of the registry primary that committed it and a
counter. Ids compare as tuples and always increase, although `n` can drop after a registry restore. A *boot id* is new
at every join and distinguishes successive runs of a node.

Messages do not name their sender; the bus authenticates it (`Received.source`). Any message may be lost: it is either a
heartbeat or retried until it takes effect. `tag` and `field(name=...)` give the names on the wire, which must not
change.
"""

from typing import Literal, NamedTuple

import msgspec
from covey.bus.machine import Message

ViewId = tuple[int, int]
NO_VIEW: ViewId = (0, 0)
VIEW_TOPIC = "liveness.view"

State = Literal["pending online", "online", "pending offline"]


class Member(msgspec.Struct, frozen=True, order=True):
    """One node in a view. `name` is for display only."""

    number: int
    boot_id: str
    state: State = "pending online"
    name: str = ""


class View(msgspec.Struct, frozen=True):
    """An agreed member list, linked to its predecessor by hash.

    `hash` covers all other fields, and `previous_hash` is empty in the first view. `members` is sorted by unique node
    number. `at` is the leader's Unix time, for display only.
    """

    id: ViewId
    previous: ViewId
    previous_hash: str
    members: tuple[Member, ...]
    at: float
    hash: str


class ViewDelta(msgspec.Struct, frozen=True):
    """A view as a delta: `changed` lists new or changed members, `removed` the node numbers that left.

    If `whole` is set, `changed` is the full list. `failed`, set only in the log, lists the nodes declared failed.
    """

    id: ViewId
    previous: ViewId
    previous_hash: str
    at: float
    hash: str
    changed: tuple[Member, ...] = msgspec.field(default=(), name="put")
    removed: tuple[int, ...] = msgspec.field(default=(), name="gone")
    whole: bool = False
    failed: tuple[int, ...] = msgspec.field(default=(), name="accused")


class RejoinDelay(msgspec.Struct, frozen=True):
    """Log entry for a rejoin delay: the node has been removed `removals` times while running.

    `at` is the leader's Unix time, or 0 if unknown.
    """

    number: int
    boot_id: str
    removals: int = msgspec.field(name="times")
    at: float


class Suspect(NamedTuple):
    """A node that cannot be reached on a network."""

    number: int
    network: str = ""


# --- published on this node's bus ---------------------------------------------------------------------------


class ViewChanged(Message, frozen=True):
    """Event on `liveness.view`: this node applied a view, or lost or regained quorum.

    Published locally, in order, from the first view that includes this node. `joined` and `left` are relative to the
    previous event; a restarted node appears in both. `quorate=False` means that the leader is unreachable and the list
    may be stale. A quorum change republishes the same view. After missing an event, call `liveness.status`.
    """

    id: ViewId
    members: tuple[Member, ...]
    joined: tuple[Member, ...] = ()
    left: tuple[Member, ...] = ()
    quorate: bool = True
    hash: str = ""
    at: float = 0.0


# --- between nodes ------------------------------------------------------------------------------------------


class Heartbeat(Message, frozen=True):
    """A probe from an observer, sent once per interval on each network, and faster to a silent peer.

    Asserts that `boot_id` passes its health checks and holds `view`. `leader_epoch` is the epoch that the sender leads,
    or 0. A probe with a `network` is a datagram; one without uses the bus. Duplicate datagrams are dropped, and
    duplicates on the bus are acknowledged again.
    """

    boot_id: str
    view: ViewId
    sequence: int = msgspec.field(name="beat")
    leader_epoch: int = msgspec.field(default=0, name="leads")
    network: str = ""


class HeartbeatAck(Message, frozen=True):
    """Acknowledges a `Heartbeat` over the same path, echoing its `sequence`.

    `leader_epoch` is the epoch that the sender itself leads, or 0. The two `contact_` fields relay its contact with the
    leader, whoever that is: that leader's epoch (0 for no contact), and how many seconds ago it was. Only members are
    told these three, so a removed node never considers itself quorate. `queue_delay` is the time in seconds that the
    heartbeat was queued at the sender, which is excluded from the round-trip time.
    """

    boot_id: str
    view: ViewId
    sequence: int = msgspec.field(name="beat")
    leader_epoch: int = msgspec.field(default=0, name="leads")
    network: str = ""
    contact_epoch: int = msgspec.field(default=0, name="epoch")
    contact_age: float = msgspec.field(default=0.0, name="age")
    queue_delay: float = msgspec.field(default=0.0, name="held")


PROBE_KEY_TOPIC = "liveness.message.probekey"
"""The bus topic of `ProbeKey`. Taps never show a key, because it allows impersonating its node."""


class ProbeKey(Message, frozen=True):
    """The key that authenticates the sender's probes and their acknowledgements.

    Sent between services over the authenticated bus, every 30 s and more often while probes go unanswered.
    """

    key: bytes


class Alert(Message, frozen=True):
    """Member to leader: the complete list of observed nodes that are unreachable in `view`.

    Sent on change and repeated while not empty. The leader drops alerts that expire, and takes only withdrawals from
    one that refers to another view. `unsure` means that the sender was paused or cannot reach most peers, so the fault
    may be its own.
    """

    boot_id: str
    view: ViewId
    suspects: tuple[Suspect, ...]
    unsure: bool = False


class Reprobe(Message, frozen=True, tag="Look"):
    """Leader to the observers of a disputed member: re-probe it now and report. Not retried."""

    view: ViewId
    number: int


class Join(Message, frozen=True):
    """Node to leader: add this node. Retried until the node appears in a view.

    A node that still `runs_services` of failover can renew their leases only as a member, so it gets no rejoin delay.
    """

    boot_id: str
    name: str
    view: ViewId = NO_VIEW
    runs_services: bool = False


class JoinRefused(Message, frozen=True):
    """Leader to a joining node: refused. `clone` means that a live boot id uses the same node number."""

    boot_id: str
    reason: Literal["clone"]


class JoinDelayed(Message, frozen=True):
    """Leader to a joining node: wait `seconds`, because the node was removed while running."""

    boot_id: str
    seconds: float


class Configured(Message, frozen=True):
    """Member to leader: mark this node online. Retried until the view does."""

    boot_id: str


class Leave(Message, frozen=True):
    """Member to leader: graceful leave. Retried until `Removed` arrives.

    A node that is removed unexpectedly also sends it once, to report that it is still running.
    """

    boot_id: str


class Removed(Message, frozen=True):
    """Notifies a node that its boot id was removed permanently.

    Sent by the leader with the removing view, and by any member that the node contacts later.
    """

    boot_id: str
    view: ViewId


class ViewsAnnounced(Message, frozen=True):
    """Committed views in order. The receiver skips those it has.

    Sent by the leader for each view, forwarded along the relay tree if `relay` is set, and sent by any member to a
    lagging peer. If `whole` is set, the first view is a full list from which the receiver can restart its chain.
    """

    views: tuple[ViewDelta, ...]
    whole: bool = False
    relay: bool = False


LivenessMessage = (
    Heartbeat
    | HeartbeatAck
    | ProbeKey
    | Alert
    | Reprobe
    | Join
    | JoinRefused
    | JoinDelayed
    | Configured
    | Leave
    | Removed
    | ViewsAnnounced
)


# --- client requests ----------------------------------------------------------------------------------------


class StatusRequest(msgspec.Struct, frozen=True):
    """Request the current view, quorum state, leader and suspects."""


class ViewsRequest(msgspec.Struct, frozen=True):
    """Request the `last` most recent views, oldest first."""

    last: int = 10


class ObservationsRequest(msgspec.Struct, frozen=True):
    """Request this node's observations of the paths to its subjects and from its observers."""


class ConfiguredRequest(msgspec.Struct, frozen=True):
    """From the local DCM: configuration is complete. Returns when the view marks this node online."""


class LeaveRequest(msgspec.Struct, frozen=True):
    """From the local DCM: leave gracefully. Returns when this node is out of the view."""


# --- local events -------------------------------------------------------------------------------------------


class PeerDown(msgspec.Struct, frozen=True):
    """The bus lost its link to a node, which triggers immediate probing."""

    node: int


class Adapters(msgspec.Struct, frozen=True):
    """Each node's number and interface addresses as ADDRESS/PREFIX; empty if unknown."""

    nodes: tuple[tuple[int, tuple[str, ...]], ...]


class Servers(msgspec.Struct, frozen=True):
    """The node numbers of the registry servers, any of which can become the leader."""

    nodes: tuple[int, ...]


class HealthChecked(msgspec.Struct, frozen=True):
    """The result of the local health checks. `failed` names those that failed."""

    failed: tuple[str, ...] = ()


class ClockRead(msgspec.Struct, frozen=True):
    """The offset in seconds from the monotonic clock to wall time."""

    offset: float
