"""The applicant's side of enrolment (steps e1 to e8), as a state machine. Pure: no I/O.

The machine works in rounds. It surveys the listed servers, takes at most one step and sleeps. Each decision depends
only on the node's durable state and that round's responses, so a restart at any point just begins another round.

Invariants (INV-40 to INV-44 in docs/internals/invariants.md):

1. A cluster is bootstrapped only by the first server in sorted order, after every other one has responded in this
   round, holds no cluster state and consents to this instance. No entry may lead to several hosts, no member may have
   announced itself, and etcd must not have the cluster. The only server on a network must have heard from some node.
   A silent server may hold the cluster, and two hosts may both take themselves for the first server.
2. A node records the cluster's id before it applies. From then on it neither bootstraps nor consents, so undefining a
   cluster does not create the next one.
3. A node that has a definition never applies, so enrolment cannot undo a move or bring it online.
4. A listed node makes itself a registry server once per definition, so a removal by an administrator lasts.
5. A standalone node, whose file lists only localhost and has no secret, is the exception to 1: it bootstraps without
   asking anybody. That splits nothing, because it admits nobody. It never applies, and never promotes itself.

`node/crash_points.py` defines the labels e1 to e8, which are logged steps and crash-injection points.
"""

from collections import deque
from collections.abc import Sequence

import msgspec
from covey.bus.backoff import backoff
from covey.components.dcm.settings import (
    ENROL_BACKOFF_SECONDS,
    ENROL_IDLE_SECONDS,
    ENROL_REFUSED_BACKOFF_SECONDS,
    HELLO_RESEND_SECONDS,
)
from covey.errors import Busy, CoveyError

from .messages import INACTIVE_MEMBER, Status

MAX_RECENT_REASONS = 16
"""Reasons for waiting that are remembered, so that alternating between them does not reset the back-off."""

UNRESOLVED = "cannot be resolved"
"""The problem of an entry that might yet turn out to be this node."""

LOCALHOST = (
    "would mean another host on each node; in `cluster.servers`, list the server by its own name or address, or for a "
    "cluster of this host alone, list only localhost and remove `cluster.secret`"
)
"""The problem of an entry such as `localhost`."""


class LocalSnapshot(msgspec.Struct, frozen=True):
    """This node's state with respect to the cluster `name` of its file.

    `defined` and `recorded` are cluster ids: of its definition, and of the cluster that it once saw under that name.
    `others` names its other clusters. `problem` is set if it cannot tell what it holds. `online` and `server` refer to
    `defined`.
    """

    name: str
    enrol: bool = True
    defined: str = ""
    recorded: str = ""
    pending: bool = False
    others: tuple[str, ...] = ()
    problem: str = ""
    online: bool = False
    server: bool = False
    promoted: bool = False
    standalone: bool = False

    @property
    def holds(self) -> str:
        """What cluster state the node has, as the predicate of a sentence; empty if it has none."""
        if self.defined:
            return "is a member" if self.online else INACTIVE_MEMBER
        if self.problem:
            return "cannot read its local state"
        if self.pending:
            return "is being defined"
        if self.others:
            return f"belongs to the cluster {self.others[0]}"
        if self.recorded:
            return f"knows that {self.name} exists (if it is gone for good, run `covey node forget {self.name}` there)"
        return ""


class ServerProbe(msgspec.Struct, frozen=True):
    """Where an entry led in one round: to this node itself, to a proved `status`, or to a `problem`.

    `address` is the one that was tried. An entry that leads to several hosts has a probe for each.
    """

    server: str
    own: bool = False
    status: Status | None = None
    problem: str = ""
    address: str = ""


def merge_probes(probes: Sequence[ServerProbe]) -> list[ServerProbe]:
    """Reduce the probes of one entry's addresses to one for each host.

    A silent address beside one that responds may be another address of the same host. Only that host can tell, so
    silent addresses are kept if the entry is this node's own.
    """
    own = [probe for probe in probes if probe.own][:1]
    responding = list({probe.status.instance: probe for probe in probes if probe.status}.values())
    silent = [probe for probe in probes if probe.problem]
    if own or responding:
        return [*own, *responding, *(silent if own else ())]
    return [ServerProbe(silent[0].server, problem=" and ".join(dict.fromkeys(probe.problem for probe in silent)))]


# --- inputs ---------------------------------------------------------------------------------------------------


class Woken(msgspec.Struct, frozen=True):
    """The daemon started, or a `Sleep` has ended."""


class Surveyed(msgspec.Struct, frozen=True):
    """The result of `Survey`: `probes` of the listed servers in file order, and of the members that were `heard`.

    `listened` is false while a member's announcement may still be on its way. `stored` is why etcd forbids a bootstrap;
    if it has the cluster but no server is connected, the data is `abandoned`. A node is `alone` while nothing shows
    that announcements could reach it.
    """

    probes: tuple[ServerProbe, ...]
    heard: tuple[ServerProbe, ...] = ()
    listened: bool = True
    stored: str = ""
    abandoned: bool = False
    alone: bool = False


class Finished(msgspec.Struct, frozen=True):
    """Any other action has ended."""

    error: CoveyError | None = None


Input = Woken | Surveyed | Finished

# --- effects --------------------------------------------------------------------------------------------------


class StepReached(msgspec.Struct, frozen=True):
    """A step of the protocol was reached."""

    step: str


class WaitChanged(msgspec.Struct, frozen=True):
    """What the node is waiting for has changed. Empty means nothing. `new` is false for a recent reason."""

    waiting_for: str
    new: bool


class Sleep(msgspec.Struct, frozen=True):
    """Do nothing for up to this long. Yields `Woken`."""

    seconds: float


class Survey(msgspec.Struct, frozen=True):
    """Send a `Hello` to every listed server and every member that was heard. Yields `Surveyed`."""


class Bootstrap(msgspec.Struct, frozen=True):
    """Create the cluster, unless the node has acquired state meanwhile."""


class Record(msgspec.Struct, frozen=True):
    """Durably record the cluster's id and, with `promoted`, that this definition has been a registry server."""

    cluster_id: str
    promoted: bool = False


class Apply(msgspec.Struct, frozen=True):
    """Ask this server to define the node. A `listed` node will then make itself a registry server."""

    server: str
    status: Status
    listed: bool = False


class Promote(msgspec.Struct, frozen=True):
    """Add this node to the registry servers. It starts as a learner."""


Action = Sleep | Survey | Bootstrap | Record | Apply | Promote
Effect = StepReached | WaitChanged | Action

_ACTION_STEPS: dict[type[Action], tuple[str, str]] = {
    Bootstrap: ("e1", "e2"),
    Apply: ("e3", "e6"),
    Promote: ("e7", "e8"),
}
"""The steps before and after an action."""


class Applicant:
    """One node's enrolment. The effects of each step end with exactly one `Action`, whose result is the next input."""

    def __init__(self, instance: str) -> None:
        self.instance = instance
        self.waiting_for = ""
        self._recent_reasons: deque[str] = deque(maxlen=MAX_RECENT_REASONS)
        self._consent = ""
        self._action: Action = Sleep(0.0)
        self._delay = 0.0
        self._attempts = 0
        self._unlisted = False

    def status(self, local: LocalSnapshot, key: str) -> Status:
        """Return what this node reports to others now."""
        cluster_id = local.defined if local.online else ""
        return Status(key, self.instance, local.name, local.holds, cluster_id, "" if local.holds else self._consent)

    def reset_survey(self) -> None:
        """Drop the conclusions of earlier rounds, because the server list has changed."""
        self._consent, self._unlisted = "", False

    def step(self, local: LocalSnapshot, input: Input) -> list[Effect]:
        """Process the result of the last action. `local` is the node's state now."""
        last_action = self._action
        if isinstance(input, Finished):
            effects = self._on_finished(local, last_action, input.error)
        else:
            effects = self._decide_locally(local)
            if not effects:
                effects = self._on_surveyed(local, input) if isinstance(input, Surveyed) else [Survey()]
        *reports, action = effects
        assert not isinstance(action, StepReached | WaitChanged)
        self._action = action
        after = (
            [StepReached(_ACTION_STEPS[type(last_action)][1])]
            if type(last_action) in _ACTION_STEPS and input == Finished()
            else []
        )
        before = [StepReached(_ACTION_STEPS[type(action)][0])] if type(action) in _ACTION_STEPS else []
        return [*after, *reports, *before, action]

    def _on_finished(self, local: LocalSnapshot, action: Action, error: CoveyError | None) -> list[Effect]:
        # If the node is defined despite an error, only the response was lost.
        if error is None or (isinstance(action, Apply) and local.defined):
            return self._decide_locally(local) or [Survey()]
        max_delay = ENROL_BACKOFF_SECONDS[1] if isinstance(error, Busy) else ENROL_REFUSED_BACKOFF_SECONDS
        if isinstance(action, Apply):
            return self._wait(f"admission to {local.name}: {error}", max_delay)
        subject = "its promotion to registry server" if isinstance(action, Promote) else "this node's local state"
        return self._wait(f"{subject}: {error}", max_delay)

    def _decide_locally(self, local: LocalSnapshot) -> list[Effect]:
        """Return the effects that follow from local state alone; none if the servers must be asked."""
        if local.defined:
            if local.recorded != local.defined or (local.server and not local.promoted):
                return [*self._report(""), Record(local.defined, local.server)]
            # A member surveys only to learn whether it is listed and must become a registry server.
            if local.promoted or local.standalone:
                return self._idle()
            if self._unlisted or not local.online:
                return self._idle()
            return []
        if local.problem:
            return self._wait(f"a repair: {local.problem}", ENROL_REFUSED_BACKOFF_SECONDS)
        if not local.enrol:
            return self._wait("a join token, because its file has `enrol: false`", ENROL_IDLE_SECONDS)
        if local.pending:
            return self._wait("the outcome of an unfinished define", ENROL_BACKOFF_SECONDS[1])
        return []

    def _on_surveyed(self, local: LocalSnapshot, survey: Surveyed) -> list[Effect]:
        """Choose this round's action: a member may promote itself, and any other node applies if it can."""
        self._consent, probes = "", survey.probes
        if local.standalone:
            return self._decide_standalone(local, survey)
        if local.defined:
            if any(probe.own for probe in probes):
                return [Promote()]
            # An entry that does not resolve may yet be this node, so the surveys go on until all do.
            self._unlisted = all(probe.problem != UNRESOLVED for probe in probes)
            return self._idle()
        others = [_check_cluster_name(probe, local.name) for probe in probes if not probe.own]
        heard = [_check_cluster_name(probe, local.name) for probe in survey.heard]
        members = _members(others)
        if not members and survey.abandoned:
            # A surviving client may still be online, but it cannot admit anyone.
            return self._wait(f"an administrator: {survey.stored}", ENROL_REFUSED_BACKOFF_SECONDS)
        if not members and (local.recorded or all(probe.status and not probe.status.holds for probe in others)):
            # The list may be out of date. Otherwise, the listed servers are the ones to wait for.
            members = _members(heard)
        if len({status.cluster_id for _, status in members}) > 1:
            details = ", ".join(f"{server} is in {status.cluster_id}" for server, status in members)
            return self._wait(
                f"its servers to agree, because they are in different clusters: {details}",
                ENROL_REFUSED_BACKOFF_SECONDS,
            )
        if not members:
            return self._decide_without_member(local, survey, others, heard)
        # The members are tried in turn, so that one that keeps failing cannot block the enrolment.
        server, status = members[self._attempts % len(members)]
        # The id is durable before the node applies, so that it can never bootstrap a second cluster.
        if local.recorded != status.cluster_id:
            return [Record(status.cluster_id)]
        self._attempts += 1
        return [Apply(server, status, any(probe.own for probe in probes))]

    def _decide_standalone(self, local: LocalSnapshot, survey: Surveyed) -> list[Effect]:
        """Bootstrap, unless this node or etcd has a cluster already."""
        if local.holds:
            return self._wait(f"an administrator: this node {local.holds}")
        if survey.stored:
            subject = "an administrator" if survey.abandoned else "a usable etcd"
            return self._wait(f"{subject}: {survey.stored}")
        return [Bootstrap()]

    def _decide_without_member(
        self, local: LocalSnapshot, survey: Surveyed, others: Sequence[ServerProbe], heard: Sequence[ServerProbe]
    ) -> list[Effect]:
        """No server can admit this node: bootstrap the cluster, consent to that, or wait."""
        probes = survey.probes
        if ambiguous := _ambiguous_entry(probes):
            return self._wait(f"a corrected `cluster.servers`: {ambiguous}")
        obstacles = self._bootstrap_obstacles(local, others)
        if obstacles:
            return self._wait(f"the servers of {local.name}: {'; '.join(obstacles)}")
        if heard:
            return self._wait(f"the existing cluster {local.name}: {_describe_heard(heard[0], local.name)}")
        if survey.stored:
            return self._wait(f"a usable etcd: {survey.stored}")
        if duplicates := _duplicate_entries(probes):
            return self._wait(f"a corrected `cluster.servers`: {' and '.join(duplicates)} are the same node")
        # Every server computes the same first entry, whatever the order in its own file.
        first = min(probes, key=lambda probe: probe.server)
        if not first.own:
            assert first.status is not None
            self._consent = first.status.instance
            return self._wait(f"{first.server} to bootstrap {local.name}")
        if missing := self._servers_without_consent(others):
            return self._wait(f"{', '.join(missing)} to reach all servers; each must have the same `cluster.servers`")
        if survey.alone:
            return self._wait(
                f"another node, in case {local.name} exists already; if it is new, start one or run "
                f"`covey cluster define {local.name}`"
            )
        if not survey.listened:
            return self._wait(f"announcements, in case {local.name} exists already", HELLO_RESEND_SECONDS)
        return [Bootstrap()]

    def _bootstrap_obstacles(self, local: LocalSnapshot, others: Sequence[ServerProbe]) -> list[str]:
        """Return every reason why a new cluster must not be created."""
        obstacles = [f"{probe.server} {probe.problem}" for probe in others if probe.status is None]
        obstacles += [f"{probe.server} {probe.status.holds}" for probe in others if probe.status and probe.status.holds]
        if local.holds and not obstacles:
            obstacles.append(f"this node {local.holds}")
        return obstacles

    def _servers_without_consent(self, others: Sequence[ServerProbe]) -> list[str]:
        return [probe.server for probe in others if not probe.status or probe.status.consent != self.instance]

    def _wait(self, subject: str, max_delay: float = ENROL_BACKOFF_SECONDS[1]) -> list[Effect]:
        """Report a reason for waiting and sleep. The delay doubles while the reasons repeat."""
        reason = f"waiting for {subject}"
        self._delay = backoff(self._delay, max_delay, 1) if reason in self._recent_reasons else ENROL_BACKOFF_SECONDS[0]
        return [*self._report(reason), Sleep(self._delay)]

    def _idle(self) -> list[Effect]:
        return [*self._report(""), Sleep(ENROL_IDLE_SECONDS)]

    def _report(self, waiting_for: str) -> list[Effect]:
        if waiting_for == self.waiting_for:
            return []
        self.waiting_for, new = waiting_for, waiting_for not in self._recent_reasons
        if not waiting_for:
            self._recent_reasons.clear()
        elif new:
            self._recent_reasons.append(waiting_for)
        return [WaitChanged(waiting_for, new)]


def _check_cluster_name(probe: ServerProbe, name: str) -> ServerProbe:
    """Turn the response of a server whose file names another cluster into a problem."""
    if probe.status is None or probe.status.name == name:
        return probe
    return ServerProbe(probe.server, problem=f"is configured for the cluster {probe.status.name}, not {name}")


def _members(probes: Sequence[ServerProbe]) -> list[tuple[str, Status]]:
    """Return the servers that can admit a node."""
    return [(probe.server, probe.status) for probe in probes if probe.status and probe.status.cluster_id]


def _describe_heard(probe: ServerProbe, name: str) -> str:
    if probe.status is None:
        return (
            f"{probe.server} has announced that it is a member, but {probe.problem}; if {name} is gone for good, stop "
            "its remaining nodes and restart this one"
        )
    return (
        f"{probe.server} {probe.status.holds}; bring it online or recover the registry, or if {name} is gone for good, "
        f"run `covey node forget {name}` there"
    )


def _ambiguous_entry(probes: Sequence[ServerProbe]) -> str:
    """Describe an entry that leads to several hosts, each of which would take itself for that server."""
    for server in dict.fromkeys(probe.server for probe in probes):
        hosts = sorted("this host" if probe.own else probe.address for probe in probes if probe.server == server)
        if len(hosts) > 1:
            return (
                f"{server} has the addresses of several hosts ({', '.join(hosts)}); list each server by a name or an "
                "address of its own"
            )
    return ""


def _duplicate_entries(probes: Sequence[ServerProbe]) -> list[str]:
    """Return entries that lead to the same node, which would hide a server that was not asked."""
    by_node: dict[str, list[str]] = {}
    for probe in probes:
        # No entry is silent at this point, so the key "" collects those that lead to this node.
        by_node.setdefault(probe.status.instance if probe.status and not probe.own else "", []).append(probe.server)
    return next((servers for servers in by_node.values() if len(servers) > 1), [])
