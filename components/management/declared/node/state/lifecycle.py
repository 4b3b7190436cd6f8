"""What outlasts the changes of a resource: its origin, its saved copy and its removal. Pure: no I/O.

Each is a union that only `Lifecycle.note` changes. A *digest* identifies the values of a declaration. The *original* is
what the controller has saved before covey's first change.
"""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct, field
from msgspec.structs import replace


class Foreign(Struct, frozen=True):
    """This node has never had a declaration of the resource, so a removal must leave it alone."""

    has_original: ClassVar[bool] = False


class Unclaimed(Struct, frozen=True):
    """Covey is not known to have created or adopted the resource, or has given it back."""

    has_original: bool = False


class Created(Struct, frozen=True):
    """Covey has created the resource."""

    has_original: bool


class Adopted(Struct, frozen=True):
    """The host had the resource. It has last matched the `digest`, or if it is not restorable, existed under it."""

    has_original: bool
    digest: str


class Deleted(Struct, frozen=True):
    """Covey has deleted an adopted resource. Defining it with that `digest` again makes its original count again."""

    has_original: ClassVar[bool] = False
    digest: str


class NoCopy(Struct, frozen=True):
    """No copy from a removal is of use."""

    digests: ClassVar[tuple[str, ...]] = ()


class SpareCopy(Struct, frozen=True):
    """The resource was saved for a removal, and should exist. The copy stays until that is certain."""

    digests: tuple[str, ...]


class OnlyCopy(Struct, frozen=True):
    """Only the copy may have the deleted data. Declaring one of the `digests` restores it. The newest is last."""

    digests: tuple[str, ...]


class NotRemoved(Struct, frozen=True):
    """No tombstone has been carried out. `was_rejected` means that the controller has reported an error for one."""

    was_rejected: bool = False


class Removed(Struct, frozen=True):
    """The tombstone with this `version` has been carried out, and must not act again."""

    version: str


class Stayed(Struct, frozen=True):
    """The tombstone with this `version` has ended without removing the resource, and `note` says why."""

    version: str
    note: str


Provenance = Foreign | Unclaimed | Created | Adopted | Deleted
Copy = NoCopy | SpareCopy | OnlyCopy
RemovalState = NotRemoved | Removed | Stayed


class Event(Struct, frozen=True):
    """Something that has happened to a resource, to its declaration or to its turn."""


class WasReleased(Event, frozen=True):
    """The node does not manage the resource."""


class WasDeclared(Event, frozen=True):
    """The node has a declaration of the resource."""


class WasCreated(Event, frozen=True):
    """A `define` has created the resource, which the host is not known to have had."""


class WasFound(Event, frozen=True):
    """The host has had the resource, or may have had it, while this `digest` was declared."""

    digest: str


class OriginalSaved(Event, frozen=True):
    """The controller has saved a new original, or the removal of a `Deleted` resource is taken back."""

    is_earlier: bool = False


class OriginalOutdated(Event, frozen=True):
    """The original must be saved again."""


class OptionsChanged(Event, frozen=True):
    """The creation and the original may be those of a resource on another backend."""


class OriginEnded(Event, frozen=True):
    """Covey has removed the resource for good."""


class CopySaved(Event, frozen=True):
    """The controller has saved the resource for a removal. If it `is_needed`, that is about to delete data."""

    digests: tuple[str, ...]
    is_needed: bool


class CopyNeeded(Event, frozen=True):
    """The resource may have lost data that its copy has."""


class CopyRestored(Event, frozen=True):
    """The resource is back from its copy, for these declared `digests`."""

    digests: tuple[str, ...] = ()


class CopyRetired(Event, frozen=True):
    """No declaration must restore the copy any more."""


class RemovalEnded(Event, frozen=True):
    """A tombstone has been carried out. `stays` says why it has left the resource, if it has."""

    version: str
    stays: str = ""
    is_given_back: bool = False
    """Whether the host has its own resource again, so that there is no removal to take back."""


class RemovalRejected(Event, frozen=True):
    """The controller has reported an error for the tombstone with this `version`."""

    version: str


class RemovalReset(Event, frozen=True):
    """What is known about the last removal no longer holds."""


def _next_origin(origin: Provenance, event: Event) -> Provenance:
    match origin, event:
        case Foreign(), WasDeclared():
            return Unclaimed()
        case (Foreign(), _) | (_, WasReleased()):
            return Foreign()
        case _, WasCreated():
            return Created(origin.has_original)
        case _, WasFound(digest):
            return Adopted(origin.has_original, digest)
        case Deleted(digest), OriginalSaved(is_earlier):
            return Adopted(has_original=True, digest=digest) if is_earlier else Unclaimed(has_original=True)
        case _, OriginalSaved():
            return replace(origin, has_original=True)
        case (Unclaimed() | Created() | Adopted(), OriginalOutdated()) | (Adopted(), OptionsChanged()):
            return replace(origin, has_original=False)
        case Adopted(has_original=True, digest=digest), OriginEnded():
            return Deleted(digest)
        case _, OptionsChanged() | OriginEnded():
            return Unclaimed()
        case Adopted(), RemovalEnded(is_given_back=True):
            return Unclaimed(origin.has_original)
    return origin


def _next_copy(copy: Copy, event: Event) -> Copy:
    match copy, event:
        case _, CopySaved(digests, is_needed):
            return OnlyCopy(digests) if is_needed else SpareCopy(digests)
        case SpareCopy(digests), CopyNeeded():
            return OnlyCopy(digests)
        case _, CopyRestored(digests):  # After a failed restoration, a user may have permitted it for other values.
            return SpareCopy((*(each for each in digests if each not in copy.digests), *copy.digests))
        case OnlyCopy(), CopyRetired():
            return OnlyCopy(())
        case _, CopyRetired():
            return NoCopy()
    return copy


def _next_removal(removal: RemovalState, event: Event) -> RemovalState:
    match removal, event:
        case _, RemovalEnded(version, stays):
            return Stayed(version, stays) if stays else Removed(version)
        case Removed(done), RemovalRejected(version) if done == version:  # It was removed by hand during the call.
            return removal
        case _, RemovalRejected():
            return NotRemoved(was_rejected=True)
        case _, RemovalReset():
            return NotRemoved()
    return removal


class Lifecycle(Struct, omit_defaults=True, kw_only=True, dict=True):
    """The three unions, in the flat form in which all journals have them."""

    _is_foreign: bool = field(default=False, name="is_foreign")
    _is_created: bool = field(default=False, name="is_created")
    _is_original_saved: bool = field(default=False, name="is_original_saved")
    _adopted_digest: str = field(default="", name="adopted_digest")
    _removed_digest: str = field(default="", name="removed_digest")
    _copy_digests: tuple[str, ...] = field(default=(), name="copy_digests")
    _has_unused_copy: bool = field(default=False, name="has_unused_copy")
    _removed: str = field(default="", name="removed")
    _note: str = field(default="", name="note")
    _has_removal_error: bool = field(default=False, name="has_removal_error")

    @property
    def origin(self) -> Provenance:
        """Where the resource came from."""
        if self._is_foreign:
            return Foreign()
        if self._is_created:
            return Created(self._is_original_saved)
        if self._adopted_digest:
            return Adopted(self._is_original_saved, self._adopted_digest)
        return Deleted(self._removed_digest) if self._removed_digest else Unclaimed(self._is_original_saved)

    @property
    def copy(self) -> Copy:
        """What the controller has saved before the last removal."""
        if self._has_unused_copy:
            return OnlyCopy(self._copy_digests)
        return SpareCopy(self._copy_digests) if self._copy_digests else NoCopy()

    @property
    def removal(self) -> RemovalState:
        """What the last tombstone has done."""
        if not self._removed:
            return NotRemoved(self._has_removal_error)
        return Stayed(self._removed, self._note) if self._note else Removed(self._removed)

    @property
    def removed(self) -> str:
        """The version of the tombstone that has been carried out, or ""."""
        return self._removed

    def note(self, event: Event) -> None:
        """Move each of the three unions on."""
        origin = _next_origin(self.origin, event)
        copy = _next_copy(self.copy, event)
        removal = _next_removal(self.removal, event)
        self._is_foreign = isinstance(origin, Foreign)
        self._is_created = isinstance(origin, Created)
        self._is_original_saved = origin.has_original
        self._adopted_digest = origin.digest if isinstance(origin, Adopted) else ""
        self._removed_digest = origin.digest if isinstance(origin, Deleted) else ""
        self._copy_digests = copy.digests
        self._has_unused_copy = isinstance(copy, OnlyCopy)
        self._removed = "" if isinstance(removal, NotRemoved) else removal.version
        self._note = removal.note if isinstance(removal, Stayed) else ""
        self._has_removal_error = removal == NotRemoved(was_rejected=True)
