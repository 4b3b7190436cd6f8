"""The values that the deciding modules exchange: what is declared, what is observed, and what is due. Pure: no I/O."""

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import msgspec
from covey.components.management.declared.model.declaration import Declaration, Secrets, Target, list_secret_files
from covey.components.resources.rpc.failover_rules import ManagedResource
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.content import FOUND_PREFIX
from covey.controllers.schema.file_declarations import is_absence
from covey.controllers.schema.key_notation import key_text
from covey.errors import CoveyError

ATTEMPT_MEMORY_SECONDS = 300.0
"""The back-off starts over after this long without an attempt. A success does not reset it, so that covey does not
fight at full speed with a program that keeps changing the resource."""

PATIENT_ATTEMPTS = 3
"""After this many attempts, nothing waits for a value that keeps changing, or for an undo that is no longer needed.

As many corrections within `ATTEMPT_MEMORY_SECONDS` are a failure.
"""

CLOCK_TICK_SECONDS = 1e-6
"""Moves a virtual clock on, so that a discovery that began before a request has an earlier time than the request."""

OUTSTANDING = "a call that has timed out may still change it"

Standing = Literal["busy", "ok", "skipped", "absent", "unknown", "failed", "postponed"]
"""How far the values of a declaration are.

- *busy*: a change or a discovery is still to come.
- *ok*: the resource has them.
- *skipped*: the resource differs, but an obstacle says to leave it alone.
- *absent*: this node does not have the class, and need not.
- *unknown*: the resource cannot be checked, or keeps changing.
- *failed*: a change has failed, or the declaration cannot be applied.
- *postponed*: only a `Wait` has this. A removal waits until the node's other changes are known to work.
"""


class Wait(NamedTuple):
    """The predecessor that holds a declaration up."""

    name: str
    standing: Standing

    @property
    def is_stuck(self) -> bool:
        """Whether the predecessor is not about to finish."""
        return self.standing != "busy"

    def __str__(self) -> str:
        states = {"failed": ", which has failed", "unknown": ", whose state is unknown"}
        return f"waits for {self.name}{states.get(self.standing, '')}"


class Provision(NamedTuple):
    """How the shipped code of a class stands on this node. The default is that nothing holds the class up."""

    wait: Wait | None = None
    """The package for which its declarations wait."""
    changed_at: float = -math.inf
    """When its package was last changed. An earlier discovery is that of other code."""
    is_going_back: bool = False
    """Whether its package has yet to return to the previous version, for which its undos wait."""
    has_failing_undo: bool = False
    """Whether that return fails, and so may never happen."""

    @property
    def is_switching(self) -> bool:
        """Whether other code is about to run."""
        if self.is_going_back:
            return not self.has_failing_undo
        return self.wait is not None and not self.wait.is_stuck


@dataclass(frozen=True)
class Observation:
    """What the node knows about a class."""

    description: ClassDescription | None
    problem: str = ""
    """Why the resources are unknown."""
    listed_at: float = -math.inf
    """When the last successful discovery began."""
    attributes: Callable[[str], Mapping[str, Any] | None] = lambda _: None
    """Returns the readable attributes of a resource by its id, or None if it does not exist."""
    secrets: Secrets = field(default_factory=dict)
    managed: Sequence[ManagedResource] = ()
    """The resources that failover starts and stops."""
    find: Callable[[str], tuple[str, Mapping[str, Any]] | None] = lambda _: None
    """Returns the id and the key of the resource that a text names."""
    stamps: Mapping[str, str] = field(default_factory=dict)
    """For each secret file, a text that changes with the file and reveals nothing about it."""
    is_absent: bool = False
    """Whether this node does not have the class, as opposed to its controller having failed."""
    expects_controller: bool = False
    """Whether the controller is starting or restarting within its deadlines, so that `problem` is no failure yet."""
    discarded: Callable[[str], Mapping[str, str]] = lambda _: {}
    """Returns, by a resource's id, the attributes whose values do not match the class, each with the reason."""
    secrets_hold: Callable[[str], Mapping[str, bool | None]] = lambda _: {}
    """Returns, by a resource's id, whether each sensitive value is as it was set. None: the controller has lost it."""
    is_settling: Callable[[str], bool] = lambda _: False
    """Returns whether a resource is in doubt, or its last change has not appeared yet, within its class's `settle`."""
    is_paused: bool = False
    """Whether the controller has asked for a pause with `Retry(after=)`. The `problem` then says so."""
    is_in_doubt: Callable[[str], bool] = lambda _: False
    """Returns whether a resource has vanished unexpectedly, and its class's `settle` has not passed since."""
    is_duplicate: Callable[[str], bool] = lambda _: False
    """Returns whether several objects have the key of a resource."""
    is_outstanding: Callable[[str], bool] = lambda _: False
    """Returns whether a change of a resource has timed out, and its call may still be running in the controller."""
    options_digest: str = ""
    """Identifies the options of the controller, or is empty if they are not known."""

    def is_gone(self, resource_id: str) -> bool:
        """Return whether a resource is known not to exist, and no call is about to create it."""
        if self.problem or self.is_in_doubt(resource_id) or self.is_outstanding(resource_id):
            return False
        return self.attributes(resource_id) is None


class Obstacle(NamedTuple):
    """Why a difference must be left alone. It `is_failure` if it lasts until somebody changes something."""

    reason: str
    is_failure: bool = False


@dataclass(frozen=True)
class Assessment:
    """How a resource compares with its declaration. `action` is what may be done, and `obstacle` why nothing may."""

    state: Literal["ok", "missing", "different", "invalid", "unknown"]
    message: str = ""
    attributes: tuple[str, ...] = ()
    action: Literal["define", "set", "undefine", ""] = ""
    obstacle: Obstacle | None = None
    differences: str = ""
    """Describes how the attributes differ. The `message` has this too."""
    is_resend: bool = False
    """Whether only secrets are sent, which have not changed since an earlier run sent them."""
    is_refresh: bool = False
    """Whether only contents differ that the controller derives from inputs that have changed. That is not drift."""
    has_other_values: bool = False
    """Whether the resource of a tombstone may be a newer one than that whose removal was confirmed."""
    awaits_value: bool = False
    """Whether the state is unknown only because the value of a reference is."""
    kept_contents: Mapping[str, str] | None = None
    """Set if drift is repaired while changed secrets wait for a turn. It has the contents to set as they were found."""

    @property
    def differs(self) -> bool:
        """Whether the resource is known not to match."""
        return self.state in ("missing", "different")


class ExpectedResult(NamedTuple):
    """What a removal or an undo has done, according to its controller. The default is that the resource is gone.

    If the resource `exists`, as after the restoration of a copy, the call has `replaced` these values by others.
    """

    exists: bool = False
    replaced: Mapping[str, Any] = {}

    def find_contradiction(self, cls: str, actual: Mapping[str, Any] | None) -> str:
        """Return how the discovered attributes `actual` contradict this result, or ""."""
        if actual is None or is_absence(cls, actual):
            return "does not exist" if self.exists else ""
        if not self.exists:
            return "still exists"
        unchanged = [name for name, value in self.replaced.items() if name in actual and actual[name] == value]
        return f"still has the same {', '.join(unchanged)}" if unchanged else ""


@dataclass
class Entry:
    """A declaration, and what this run of the node knows about it. New values get a new entry."""

    declaration: Declaration
    declared_at: float
    """The node acts only on a discovery that began at this time or later."""

    # What the declaration means for this node's version of the class.
    target: Target | None = None
    id: str = ""
    invalid: str = ""
    """Why the declaration cannot be applied."""
    rival: str = ""
    """Another declaration of the same resource, if this node's labels have brought the two together."""

    # The result of the last plan.
    standing: Standing = "busy"
    reason: str = ""
    action: str = ""
    """The change that the resource needs, as in `Assessment`."""
    wait: Wait | None = None
    """The predecessor that holds the declaration up, if there is one."""
    awaited: Wait | None = None
    """A reference whose value is not known. The resource is left alone meanwhile."""
    had_obstacle: bool = False
    """Whether the last plan has found an obstacle. Once that is gone, a change needs a new discovery."""
    awaits_turn: bool = False
    """Whether a secret file has changed, and the resource must wait for a turn to get it."""
    grace_until: float | None = None
    """Until when a class that cannot be checked is no failure. It is None before the first plan."""

    # What has been achieved.
    applied: bool = False
    """Whether the values have been set or found at some time, so that a difference is drift."""
    was_seen: bool = False
    """Whether a discovery has shown the declared values."""
    sent_secrets: Secrets | None = None
    """The contents of the secret files that the controller last accepted, since a discovery does not show them."""
    used_secrets: Secrets | None = None
    """The contents of the `watched_files` with which the resource was last set or found to match."""
    changed_at: float = -math.inf
    """When a change of the resource has last succeeded."""
    removal_result: ExpectedResult | None = None
    """What a discovery must show after this run has carried out the tombstone."""

    # The attempts to change the resource.
    attempts: int = 0
    attempted_at: float = -math.inf
    retry_at: float = -math.inf
    error: CoveyError | None = None
    missing_data: str = ""
    """Says that the controller could not restore the deleted resource from its copy, and why."""
    was_interrupted: bool = False
    """Whether the controller has stopped during the last change, which therefore did not count as an attempt."""
    corrected_at: list[float] = field(default_factory=list)
    """The times of the last corrections of drift."""
    fights_until: float = -math.inf
    """Until when those corrections count as a failure."""

    _version: tuple[Declaration, str] | None = None
    """Caches `version`, together with the declaration for which it was computed."""

    def __post_init__(self) -> None:
        if references := self.declaration.references:
            self.awaited = Wait(references[0].text, "busy")

    @property
    def version(self) -> str:
        """A digest of the whole declaration, by which a record says what it is about.

        For a removal, it covers only the `Tombstone`, because its `after` changes as other removals are carried out.
        """
        if self._version is not None:
            cached_for, version = self._version
            if cached_for is self.declaration:
                return version
        tombstone = self.declaration.tombstone
        version = digest(tombstone.identity if tombstone else self.declaration)
        self._version = self.declaration, version
        return version

    def describe_awaited(self) -> str:
        """Say which value the declaration waits for. The caller supplies the subject."""
        assert self.awaited is not None
        return f"waits for the value of {self.awaited.name}{', which is unknown' if self.awaited.is_stuck else ''}"

    def as_wait(self, name: str) -> Wait | None:
        """Return the `Wait` of anything that must follow this declaration `name`, or None if there is no need to wait.

        If this one is stuck behind another one without having failed itself, the result names the other one.
        """
        if self.standing not in ("busy", "unknown", "failed"):
            return None
        if self.standing == "busy" and self.wait and self.wait.is_stuck:
            return self.wait
        return Wait(name, self.standing)

    @property
    def is_postponed(self) -> bool:
        """Whether it is a removal that waits until the other changes are known to work."""
        return self.wait is not None and self.wait.standing == "postponed"

    @property
    def is_busy(self) -> bool:
        """Whether a change or a discovery is about to happen."""
        is_held_up = self.wait is not None and self.wait.is_stuck
        return self.standing == "busy" and not is_held_up

    @property
    def key(self) -> str:
        """The resource's key as text, or "" if it is not known."""
        return key_text(self.target.key) if self.target else ""

    @property
    def secret_files(self) -> list[str]:
        """The paths of the files from which sensitive values are read."""
        return [path for paths in self.target.files.values() for path in paths] if self.target else []

    @property
    def watched_files(self) -> list[str]:
        """The files on this node whose changes the declaration must notice.

        These are the `secret_files`. With a policy, they also include each `{file: PATH}` with an absolute path that
        the controller reads itself, as for a template, because a change of it is a changed secret too.
        """
        if self.declaration.policy is None or self.target is None:
            return self.secret_files
        return self.secret_files + [path for path in list_secret_files(self.target.values) if path.startswith("/")]

    def stamp(self, observation: Observation) -> str:
        """Return a text that changes whenever a watched file does. It has no secrets, so the journal can store it."""
        return " ".join(f"{path}:{observation.stamps.get(path, '')}" for path in self.watched_files)

    def read_secrets(self, observation: Observation) -> Secrets:
        """Return the present contents of the watched files."""
        return {path: observation.secrets.get(path, "") for path in self.watched_files}

    def note_secrets_used(self, observation: Observation) -> None:
        """Note that a change has given the resource the present secrets."""
        self.sent_secrets = {path: observation.secrets.get(path, "") for path in self.secret_files}
        self.used_secrets = self.read_secrets(observation)

    def start_over(self, now: float) -> None:
        """Require a new discovery, and end the back-off."""
        self.declared_at = max(self.declared_at, now)
        self.retry_at = -math.inf
        self.attempts = 0
        self.standing = "busy"

    def count_attempt(self, now: float, error: CoveyError | None, backoff: Callable[[int], float]) -> None:
        """Note the outcome of a change, and set the earliest time of the next one.

        The retry time is set after a success too: see `ATTEMPT_MEMORY_SECONDS`. It falls on a whole second, so that
        many retries share one discovery.
        """
        if now - self.attempted_at >= ATTEMPT_MEMORY_SECONDS:
            self.attempts = 0
        self.attempts += 1
        self.attempted_at = now
        self.retry_at = math.ceil(now + backoff(self.attempts))
        self.error = error
        self.was_interrupted = False

    def count_correction(self, now: float) -> None:
        """Count a correction of drift.

        `PATIENT_ATTEMPTS` recent ones mean that another program or declaration undoes them. The declaration is then
        reported as failing until `fights_until`.
        """
        recent = [at for at in self.corrected_at if at > now - ATTEMPT_MEMORY_SECONDS]
        self.corrected_at = [*recent, now][-PATIENT_ATTEMPTS:]
        if len(self.corrected_at) == PATIENT_ATTEMPTS:
            self.fights_until = now + ATTEMPT_MEMORY_SECONDS


@dataclass
class Work:
    """What to do about a class, given an observation of it."""

    now: float
    observation: Observation
    due: list[str] = field(default_factory=list)
    """The names of the declarations whose resources must be changed now."""
    undos: list[str] = field(default_factory=list)
    """The ids of the resources whose changes must be undone now, the last change first."""
    discover_since: float | None = None
    next_at: float | None = None

    def plan_at(self, at: float) -> None:
        """Ask for another plan no later than `at`."""
        self.next_at = at if self.next_at is None else min(self.next_at, at)

    def await_discovery(self, since: float) -> bool:
        """Ask for a discovery that begins at `since` or later, and return whether it is still to come.

        Before that time, ask for another plan instead, unless `since` is infinite, which means "not scheduled yet".
        """
        if self.observation.listed_at >= since:
            return False
        if since <= self.now:
            self.discover_since = since if self.discover_since is None else max(self.discover_since, since)
        elif since < math.inf:
            self.plan_at(since)
        return True


def is_comparable(value: Any) -> bool:
    """Return whether a later discovery shows a value in the same form.

    The name that a controller gives to a found content also depends on the declaration, which may change.
    """
    return not str(value).startswith(FOUND_PREFIX)


def digest(value: Any) -> str:
    """Return a short hash of a value."""
    return hashlib.sha256(msgspec.msgpack.encode(value, order="sorted")).hexdigest()[:16]
