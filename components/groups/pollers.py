"""Long polls for group events. Pure: no I/O.

Events are stored in the replica, so a poller can resume from any sequence number and is told how many it missed.
"""

from typing import NamedTuple

import msgspec
from covey import errors
from covey.bus.machine import Effect, Reply
from covey.components.interfaces.groups import Cursor, PollResult

from .fast_streams import Streams
from .messages import Event
from .replica import Replica
from .requests import Poll
from .results import format_event, format_members, format_value
from .settings import Settings

MAX_EVENTS_PER_POLL = 500  # The client polls again at once for the rest.


class _Waiter(NamedTuple):
    """An open poll. `since`, `fast` and `frozen` are what the client has seen, with the present as the default."""

    request: int
    poll: Poll
    since: int
    fast: Cursor
    frozen: bool
    expires_at: float
    cause: str
    rolled_back: bool = False  # Set if a registry restore discarded events that the poller has seen.


class Pollers:
    """Completes polls when events arrive or their wait expires."""

    def __init__(self, settings: Settings, replica: Replica, streams: Streams, effects: list[Effect]) -> None:
        self._settings = settings
        self._replica = replica
        self._streams = streams
        self._effects = effects
        self._waiting: dict[str, list[_Waiter]] = {}
        self._count = 0  # The number of open polls in all groups.
        self._next_expiry: float | None = None  # No poll expires before this.
        self._frozen = False
        self._is_synced = False

    def add(self, now: float, request: int, poll: Poll, cause: str) -> None:
        """Register a poll, or answer it immediately if there are events."""
        group = self._replica.get(poll.group)
        since = group.sequence if poll.since is None else poll.since
        fast = self._streams.cursor(group) if poll.fast is None else poll.fast
        frozen = self._frozen if poll.frozen is None else poll.frozen
        expires_at = now + min(max(0.0, poll.wait), self._settings.max_poll_duration)
        waiter = _Waiter(request, poll, since, fast, frozen, expires_at, cause)
        if self._try_reply(waiter, expired=poll.wait <= 0):
            return
        if self._count >= self._settings.max_polls:
            error = errors.Overloaded(f"too many open polls on this node ({self._count})", "try again later")
            self._effects.append(Reply(request, error, cause))
            return
        self._waiting.setdefault(poll.group, []).append(waiter)
        self._count += 1
        self._next_expiry = (
            waiter.expires_at if self._next_expiry is None else min(self._next_expiry, waiter.expires_at)
        )

    def remove(self, request: int) -> None:
        """Forget a poll whose caller has given up."""
        for group, waiters in self._waiting.items():
            for waiter in waiters:
                if waiter.request == request:
                    waiters.remove(waiter)
                    self._count -= 1
                    if not waiters:
                        del self._waiting[group]
                    return

    def wake(self, group: str) -> None:
        """Answer the polls of a group that has new events."""
        self._complete_ready(group, now=None)

    def rewind(self, group: str) -> None:
        """Rewind a group's polls after a registry restore, and report missed events."""
        sequence = self._replica.get(group).sequence
        self._waiting[group] = [
            waiter._replace(since=sequence, rolled_back=True) for waiter in self._waiting.get(group, [])
        ]

    def set_frozen(self, frozen: bool) -> None:
        """Notify all polls that quorum was lost or regained."""
        self._frozen = frozen
        self._wake_all()

    def mark_synced(self) -> None:
        """Record that the replica has caught up for the first time."""
        self._is_synced = True
        self._wake_all()

    def _wake_all(self) -> None:
        for group in sorted(self._waiting):
            self._complete_ready(group, now=None)

    def tick(self, now: float) -> None:
        """Answer expired polls."""
        if self._next_expiry is None or now < self._next_expiry:
            return
        for group in sorted(self._waiting):
            self._complete_ready(group, now)
        self._next_expiry = min(
            (waiter.expires_at for waiters in self._waiting.values() for waiter in waiters), default=None
        )

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        return self._next_expiry if self._count else None

    def _complete_ready(self, group: str, now: float | None) -> None:
        """Reply to a group's polls that have news, and to the expired ones if `now` is given."""
        waiters = self._waiting.pop(group, [])
        remaining = [
            waiter
            for waiter in waiters
            if not self._try_reply(waiter, expired=now is not None and now >= waiter.expires_at)
        ]
        self._count -= len(waiters) - len(remaining)
        if remaining:
            self._waiting[group] = remaining

    def _try_reply(self, waiter: _Waiter, expired: bool) -> bool:
        """Reply to a poll if it has news or has expired, and return whether it was answered."""
        group = self._replica.get(waiter.poll.group)
        evicted, events = group.events_since(waiter.since)
        events, fast, missed_fast = self._streams.merge(group.name, waiter.fast, events[:MAX_EVENTS_PER_POLL])
        # A registry restore counts as one missed event, which makes the client reload the group's state.
        missed = evicted + missed_fast + int(waiter.rolled_back)
        if 0 < waiter.since < group.base:
            missed += 1  # The position is in a forgotten group of this name, which may have had later events.
        # After a restart, a frozen member may have been removed. It must not resume before the replica can tell.
        frozen = self._frozen or (waiter.frozen and not self._is_synced)
        changed = waiter.frozen != frozen  # Quorum was lost or regained since the client last heard.
        if not events and not missed and not changed and not expired:
            return False
        # `to` is where the next poll resumes. Fast messages are numbered separately, so they do not move it. It skips
        # evicted events, so that they are reported only once.
        sequences = [event.sequence for event in events if not event.fast]
        to = sequences[-1] if sequences else max(waiter.since, group.base) + evicted
        if changed:
            events.append(Event("frozen" if frozen else "thawed", to, group.view))
        polled = [format_event(event) for event in events]
        result = PollResult(group.name, waiter.since + 1, to, fast, missed, polled, frozen)
        may_be_forgotten = self._is_synced and not group.version and waiter.since < self._replica.floor
        if missed or may_be_forgotten:  # The client can no longer derive the group's state from the events.
            members = format_members(group.members.values())
            result = msgspec.structs.replace(result, members=members, view=group.view, state=format_value(group.state))
        self._effects.append(Reply(waiter.request, result, waiter.cause))
        return True
