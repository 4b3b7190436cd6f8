"""Announces changes of primary to the local node and to nodes that polled recently. Pure: no I/O."""

import msgspec
from covey.bus.machine import Address, Effect, Publish, Send
from covey.components.registry import messages
from covey.components.registry.messages import SERVICE, Leading


class Announcer:
    """Tracks the last announcement, and each polling node until `expiry_seconds` after its last poll."""

    def __init__(self, max_pollers: int, expiry_seconds: float) -> None:
        self._max_pollers, self._expiry_seconds = max_pollers, expiry_seconds
        self._announced: Leading | None = None
        self._pollers: dict[int, float] = {}

    def record_poll(self, node: int, now: float) -> None:
        if node in self._pollers or len(self._pollers) < self._max_pollers:
            self._pollers[node] = now

    def forget_poller(self, node: int) -> None:
        """Stop announcing to a node."""
        self._pollers.pop(node, None)

    def announce(self, leading: Leading, now: float) -> list[Effect]:
        """Return the announcements for `leading`, or none if it is unchanged."""
        without_index = msgspec.structs.replace(leading, index=0)
        if self._announced == without_index:
            return []
        self._announced = without_index
        phase = {"phase": leading.phase, "writable": leading.writable, "epoch": leading.epoch}
        self._pollers = {
            node: polled_at
            for node, polled_at in sorted(self._pollers.items())
            if polled_at >= now - self._expiry_seconds
        }
        return [
            Publish(messages.LEADING_TOPIC, leading),
            Publish(messages.PHASE_TOPIC, {**phase, "primary": leading.primary}),
            *(Send(Address(SERVICE, node), leading) for node in self._pollers),
        ]

    def check_invariants(self) -> None:
        """Check INV-32."""
        assert len(self._pollers) <= self._max_pollers, "INV-32: too many pollers"
