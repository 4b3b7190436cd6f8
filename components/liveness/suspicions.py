"""Aggregates the observers' alerts at the leader and selects the members to remove. Pure: no I/O.

Combines `cut_detection.py` (enough observers agree) and `disputes.py` (only some do). Only a node's observers count,
once per network.
"""

from collections.abc import Iterable, Set

from .cut_detection import detect_cut
from .disputes import Disputes
from .failure_detector import FailureDetector, Target
from .messages import Alert
from .settings import Settings
from .topology import Networks, observers

MAX_EAGER_SUSPECTS = 50
"""With more suspects than this, alerts are evaluated once per `batch_window` instead of on arrival."""


class LastAlert:
    """The latest alert from one observer."""

    def __init__(self, at: float, suspects: frozenset[Target], unsure: bool) -> None:
        self.at = at
        self.suspects = suspects
        self.unsure = unsure


class Suspicions:
    """The latest alert from every observer, and the resulting removals.

    `suspected_since` holds the nodes that are suspected on all their networks; no others are evaluated.
    `reprobes_started` and `reprobes_ended` report what the last `select_removals` changed. `overdue_nodes` are long
    undecided suspects and their observers, if they have not reported and so may be dead.

    Invariant: `_reporters` matches `alerts` plus the leader's own suspects.
    """

    def __init__(self, number: int, settings: Settings) -> None:
        self.number = number
        self.settings = settings
        self.alerts: dict[int, LastAlert] = {}  # Ordered by age, oldest first.
        self.suspected_since: dict[int, float] = {}
        self.disputes = Disputes(settings)
        self.reprobes_started: list[int] = []
        self.reprobes_ended: set[int] = set()
        self.overdue_nodes: set[int] = set()
        self._rings: dict[str, dict[int, tuple[int, ...]]] = {}  # Per network, each node's observers.
        self._silent: frozenset[int] = frozenset()  # The nodes that missed the leader's roll call.
        # The rings, plus the leader as an observer of the silent nodes.
        self._observers: dict[str, dict[int, tuple[int, ...]]] = {}
        self._reporters: dict[Target, set[int]] = {}  # The observers that suspect each node on each network.
        self._suspected_network_count: dict[int, int] = {}  # Per node, on how many networks it is suspected.
        self._suspected_everywhere: set[int] = set()
        self._unsure: set[int] = set()  # The observers whose latest alert is marked as unsure.
        self._cut: set[int] = set()  # The nodes to remove, as of the last evaluation.
        self._own_suspects: tuple[Target, ...] = ()
        self._changed = False  # Whether alerts or observers have changed since the last evaluation.
        self._evaluated_at = 0.0

    def set_networks(self, networks: Networks) -> None:
        """Set the networks and discard alerts about any others."""
        self._rings = {name: observers(tuple(sorted(nodes))) for name, nodes in networks.items()}
        self._recount()

    def _recount(self) -> None:
        """Count all alerts again, after the rings or the set of silent nodes changed."""
        alerts = {number: (alert.suspects, alert.unsure, alert.at) for number, alert in self.alerts.items()}
        own_suspects, self._own_suspects = self._own_suspects, ()
        self._clear_counts()
        self._observers = {name: self._add_leader_as_observer(nodes) for name, nodes in self._rings.items()}
        for number, (suspects, unsure, at) in alerts.items():
            self._replace_alert(number, suspects, unsure, at)
        self._update_own_suspects(own_suspects)
        self._changed = True

    def _add_leader_as_observer(self, ring: dict[int, tuple[int, ...]]) -> dict[int, tuple[int, ...]]:
        """Return one network's observers, with the leader added for each node that missed the roll call."""
        silent = self._silent & ring.keys()
        if not silent:
            return ring
        return ring | {n: (*(other for other in ring[n] if other != self.number), self.number) for n in silent}

    def observers_of(self, number: int) -> list[int]:
        """Return a node's observers on all networks, sorted."""
        return sorted({node for nodes in self._observers.values() for node in nodes.get(number, ())})

    def networks_of(self, number: int) -> list[str]:
        """Return the networks that a node is on."""
        return [name for name, nodes in self._observers.items() if number in nodes]

    def record_alert(self, alert: Alert, number: int, now: float) -> None:
        """Record a member's alert, ignoring suspects that it does not observe."""
        targets = frozenset((suspect, network) for suspect, network in alert.suspects)
        if self._replace_alert(number, targets, alert.unsure, now):
            self._changed = True

    def record_withdrawals(self, alert: Alert, number: int) -> None:
        """Drop the member's suspects that an alert no longer lists, without adding any or postponing their expiry."""
        previous = self.alerts.get(number)
        if previous is None:
            return
        remaining = previous.suspects & {(suspect, network) for suspect, network in alert.suspects}
        if remaining != previous.suspects:
            previous.suspects = remaining
            self._recount()

    def _replace_alert(self, number: int, targets: frozenset[Target], unsure: bool, at: float) -> bool:
        """Replace an observer's alert and return whether its content changed."""
        suspects = self._filter_observed(number, targets)
        previous = self.alerts.pop(number, None)
        if suspects:
            self.alerts[number] = LastAlert(at, suspects, unsure)
        if suspects and unsure:
            self._unsure.add(number)
        else:
            self._unsure.discard(number)
        self._update_counts(number, previous.suspects if previous else frozenset(), suspects)
        current = (suspects, unsure) if suspects else None
        return current != (None if previous is None else (previous.suspects, previous.unsure))

    def _update_own_suspects(self, own_suspects: tuple[Target, ...]) -> None:
        """Count the suspects of the leader's own failure detector like an alert."""
        if own_suspects != self._own_suspects:
            previous, self._own_suspects = self._own_suspects, own_suspects
            self._update_counts(
                self.number,
                self._filter_observed(self.number, previous),
                self._filter_observed(self.number, own_suspects),
            )

    def _filter_observed(self, observer: int, targets: Iterable[Target]) -> frozenset[Target]:
        """Return the targets that are assigned to an observer, except for the leader, which is never removed."""
        return frozenset(
            (number, network)
            for number, network in targets
            if number != self.number and observer in self._observers.get(network, {}).get(number, ())
        )

    def _update_counts(self, observer: int, previous: Set[Target], suspects: Set[Target]) -> None:
        """Update the counts after an observer's suspects changed from `previous` to `suspects`."""
        for target in previous - suspects:
            number, _ = target
            self._reporters[target].remove(observer)
            if not self._reporters[target]:
                del self._reporters[target]
                self._suspected_network_count[number] -= 1
                self._suspected_everywhere.discard(number)
        for target in suspects - previous:
            number, _ = target
            reporters = self._reporters.setdefault(target, set())
            if not reporters:
                self._suspected_network_count[number] = self._suspected_network_count.get(number, 0) + 1
                if self._suspected_network_count[number] == len(self.networks_of(number)):
                    self._suspected_everywhere.add(number)
            reporters.add(observer)

    def forget(self, departed: Set[int]) -> None:
        """Discard the alerts from and about departed members, whose numbers may return with new boot ids."""
        for number in departed:
            self.alerts.pop(number, None)
            self.suspected_since.pop(number, None)
        for alert in self.alerts.values():
            alert.suspects = frozenset(target for target in alert.suspects if target[0] not in departed)
        self.disputes.forget(departed)
        self._cut = set()
        self._own_suspects = ()
        self._recount()

    def _clear_counts(self) -> None:
        self.alerts.clear()
        self._reporters.clear()
        self._suspected_network_count.clear()
        self._suspected_everywhere.clear()
        self._unsure.clear()

    def select_removals(self, now: float, detector: FailureDetector, silent: frozenset[int] = frozenset()) -> set[int]:
        """Return the nodes to remove. The leader itself suspects the `silent` nodes, which missed its roll call."""
        self.reprobes_started = []
        self.reprobes_ended = set()
        self.overdue_nodes = set()
        if silent != self._silent:
            self._silent = silent
            self._recount()
        own_suspects = detector.suspects
        if silent:
            silent_targets = {(number, network) for number in silent for network in self.networks_of(number)}
            own_suspects = tuple(sorted(silent_targets.union(own_suspects)))
        if self._is_evaluation_due(now, own_suspects):
            self._update_own_suspects(own_suspects)
            self._evaluate(now, detector)
        return self._cut

    def _is_evaluation_due(self, now: float, own_suspects: tuple[Target, ...]) -> bool:
        if not (self._changed or self.alerts or own_suspects or self.suspected_since):
            return False
        if now >= self._evaluated_at + self.settings.batch_window:
            return True
        dispute_deadline = self.disputes.deadline
        if dispute_deadline is not None and now >= dispute_deadline:
            return True
        changed = self._changed or own_suspects != self._own_suspects
        return changed and len(self.suspected_since) <= MAX_EAGER_SUSPECTS

    def _evaluate(self, now: float, detector: FailureDetector) -> None:
        """Recompute the cut from the current alerts, and advance the disputes about the remaining suspects."""
        self._changed = False
        self._evaluated_at = now
        self._expire_alerts(now)
        self.suspected_since = {n: self.suspected_since.get(n, now) for n in sorted(self._suspected_everywhere)}
        targets = [(number, network) for number in self.suspected_since for network in self.networks_of(number)]
        reporters = {target: self._reporters[target] for target in targets}
        self._cut = detect_cut(self._observers, reporters, self.number, self._unsure, self._silent)

        reprobing = set(self.disputes.reprobe_deadlines)
        self.disputes.update(now, self._observers, reporters, self._cut)
        finished = self.disputes.finish_reprobes(now, self._observers, reporters, self._cut, detector)
        self._cut |= self.disputes.failed
        self.reprobes_started = self.disputes.start_due_reprobes(now)
        self.reprobes_ended = (reprobing - self.disputes.reprobe_deadlines.keys()) | finished
        self.overdue_nodes = self._find_overdue_nodes(now)

    def _find_overdue_nodes(self, now: float) -> set[int]:
        """Return the nodes for a roll call: long undecided suspects and their observers, unless they sent an alert."""
        undecided = [
            n
            for n, at in self.suspected_since.items()
            if n not in self._cut and now >= at + 2 * self.settings.max_batch_delay
        ]
        return {node for n in undecided for node in (n, *self.observers_of(n))} - {self.number, *self.alerts}

    def _expire_alerts(self, now: float) -> None:
        """Drop the alerts that their observers have stopped repeating."""
        # This estimates the cluster's size, on which the observers' alert interval depends, by its largest network.
        member_count = max(map(len, self._observers.values()), default=0)
        # Tolerate as many lost alerts as lost heartbeats, plus half an interval of jitter.
        cutoff = now - (self.settings.silent_intervals + 0.5) * self.settings.alert_interval(member_count)
        while self.alerts and self.alerts[observer := next(iter(self.alerts))].at < cutoff:
            self._replace_alert(observer, frozenset(), unsure=False, at=now)

    @property
    def deadline(self) -> float | None:
        """When `select_removals` must be called next."""
        times = [at for at in (self.disputes.deadline,) if at is not None]
        if self._changed or self.alerts:
            times.append(self._evaluated_at + self.settings.batch_window)
        return min(times, default=None)
