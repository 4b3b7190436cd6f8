"""What the planner knows of a class and its declarations, and what it decides. Pure: no I/O."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import msgspec

from ....controllers.schema.classes import ClassDescription
from ....controllers.schema.key_notation import key_text
from ....errors import CoveyError
from ...resources.rpc.failover_rules import ManagedResource
from ..model.declaration import Declaration, Secrets, Target

Standing = Literal["busy", "ok", "skipped", "absent", "unknown", "failed", "postponed"]
"""How far the values of a declaration are. A *skipped* one must be left alone, and an *absent* one has no class.

Only a `Wait` is *postponed*: that of a removal, until the node's other changes are known to work.
"""


class Wait(NamedTuple):
    """The predecessor that holds a declaration up."""

    name: str
    standing: Standing

    def __str__(self) -> str:
        states = {"failed": ", which has failed", "unknown": ", whose state is unknown"}
        return f"waits for {self.name}{states.get(self.standing, '')}"


@dataclass(frozen=True)
class Observation:
    """What the node knows about a class.

    `problem` says why its resources are unknown, and `listed_at` is when the last successful discovery began.
    `attributes` returns those of a resource by id, without the ones that cannot be read, or None if it does not exist.
    `find` returns the id and the key of the resource that a text names. `stamps` changes when a secret file does.
    """

    description: ClassDescription | None
    problem: str = ""
    listed_at: float = -math.inf
    attributes: Callable[[str], Mapping[str, Any] | None] = lambda _: None
    secrets: Secrets = field(default_factory=dict)
    managed: Sequence[ManagedResource] = ()
    find: Callable[[str], tuple[str, Mapping[str, Any]] | None] = lambda _: None
    stamps: Mapping[str, str] = field(default_factory=dict)
    is_absent: bool = False
    expects_controller: bool = False
    """Whether the controller is starting or restarting within its deadlines, so that `problem` is no failure yet."""


@dataclass(frozen=True)
class Assessment:
    """How a resource compares with its declaration. `action` is what may be done, and `obstacle` why nothing may."""

    state: Literal["ok", "missing", "different", "invalid", "unknown"]
    message: str = ""
    attributes: tuple[str, ...] = ()
    action: Literal["define", "set", "undefine", ""] = ""
    obstacle: str = ""
    is_resend: bool = False
    """Whether only secrets are sent, which have not changed since an earlier run sent them."""
    is_refresh: bool = False
    """Whether only contents differ that the controller derives from inputs that have changed. That is not drift."""


@dataclass
class Entry:
    """A declaration, and this node's progress with it.

    `applied` means that the resource has matched it at some time, so that a difference is drift. `sent_secrets` has the
    file contents that the controller last accepted, since a discovery does not show them. `was_seen` means that a
    discovery has shown the declared values. `corrected_at` has the times of the last corrections, and they count as a
    failure until `fights_until`.
    """

    declaration: Declaration
    declared_at: float
    applied: bool = False
    sent_secrets: Secrets | None = None
    attempts: int = 0
    attempted_at: float = -math.inf
    retry_at: float = -math.inf
    error: CoveyError | None = None
    had_obstacle: bool = False
    was_seen: bool = False
    corrected_at: list[float] = field(default_factory=list)
    fights_until: float = -math.inf
    target: Target | None = None
    id: str = ""
    invalid: str = ""
    standing: Standing = "busy"
    reason: str = ""
    wait: Wait | None = None
    changed_at: float = -math.inf
    grace_until: float | None = None
    was_interrupted: bool = False
    """Whether the controller has stopped during the last change, which therefore did not count as an attempt."""
    _version: tuple[Declaration, str] | None = None

    @property
    def version(self) -> str:
        """Identifies the whole declaration. The order of a tombstone changes as others are carried out."""
        if self._version is None or self._version[0] is not self.declaration:
            self._version = self.declaration, digest(self.declaration.tombstone or self.declaration)
        return self._version[1]

    @property
    def is_postponed(self) -> bool:
        """Whether it is a removal that waits until the other changes are known to work."""
        return self.wait is not None and self.wait.standing == "postponed"

    @property
    def is_busy(self) -> bool:
        """Whether a change or a discovery is about to happen."""
        return self.standing == "busy" and (self.wait is None or self.wait.standing == "busy")

    @property
    def key(self) -> str:
        """The resource's key as text, or "" if it is not known."""
        return key_text(self.target.key) if self.target else ""


@dataclass
class Work:
    """The declarations to act on now, the time after which a discovery must have begun, and when to plan again.

    `returns` has the ids of the resources whose found values must be set back.
    """

    due: list[str] = field(default_factory=list)
    discover_since: float | None = None
    next_at: float | None = None
    returns: list[str] = field(default_factory=list)

    def plan_at(self, at: float) -> None:
        self.next_at = at if self.next_at is None else min(self.next_at, at)

    def discover(self, since: float) -> None:
        self.discover_since = since if self.discover_since is None else max(self.discover_since, since)


def digest(value: Any) -> str:
    """Return a short hash of a value."""
    return hashlib.sha256(msgspec.msgpack.encode(value, order="sorted")).hexdigest()[:16]
