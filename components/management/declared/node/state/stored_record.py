"""A record as the journals store it, with flat fields for the unions of its lifecycle. Pure: no I/O."""

from typing import Any, Self

from msgspec import field
from msgspec.structs import asdict

from .lifecycle import (
    Adopted,
    Copy,
    Created,
    Deleted,
    Foreign,
    NoCopy,
    NotRemoved,
    OnlyCopy,
    Provenance,
    RemovalState,
    Removed,
    SpareCopy,
    Stayed,
    Unclaimed,
)
from .record import Record

_WITHOUT_UNIONS: dict[str, Any] = dict.fromkeys(("origin", "copy", "removal"))


class StoredRecord(Record, kw_only=True):
    """Only the journal's encoder and decoder use this. The three unions stay None, and so are not stored."""

    origin: Any = None
    copy: Any = None
    removal: Any = None

    is_foreign: bool = False
    is_created: bool = False
    is_original_saved: bool = False
    adopted_digest: str = ""
    removed_digest: str = ""
    copy_digests: tuple[str, ...] = ()
    has_unused_copy: bool = False
    removed_version: str = field(default="", name="removed")
    note: str = ""
    has_removal_error: bool = False

    @classmethod
    def from_record(cls, record: Record) -> Self:
        """Return the stored form of a record."""
        origin = record.origin
        removal = record.removal
        return cls(
            **(asdict(record) | _WITHOUT_UNIONS),
            is_foreign=isinstance(origin, Foreign),
            is_created=isinstance(origin, Created),
            is_original_saved=origin.has_original,
            adopted_digest=origin.digest if isinstance(origin, Adopted) else "",
            removed_digest=origin.digest if isinstance(origin, Deleted) else "",
            copy_digests=record.copy.digests,
            has_unused_copy=isinstance(record.copy, OnlyCopy),
            removed_version=record.removed,
            note=removal.note if isinstance(removal, Stayed) else "",
            has_removal_error=isinstance(removal, NotRemoved) and removal.was_rejected,
        )

    def to_record(self) -> Record:
        """Return the record that this stands for."""
        fields = {name: getattr(self, name) for name in Record.__struct_fields__}
        fields.update(origin=self._read_origin(), copy=self._read_copy(), removal=self._read_removal())
        return Record(**fields)

    def _read_origin(self) -> Provenance:
        if self.is_foreign:
            return Foreign()
        if self.is_created:
            return Created(self.is_original_saved)
        if self.adopted_digest:
            return Adopted(self.is_original_saved, self.adopted_digest)
        return Deleted(self.removed_digest) if self.removed_digest else Unclaimed(self.is_original_saved)

    def _read_copy(self) -> Copy:
        if self.has_unused_copy:
            return OnlyCopy(self.copy_digests)
        return SpareCopy(self.copy_digests) if self.copy_digests else NoCopy()

    def _read_removal(self) -> RemovalState:
        if not self.removed_version:
            return NotRemoved(self.has_removal_error)
        return Stayed(self.removed_version, self.note) if self.note else Removed(self.removed_version)
