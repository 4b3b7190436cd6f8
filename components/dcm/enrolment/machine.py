"""The applicant's side of enrolment (steps e1 to e8), as a state machine. Pure: no I/O.

The machine works in rounds. It surveys the listed servers, takes at most one step and rests. Each decision depends only
on the node's durable state and that round's responses, so a restart at any point just begins another round.

Invariants (INV-40 to INV-44 in docs/invariants.md):

1. A cluster is bootstrapped only by the first server in sorted order, after every other one has responded in this
   round, holds no cluster state and consents to this instance.
2. A node records the cluster's id before it applies. From then on it neither bootstraps nor consents.
3. A node that has a definition never applies, so enrolment cannot undo a move or bring it online.
4. A listed node makes itself a registry server once per definition, so a removal by an administrator lasts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import msgspec

from ....bus.backoff import backoff
from ....errors import Busy, CoveyError
from ..settings import ENROL_IDLE, ENROL_REFUSED, ENROL_RETRY
from .messages import Status

RECENT_REASONS = 16
"""Reasons for waiting that are remembered, so that alternating between them does not reset the back-off."""

UNRESOLVED = "cannot be resolved"
"""The problem of an entry that might yet turn out to be this node."""


class Local(msgspec.Struct, frozen=True):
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

    @property
    def holds(self) -> str:
        """What cluster state the node has, as the predicate of a sentence; empty if it has none."""
        if self.defined:
            return "is a member" if self.online else "is a member, but is not online in the cluster"
        if self.problem:
            return "cannot read its local state"
        if self.pending:
            return "is being defined"
        if self.others:
            return f"belongs to the cluster {self.others[0]}"
        if self.recorded:
            return f"knows that {self.name} exists (if it is gone for good, run `covey node forget {self.name}` there)"
        return ""


class Sighting(msgspec.Struct, frozen=True):
    """One listed server in one round: this node itself, its proved `status`, or a `problem`."""

    server: str
    own: bool = False
    status: Status | None = None
    problem: str = ""


# --- inputs ---------------------------------------------------------------------------------------------------


class Woken(msgspec.Struct, frozen=True):
    """The daemon started, or a rest is over."""


class Surveyed(msgspec.Struct, frozen=True):
    """The result of `Survey`, in file order."""

    sightings: tuple[Sighting, ...]


class Finished(msgspec.Struct, frozen=True):
    """Any other action has ended."""

    error: CoveyError | None = None


Input = Woken | Surveyed | Finished

# --- effects --------------------------------------------------------------------------------------------------


class At(msgspec.Struct, frozen=True):
    """A step of the protocol was reached."""

    step: str


class Report(msgspec.Struct, frozen=True):
    """What the node is waiting for has changed. Empty means nothing. `new` is false for a recent reason."""

    waiting_for: str
    new: bool


class Rest(msgspec.Struct, frozen=True):
    """Do nothing for up to this long. Yields `Woken`."""

    seconds: float


class Survey(msgspec.Struct, frozen=True):
    """Send a `Hello` to every listed server. Yields `Surveyed`."""


class Bootstrap(msgspec.Struct, frozen=True):
    """Create the cluster, unless the node has acquired state meanwhile."""


class Record(msgspec.Struct, frozen=True):
    """Durably record the cluster's id and, with `promoted`, that this definition has been a registry server."""

    cluster_id: str
    promoted: bool = False


class Apply(msgspec.Struct, frozen=True):
    """Ask this server to define the node."""

    server: str
    status: Status


class Promote(msgspec.Struct, frozen=True):
    """Add this node to the registry servers. It starts as a learner."""


Action = Rest | Survey | Bootstrap | Record | Apply | Promote
Effect = At | Report | Action

_STEPS: dict[type[Action], tuple[str, str]] = {Bootstrap: ("e1", "e2"), Apply: ("e3", "e6"), Promote: ("e7", "e8")}
"""The steps before and after an action."""


class Applicant:
    """One node's enrolment. The effects of each step end with exactly one `Action`, whose result is the next input."""

    def __init__(self, instance: str) -> None:
        self.instance = instance
        self.waiting_for = ""
        self._recent: deque[str] = deque(maxlen=RECENT_REASONS)
        self._consent = ""
        self._action: Action = Rest(0.0)
        self._pause = 0.0
        self._attempts = 0
        self._unlisted = False

    def status(self, local: Local, key: str) -> Status:
        """Return what this node reports to others now."""
        admits = local.defined if local.online else ""
        return Status(key, self.instance, local.name, local.holds, admits, "" if local.holds else self._consent)

    def reconsider(self) -> None:
        """Drop the conclusions of earlier rounds, because the server list has changed."""
        self._consent, self._unlisted = "", False

    def step(self, local: Local, input: Input) -> list[Effect]:
        """Process the result of the last action. `local` is the node's state now."""
        last = self._action
        if isinstance(input, Finished):
            effects = self._finished(local, last, input.error)
        else:
            effects = self._without_survey(local)
            if not effects:
                effects = self._surveyed(local, input.sightings) if isinstance(input, Surveyed) else [Survey()]
        *told, action = effects
        assert not isinstance(action, At | Report)
        self._action = action
        after = [At(_STEPS[type(last)][1])] if type(last) in _STEPS and input == Finished() else []
        before = [At(_STEPS[type(action)][0])] if type(action) in _STEPS else []
        return [*after, *told, *before, action]

    def _finished(self, local: Local, action: Action, error: CoveyError | None) -> list[Effect]:
        if error is None or (isinstance(action, Apply) and local.defined):  # only the response was lost
            return self._without_survey(local) or [Survey()]
        longest = ENROL_RETRY[1] if isinstance(error, Busy) else ENROL_REFUSED
        if isinstance(action, Apply):
            return self._wait(f"admission to {local.name}: {error}", longest)
        what = "its promotion to registry server" if isinstance(action, Promote) else "this node's local state"
        return self._wait(f"{what}: {error}", longest)

    def _without_survey(self, local: Local) -> list[Effect]:
        """Return the effects that follow from local state alone; none if the servers must be asked."""
        if local.defined:
            if local.recorded != local.defined or (local.server and not local.promoted):
                return [*self._report(""), Record(local.defined, local.server)]
            if local.promoted or self._unlisted or not local.online:
                return self._idle()
            return []
        if local.problem:
            return self._wait(f"a repair: {local.problem}", ENROL_REFUSED)
        if not local.enrol:
            return self._wait("a join token, because its file has `enrol: false`", ENROL_IDLE)
        if local.pending:
            return self._wait("the outcome of an unfinished define", ENROL_RETRY[1])
        return []

    def _surveyed(self, local: Local, sightings: Sequence[Sighting]) -> list[Effect]:
        self._consent = ""
        if local.defined:
            if any(each.own for each in sightings):
                return [Promote()]
            self._unlisted = all(each.problem != UNRESOLVED for each in sightings)
            return self._idle()
        others = [_checked(each, local.name) for each in sightings if not each.own]
        members = [(each.server, each.status) for each in others if each.status and each.status.cluster_id]
        if len({status.cluster_id for _, status in members}) > 1:
            found = ", ".join(f"{server} is in {status.cluster_id}" for server, status in members)
            return self._wait(f"its servers to agree, because they are in different clusters: {found}", ENROL_REFUSED)
        if not members:
            return self._no_member(local, sightings, others)
        server, status = members[self._attempts % len(members)]
        if local.recorded != status.cluster_id:
            return [Record(status.cluster_id)]
        self._attempts += 1
        return [Apply(server, status)]

    def _no_member(self, local: Local, sightings: Sequence[Sighting], others: Sequence[Sighting]) -> list[Effect]:
        """No server can admit this node: bootstrap the cluster, consent to that, or wait."""
        obstacles = self._obstacles(local, others)
        if obstacles:
            return self._wait(f"the servers of {local.name}: {'; '.join(obstacles)}")
        if twice := _listed_twice(sightings):
            return self._wait(f"a corrected `cluster.servers`: {' and '.join(twice)} are the same node")
        first = min(sightings, key=lambda each: each.server)
        if not first.own:
            assert first.status is not None
            self._consent = first.status.instance
            return self._wait(f"{first.server} to bootstrap {local.name}")
        if missing := self._not_consenting(others):
            return self._wait(f"{', '.join(missing)} to reach all servers; each must have the same `cluster.servers`")
        return [Bootstrap()]

    def _obstacles(self, local: Local, others: Sequence[Sighting]) -> list[str]:
        """Return every reason why a new cluster must not be created."""
        found = [f"{each.server} {each.problem}" for each in others if each.status is None]
        found += [f"{each.server} {each.status.holds}" for each in others if each.status and each.status.holds]
        if local.holds and not found:
            found.append(f"this node {local.holds}")
        return found

    def _not_consenting(self, others: Sequence[Sighting]) -> list[str]:
        return [each.server for each in others if not each.status or each.status.consent != self.instance]

    def _wait(self, what: str, longest: float = ENROL_RETRY[1]) -> list[Effect]:
        reason = f"waiting for {what}"
        self._pause = backoff(self._pause, longest, 1) if reason in self._recent else ENROL_RETRY[0]
        return [*self._report(reason), Rest(self._pause)]

    def _idle(self) -> list[Effect]:
        return [*self._report(""), Rest(ENROL_IDLE)]

    def _report(self, waiting_for: str) -> list[Effect]:
        if waiting_for == self.waiting_for:
            return []
        self.waiting_for, new = waiting_for, waiting_for not in self._recent
        if not waiting_for:
            self._recent.clear()
        elif new:
            self._recent.append(waiting_for)
        return [Report(waiting_for, new)]


def _checked(sighting: Sighting, name: str) -> Sighting:
    if sighting.status is None or sighting.status.name == name:
        return sighting
    return Sighting(sighting.server, problem=f"is configured for the cluster {sighting.status.name}, not {name}")


def _listed_twice(sightings: Sequence[Sighting]) -> list[str]:
    """Return entries that lead to the same node, which would hide a server that was not asked."""
    by_node: dict[str, list[str]] = {}
    for each in sightings:
        by_node.setdefault(each.status.instance if each.status and not each.own else "", []).append(each.server)
    return next((servers for servers in by_node.values() if len(servers) > 1), [])
