"""Leader discovery: the state machine that finds and follows the primary on every node. Pure: no I/O.

On a registry server, the local replica usually knows the primary and nothing is polled. Otherwise the node polls all
listed servers until it finds the primary, then only the primary, every `idle_poll_seconds`. Servers push changes to
recent pollers. If the listed servers stay silent, the list may be outdated, so other nodes are polled too. The primary
counts as lost after `max_missed_polls`, when its link closes, or when the local replica reports the loss.
"""

from collections import deque
from math import inf
from typing import Any

import msgspec
from covey.bus.machine import Address, Effect, ImpossibleTransition, Notify, Publish, Received, Send
from covey.components.interfaces.registry import Phase
from covey.components.registry import messages
from covey.components.registry.messages import SERVICE, FindPrimary, Leading
from covey.components.registry.settings import Settings

NO_PRIMARY = Leading(0, 0, "offline", False)
OTHER_NODES_PER_ROUND = 5
"""Number of non-server nodes polled per round."""

EAGER_ROUNDS, MAX_SLOW_ROUND_INTERVAL = 2, 120
"""If two such rounds do not cover all N nodes, only every Nth round polls some, but at least every 120th."""

OTHER_NODES_AT_OPEN = 50
"""Number of non-server nodes polled when a replica is opened."""


class ReplicaReported(msgspec.Struct, frozen=True):
    """The local replica reported the current primary."""

    leading: Leading


class ReplicaOpened(msgspec.Struct, frozen=True):
    """The local replica was opened. It may belong to an obsolete generation."""


class ReplicaClosed(msgspec.Struct, frozen=True):
    """The local replica was closed."""


class OtherNodesChanged(msgspec.Struct, frozen=True):
    """Other nodes listed in the local configuration."""

    nodes: tuple[int, ...]


class PollNow(msgspec.Struct, frozen=True):
    """Poll immediately, because the presumed primary rejected a request or is not responding."""


class LeaderDiscovery:
    """Finds and follows the primary registry server."""

    def __init__(self, node: int, servers: tuple[int, ...], settings: Settings | None = None) -> None:
        self.node = node
        self.servers = servers
        self.settings = settings or Settings()
        self.leading = NO_PRIMARY
        self.commit_index = 0  # The highest that a primary has reported. Its changes are not published.
        self.searching_since: float | None = None
        self.epoch_seen_at = -inf  # When this node first followed a primary of the current epoch.
        self._from_replica = False  # The local replica names the primary, so no polls are needed.
        self._other_nodes: tuple[int, ...] = ()
        self._search_rounds = 0
        self._hint = 0  # A node that another server named as the primary.
        self._published: Leading | None = None
        self._missed_polls = 0
        self._next_poll_at = 0.0
        self._effects: list[Effect] = []
        self._trace: deque[str] = deque(maxlen=20)
        self._epoch = self._generation = 0

    @property
    def has_primary(self) -> bool:
        """Whether a primary is known."""
        return self.leading.primary != 0

    @property
    def last_poll_answered(self) -> bool:
        """Whether the last poll received a response."""
        return not self._missed_polls

    @property
    def deadline(self) -> float | None:
        """Time of the next poll, or None while the local replica knows the primary."""
        return None if self._from_replica else self._next_poll_at

    def step(self, now: float, event: Any = None) -> list[Effect]:
        """Process one input and return its effects."""
        self._trace.append(f"{now:.6f} {self.leading.primary or 'searching'}: {type(event).__name__}")
        if self.searching_since is None and not self.has_primary:
            self.searching_since = now
        match event:
            case None:
                pass
            case Received(source=source, message=Leading() as message):
                self._handle_leading(now, source.node, message)
            case Received():
                pass  # Messages of this node's other state machines do not concern discovery.
            case ReplicaOpened():
                self._send_polls({*self.servers, *self._other_nodes[:OTHER_NODES_AT_OPEN]})
            case ReplicaReported() | ReplicaClosed():
                self._handle_replica_event(now, event)
            case messages.PeerDown(node=node):
                if node == self.leading.primary and not self._from_replica:
                    self._lose_primary(now)
            case messages.ServersChanged() | OtherNodesChanged():
                self._handle_node_list(now, event)
            case PollNow():
                self._next_poll_at = min(self._next_poll_at, now)
            case _:
                trace = "\n  ".join(self._trace)
                raise ImpossibleTransition(f"input {event!r}; recent inputs:\n  {trace}")
        if now >= self._next_poll_at and not self._from_replica:
            self._poll(now)
        self._publish_if_changed()
        effects, self._effects = self._effects, []
        return effects

    def _poll(self, now: float) -> None:
        self._next_poll_at = now + self.settings.search_poll_seconds
        if self.has_primary and self._missed_polls >= self.settings.max_missed_polls:
            self._lose_primary(now)
        self._missed_polls += 1
        self._search_rounds += 1
        nodes = {self.leading.primary} if self.has_primary else {*self.servers, self._hint, *self._next_other_nodes()}
        self._send_polls(nodes)

    def _send_polls(self, nodes: set[int]) -> None:
        for node in sorted(nodes - {0, self.node}):
            self._effects.append(Send(Address(SERVICE, node), FindPrimary()))

    def _next_other_nodes(self) -> tuple[int, ...]:
        """Return the next few non-server nodes to poll; none in the first rounds.

        Each costs a new link, and overloaded servers make all nodes search at once. So a large cluster is searched
        slowly. Only a node that has not yet followed a primary begins eagerly, since its list may be of any age.
        """
        round = self._search_rounds - self.settings.max_missed_polls - 1
        if round < 0 or not self._other_nodes:
            return ()
        eager_rounds = 0 if self._epoch else EAGER_ROUNDS
        if len(self._other_nodes) > EAGER_ROUNDS * OTHER_NODES_PER_ROUND and round >= eager_rounds:
            interval = min(len(self._other_nodes), MAX_SLOW_ROUND_INTERVAL)
            slow_rounds, skipped = divmod(round - eager_rounds + 1, interval)
            if skipped:
                return ()
            round = eager_rounds - 1 + slow_rounds
        start = round * OTHER_NODES_PER_ROUND % len(self._other_nodes)
        return (*self._other_nodes, *self._other_nodes)[
            start : start + min(OTHER_NODES_PER_ROUND, len(self._other_nodes))
        ]

    def _handle_leading(self, now: float, source: int, leading: Leading) -> None:
        """Handle a poll response. Only the primary's own claim is followed; any other is a hint."""
        if source in (0, self.node):
            return
        if leading.generation > self._generation:
            self._generation = leading.generation
            self._effects.append(Notify("outlived", self._generation))
        if leading.primary == source:
            if leading.epoch < self._epoch or leading.generation < self._generation:
                return
            if not self._from_replica or leading.epoch > self._epoch:
                self._follow(now, leading, from_replica=False)
                self._next_poll_at = now + self.settings.idle_poll_seconds
        elif source == self.leading.primary:
            if not self._from_replica and (leading.epoch >= self._epoch or not leading.primary):
                self._lose_primary(now)  # The primary reports that it no longer leads.
                self._hint = leading.primary
        elif leading.primary not in (0, self._hint) and not self.has_primary and leading.epoch >= self._epoch:
            self._hint, self._next_poll_at = leading.primary, now

    def _follow(self, now: float, leading: Leading, from_replica: bool) -> None:
        if leading.epoch > self._epoch:
            self.epoch_seen_at = now
        self.commit_index = max(self.commit_index, leading.index)
        self.leading = msgspec.structs.replace(leading, index=0)
        self._epoch, self._from_replica = leading.epoch, from_replica
        self._missed_polls, self._hint, self._search_rounds, self.searching_since = 0, 0, 0, None

    def _handle_replica_event(self, now: float, event: ReplicaReported | ReplicaClosed) -> None:
        """Trust the local replica, unless a newer epoch is known."""
        if isinstance(event, ReplicaClosed):
            if self.leading.primary == self.node or not self.has_primary:
                self._lose_primary(now)
            elif self._from_replica:
                self._from_replica, self._next_poll_at = False, now
            return
        leading = event.leading
        self._generation = max(self._generation, leading.generation)
        if leading.primary and leading.epoch >= self._epoch and leading.generation == self._generation:
            self._follow(now, leading, from_replica=True)
        elif self._from_replica:
            self._lose_primary(now, leading.phase)
        elif not self.has_primary:
            self.leading = msgspec.structs.replace(self.leading, phase=leading.phase)

    def _lose_primary(self, now: float, phase: Phase = "offline") -> None:
        self.leading = Leading(self._epoch, 0, phase, False, generation=self._generation)
        self._from_replica = False
        self.searching_since, self._missed_polls, self._search_rounds, self._next_poll_at = now, 0, 0, now

    def _handle_node_list(self, now: float, event: messages.ServersChanged | OtherNodesChanged) -> None:
        if isinstance(event, OtherNodesChanged):
            self._other_nodes = event.nodes
            return
        self.servers = event.servers
        if self.has_primary and not self._from_replica and self.leading.primary not in self.servers:
            self._lose_primary(now)
        elif not self.has_primary:
            self._next_poll_at = now

    def _publish_if_changed(self) -> None:
        if self._published == self.leading:
            return
        self._published = leading = self.leading
        self._effects.append(Publish(messages.LEADING_TOPIC, leading))
        phase = {
            "phase": leading.phase,
            "writable": leading.writable,
            "epoch": leading.epoch,
            "primary": leading.primary,
        }
        self._effects.append(Publish(messages.PHASE_TOPIC, phase))

    def check_invariants(self) -> None:
        """Raise AssertionError naming the invariant that does not hold."""
        assert self.has_primary == (self.searching_since is None), "discovery must be either following or searching"
        assert self.leading.epoch <= self._epoch, "INV-6: the followed epoch decreased"
        assert self._published == self.leading, "the known primary was not published"
        assert self._from_replica or self.node != self.leading.primary, (
            "only the local replica may name this node primary"
        )
        assert self.leading.generation == self._generation or not self.has_primary, (
            "INV-17: following an obsolete generation"
        )
        assert self.has_primary or not self._from_replica, "the local replica's primary is not followed"
