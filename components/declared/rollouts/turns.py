"""Decides whose turn it is, and how a rollout ends. Pure: no I/O.

Any node may compute the next `Progress`, and store it by compare-and-swap.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from ....config.fields.quantity_text import parse_seconds
from .services import Service, services_of
from .state import ACTIVE, HALTING, Node, Progress, Report, Rollout, RolloutState, TurnRecord

STUCK_AFTER_SECONDS = 10.0
"""How long a turn may have lasted before a failure that the node retries makes the rollout stuck."""

REPORT_GRACE_SECONDS = 150.0
"""How long after `rollout.timeout` a node may report. A discovery, removals or a return may follow that timeout."""

MAX_SILENCE_SECONDS = 600.0
"""How long a turn without `rollout:` may last without an outcome."""


def advance(
    rollout: Rollout,
    nodes: Sequence[Node],
    reports: Iterable[Report] = (),
    ages: Mapping[str, float] = {},
    services: Sequence[Service] = (),
) -> Progress:
    """Return the next progress, which may be the present one.

    `nodes` are in the order of their numbers, and `ages` has the seconds for which each turn has been seen.
    """
    if not rollout.progress.is_open:
        return rollout.progress
    step = _Step(rollout, nodes, ages, services if all(node.is_upgraded for node in nodes) else ())
    step.judge_turns({report.turn: report for report in reports})
    step.blame_failed_services()
    if any(record.state in HALTING for record in step.turns.values()):
        step.take_back_unchecked()
        return step.progress("halted")
    step.release_unchecked()
    step.issue_turns()
    return step.conclude()


class _Step:
    """The next progress while it is computed. A *checker* of a change is a node on which one of its services runs."""

    def __init__(
        self, rollout: Rollout, nodes: Sequence[Node], ages: Mapping[str, float], services: Sequence[Service]
    ) -> None:
        self.rollout, self.nodes, self.ages = rollout, nodes, ages
        self.turns = dict(rollout.progress.turns)
        self.issued = rollout.progress.issued
        self.unproved = rollout.changes.keys() & rollout.unproved
        self.unchecked = {name: each for name, each in rollout.progress.unchecked.items() if name in self.unproved}
        names = rollout.changes.keys() - rollout.parked.keys() if services else set()
        self.services = {name: found for name in names if (found := services_of(rollout.wanted[name], services))}

    def progress(self, state: RolloutState) -> Progress:
        parts = {"turns": self.turns, "issued": self.issued, "unchecked": self.unchecked}
        return replace(self.rollout.progress, state=state, unproved=tuple(sorted(self.unproved)), **parts)

    def judge_turns(self, reports: Mapping[str, Report]) -> None:
        by_id = {node.id: node for node in self.nodes}
        for node_id, record in self.rollout.progress.turns.items():
            if record.state not in ACTIVE:
                continue
            node, report = by_id.get(node_id, Node(node_id, "", is_online=False)), reports.get(record.id)
            self.turns[node_id] = self._judge_turn(node, record, report)
            if report and not report.failed:
                proved = set(self.rollout.pending(node)).difference(report.absent, () if record.run else self.unchecked)
                if record.run != self._run_on(node):  # An action on a service that has just stopped shows nothing.
                    proved -= self.services.keys()
                self.unproved -= proved
                self.unchecked = {name: each for name, each in self.unchecked.items() if name not in proved}

    def _judge_turn(self, node: Node, record: TurnRecord, report: Report | None) -> TurnRecord:
        if report and (report.is_final or not report.failed):
            outcome = replace(record, declaration=report.failed, message=report.message)
            return replace(outcome, state="failed" if report.failed else "done")
        policies = [policy for name in self.rollout.pending(node) if (policy := self.rollout.wanted[name].rollout)]
        if not node.is_online and policies:
            message = "it went offline during its turn, so the result is unknown"
            return TurnRecord(record.id, "lost", message=message, kept=record.kept)
        if not node.is_online:
            return TurnRecord(record.id, "offline", kept=record.kept)
        if report:
            return replace(record, state="failing", declaration=report.failed, message=report.message)
        limits = [(parse_seconds(each) or 0) + REPORT_GRACE_SECONDS for each in {each.timeout for each in policies}]
        limit = max(limits, default=MAX_SILENCE_SECONDS)
        if self.ages.get(record.id, 0.0) < limit:
            return record
        state = "lost" if policies else "failing"
        return replace(record, state=state, declaration="", message=f"it reported nothing in {limit:g} s")

    def blame_failed_services(self) -> None:
        """Fail a turn whose service has failed with an unproved change, before failover carries that to all nodes.

        After an unchecked change, one failed start may be the host's fault, so the service must have failed everywhere.
        """
        for node in self.nodes:
            if (record := self.turns.get(node.id)) is None or record.state != "done":
                continue
            for name in sorted(self.rollout.pending(node) & self.unproved & self.services.keys()):
                for service in (each for each in self.services[name] if node.name in each.failures):
                    has_failed_start = self.unchecked.get(name) and service.state == "failed"
                    if has_failed_start or (record.run and name not in self.unchecked):
                        message = f"the failover service {service.name} has failed: {service.failures[node.name]}"
                        self.turns[node.id] = TurnRecord(record.id, "failed", name, message, kept=self._finished(node))

    def take_back_unchecked(self) -> None:
        """After a halt, let the nodes go back from the unchecked changes, except for earlier ones that have no part."""
        rollout = self.rollout
        names = {name for name in self.unchecked if not rollout.changes[name].begun}
        names |= {name for name, found in self.services.items() if any(each.state == "failed" for each in found)}
        for node in self.nodes:
            if (record := self.turns.get(node.id)) and record.state in HALTING:
                names |= rollout.pending(node) if record.run else {record.declaration}
        if not names.isdisjoint(self.unchecked):  # They may be what has replaced a removed file.
            names |= {name for name in self.unchecked if rollout.wanted[name].tombstone}
        self.unchecked = {name: back for name, back in self.unchecked.items() if not (back and name in names)}

    def release_unchecked(self) -> None:
        """Let all nodes have the changes that none can check, because there is no running service to protect."""
        trying = {name for node in self.nodes if self._is_checking(node) for name in self.rollout.pending(node)}
        for name in sorted((self.unproved & self.services.keys()) - self.unchecked.keys() - trying):
            services = self.services[name]
            if not any(service.is_on_its_way for service in services) and not self._checkers(name):
                has_worked = all(service.has_ever_run and not service.failures for service in services)
                self.unchecked[name] = has_worked and self.rollout.wanted[name].rollout is not None

    def issue_turns(self) -> None:
        active = [node for node in self.nodes if self._is_active(node)]
        untried = self.unproved - self.unchecked.keys()
        trying = Counter(name for node in active for name in self.rollout.pending(node) & untried)
        max_first, max_active = self._pace()
        unfinished = sorted(self._unfinished(), key=lambda node: self.rollout.progress.ranks.get(node.id, 0))
        removals = {name for name in self.rollout.changes if self.rollout.wanted[name].tombstone}
        online = [node for node in (*active, *unfinished) if node.is_online and removals]
        has_untried_successor = any(not self.rollout.pending(node).isdisjoint(untried - removals) for node in online)
        for node in unfinished:
            if has_untried_successor and self.rollout.pending(node) <= removals:
                continue  # What this node removes may be what another node is about to take over.
            if not node.is_online or len(active) >= max_active or self._waits_for_services(node):
                continue
            names = self.rollout.pending(node) & untried
            if all(trying[name] < max_first for name in names):
                self.issued += 1
                is_further = node.id in self.turns and self.turns[node.id].state == "done"
                turn_id = f"{self.rollout.progress.id}-{self.issued}"
                details = self._run_on(node), is_further, self._finished(node)
                self.turns[node.id] = TurnRecord(turn_id, "applying", "", "", *details)
                active.append(node)
                trying.update(names)

    def _finished(self, node: Node) -> tuple[str, ...]:
        """Return the changes of a node's successful turn that share no failover service with an unproved change."""
        record, pending = self.turns.get(node.id), self.rollout.pending(node)
        if record is None or record.state != "done":
            return self.rollout.kept(node)
        doubted = [service for name in pending & self.unproved for service in self.services.get(name, ())]
        names = (
            name for name in pending - self.unproved if not any(each in doubted for each in self.services.get(name, ()))
        )
        return tuple(sorted({*record.kept, *names}))

    def _waits_for_services(self, node: Node) -> bool:
        """Return whether a service is about to run, or whether another node must check a change first."""
        names = self.rollout.pending(node) & self.services.keys()
        for name in names:
            for service in self.services[name]:
                is_starting_here = service.owner == node.name and service.state != "running"
                if is_starting_here or (service.is_on_its_way and name not in self.unchecked):
                    return True
        checkers = {name: self._checkers(name) for name in names & self.unproved}
        is_checker = any(node in each for each in checkers.values())
        return not is_checker and any(each for name, each in checkers.items() if name not in self.unchecked)

    def _checkers(self, name: str) -> list[Node]:
        """Return the checkers that need the change, and have not had a turn since their services started."""
        owners = {service.owner for service in self.services[name] if service.state == "running"}
        nodes = [node for node in self.nodes if node.name in owners and name in self.rollout.pending(node)]
        return [node for node in nodes if self._is_active(node) or not self._has_checked(node)]

    def _has_checked(self, node: Node) -> bool:
        record = self.turns.get(node.id)
        return record is not None and record.state == "done" and record.run == self._run_on(node)

    def _run_on(self, node: Node) -> str:
        services = [each for name in self.rollout.pending(node) & self.services.keys() for each in self.services[name]]
        return " ".join(sorted({each.run for each in services if (each.state, each.owner) == ("running", node.name)}))

    def _is_active(self, node: Node) -> bool:
        return node.id in self.turns and self.turns[node.id].state in ACTIVE

    def _is_checking(self, node: Node) -> bool:
        return self._is_active(node) and bool(self.turns[node.id].run)

    def _pace(self) -> tuple[float, float]:
        """Return how many nodes may try an unproved change, and how many may take their turn at once."""
        max_first = max_active = math.inf
        for name in self.rollout.changes.keys() - self.rollout.parked.keys() - self.unchecked.keys():
            policy = self.rollout.wanted[name].rollout
            if policy is None or policy.at_once is None:
                max_first = 1
            elif policy.at_once != "all":
                max_active = min(max_active, policy.at_once)
        return max_first, max_active

    def _unfinished(self) -> list[Node]:
        """Return the nodes that still need a turn."""
        served = {node_id for node_id, record in self.turns.items() if record.state != "offline"}
        checkers = [node for name in self.unproved & self.services.keys() for node in self._checkers(name)]
        served -= {node.id for node in checkers if not self._is_active(node)}
        return [node for node in self.nodes if node.id not in served and self.rollout.pending(node)]

    def conclude(self) -> Progress:
        rollout, unfinished = self.rollout, self._unfinished()
        failing = [self.ages.get(record.id, 0.0) for record in self.turns.values() if record.state == "failing"]
        # A node that has seen the turn only briefly must not take back what another has found.
        if failing and (rollout.progress.state == "stuck" or max(failing) >= STUCK_AFTER_SECONDS):
            return self.progress("stuck")
        if any(record.state in ACTIVE for record in self.turns.values()):
            return self.progress("running")
        # An offline node holds no removal up, because it has that among its pending removals in any case.
        online = {name for node in self.nodes if node.is_online for name in rollout.pending(node)}
        awaited = {
            name
            for name in self.unproved - rollout.parked.keys()
            if name in online or not rollout.wanted[name].tombstone
        }
        untried = (awaited & self.services.keys()) - self.unchecked.keys()
        others = {name for name in awaited - self.services.keys() if not rollout.wanted[name].tombstone}
        needed = [node for node in unfinished if not rollout.pending(node).isdisjoint(others)]
        if not all(node.is_online for node in [*needed, *(each for name in untried for each in self._checkers(name))]):
            return self.progress("waiting")
        if untried or any(node.is_online for node in unfinished):
            return self.progress("running")
        # If the service runs on a node that has nothing to remove, no start will ever check the removal.
        down = {name for name, services in self.services.items() if any(each.state != "running" for each in services)}
        if any(name in down or not rollout.wanted[name].tombstone for name in awaited & self.unchecked.keys()):
            return self.progress("waiting")
        if rollout.parked:
            return self.progress("halted")
        turns = self.turns | {node.id: TurnRecord("", "offline") for node in unfinished}
        completed = tuple(sorted(rollout.changes))
        return Progress(rollout.progress.id, rollout.progress.started, "complete", turns=turns, completed=completed)
