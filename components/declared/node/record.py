"""What a node must remember about a declared resource across a crash. Pure: no I/O.

Only the methods of a record change its phase. `README.md` has the table of phases.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import msgspec

from ..model.assignment import NEW_AND_STAYING
from ..model.declaration import Declaration, RolloutPolicy, Trigger
from ..model.units import Units

ABSENT = {"Type": "absent"}
"""The values that undo the creation of a file."""


@dataclass(eq=False)
class Attempts:
    """The tries of a record's current step, which a restart forgets. A result for a replaced instance is outdated."""

    since: float = -math.inf
    retry_at: float = -math.inf
    failures: int = 0
    passes: int = 0
    was_interrupted: bool = False
    """Whether the controller has stopped during an action, which did not count as a failure."""
    deadline: float = math.inf
    observe_at: float = math.inf
    """A discovery that begins after this time decides whether the change has taken effect."""


class Record(msgspec.Struct, omit_defaults=True, kw_only=True, dict=True):
    """The journal's entry for one resource. It has no secrets."""

    name: str
    phase: Literal["idle", "open", "failed", "returning", "given_up"] = "idle"
    version: str = ""
    """Identifies the declaration that was applied. A failure blocks no other."""
    is_guarded: bool = False
    """Whether a failure sets `found` back."""
    is_new: bool = False
    """Whether the resource was defined by a change that has not succeeded as a whole."""
    found: dict[str, Any] = {}
    units: Units = {}
    """Those of the numbers in `found`, since a plugin may be upgraded before they are set back."""
    staying: list[str] = []
    """The attributes whose previous values are secret or unknown."""
    is_pending: bool = False
    """Whether a change of the attributes `unconfirmed` may have begun, and has not succeeded."""
    unconfirmed: list[str] = []
    on_change: tuple[Trigger, ...] = ()
    owed: list[Trigger] = []
    check: RolloutPolicy | None = None
    """The policy whose check has not passed yet."""
    error: str = ""
    """Why the last change or action failed, which will be retried."""
    failure: str = ""
    """Why the change is given up."""
    turn: str = ""
    """The turn that has failed with it."""
    left: str = ""
    """Identifies the values and the secret files after the return."""
    secrets: str = ""
    """Identifies the secret files that were last sent, by their modification times."""
    normal: dict[str, tuple[Any, Any]] = {}
    """The declared value and the controller's normal form of it, where they differ. `normal_at` is when it told."""
    normal_at: str = ""
    is_unseen: bool = False
    """Whether a discovery has yet to show the change."""
    missed: str = ""
    """What a discovery has shown instead of the change. `on_change` does not run again until the change appears."""
    has_passed: bool = False
    """Whether its turn has succeeded here. It stays open until the rollout has stored that."""
    is_created: bool = False
    """Whether covey has created the resource, as opposed to having found it."""
    removed: str = ""
    """The version of the tombstone that has been carried out."""
    note: str = ""
    """Why that has left the resource in place."""

    @cached_property
    def attempts(self) -> Attempts:
        return Attempts()

    @property
    def has_failed(self) -> bool:
        return self.phase in ("failed", "returning", "given_up")

    @property
    def is_verified(self) -> bool:
        """Whether an open change lacks nothing."""
        return self.phase == "open" and not (self.has_steps or self.is_unseen or self.missed)

    @property
    def has_steps(self) -> bool:
        """Whether the change itself, an action or the check is unfinished."""
        return bool(self.is_pending or self.owed or self.check)

    def open(self, now: float, declaration: Declaration, version: str, is_guarded: bool) -> None:
        """Begin to apply a declaration, or continue with a further change. Its check is owed."""
        self.missed = self.missed if version == self.version else ""
        self.phase, self.version, self.on_change, self.has_passed = "open", version, declaration.triggers, False
        self.is_guarded |= is_guarded
        self.check = declaration.rollout if declaration.rollout and declaration.rollout.check else None
        self.attempts = Attempts(now)

    def confirm(self, now: float) -> None:
        """Note that the resource has changed, so that `on_change` is owed."""
        self.is_pending, self.unconfirmed, self.error, self.is_unseen = False, [], "", True
        if not self.missed:
            self.owed = self.owed + [trigger for trigger in self.on_change if trigger not in self.owed]
        self.attempts = Attempts(now)

    def fail(self, now: float, failure: str, turn: str) -> None:
        """Give up an open change."""
        self.phase, self.failure, self.turn = "failed", failure, turn
        self.check, self.error, self.missed = None, "", ""
        self.attempts = Attempts(now)
        if self.is_new:
            self.owed = []  # An action might make the resource live.

    def begin_return(self, attributes: list[str]) -> None:
        """Begin to set the found values of some attributes back."""
        self.phase, self.unconfirmed = "returning", attributes

    def end_return(self, now: float, has_changed: bool) -> None:
        """Leave the resource as it is, until something changes or a turn comes."""
        if has_changed:
            self.confirm(now)
        if has_changed and self.found == ABSENT and self.is_new:
            self.is_new = self.is_created = False
        self.phase, self.is_pending, self.unconfirmed, self.is_unseen = "given_up", False, [], False

    def release(self) -> None:
        """Allow changes again. The actions that are owed remain so."""
        self.phase, self.is_guarded, self.is_pending, self.has_passed = "open", False, False, False
        self.found, self.units, self.staying, self.unconfirmed = {}, {}, [], []
        self.failure = self.turn = self.left = self.error = self.removed = ""

    def close(self) -> None:
        """Forget a change that has succeeded."""
        removed, self.is_created = self.removed, self.is_created and not self.removed
        self.release()
        self.phase, self.version, self.is_new, self.on_change, self.removed = "idle", "", False, (), removed

    def describe_failure(self) -> str:
        """Return why the change was given up, and what has become of the resource."""
        parts = [self.failure]
        if self.phase != "given_up":
            parts.append("the previous values are not back yet")
        elif self.is_new:
            parts.append(NEW_AND_STAYING)
        elif self.found:
            parts.append("the previous values are back")
        if self.staying:
            parts.append(f"the previous value of {', '.join(self.staying)} is not known, so the new one stays")
        parts.append("the same error occurred during the return" if self.error == self.failure else self.error)
        return "; ".join(filter(None, parts))


Records = dict[str, dict[str, Record]]
"""By class and resource id."""
