"""Which app each queue belongs to. Pure: no I/O.

A queue's *owner* is the name of the only program whose workers may claim it. An owner counts as *running* while its
workers renew their leases. It keeps the queue after that, because the jobs that come meanwhile are still its own.
Another program takes over only a queue that has nothing to inherit, or one that an operator has *disowned*.
"""

from collections.abc import Collection

import covey
from covey.components.interfaces.queue import LEASE_SECONDS

from .job_keys import MAX_QUEUES
from .notes import Notes

MAX_IDLE_OWNERS = MAX_QUEUES
"""For how many queues that no longer exist the owner is remembered."""


class Owners(Notes):
    """The owners by queue. They are stored, but not whether they run: a new dispatcher gives each a whole lease."""

    def __init__(self) -> None:
        super().__init__("owners")
        self._expiries: dict[str, float] = {}

    def is_foreign(self, queue: str, program: str) -> bool:
        """Return whether a queue belongs to another program."""
        return self.texts.get(queue, program) != program

    def check_takeover(self, queue: str, program: str, uptime: float, *, has_contents: bool) -> None:
        """Raise Refused unless a program may take a queue from its owner. Jobs and subscriptions are its contents."""
        hint = f"give '{program}' a queue of its own; after a rename, stop every copy of '{self.texts[queue]}'"
        if has_contents:  # This error has no details, because they would tell a client to wait.
            message = f"the queue '{queue}' belongs to '{self.texts[queue]}', and has jobs or subscriptions"
            raise covey.Refused(message, f"{hint}, and run `covey queue disown {queue}`")
        self._refuse_while_running(queue, uptime, hint)

    def disown(self, queue: str, uptime: float) -> str | None:
        """Free a queue, and return the owner that it had, if any. Raises Refused while that one is running."""
        owner = self.texts.get(queue)
        if owner is not None:
            self._refuse_while_running(queue, uptime, f"first stop every copy of '{owner}'")
            self.discard(queue)
        return owner

    def _refuse_while_running(self, queue: str, uptime: float, hint: str) -> None:
        if self._expiry(queue) > uptime:
            message = f"the queue '{queue}' belongs to '{self.texts[queue]}', which is running"
            raise covey.Refused(message, hint, owner=self.texts[queue], expiry=self._expiry(queue))

    def renew(self, queue: str, owner: str, uptime: float) -> None:
        """Give a queue to an owner, which counts as running for the time of a lease."""
        self.set(queue, owner)
        self._expiries[queue] = uptime + LEASE_SECONDS

    def note_stop(self, queue: str, uptime: float) -> None:
        """Note that the last worker of a queue's owner has left."""
        self._expiries[queue] = uptime

    def forget_idle(self, existing_queues: Collection[str]) -> None:
        """Forget the owners of queues that no longer exist, beyond the `MAX_IDLE_OWNERS` that have run last."""
        if len(self.texts) <= MAX_IDLE_OWNERS:
            return
        idle = sorted((queue for queue in self.texts if queue not in existing_queues), key=self._expiry, reverse=True)
        for queue in idle[MAX_IDLE_OWNERS:]:
            self.discard(queue)

    def discard(self, name: str) -> None:
        """Free a queue."""
        super().discard(name)
        self._expiries.pop(name, None)

    def _expiry(self, queue: str) -> float:
        """Return the uptime until which a queue's owner counts as running."""
        return self._expiries.get(queue, LEASE_SECONDS)
