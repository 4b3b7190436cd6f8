"""What a node must remember about a declared resource across a crash. Pure: no I/O."""

from typing import Any

from covey.components.interfaces.resources import Origin
from covey.components.management.declared.model.declaration import Declaration, source_name
from msgspec.structs import replace

from .entries import digest
from .lifecycle import Created, Deleted, Foreign, OnlyCopy, Unclaimed
from .states import Changing, DataStep, Failed, GivenUp, Passed, Reverting, SetBack, Settled, Undefine, Undoing
from .transitions import Progress

MAX_MATCHED_DIGESTS = 20
"""The versions of a declaration to which a rollback can go, and still get a deleted resource back from its copy."""

HALTED = "covey makes no further attempt until a new plan permits one"


class Record(Progress, kw_only=True):
    """The journal's entry for one resource: its `Lifecycle`, the `Progress` of its change, and its declaration."""

    name: str
    """The declaration that was last applied to the resource."""
    selector: dict[str, str] = {}
    """The selector of that declaration. Another one that does not match this node releases the resource."""
    released_for: int | None = None
    """If a rollback has released the resource, the token of the only removal that may still use this record."""
    normal: dict[str, tuple[Any, Any]] = {}
    """The declared value and the controller's normal form of it, for each attribute where they differ."""
    normal_at: str = ""
    """When the controller returned those forms."""
    key_change: str = ""
    """The error with which `define` has reported another key. A further `define` would only create another copy."""

    @classmethod
    def foreign(cls, name: str) -> Record:
        """Return the record of a resource that this node does not manage."""
        return cls(name=name, origin=Foreign())

    def note_removed(self, version: str, stays: str = "", is_given_back: bool = False) -> None:
        """Note that a tombstone has been carried out. `note_removal_ended` explains the arguments."""
        self.note_removal_ended(version, stays, is_given_back)
        if self.undo is None:
            self.applied_digest = ""
        if not stays:
            self.note_copy_needed()

    def note_returned(self, declared: str) -> None:
        """Note that a deleted resource is back for the values with the digest `declared`. A discovery must agree."""
        self.data_step = None
        self.matched_digests = ()
        self.note_copy_restored(declared)

    def begin_data_step(self, now: float, resource_id: str, step: DataStep) -> None:
        """Use up an attempt, and give it an id. What an earlier restoration has left stays suspect."""
        step_id = digest([now, resource_id, self.data_step])
        self.data_step = replace(step, id=step_id, is_restoring=step.is_restoring or self.is_restoring)
        self.note_copy_needed()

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
        if self.apparent_origin is Origin.CREATED:
            self.note_created()
        else:
            self.note_found(digest)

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
            self.note_copy_retired()

    def note_secrets_sent(self, stamp: str) -> None:
        """Note the secret files that a change has used. `stamp` identifies them by their modification times.

        The first stamp that the change replaces is kept, because an undo returns to that one.
        """
        if stamp != self.secrets and not self.replaced_secrets:
            self.replaced_secrets = self.secrets
        self.secrets = stamp

    @property
    def halted(self) -> DataStep | None:
        """The data step, unless it has succeeded. Its call may still be running."""
        return self.data_step if self.data_step and self.data_step.problem else None

    @property
    def is_restoring(self) -> bool:
        """Whether a restoration has begun and has not succeeded, so that the resource may lack data."""
        return self.halted is not None and self.halted.is_restoring

    @property
    def has_something_to_undo(self) -> bool:
        """Whether a failure would alter the resource again. A guarded change may have replaced no known value."""
        return bool(self.undo.values) if isinstance(self.undo, SetBack) else self.undo is not None

    @property
    def is_being_defined(self) -> bool:
        """Whether a creation has begun, and has not succeeded yet."""
        return self.is_new and isinstance(self.state, Changing)

    @property
    def is_removing(self) -> bool:
        """Whether a removal has begun, and none of its calls has succeeded. Only a tombstone's name has a suffix."""
        return isinstance(self.state, Changing) and source_name(self.name) != self.name

    @property
    def has_passed(self) -> bool:
        """Whether no change has failed or has a step left."""
        return isinstance(self.state, Settled | Passed)

    @property
    def failed_turn(self) -> str | None:
        """The id of the turn with which the change has failed. It is "" outside a turn, and None without a failure."""
        return self.state.failure.turn if isinstance(self.state, Undoing) else None

    @property
    def is_about_to_act(self) -> bool:
        """Whether some actions have yet to run, and are not failing."""
        return bool(self.actions) and not self.error

    @property
    def is_about_to_be_undone(self) -> bool:
        """Whether an undo has yet to be made. One that has an error may never succeed, so nothing waits for it."""
        return isinstance(self.state, Failed | Reverting) and not self.error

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


Records = dict[str, dict[str, Record]]
"""By class and resource id. Those of a class are in the order in which their changes began."""
