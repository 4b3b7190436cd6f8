"""Tells the components when the broker gains or loses its last path to another node."""

import logging

from covey.bus.messages import (
    PEER_TOPIC,
)
from covey.bus.peers.endpoints import (
    Lane,
    LinkKey,
    node_of,
)
from covey.bus.peers.outbound import Links

from .outlet import Outlet
from .routing.router import Router

log = logging.getLogger(__name__)


class Reachability:
    """Publishes `PEER_TOPIC`. A *path* is an outbound link or an inbound session, and a node can have several."""

    def __init__(self, router: Router, links: Links, outlet: Outlet) -> None:
        self._router = router
        self._links = links
        self._outlet = outlet
        self._peer_states: dict[int, str] = {}  # The state last published for each peer.

    def note_link_up(self, key: LinkKey) -> None:
        """Report the node of a link that has opened a session."""
        self._report(key, "up", "")

    def note_link_down(self, key: LinkKey, reason: str, reached: bool) -> None:
        """Report the node of a failed link, unless it has another path."""
        number = node_of(key)
        if isinstance(key, Lane):
            has_other_path = self._has_outbound_link(key.node)
        else:  # A failed attempt to connect means little while that node is connected to this one.
            has_other_path = number is not None and not reached and self._has_inbound_session(number)
        if not has_other_path:
            self._report(key, "down", reason)

    def note_inbound_down(self, number: int, reason: str) -> None:
        """Report the node of a failed inbound session, unless it has another path, as after its restart."""
        if not (self._has_inbound_session(number) or self._has_outbound_link(number)):
            self._report(number, "down", reason)

    def sweep(self) -> None:
        """Report the nodes whose links have resumed their sessions, which raises no event."""
        for number in [number for number in self._peer_states if self._has_outbound_link(number)]:
            self.note_recovery(number)

    def _has_inbound_session(self, number: int) -> bool:
        return any(peer.node.number == number for peer in self._router.inbound_peers.values())

    def _has_outbound_link(self, number: int) -> bool:
        peer = self._router.directory.peers.get(number)
        return self._links.is_up(number) or any(
            self._links.is_up(Lane(number, service)) for service in (peer.lists if peer else ())
        )

    def _report(self, key: LinkKey, state: str, reason: str) -> None:
        number = node_of(key)
        previous = self._peer_states.get(number) if number is not None else None
        # Repeated failures to connect are reported once.
        if number is not None and (state, previous) != ("down", "down"):
            self._peer_states[number] = state
            if "down" in (state, previous):
                change = f"is unreachable: {reason}" if state == "down" else "is reachable again"
                log.info("node %s %s", self._router.directory.node_names.node(number), change)
            event = {"node": number, "state": state, "reason": reason}
            self._outlet.send(self._router.publishing.publish_own(PEER_TOPIC, event))

    def note_recovery(self, number: int) -> None:
        """Report a node as up if it was last reported as down."""
        if self._peer_states.get(number) == "down":
            self._report(number, "up", "")
