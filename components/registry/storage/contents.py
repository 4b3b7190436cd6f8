"""The contents of a replica's files, and any damage found in them. Pure: no I/O."""

import msgspec
from covey.components.registry.state.records import Record
from covey.errors import Damaged


class Damage(msgspec.Struct, frozen=True):
    """A defect: its file, byte offset (None if not tied to a file) and reason."""

    path: str
    position: int | None
    reason: str

    @property
    def location(self) -> str:
        """The location, for display."""
        return self.path if self.position is None else f"{self.path} at byte {self.position}"

    def error(self) -> Damaged:
        """Return the error reported to clients."""
        return Damaged(
            f"{self.path} is corrupt{'' if self.position is None else f' at byte {self.position}'}: {self.reason}",
            "this replica cannot serve requests; restore a backup or define the server again",
            path=self.path,
            position=self.position,
        )


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a replica. `generation` increases with each restore or forced recovery."""

    cluster_id: str
    generation: int
    server_id: str
    disk_id: str


class Loaded(msgspec.Struct, frozen=True):
    """The verified contents of a replica. If `damaged` is not empty, the rest must not be used."""

    identity: Identity | None = None
    current_term: int = 0
    voted_for: int = 0  # The vote in `current_term`, or 0.
    commit_index: int = 0  # Later entries may still be truncated.
    snapshot: Record | None = None
    entries: tuple[Record, ...] = ()  # The consecutive entries after the snapshot.
    damaged: tuple[Damage, ...] = ()
    repaired: tuple[Damage, ...] = ()  # Defects that lost no acknowledged data, such as a torn write.
