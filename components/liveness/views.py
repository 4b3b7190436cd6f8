"""The hash chain of membership views. Pure: no I/O.

Each hash covers the previous one, so equal hashes imply equal histories. Only recent views and departures are kept.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Iterable, Sequence

import msgspec

from .messages import NO_VIEW, Member, View, ViewDelta, ViewId

DEPARTURES_PER_VIEW = 8
"""Multiplied by the number of retained views, this limits the departed boot ids that are remembered."""

SHARING_SECONDS_PER_PAIR, MAX_SHARING_SECONDS = 0.002, 1.0
"""What each pair of a member and an additional pending member adds to the sharing interval, and its maximum."""


def sharing_interval(members: Sequence[Member]) -> float:
    """Return the seconds to leave between two announcements of joins, so that nodes that arrive together share them.

    Every member handles every announcement, so the interval grows with the cluster. It is 0 for a lone join.
    """
    pending = sum(member.state == "pending online" for member in members)
    return min(max(pending - 1, 0) * len(members) * SHARING_SECONDS_PER_PAIR, MAX_SHARING_SECONDS)


def hash_view(view: View) -> str:
    """Return the hash of all fields of a view except `hash`."""
    members = [(m.number, m.boot_id, m.state, m.name) for m in view.members]
    fields = (view.id, view.previous, view.previous_hash, members, view.at)
    return hashlib.blake2b(msgspec.msgpack.encode(fields), digest_size=16).hexdigest()


def next_view(previous: View | None, epoch: int, members: Iterable[Member], at: float = 0.0) -> View:
    """Create the view that follows `previous`, or the first view if that is None.

    Its id is `(epoch, number)`, where the number continues across epochs. `at` is the wall time, or 0 if it is unknown.
    """
    previous_id, number, previous_hash = (previous.id, previous.id[1], previous.hash) if previous else (NO_VIEW, 0, "")
    view = View((epoch, number + 1), previous_id, previous_hash, tuple(sorted(members)), at=round(at, 3), hash="")
    return msgspec.structs.replace(view, hash=hash_view(view))


def diff_members(old: Sequence[Member], new: Sequence[Member]) -> tuple[tuple[Member, ...], tuple[Member, ...]]:
    """Return the members that joined and left between two lists, compared by boot id."""
    before, after = {m.boot_id for m in old}, {m.boot_id for m in new}
    joined = tuple(m for m in new if m.boot_id not in before)
    return joined, tuple(m for m in old if m.boot_id not in after)


def encode_delta(view: View, previous: View | None, failed: tuple[int, ...] = ()) -> ViewDelta:
    """Encode a view as a delta from `previous`, or as a full list if that is None.

    `failed` lists the removed nodes that were declared failed. A later leader restores the rejoin back-off from it.
    """
    header = (view.id, view.previous, view.previous_hash, view.at, view.hash)
    if previous is None:
        return ViewDelta(*header, view.members, whole=True, failed=failed)
    previous_members, numbers = set(previous.members), {m.number for m in view.members}
    changed = tuple(m for m in view.members if m not in previous_members)
    removed = tuple(m.number for m in previous.members if m.number not in numbers)
    return ViewDelta(*header, changed, removed, failed=failed)


def apply_delta(delta: ViewDelta, previous: View | None) -> View | None:
    """Apply a delta to `previous`. Return None if it does not follow that view.

    The view's hash is copied from the delta, not verified; `ViewChain.can_append` does that.
    """
    if delta.whole:
        members = delta.changed
    elif previous is None or (delta.previous, delta.previous_hash) != (previous.id, previous.hash):
        return None
    else:
        replaced = {m.number for m in delta.changed} | set(delta.removed)
        members = tuple(sorted([*(m for m in previous.members if m.number not in replaced), *delta.changed]))
    return View(delta.id, delta.previous, delta.previous_hash, members, delta.at, delta.hash)


class ViewChain:
    """A node's recent views, oldest first, and the boot ids that departed."""

    def __init__(self, max_views: int) -> None:
        self.max_views = max_views
        self.views: list[View] = []
        self.departed: dict[str, ViewId] = {}  # Per boot id, the view that removed it.
        self._checked: View | None = None  # The last view that `check_invariants` examined.
        self._boot_ids: dict[int, str] = {}  # The members of the newest view, by node number.

    @property
    def last(self) -> View | None:
        """The newest view."""
        return self.views[-1] if self.views else None

    @property
    def id(self) -> ViewId:
        """The id of the newest view; `NO_VIEW` when there is none."""
        return self.views[-1].id if self.views else NO_VIEW

    @property
    def members(self) -> tuple[Member, ...]:
        """The members of the newest view."""
        return self.views[-1].members if self.views else ()

    def boot_id(self, number: int) -> str:
        """The boot id under which a node is in the newest view; empty when it is not."""
        return self._boot_ids.get(number, "")

    def can_append(self, view: View) -> bool:
        """Return whether `view` is intact and follows the newest view, if there is one."""
        if view.hash != hash_view(view):
            return False
        last = self.last
        return last is None or (view.previous == last.id and view.previous_hash == last.hash)

    def append(self, view: View) -> None:
        """Add the next view, which must satisfy `can_append`."""
        assert self.can_append(view), f"view {view.id} does not follow {self.id}"
        _, left = diff_members(self.members, view.members)
        for member in left:
            self.departed[member.boot_id] = view.id
        self.views.append(view)
        self._boot_ids = {m.number: m.boot_id for m in view.members}
        if len(self.views) > self.max_views:
            del self.views[0]
        while len(self.departed) > DEPARTURES_PER_VIEW * self.max_views:
            del self.departed[next(iter(self.departed))]  # The first key is the oldest departure.

    def restart(self, view: View) -> None:
        """Restart the chain before `view`, after an unrecoverable gap or a registry restore.

        Departures are kept, except for the members of `view`, which a restore may have brought back.
        """
        _, left = diff_members(self.members, view.members)
        for member in left:
            self.departed[member.boot_id] = view.id
        for member in view.members:
            self.departed.pop(member.boot_id, None)
        self.views.clear()
        self._boot_ids = {}

    def views_since(self, view_id: ViewId) -> tuple[View, ...]:
        """Return the views after the one with id `view_id`, which need not be in the chain."""
        return tuple(self.views[bisect_right(self.views, view_id, key=lambda view: view.id) :])

    def deltas_since(self, view_id: ViewId) -> tuple[tuple[ViewDelta, ...], bool]:
        """Return the deltas that follow view `view_id`, and whether the first is a full member list."""
        views = self.views_since(view_id)
        # The first delta needs view `view_id` as its base. If the chain lacks that, it becomes a full list.
        has_base = 0 < len(views) < len(self.views) and views[0].previous == view_id
        previous = self.views[-len(views) - 1] if has_base else None
        deltas = []
        for view in views:
            deltas.append(encode_delta(view, previous))
            previous = view
        return tuple(deltas), bool(deltas) and deltas[0].whole

    def joined_and_left(self, view: View) -> tuple[tuple[Member, ...], tuple[Member, ...]]:
        """Return the members that joined and left in a view; none if its predecessor is no longer kept."""
        position = self.views.index(view)
        # The oldest retained view has no predecessor to compare with. If it is the cluster's first, all have joined.
        if not position and view.previous != NO_VIEW:
            return (), ()
        return diff_members(self.views[position - 1].members if position else (), view.members)

    def check_invariants(self) -> None:
        """Raise AssertionError if the newest view breaks the chain."""
        assert len(self.views) <= self.max_views, "more views than are kept"
        if not self.views or self.views[-1] is self._checked:
            return
        view = self._checked = self.views[-1]
        numbers = [m.number for m in view.members]
        assert numbers == sorted(set(numbers)), f"members of view {view.id} are not sorted or not unique"
        boot_ids = {m.boot_id for m in view.members}
        assert len(boot_ids) == len(numbers), f"duplicate boot id in view {view.id}"
        returned = sorted(boot_ids & self.departed.keys())
        assert not returned, f"removed boot ids {returned} are back in view {view.id} (INV-20)"
        if len(self.views) > 1:
            previous = self.views[-2]
            linked = view.previous == previous.id and view.previous_hash == previous.hash
            assert linked, f"view {view.id} does not follow {previous.id} (INV-18)"
            assert view.id[1] == previous.id[1] + 1 and view.id[0] >= previous.id[0], (
                "view ids do not increase (INV-19)"
            )
