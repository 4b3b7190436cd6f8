"""Sends local clients' fast messages to the coordinator and retries until they are sequenced. Pure: no I/O.

Unlike a proposal, a fast message cannot be withdrawn: it may be delivered even after a timeout.
"""

from collections.abc import Iterable

from covey import errors
from covey.bus.machine import Address, Effect, Reply, Send
from covey.components.interfaces.groups import GroupPosition

from .messages import SERVICE, FastMessage, FastSend
from .replica import Replica
from .settings import Settings


class _PendingMessage:
    def __init__(self, number: int, client: str, body: bytes, request: int, expires_at: float, cause: str) -> None:
        self.number = number
        self.client = client
        self.body = body
        self.request = request
        self.expires_at = expires_at
        self.cause = cause


class _Queue:
    """One group's unsequenced messages, in order."""

    def __init__(self, session: int) -> None:
        self.session = session
        self.last_number = 0
        self.items: list[_PendingMessage] = []
        self.retry_at = 0.0


class FastSender:
    """Tracks unsequenced fast messages. Invariant: queued messages have increasing numbers."""

    def __init__(
        self, node: int, boot_id: str, session: int, settings: Settings, replica: Replica, effects: list[Effect]
    ) -> None:
        self._node = node
        self._boot_id = boot_id
        self._session = session
        self._settings = settings
        self._replica = replica
        self._effects = effects
        self._queues: dict[str, _Queue] = {}
        self._busy_queues: dict[str, _Queue] = {}  # The queues that are not empty.
        self.primary = 0  # The coordinator's node, or 0 if it is unknown.

    def add(self, now: float, group: str, client: str, body: bytes, request: int, cause: str) -> None:
        """Send a message, and reply to `request` once it is sequenced. Raises Overloaded."""
        queue = self._queues.setdefault(group, _Queue(self._session))
        if len(queue.items) >= self._settings.max_fast_messages:
            text = f"{len(queue.items)} fast messages from this node are pending in group {group}"
            raise errors.Overloaded(text, "wait for responses before sending more")
        self._busy_queues[group] = queue
        after = queue.items[-1].number if queue.items else 0
        queue.last_number += 1
        queue.items.append(
            _PendingMessage(queue.last_number, client, body, request, now + self._settings.decision_timeout, cause)
        )
        # Only the first message of a queue starts the retry timer, or steady traffic would postpone the retry forever.
        if not after:
            self._schedule_retry(now, queue)
        self._send(group, queue, after, items=queue.items[-1:])

    def _schedule_retry(self, now: float, queue: _Queue) -> None:
        body_bytes = sum(len(item.body) for item in queue.items[: self._settings.window])
        queue.retry_at = now + self._settings.retry_delay(body_bytes)

    def _send(self, group: str, queue: _Queue, after: int, items: list[_PendingMessage]) -> None:
        """Send `items`, which must not be sequenced before message number `after` (0 if there is none)."""
        if self.primary and items:
            messages = tuple((item.number, item.client, item.body) for item in items)
            message = FastSend(group, self._boot_id, queue.session, after, messages, self._replica.floor)
            self._effects.append(Send(Address(SERVICE, self.primary), message, items[0].cause))

    def resend(self, now: float, group: str | None = None) -> None:
        """Resend one batch of unsequenced messages for one group, or for all."""
        for name, queue in sorted(self._busy_queues.items() if group is None else [(group, self._queues[group])]):
            self._schedule_retry(now, queue)
            bytes_left, count = self._settings.max_batch_bytes, 0
            for item in queue.items[: self._settings.window]:
                bytes_left -= len(item.body)
                if bytes_left < 0 and count:
                    break
                count += 1
            self._send(name, queue, after=0, items=queue.items[:count])

    def handle_outdated(self, now: float, group: str, known_session: int) -> None:
        """Move a group's queue to a session above `known_session`, number it from 1 and send it again.

        The coordinator rejected the messages because an earlier run of this process had a higher session.
        """
        queue = self._queues.get(group)
        if queue is None or queue.session >= known_session:
            return
        queue.session = known_session + 1
        queue.last_number = len(queue.items)
        for number, item in enumerate(queue.items, 1):
            item.number = number
        self.resend(now, group)

    # --- outcomes ------------------------------------------------------------------------------------------------

    def handle_sequenced(self, group: str, view: int, first: int, messages: Iterable[FastMessage]) -> None:
        """Reply to the local senders of these messages, whose sequence numbers in the group begin at `first`."""
        queue = self._queues.get(group)
        if queue is None or not queue.items:
            return
        for sequence, message in enumerate(messages, first):
            if message.sender.node != self._node or message.session != queue.session:
                continue
            # A node's messages are sequenced in order, so earlier ones that are still queued were in a gap that this
            # node skipped. Their own sequence numbers are unknown, and they get this one.
            while queue.items and queue.items[0].number <= message.number:
                item = queue.items.pop(0)
                self._effects.append(Reply(item.request, GroupPosition(group, view, sequence), item.cause))
        self._update_busy(group, queue)

    def handle_refused(self, group: str, session: int, number: int) -> None:
        """Fail a message whose sender is not a member."""
        queue = self._queues.get(group)
        if queue is None or queue.session != session:
            return
        for item in [item for item in queue.items if item.number == number]:
            error = errors.NotMember(f"{item.client} is not a member of group {group}", "join it first")
            self._effects.append(Reply(item.request, error, item.cause))
            queue.items.remove(item)
        self._update_busy(group, queue)

    def _update_busy(self, group: str, queue: _Queue) -> None:
        if not queue.items:
            self._busy_queues.pop(group, None)

    def forget(self, names: set[str]) -> None:
        """Drop the queues of forgotten groups, and fail their messages."""
        for name in sorted(names & self._queues.keys()):
            self._busy_queues.pop(name, None)
            for item in self._queues.pop(name).items:
                error = errors.Timeout(f"group {name} has no members any more", "the message may have been delivered")
                self._effects.append(Reply(item.request, error, item.cause))

    def fail_all(self, error: errors.CoveyError) -> None:
        """Fail all queued messages."""
        for queue in self._busy_queues.values():
            for item in queue.items:
                self._effects.append(Reply(item.request, error, item.cause))
            queue.items.clear()
        self._busy_queues.clear()

    # --- timers --------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next."""
        return min(
            (min(queue.retry_at, queue.items[0].expires_at) for queue in self._busy_queues.values()), default=None
        )

    def tick(self, now: float) -> None:
        """Retry unsequenced messages and fail those that timed out."""
        for name, queue in sorted(self._busy_queues.items()):
            while queue.items and now >= queue.items[0].expires_at:
                item = queue.items.pop(0)
                text = (
                    f"the fast message to the group {name} was not sequenced in {self._settings.decision_timeout:g} s"
                )
                self._effects.append(Reply(item.request, errors.Timeout(text, "it may still take effect"), item.cause))
            self._update_busy(name, queue)
            if now >= queue.retry_at and queue.items:
                self.resend(now, name)

    def check_invariants(self) -> None:
        """Raise AssertionError when the invariant of the class does not hold."""
        for name, queue in self._queues.items():
            numbers = [item.number for item in queue.items]
            assert numbers == sorted(set(numbers)) and numbers[-1:] <= [queue.last_number], f"{name}: {numbers}"
            assert (name in self._busy_queues) == bool(numbers), f"{name}: {numbers}"
