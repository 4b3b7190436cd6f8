"""What outlasts the changes of a resource: its origin, its saved copy and its removal. Pure: no I/O.

Each is a union that only events change: the `note_` methods of `Lifecycle`. A *digest* identifies the values of a
declaration. The *original* is what the controller has saved before covey's first change.
"""

from collections.abc import Collection
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace

from .states import SetBack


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


class Lifecycle(Struct, omit_defaults=True, kw_only=True, dict=True):
    """The three unions, and what is forgotten with the origin. `stored_record.py` has their form in the journal."""

    origin: Provenance = Unclaimed()
    """Where the resource came from."""
    copy: Copy = NoCopy()
    """What the controller has saved before the last removal."""
    removal: RemovalState = NotRemoved()
    """What the last tombstone has done."""
    managed_since: int | None = None
    """The version of the settings at which this node has defined or adopted the resource."""
    options_digest: str = ""
    """Identifies the controller's options under which the resource was last declared here. 0.7.0 has recorded none."""
    has_had_other_options: bool = False
    """Whether those options have changed since this node has defined or adopted the resource."""
    has_earlier_original: bool = False
    """Whether the controller still has an original that it has saved under other options. 0.10.0 drops this."""
    applied_digest: str = ""
    """The digest of the values with `drift: report` that were last applied, and that are therefore not set again.

    It outlasts a change that is undone, after which their declaration returns and must not overwrite an edit.
    """
    matched_digests: tuple[str, ...] = ()
    """The digests of the declared values that a resource has had, oldest first, if it can return from a copy."""
    overwritten: dict[str, str] = {}
    """As text, what covey's first change of each attribute has replaced in an adopted resource that cannot be saved."""
    managed: tuple[str, ...] = ()
    """The attributes that have had their declared values. Only a restorable class has this and the next two."""
    earlier: SetBack = SetBack()
    """The values that attributes had before they were first declared, which a rollback gives back."""
    given_back: str = ""
    """The version of the declaration for which that has been done."""
    known_values: dict[str, str] = {}
    """By attribute, digests that `known_values.py` explains."""

    @property
    def removed(self) -> str:
        """The version of the tombstone that has been carried out, or ""."""
        return "" if isinstance(self.removal, NotRemoved) else self.removal.version

    @property
    def has_adopted_original(self) -> bool:
        """Whether the controller has saved a resource that the host had, as opposed to its absence."""
        return isinstance(self.origin, Deleted) or (isinstance(self.origin, Adopted) and self.origin.has_original)

    def _set_origin(self, origin: Unclaimed | Created | Adopted | Deleted) -> None:
        if not isinstance(self.origin, Foreign):  # Only `note_declared` ends that.
            self.origin = origin

    def _keep_spare_copy(self, digests: tuple[str, ...]) -> None:
        """Keep the copy as a spare, unless no declaration could restore it."""
        self.copy = SpareCopy(digests) if digests else NoCopy()

    def note_declared(self) -> None:
        """The node has a declaration of the resource."""
        if isinstance(self.origin, Foreign):
            self.origin = Unclaimed()

    def note_created(self) -> None:
        """A `define` has created the resource, which the host is not known to have had."""
        self._set_origin(Created(self.origin.has_original))

    def note_found(self, digest: str) -> None:
        """The host has had the resource, or may have had it, while this `digest` was declared."""
        self._set_origin(Adopted(self.origin.has_original, digest))

    def note_original_saved(self, is_earlier: bool = False) -> None:
        """The controller has saved a new original, or the removal of a `Deleted` resource is taken back."""
        self.has_earlier_original = False
        match self.origin:
            case Deleted(digest):
                self._set_origin(Adopted(True, digest) if is_earlier else Unclaimed(has_original=True))
            case Unclaimed() | Created() | Adopted() as origin:
                self._set_origin(replace(origin, has_original=True))

    def note_original_outdated(self) -> None:
        """The original must be saved again."""
        if isinstance(origin := self.origin, Unclaimed | Created | Adopted):
            self._set_origin(replace(origin, has_original=False))

    def note_options_changed(self) -> None:
        """The creation and the original may be those of a resource on another backend."""
        self.has_earlier_original |= self.has_adopted_original
        origin = self.origin
        self._set_origin(replace(origin, has_original=False) if isinstance(origin, Adopted) else Unclaimed())
        self.has_had_other_options = True

    def note_origin_ended(self) -> None:
        """Covey has removed the resource for good, so what is known about it is forgotten."""
        origin = self.origin
        self._set_origin(Deleted(origin.digest) if isinstance(origin, Adopted) and origin.has_original else Unclaimed())
        self.applied_digest = ""
        self.matched_digests = ()
        self.overwritten = {}
        self.known_values = {}
        self.managed_since = None
        self.has_had_other_options = False
        self.has_earlier_original = False
        self.forget_attributes_except(())

    def note_copy_saved(self, digests: tuple[str, ...], is_needed: bool) -> None:
        """The controller has saved the resource for a removal. If it `is_needed`, that is about to delete data."""
        if is_needed:
            self.copy = OnlyCopy(digests)
        else:
            self._keep_spare_copy(digests)

    def note_copy_needed(self) -> None:
        """The resource may have lost data that its copy has."""
        if isinstance(self.copy, SpareCopy):
            self.copy = OnlyCopy(self.copy.digests)

    def note_copy_restored(self, *declared: str) -> None:
        """The resource is back from its copy, for the values with these `declared` digests."""
        # After a failed restoration, a user may have permitted it for other values.
        others = [each for each in declared if each not in self.copy.digests]
        self._keep_spare_copy((*others, *self.copy.digests))

    def note_copy_retired(self) -> None:
        """No declaration must restore the copy any more."""
        self.copy = OnlyCopy(()) if isinstance(self.copy, OnlyCopy) else NoCopy()

    def note_removal_ended(self, version: str, stays: str = "", is_given_back: bool = False) -> None:
        """A tombstone has been carried out. `stays` says why it has left the resource, if it has.

        `is_given_back` means that the host has its own resource again, so that there is no removal to take back.
        """
        self.removal = Stayed(version, stays) if stays else Removed(version)
        if is_given_back and isinstance(self.origin, Adopted):
            self._set_origin(Unclaimed(self.origin.has_original))

    def note_removal_rejected(self, version: str) -> None:
        """The controller has reported an error for the tombstone with this `version`."""
        if self.removal != Removed(version):  # Otherwise it was removed by hand during the call.
            self.removal = NotRemoved(was_rejected=True)

    def note_removal_reset(self) -> None:
        """What is known about the last removal no longer holds."""
        self.removal = NotRemoved()

    def forget_attributes_except(self, declared: Collection[str]) -> None:
        """Forget the attributes that are no longer declared. If one is declared again, it has a new earlier value."""
        self.managed = tuple(name for name in self.managed if name in declared)
        values = {name: value for name, value in self.earlier.values.items() if name in declared}
        self.earlier = SetBack(values, self.earlier.units if values else {})
        self.given_back = ""
