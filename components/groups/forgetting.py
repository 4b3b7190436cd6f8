"""Forgets empty groups at the coordinator, so that names which are used once do not pile up. Pure: no I/O.

A group's counters (version, view and sequence number) must never go back, even if the group is forgotten and its name
is reused. So the cluster keeps one number, the *floor*, which exceeds the counters of all forgotten groups. A new
group's counters start from the current floor, and that starting value is the group's *base*.

A *batch* is a set of groups that are forgotten together. The coordinator takes two steps for each batch:

1. It commits a log entry with the groups' names and the new floor.
2. It clears each group's *slot*, which holds that group's entries in the registry's log.

A request to clear a slot takes effect even after another coordinator has taken over, so a late request could erase a
new group of the same name. The new coordinator therefore repeats the unfinished requests, with the same ids, before
it reuses those names. The registry then drops a late original as a duplicate.

The *replica* is a node's copy of the committed groups. A *census* lists the floor and the base of every remaining
group. A node compares its replica with a census to find the groups to delete.
"""

from collections import deque
from collections.abc import Collection, Iterable
from enum import Enum, auto
from itertools import islice

import msgspec
from covey.bus.machine import Address, Effect, Send
from covey.components.registry.messages import AppendSystem

from .fast_streams import Streams
from .messages import ENTRY_KIND, FORGOTTEN_SLOT, Decision, Forgotten, GroupState, SlotEntry
from .replica import Replica
from .settings import SYSTEM_PREFIX, Settings

MAX_BATCH_GROUPS = 256
MAX_CONCURRENT_APPENDS = 16
RETAINED_BATCHES = 16  # Only the last valid batch is read, but void ones must not displace it.


class Phase(Enum):
    """The progress of one batch."""

    IDLE = auto()
    COMMITTING = auto()  # The batch is being appended, and no new group is admitted.
    CLEARING = auto()  # The floor has risen, and the slots are being cleared.


class _Slot:
    """The sizes of a group's retained log entries, and the time of the last."""

    def __init__(self, retained_entries: int) -> None:
        self.sizes: deque[int] = deque(maxlen=retained_entries)
        self.written_at = 0.0


class Forgetter:
    """Chooses the groups to forget and removes them from the log, one batch at a time."""

    def __init__(self, settings: Settings, replica: Replica, streams: Streams, effects: list[Effect]) -> None:
        self._settings = settings
        self._replica = replica
        self._streams = streams
        self._effects = effects
        self._epoch = 0
        self._term = 0
        self._phase = Phase.IDLE
        self._batch = Forgotten()
        self._slots: dict[str, _Slot] = {}  # By group, the least recently written first.
        self._appends: dict[str, AppendSystem] = {}  # The unconfirmed ones, by id. Only the first few are in flight.
        self._sent_at: dict[str, float] = {}
        self._needs_room = False
        self._review_at = 0.0

    def start(self, now: float, epoch: int, term: int, sizes: Iterable[tuple[str, int]], uncleared: Forgotten) -> None:
        """Begin a term with the slot and size of each log entry, oldest first, and finish the predecessor's batch."""
        self._epoch = epoch
        self._term = term
        self._slots.clear()
        self._sent_at.clear()
        self._review_at = now
        for name, size in sizes:
            self.record_entry(now, name, size)
        self._clear_slots(uncleared)

    def record_entry(self, now: float, name: str, size: int) -> None:
        """Record the size and time of a group's committed log entry. Skip system groups, which are never forgotten."""
        if name.startswith(SYSTEM_PREFIX) or name not in self._replica.groups:
            return
        # Remove and reinsert the slot, to keep `_slots` ordered by the time of the last write.
        slot = self._slots.pop(name, None) or _Slot(self._settings.retained_log_entries)
        slot.sizes.append(size)
        slot.written_at = now
        self._slots[name] = slot

    def admit(self, now: float, name: str) -> bool:
        """Return whether a group can take proposals now. If it lacks room, begin to make some."""
        exists = name in self._replica.groups
        if self._phase is Phase.COMMITTING:
            return exists and name not in self._batch.names
        if exists:
            return True
        if len(self._replica.groups) < self._settings.max_groups:
            return self._clearing_id(name) not in self._appends
        if self._replica.has_forgettable_group():
            self._needs_room = True
            self._review_at = now
        return False

    # --- choosing a batch ----------------------------------------------------------------------------------------

    def _choose_groups(self, now: float, busy: Collection[str]) -> list[str]:
        """Return the empty groups to forget, oldest first, so that the rest fit the limits on count and bytes.

        The `busy` groups have work in progress, and are never chosen. A recently written group is chosen only if a new
        group is waiting for room.
        """
        settings, groups = self._settings, self._replica.groups
        sizes = {name: self._retained_bytes(name) for name in self._slots if not groups[name].members}
        excess_bytes = sum(sizes.values()) - settings.max_empty_bytes
        excess_count = len(sizes) - settings.max_empty_groups
        if self._needs_room:
            excess_count = max(excess_count, len(groups) + 1 - settings.max_groups)
        chosen: list[str] = []
        for name, size in sizes.items():
            if len(chosen) >= excess_count and excess_bytes <= 0:
                break
            is_recent = now < self._slots[name].written_at + settings.min_empty_duration
            if is_recent and not self._needs_room:
                break  # The remaining groups are even more recent.
            if name not in busy:
                chosen.append(name)
                excess_bytes -= size
        return chosen[:MAX_BATCH_GROUPS]

    def _retained_bytes(self, name: str) -> int:
        """Return the approximate bytes that a group occupies in the log and in a node's memory."""
        in_memory = self._replica.groups[name].recent_bytes + self._streams.buffered_bytes(name)
        return sum(self._slots[name].sizes) + in_memory

    def _start_batch(self, names: list[str]) -> None:
        """Append the names of the groups to forget, and the new floor, to the log."""
        groups = [self._replica.groups[name] for name in names]
        highest = max(max(group.version, group.view, group.sequence) for group in groups)
        # The new floor exceeds the groups' counters. It also exceeds the old floor, so that it identifies this batch.
        self._batch = Forgotten(max(highest, self._replica.floor) + 1, tuple(names))
        self._phase = Phase.COMMITTING
        # The stored form of an entry needs a group, so this one has a dummy.
        entry = SlotEntry(self._term, GroupState(FORGOTTEN_SLOT), Decision(FORGOTTEN_SLOT, 0, 0), self._batch)
        entry_id = f"groups/{self._epoch}/{self._term}/floor={self._batch.floor}"
        self._append(entry_id, FORGOTTEN_SLOT, msgspec.msgpack.encode(entry), RETAINED_BATCHES)

    # --- the log -------------------------------------------------------------------------------------------------

    def _append(self, entry_id: str, slot: str, body: bytes, keep: int) -> None:
        self._appends[entry_id] = AppendSystem(entry_id, self._epoch, ENTRY_KIND, slot, body, keep)

    def handle_appended(self, entry_id: str) -> None:
        """Record that an entry is durable, if it is one of this batch."""
        self._appends.pop(entry_id, None)
        self._sent_at.pop(entry_id, None)

    def start_clearing_if_committed(self, busy: Collection[str]) -> Forgotten | None:
        """Start clearing the log slots of the groups to forget, and return that batch. Return None if it is too early.

        It is too early until the batch's log entry is committed, and while any group is being created. `busy` names the
        groups with work in progress. The caller must delete the returned groups.
        """
        is_committed = self._phase is Phase.COMMITTING and not self._appends  # No append is unconfirmed.
        if not is_committed:
            return None
        # Deleting the batch's groups involves a census, which lists only committed groups. A group that is still being
        # created would be unlisted and have a base below the new floor, so the nodes would delete it as forgotten.
        is_creating_group = any(name not in self._replica.groups for name in busy)
        if is_creating_group:
            return None
        self._clear_slots(self._batch)
        return self._batch

    def _clear_slots(self, batch: Forgotten) -> None:
        """Start deleting the log entries of a batch's groups, by an append with `keep=0` to each group's slot."""
        self._phase = Phase.CLEARING
        self._batch = batch
        self._appends.clear()
        for name in batch.names:
            self._slots.pop(name, None)
            self._append(self._clearing_id(name), name, b"", keep=0)

    def _clearing_id(self, name: str) -> str:
        """Return the id of the append that clears a group's slot. All coordinators of an epoch use the same id."""
        return f"groups/{self._epoch}/floor={self._batch.floor}/{name}"

    # --- timers --------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next. The coordinator's heartbeats are frequent enough for the reviews."""
        return min(self._sent_at.values()) + self._settings.retry_interval if self._sent_at else None

    def tick(self, now: float, busy: Collection[str]) -> None:
        """Look for groups to forget, except the `busy` ones, and send and retry appends."""
        if self._phase is Phase.CLEARING and not self._appends:
            self._phase = Phase.IDLE
            if len(self._batch.names) == MAX_BATCH_GROUPS:
                # More may be waiting. The pause lets in the new groups that this batch has held up.
                self._review_at = min(self._review_at, now + self._settings.heartbeat_interval)
        if self._phase is Phase.IDLE and now >= self._review_at:
            self._review_at = now + self._settings.forget_interval
            if names := self._choose_groups(now, busy):
                self._start_batch(names)
            self._needs_room = False
        for request in islice(self._appends.values(), MAX_CONCURRENT_APPENDS):
            sent_at = self._sent_at.get(request.id)
            if sent_at is None or now >= sent_at + self._settings.retry_interval:
                self._sent_at[request.id] = now
                self._effects.append(Send(Address("registry"), request))
