"""What a node must remember about a declared resource across a crash. Pure: no I/O."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from msgspec.structs import replace

from .....interfaces.resources import Origin
from ...model.declaration import Declaration, RolloutPolicy, Trigger, source_name
from . import lifecycle, transitions
from .entries import digest
from .lifecycle import Created, Deleted, Event, Foreign, Lifecycle, OnlyCopy, Unclaimed
from .states import (
    Change,
    Changing,
    Checking,
    DataStep,
    Failed,
    GivenUp,
    Restore,
    Reverting,
    RunningActions,
    SetBack,
    Settled,
    State,
    Undefine,
    Undo,
    Undoing,
)
from .transitions import (
    ChangeAbandoned,
    ChangeBegun,
    ChangeFailed,
    ChangeWithdrawn,
    Closed,
    Opened,
    Released,
    RemovalSeen,
    RemovedByHand,
    ResourceChanged,
    UndoEnded,
    UndoMade,
    UndoMissed,
    UndoSeen,
)

MAX_MATCHED_DIGESTS = 20
"""The versions of a declaration to which a rollback can go, and still get a deleted resource back from its copy."""

TURN_FAILED = "its turn has failed after the attempt"

HALTED = "covey makes no further attempt until a new plan permits one"


@dataclass(eq=False)
class Attempts:
    """The tries of a record's present step, which a restart forgets.

    Each step has a new instance, so the result of an action or a check is outdated if the record has another by then.
    """

    since: float = -math.inf
    """When the resource was last changed, or the change has failed."""
    retry_at: float = -math.inf
    failures: int = 0
    passes: int = 0
    """How often in a row the check has succeeded."""
    deadline: float = math.inf
    """When the check has run out of time."""
    observe_at: float = math.inf
    """A discovery that begins after this time decides whether the change has taken effect.

    It is infinite while actions or checks must still go first.
    """
    awaits_actions: bool = False
    """Whether that discovery has contradicted an undo, whose result may yet show after its actions."""
    was_interrupted: bool = False
    """Whether the controller has stopped during an action, which did not count as a failure."""
    is_unanswered: bool = False
    """Whether the last call of a removal is in flight or has timed out, so that it may still take effect."""


class Record(Lifecycle, kw_only=True):
    """The journal's entry for one resource: its state, which only `handle` changes, and what outlasts a change."""

    name: str
    """The declaration that was last applied to the resource."""
    selector: dict[str, str] = {}
    """The selector of that declaration. Another one that does not match this node releases the resource."""
    state: State = Settled()
    managed_since: int | None = None
    """The version of the settings at which this node has defined or adopted the resource."""
    options_digest: str = ""
    """Identifies the controller's options under which the resource was last declared here. 0.7.0 has recorded none."""
    has_had_other_options: bool = False
    """Whether those options have changed since this node has defined or adopted the resource."""
    released_for: int | None = None
    """If a rollback has released the resource, the token of the only removal that may still use this record."""
    applied_digest: str = ""
    """The digest of the values with `drift: report` that were last applied, and that are therefore not set again.

    It outlasts a change that is undone, after which their declaration returns and must not overwrite an edit.
    """
    matched_digests: tuple[str, ...] = ()
    """The digests of the declared values that a resource has had, oldest first, if it can return from a copy."""
    data_step: DataStep | None = None
    overwritten: dict[str, str] = {}
    """As text, what covey's first change of each attribute has replaced in an adopted resource that cannot be saved."""
    managed: tuple[str, ...] = ()
    """The attributes that have had their declared values. Only a restorable class has this and the next two."""
    earlier: SetBack = SetBack()
    """The values that attributes had before they were first declared, which a rollback gives back."""
    given_back: str = ""
    """The version of the declaration for which that has been done."""
    secrets: str = ""
    """Identifies the secret files that were last sent, by their modification times."""
    replaced_secrets: str = ""
    """What `secrets` was before the present change sent other ones."""
    normal: dict[str, tuple[Any, Any]] = {}
    """The declared value and the controller's normal form of it, for each attribute where they differ."""
    normal_at: str = ""
    """When the controller returned those forms."""
    known_values: dict[str, str] = {}
    """By attribute, digests that `known_values.py` explains. An actor of 0.9.0 ignores and drops them."""
    key_change: str = ""
    """The error with which `define` has reported another key. A further `define` would only create another copy."""
    unfinished_jobs: dict[str, int] = {}
    """How often in a row each action or check of the present change was started without a result, by its text."""

    @cached_property
    def attempts(self) -> Attempts:
        """The tries of the present step. They are not stored."""
        return Attempts()

    def handle(self, now: float, event: Event) -> None:
        """Move on to the state that follows an event, and update the fields that depend on the state.

        An event that begins a new step replaces the `attempts`. That ends the back-off, and makes the result of a
        running action or check outdated.
        """
        self.state = transitions.transition(self.state, event)
        if isinstance(event, ChangeBegun | Closed):
            self.unfinished_jobs = {}
        if isinstance(event, Closed | Released):
            self.replaced_secrets = ""
        self.data_step = _follow_step(self.data_step, event)
        match event:
            case Opened() | ResourceChanged() | ChangeAbandoned() | UndoMade() | UndoMissed():
                self.attempts = Attempts(now)
            case ChangeFailed():
                self.attempts = Attempts(now)
                self.given_back = ""  # The undo also takes back the `earlier` values that the change has set.
            case ChangeWithdrawn():
                self.attempts = Attempts()  # The resource has not changed, so `since` stays "long ago".
            case RemovedByHand(version):
                self.attempts = Attempts(now)
                self.note(lifecycle.RemovalEnded(version))
            case UndoEnded(has_changed=True):
                self.attempts = Attempts(now)
                self._note_undone()
            case UndoSeen():
                self._note_undone()
            case Released():
                if self.removed and isinstance(self.copy, OnlyCopy):  # No undo has brought it back.
                    self.matched_digests = ()
                self.note(lifecycle.RemovalReset())  # If the failed change was a removal, it must be made again.
            case Closed() if self.removed:  # The removal can no longer be undone.
                self._forget_origin()
            case Closed():
                self.note(lifecycle.RemovalReset())

    def _note_undone(self) -> None:
        """Note that the resource is as it was before the failed change."""
        if isinstance(self.undo, Undefine):
            self.note(lifecycle.CopyNeeded())  # The file may have come from that copy.
            self._forget_origin()
        elif isinstance(self.undo, Restore):
            self.note(lifecycle.CopyRestored())
        elif self.replaced_secrets and not self.unknown_attributes:
            # The undo has set every attribute back, so the resource has its previous secrets again.
            self.secrets = self.replaced_secrets

    def _forget_origin(self) -> None:
        """Forget what is known about the resource, because covey has now removed it."""
        self.note(lifecycle.OriginEnded())
        self.applied_digest = ""
        self.matched_digests = ()
        self.overwritten = {}
        self.known_values = {}
        self.managed_since = None
        self.has_had_other_options = False
        self.forget_attributes_except(())

    def note_removed(self, ending: lifecycle.RemovalEnded) -> None:
        """Note that a tombstone has been carried out."""
        self.note(ending)
        if self.undo is None:
            self.applied_digest = ""
        if not ending.stays:
            self.note(lifecycle.CopyNeeded())

    def note_copy_restored(self, declared: str) -> None:
        """Note that a deleted resource is back for the values with the digest `declared`. A discovery must agree."""
        self.data_step = None
        self.matched_digests = ()
        self.note(lifecycle.CopyRestored((declared,)))

    def begin_data_step(self, now: float, resource_id: str, step: DataStep) -> None:
        """Use up an attempt, and give it an id. What an earlier restoration has left stays suspect."""
        step_id = digest([now, resource_id, self.data_step])
        self.data_step = replace(step, id=step_id, is_restoring=step.is_restoring or self.is_restoring)
        self.note(lifecycle.CopyNeeded())

    def note_step_result(self, problem: str) -> None:
        """Halt the data step because of a `problem`, or with "" note its success. Other classes have no such step."""
        if self.data_step is not None:
            self.data_step = replace(self.data_step, problem=problem)

    def note_match(self, digest: str) -> None:
        """Record whether covey has created or adopted the resource, now that it matches its declaration.

        `digest` identifies the declared values. For a class that is not restorable, this is called as soon as the
        resource exists, whatever its values.
        """
        # That also infers a creation from an unfinished `define`, whose result a crash may have lost.
        is_created = self.apparent_origin is Origin.CREATED
        self.note(lifecycle.WasCreated() if is_created else lifecycle.WasFound(digest))

    def add_matched_digest(self, digest: str) -> None:
        """Make `digest`, which identifies the declared values now in place, the newest of the `matched_digests`.

        When covey saves a copy of the resource and deletes it, they become the digests of that copy. Once a
        declaration has restored it, this method moves them back.
        """
        has_returned = not self.matched_digests and digest in self.copy.digests
        earlier = self.copy.digests if has_returned else self.matched_digests
        others = [each for each in earlier if each != digest]
        self.matched_digests = (*others, digest)[-MAX_MATCHED_DIGESTS:]
        if isinstance(self.state, Settled):  # An unfinished change may be undone, and the copy needed again.
            self.note(lifecycle.CopyRetired())

    def note_secrets_sent(self, stamp: str) -> None:
        """Note the secret files that a change has used. `stamp` identifies them by their modification times.

        The first stamp that the change replaces is kept, because an undo returns to that one.
        """
        if stamp != self.secrets and not self.replaced_secrets:
            self.replaced_secrets = self.secrets
        self.secrets = stamp

    def forget_attributes_except(self, declared: Collection[str]) -> None:
        """Forget the attributes that are no longer declared. If one is declared again, it has a new earlier value."""
        self.managed = tuple(name for name in self.managed if name in declared)
        values = {name: value for name, value in self.earlier.values.items() if name in declared}
        self.earlier = SetBack(values, self.earlier.units if values else {})
        self.given_back = ""

    @property
    def halted(self) -> DataStep | None:
        """The data step, unless it has succeeded. Its call may still be running."""
        return self.data_step if self.data_step and self.data_step.problem else None

    @property
    def is_restoring(self) -> bool:
        """Whether a restoration has begun and has not succeeded, so that the resource may lack data."""
        return self.halted is not None and self.halted.is_restoring

    @property
    def change(self) -> Change | None:
        """The change that is in progress or has failed."""
        return None if isinstance(self.state, Settled) else self.state.change

    @property
    def undo(self) -> Undo | None:
        """How to take the change back, or None if there is no guarded change."""
        return None if isinstance(self.state, Settled) else self.state.change.undo

    @property
    def has_something_to_undo(self) -> bool:
        """Whether a failure would alter the resource again. A guarded change may have replaced no known value."""
        return bool(self.undo.values) if isinstance(self.undo, SetBack) else self.undo is not None

    @property
    def unknown_attributes(self) -> tuple[str, ...]:
        """The attributes that an undo leaves as they are, because their previous values are not known."""
        return self.undo.unknown if isinstance(self.undo, SetBack) else ()

    @property
    def is_new(self) -> bool:
        """Whether the resource was created by a change that has not succeeded as a whole."""
        return self.change is not None and self.change.is_new

    @property
    def is_being_defined(self) -> bool:
        """Whether a creation has begun, and has not succeeded yet."""
        return self.is_new and isinstance(self.state, Changing)

    @property
    def is_removing(self) -> bool:
        """Whether a removal has begun, and none of its calls has succeeded. Only a tombstone's name has a suffix."""
        return isinstance(self.state, Changing) and source_name(self.name) != self.name

    @property
    def has_failed(self) -> bool:
        """Whether a guarded change is being undone, or has been."""
        return isinstance(self.state, Undoing)

    @property
    def failed_turn(self) -> str | None:
        """The id of the turn with which the change has failed. It is "" outside a turn, and None without a failure."""
        return self.state.failure.turn if isinstance(self.state, Undoing) else None

    @property
    def actions(self) -> tuple[Trigger, ...]:
        """The actions that have yet to run."""
        return transitions.actions_of(self.state)

    @property
    def is_about_to_act(self) -> bool:
        """Whether some actions have yet to run, and are not failing."""
        return bool(self.actions) and not self.error

    @property
    def is_about_to_be_undone(self) -> bool:
        """Whether an undo has yet to be made. One that has an error may never succeed, so nothing waits for it."""
        return isinstance(self.state, Failed | Reverting) and not self.error

    @property
    def check(self) -> RolloutPolicy | None:
        """The policy whose check has yet to pass."""
        return self.state.check if isinstance(self.state, Changing | RunningActions | Checking) else None

    @property
    def error(self) -> str:
        """Why the last try of the present step has failed, or ""."""
        return self.state.error if isinstance(self.state, Changing | RunningActions | Reverting | GivenUp) else ""

    @property
    def apparent_origin(self) -> Origin:
        """The origin that decides a fate. A `define` that has not succeeded may have met somebody else's resource."""
        match self.origin:
            case Foreign():
                return Origin.FOREIGN
            case Created():
                return Origin.CREATED
            # An original that was saved for this `define` makes it safe to assume so: a rollback restores that copy.
            case Unclaimed(has_original=True) if self.is_new:
                return Origin.CREATED
        return Origin.ADOPTED

    @property
    def is_released(self) -> bool:
        """Whether a rollback has dropped the declaration, but has left the resource in place.

        The record stays, because the user may repeat the rollback with `--undefine` to delete or restore the resource.
        """
        return self.released_for is not None

    def is_superseded_by(self, declaration: Declaration) -> bool:
        """Return whether a rollback has dropped this resource, and `declaration` shows that it was declared again.

        An ordinary declaration always shows that. A removal (tombstone) with the token `released_for` does not: it
        comes from repeating that rollback with `--undefine`. Any other removal does, since it must stem from a later
        declaration.
        """
        finishes_rollback = declaration.tombstone is not None and declaration.tombstone.token == self.released_for
        return self.is_released and not finishes_rollback

    @property
    def only_serves_rollback(self) -> bool:
        """Whether the resource is removed or released, and the record stays only for a later rollback."""
        is_only_remembered_for_copy = isinstance(self.origin, Foreign) and isinstance(self.copy, OnlyCopy)
        has_copy = isinstance(self.origin, Deleted) or bool(self.copy.digests) or is_only_remembered_for_copy
        return isinstance(self.state, Settled) and (self.is_released or has_copy)

    @property
    def is_blank(self) -> bool:
        """Whether the journal can drop the record. The fields named here alone are not worth keeping."""
        return self == Record(
            name=self.name,
            selector=self.selector,
            normal_at=self.normal_at,
            _note=self._note,
            known_values=self.known_values,
            managed_since=self.managed_since,
            options_digest=self.options_digest,
        )

    def describe_failure(self) -> str:
        """Return why the change has failed, and what has become of the resource.

        The text also says why the undo or its actions are failing, if they are. Users know the undo as the *return*.
        """
        assert isinstance(self.state, Undoing)
        parts = [self.state.failure.message]
        if not isinstance(self.state, GivenUp):
            parts.append("the previous values are not back yet")
        elif self.state.expected is not None:
            parts.append("no discovery has confirmed the return yet")
        elif self.is_new:
            parts.append("the resource was newly defined, and stays unless you roll back with --undefine")
        elif self.has_something_to_undo:
            parts.append("the previous values are back")
        if isinstance(self.undo, Undefine) and self.copy.digests:
            parts.append("its saved copy stays, but lacks anything written during this turn")
        if self.halted and isinstance(self.state, GivenUp):
            parts.append(HALTED)
        if self.unknown_attributes:
            names = ", ".join(self.unknown_attributes)
            parts.append(f"the previous value of {names} is not known, so the new one stays")
        if self.error == self.state.failure.message:
            parts.append("the same error occurred during the return")
        elif self.error:
            parts.append(self.error)
        return "; ".join(parts)


def _follow_step(step: DataStep | None, event: Event) -> DataStep | None:
    """Return a data step after an event. That of a successful removal lasts until nothing can make the removal fail."""
    if step is None or isinstance(event, RemovedByHand):
        return None
    if step.problem:
        return step
    if not step.removal:  # A further change follows a discovery that has shown no remains of a postponed restoration.
        return None if isinstance(event, ChangeBegun) else step
    if isinstance(event, RemovalSeen):
        return replace(step, is_restoring=False)
    if isinstance(event, ChangeFailed):
        return replace(step, problem=TURN_FAILED)
    return None if isinstance(event, Closed) else step


Records = dict[str, dict[str, Record]]
"""By class and resource id. Those of a class are in the order in which their changes began."""
