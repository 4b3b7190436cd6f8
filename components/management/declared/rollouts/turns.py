"""Decides whose turn it is, and how a rollout ends. Pure: no I/O.

A rollout has no leader: any node may compute the next `Progress`, and store it by compare-and-swap. Each step reads the
outcomes of the active turns, halts if one has failed, and otherwise gives turns to as many nodes as the pace allows.

A failover service makes this harder, because a change's actions and check do something only where the service runs.
A *checker* of a change is a node that needs the change and runs one of its services. Checkers go first. If there is
none, the change becomes unchecked. `state.py` defines the states of a change, and `order.py` sorts the other nodes.

A change is *untried* if it is unproved and not unchecked. A turn has *passed* if its state is `done`. A turn's `run`
identifies the failover services that ran on its node when it began, and is empty if none did. `Rollout.pending` returns
a node's changes in this rollout, even after its turn.

An unchecked change *goes back* if the nodes are to return to their earlier versions when its check fails. That is so if
it has a policy, unless one of its failover services was failing everywhere before, or is only being set up with it.

An *actor* manages a controller's cluster-scoped resources. It takes turns as if it were one more node.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from .order import TurnOrder
from .readings import awaits_only_readings
from .services import Service, services_of
from .state import ACTIVE, HALTING, NO_TURN, Node, Progress, Rollout, RolloutState, TurnRecord, TurnReport, concerns

STUCK_AFTER_SECONDS = 10.0
"""How long a turn may have lasted before a failure that the node retries makes the rollout stuck."""

REPORT_GRACE_SECONDS = 150.0
"""How long after `rollout.timeout` a node may report. A discovery, removals or a return may follow that timeout."""

MAX_SILENCE_SECONDS = 600.0
"""How long a turn without a policy may last without an outcome."""


def advance(
    rollout: Rollout,
    nodes: Sequence[Node],
    reports: Iterable[TurnReport] = (),
    ages: Mapping[str, float] = {},
    services: Sequence[Service] = (),
) -> Progress:
    """Return the next progress, which may be the present one.

    `nodes` are in the order of their numbers, and `ages` has the seconds for which each turn has been seen.
    """
    if not rollout.progress.is_open:
        return rollout.progress
    step = _Step(rollout, nodes, ages, services)
    step.update_active_turns({report.turn: report for report in reports})
    step.blame_failed_services()
    if any(record.state in HALTING for record in step.turns.values()):
        step.take_back_unchecked()
        return step.progress("halted")
    step.mark_unchecked()
    step.replace_relabelled_turns()
    step.issue_turns()
    return step.conclude()


class _Step:
    """The next progress while it is computed. `turns`, `issued`, `unproved` and `unchecked` are as in `Progress`."""

    def __init__(
        self, rollout: Rollout, nodes: Sequence[Node], ages: Mapping[str, float], services: Sequence[Service]
    ) -> None:
        self.rollout = rollout
        self.nodes = nodes
        self.ages = ages
        self.order = TurnOrder(rollout, services)
        self.turns = dict(rollout.progress.turns)
        self.issued = rollout.progress.issued
        self.unproved = rollout.changes.keys() & rollout.unproved
        self.unchecked = {name: each for name, each in rollout.progress.unchecked.items() if name in self.unproved}
        """For each unchecked change, whether the nodes go back to their earlier versions if its check fails."""
        self.skipped = self.unchecked.keys() & rollout.progress.skipped
        """The unchecked changes that have no failover service, and whose check any later turn may run."""
        self.services: dict[str, list[Service]] = {}
        """The failover services of each change that has some and is not parked."""
        if services:
            for name in rollout.changes.keys() - rollout.sidelined:
                if found := services_of(rollout.wanted[name], services):
                    self.services[name] = found

    def progress(self, state: RolloutState) -> Progress:
        """Return the result of this step for a rollout that stays open."""
        return replace(
            self.rollout.progress,
            state=state,
            unproved=tuple(sorted(self.unproved)),
            turns=self.turns,
            issued=self.issued,
            unchecked=self.unchecked,
            skipped=tuple(sorted(self.skipped & self.unchecked.keys())),
        )

    # --- Outcomes ---

    def update_active_turns(self, reports: Mapping[str, TurnReport]) -> None:
        """Update each active turn from its report, which `reports` has by the turn's id."""
        nodes_by_id = {node.id: node for node in self.nodes}
        for node_id, record in self.rollout.progress.turns.items():
            if record.state not in ACTIVE:
                continue
            node = nodes_by_id.get(node_id, Node(node_id, "", is_online=False))  # It may have been undefined.
            report = reports.get(record.id)
            self.turns[node_id] = self._updated_turn(node, record, report)
            if report and not report.failed:
                self._mark_proved(node, record, report)

    def _updated_turn(self, node: Node, record: TurnRecord, report: TurnReport | None) -> TurnRecord:
        """Return the next record of an active turn, from its node's report, or else from the node's absence or silence.

        A report without `failed` is a success. A failure `is_final` if the node has gone back, and otherwise the node
        retries. An unknown result halts the rollout, as `lost`, only if one of the changes has a policy.
        """
        if report and not report.failed:
            return replace(record, state="done", declaration="", message=report.message)
        if report and report.is_final:
            return replace(record, state="failed", declaration=report.failed, message=report.message)
        policies = [policy for name in self.rollout.pending(node) if (policy := self.rollout.policy_of(name))]
        if not node.is_online and policies:
            message = "it went offline during its turn, so the result is unknown"
            return TurnRecord(record.id, "lost", message=message, kept=record.kept, labels=record.labels)
        if not node.is_online:
            return TurnRecord(record.id, "offline", kept=record.kept, abandoned=record.abandoned)
        if report:
            return replace(record, state="failing", declaration=report.failed, message=report.message)
        limit = MAX_SILENCE_SECONDS
        if policies:
            limit = max(policy.timeout_seconds for policy in set(policies)) + REPORT_GRACE_SECONDS
        if self.ages.get(record.id, 0.0) < limit:
            return record
        state = "lost" if policies else "failing"
        return replace(record, state=state, declaration="", message=f"it reported nothing in {limit:g} s")

    def _mark_proved(self, node: Node, record: TurnRecord, report: TurnReport) -> None:
        """Mark the changes that a successful turn has proved.

        These are all of the node's changes, except those that it reports as `absent`, which it could not try, and those
        whose failover service did not run there throughout the turn.
        """
        proved = set(self.rollout.pending(node)).difference(report.absent)
        if not record.run:  # No service ran on the node, so it has checked none of the unchecked changes.
            proved -= self.unchecked.keys() - self.skipped
        if record.run != self._run_on(node):  # A service has stopped meanwhile, and an action on it shows nothing.
            proved -= self.services.keys()
        self.unproved -= proved
        self.unchecked = {name: each for name, each in self.unchecked.items() if name not in proved}

    def blame_failed_services(self) -> None:
        """Turn a passed turn into a failed one if a failover service has failed on its node with an unproved change.

        That halts the rollout, which would otherwise follow the service to its next node and give the change to that.
        """
        for node in filter(self._has_passed, self.nodes):
            record = self.turns[node.id]
            for name in sorted(self.rollout.pending(node) & self.unproved & self.services.keys()):
                for service in self.services[name]:
                    if node.name in service.failures and self._is_to_blame(name, service, record):
                        message = f"the failover service {service.name} has failed: {service.failures[node.name]}"
                        kept = self._changes_to_keep(node)
                        self.turns[node.id] = TurnRecord(
                            record.id, "failed", name, message, kept=kept, labels=record.labels
                        )

    def _is_to_blame(self, name: str, service: Service, record: TurnRecord) -> bool:
        """Return whether an unproved change counts as the cause of a service's failure on the node of a turn."""
        if name not in self.unchecked:
            return bool(record.run)  # The service ran there until the change.
        if not self.unchecked[name]:
            return False  # The nodes do not go back, so a halt would only keep the change from the others.
        # One failed start may be the host's fault, so the service must have failed on every node that may run it.
        return service.state == "failed"

    def take_back_unchecked(self) -> None:
        """After a halt, let the nodes go back from the unchecked changes that may have caused it.

        Such a change stays unproved but stops being unchecked, so no node has it outside a turn.
        """
        suspects = self._suspects()
        self.unchecked = {
            name: goes_back for name, goes_back in self.unchecked.items() if not (goes_back and name in suspects)
        }

    def _suspects(self) -> set[str]:
        """Return the changes that may have caused a halt.

        These are the unchecked changes that are new in this rollout, those with a failed service, and those to which a
        halting turn points. An unchecked change that nodes had `begun` earlier is no suspect by itself.
        """
        rollout = self.rollout
        suspects = {name for name in self.unchecked if not rollout.changes[name].begun}
        for name, services in self.services.items():
            if any(service.state == "failed" for service in services):
                suspects.add(name)
        for node in self.nodes:
            record = self.turns.get(node.id, NO_TURN)
            if record.state in HALTING:
                # A running service has loaded all changes of the node.
                suspects |= rollout.pending(node) if record.run else {record.declaration}
        # A suspect may have replaced a removed resource, which must then come back too.
        if not suspects.isdisjoint(self.unchecked):
            suspects.update(filter(rollout.is_removal, self.unchecked))
        return suspects

    def mark_unchecked(self) -> None:
        """Mark the untried changes as unchecked that have failover services, but no node that could check them.

        All nodes may then have such a change, because there is no running service to protect. A service that is moving
        or restarting is waited for instead.
        """
        checking = [node for node in self.nodes if self._is_active(node) and self.turns[node.id].run]
        being_checked = {name for node in checking for name in self.rollout.pending(node)}
        for name in sorted((self._untried() & self.services.keys()) - being_checked):
            services = self.services[name]
            if any(self._awaits_start(name, service) for service in services) or self._checkers(name):
                continue
            is_undo_useless = any(self._was_failing(each) or self._sets_up(name, each) for each in services)
            self.unchecked[name] = self.rollout.wanted[name].policy is not None and not is_undo_useless

    def _was_failing(self, service: Service) -> bool:
        """Return whether a service that is down now was failing everywhere before this rollout.

        A node remembers a failure for minutes, so that alone may be about a version that was taken back long ago.
        """
        runs = [run for record in self.turns.values() for run in record.run.split()]
        has_run_meanwhile = service.run in runs
        return service.has_failed_everywhere and not has_run_meanwhile

    def _sets_up(self, name: str, service: Service) -> bool:
        """Return whether a change is a new declaration for a new service, which may need it for its first start."""
        has_earlier_version = self.rollout.is_removal(name) or bool(self.rollout.changes[name].earlier_versions)
        return service.is_new and not has_earlier_version

    def _awaits_start(self, name: str, service: Service) -> bool:
        """Return whether a change must wait for a service that is starting, moving or restarting."""
        return service.state in ("changing", "vacant") and not self._sets_up(name, service)

    # --- New turns ---

    def replace_relabelled_turns(self) -> None:
        """Give a failing node a new turn if its labels have changed, since the old turn may never end."""
        for node in self.nodes:
            record = self.turns.get(node.id)
            if record and record.state == "failing" and record.labels != self.rollout.selecting_labels(node):
                lost = [name for name in self.rollout.pending(node) if not concerns(self.rollout.wanted[name], node)]
                self._issue_turn(node, lost)

    def issue_turns(self) -> None:
        """Give turns to the nodes that need one, as far as the pace allows."""
        active = [node for node in self.nodes if self._is_active(node)]
        untried = self._untried()
        unfinished = self.order.sort(self._unfinished(), untried)
        max_trying, max_active = self._pace()
        nodes_trying = Counter(name for node in active for name in self.rollout.pending(node) & untried)
        removals = set(filter(self.rollout.is_removal, self.rollout.changes))
        working = [node for node in (*active, *unfinished) if not self._needs_removal_turn(node)]
        # What one node removes may be what another is about to take over, so the other changes are tried first.
        goes_before_removals = self._needing_online(untried - removals, working) if removals else []
        for node in unfinished:
            if not node.is_online or len(active) >= max_active:
                continue
            only_removes = self.rollout.pending(node) <= removals or self._needs_removal_turn(node)
            # A node that only removes waits for those nodes, unless all of them are waiting for it as their checker.
            if only_removes and not all(self._waits_for_checker(other, node) for other in goes_before_removals):
                continue
            if only_removes and self._waits_for_dependants(node, working):
                continue
            if self._waits_for_services(node) or self._waits_for_actor(node, working):
                continue
            own_untried = (self.rollout.pending(node) | self.rollout.newly_selected(node)) & untried
            if any(nodes_trying[name] >= max_trying for name in own_untried):
                continue
            if any(nodes_trying[name] and self.order.must_await_proof(name, node) for name in own_untried):
                continue
            self._issue_turn(node)
            active.append(node)
            nodes_trying.update(own_untried)

    def _needs_removal_turn(self, node: Node) -> bool:
        """Return whether an actor has passed its first turn, and needs a second for the removals that it postponed."""
        return self._has_passed(node) and not self.unproved.isdisjoint(self.rollout.deferred_removals(node))

    def _waits_for_dependants(self, node: Node, working: Sequence[Node]) -> bool:
        """Return whether `node` is an actor whose removals must wait until real nodes remove dependent resources.

        If B was declared `after` A, then B is removed first. So the predecessors of a removal are its dependants.
        `working` has the nodes with a turn running or to come, except actors that have only their second turn left.
        In that turn, an actor makes the removals that it has postponed from its first.
        """
        if not node.is_actor:
            return False
        dependants = self._list_predecessors(filter(self.rollout.is_removal, self.rollout.pending(node)))
        real_nodes = [each for each in self._needing_online(dependants, working) if not each.is_actor]
        if node not in working:
            # The actor has only its second turn left. No real node waits for that turn, so waiting cannot deadlock.
            return bool(real_nodes)
        # After a class has changed its scope, a real node may wait for this actor. Skip that node to avoid a deadlock.
        return any(not self._waits_for_actor(each, [node]) for each in real_nodes)

    def _waits_for_actor(self, node: Node, unfinished: Iterable[Node]) -> bool:
        """Return whether a real node has a change that comes `after` one that an actor has yet to apply.

        An offline actor is waited for only while its change is unproved.
        """
        actors = [each for each in unfinished if each.is_actor]
        if node.is_actor or not actors:
            return False
        earlier = self._list_predecessors(self.rollout.pending(node))
        for actor in actors:
            awaited = earlier & self.rollout.pending(actor)
            if awaited & self.unproved or (awaited and actor.is_online):
                return True
        return False

    def _list_predecessors(self, names: Iterable[str]) -> set[str]:
        """Return what some declarations come `after`, also through others that do not change."""
        found: set[str] = set()
        unvisited = list(names)
        while unvisited:
            declaration = self.rollout.wanted.get(unvisited.pop())
            new = set(declaration.after if declaration else ()) - found
            found |= new
            unvisited += new
        return found

    def _issue_turn(self, node: Node, abandoned: Iterable[str] = ()) -> None:
        """Give a node a new turn. If it has passed one already, this is a further one."""
        self.issued += 1
        self.turns[node.id] = TurnRecord(
            id=f"{self.rollout.progress.id}-{self.issued}",
            state="applying",
            run=self._run_on(node),
            is_further=self._has_passed(node),
            kept=self._changes_to_keep(node),
            labels=self.rollout.selecting_labels(node),
            abandoned=tuple(sorted({*self.rollout.last_turn(node).abandoned, *abandoned})),
        )

    def _untried(self) -> set[str]:
        """Return the changes that must succeed on one node before the others get them."""
        return self.unproved - self.unchecked.keys()

    def _needing_online(self, names: set[str], nodes: Iterable[Node]) -> list[Node]:
        """Return the online ones of some nodes that need a turn for one of these changes."""
        return [node for node in nodes if node.is_online and not self.rollout.pending(node).isdisjoint(names)]

    def _pace(self) -> tuple[float, float]:
        """Return how many nodes may try the same unproved change at once, and how many may take their turn at once.

        The slowest pace among the changes counts, apart from parked and unchecked ones. Without `at_once`, one node
        goes first and then all others. `math.inf` means no limit.
        """
        max_trying = math.inf
        max_active = math.inf
        for name in self.rollout.changes.keys() - self.rollout.sidelined - self.unchecked.keys():
            policy = self.rollout.wanted[name].rollout
            if policy is None or policy.at_once is None:
                max_trying = 1
            elif policy.at_once != "all":
                max_active = min(max_active, policy.at_once)
        return max_trying, max_active

    def _unfinished(self) -> list[Node]:
        """Return the nodes that still need a turn.

        A node needs another if it has become a checker since its turn, or if new labels bring it an untried change.
        So does an actor that has deferred its removals.
        """
        # A turn that has ended because its node went offline does not count.
        served = {node_id for node_id, record in self.turns.items() if record.state != "offline"}
        for name in self.unproved & self.services.keys():
            served -= {node.id for node in self._checkers(name) if not self._is_active(node)}
        untried = self._untried()
        for node in filter(self._has_passed, self.nodes):
            if not untried.isdisjoint(self.rollout.newly_selected(node)) or self._needs_removal_turn(node):
                served.discard(node.id)
        return [node for node in self.nodes if node.id not in served and self.rollout.pending(node)]

    def _changes_to_keep(self, node: Node) -> tuple[str, ...]:
        """Return the changes that a node keeps even if a further turn fails.

        These are the proved ones of its passed turn, unless they share a failover service with an unproved one.
        """
        kept = self.rollout.last_turn(node).kept
        if not self._has_passed(node):
            return kept
        pending = self.rollout.pending(node)
        doubted = [service for name in pending & self.unproved for service in self.services.get(name, ())]
        finished = set(kept)
        for name in pending - self.unproved:
            if not any(service in doubted for service in self.services.get(name, ())):
                finished.add(name)
        return tuple(sorted(finished))

    # --- Failover services ---

    def _waits_for_services(self, node: Node) -> bool:
        """Return whether a node's turn must wait for a service to run, or for a checker to go first."""
        names = self.rollout.pending(node) & self.services.keys()
        for name in names:
            for service in self.services[name]:
                is_starting_here = service.owner == node.name and service.state != "running"
                if is_starting_here:
                    return True
                if self._awaits_start(name, service) and name not in self.unchecked:
                    return True
        checkers = {name: self._checkers(name) for name in names & self.unproved}
        if any(node in nodes for nodes in checkers.values()):
            return False  # It is a checker itself, and checkers go first.
        # Another node is a checker. That holds this one up, unless all nodes may have the change without a check.
        return any(nodes for name, nodes in checkers.items() if name not in self.unchecked)

    def _waits_for_checker(self, node: Node, checker: Node) -> bool:
        """Return whether `node` cannot begin its turn until `checker` has tried one of its changes.

        The checker must then not wait for that node, or neither would ever begin.
        """
        if self._is_active(node) or not self._waits_for_services(node):
            return False
        names = self.rollout.pending(node) & self.services.keys() & self._untried()
        return any(checker in self._checkers(name) for name in names)

    def _checkers(self, name: str) -> list[Node]:
        """Return the checkers of a change that have not passed a turn since their services started."""
        owners = {service.owner for service in self.services[name] if service.state == "running"}
        nodes = [node for node in self.nodes if node.name in owners and name in self.rollout.pending(node)]
        return [node for node in nodes if not self._has_passed(node) or self.turns[node.id].run != self._run_on(node)]

    def _run_on(self, node: Node) -> str:
        """Return a text that identifies the runs of the services of a node's changes on that node, or "" if none runs.

        It differs once a service has moved, so a comparison with a turn's `run` shows whether the same ones still run.
        """
        runs: set[str] = set()
        for name in self.rollout.pending(node) & self.services.keys():
            runs.update(service.run for service in self.services[name] if service.runs_on(node.name))
        return " ".join(sorted(runs))

    def _is_active(self, node: Node) -> bool:
        return node.id in self.turns and self.turns[node.id].state in ACTIVE

    def _has_passed(self, node: Node) -> bool:
        return node.id in self.turns and self.turns[node.id].state == "done"

    # --- The state of the rollout ---

    def conclude(self) -> Progress:
        """Return the progress of a rollout in which no turn has failed for good."""
        if self._is_stuck():
            return self.progress("stuck")
        if any(record.state in ACTIVE for record in self.turns.values()):
            return self.progress("running")
        running = self.progress("running")
        if running.queued and awaits_only_readings(
            Rollout(self.rollout.wanted, self.rollout.changes, running), self.nodes
        ):
            return running  # A successor is about to take the queued changes over.
        unfinished = self._unfinished()
        awaited = self._awaiting_proof()
        awaiting_checker = (awaited & self.services.keys()) - self.unchecked.keys()
        # No turn is active from here on. "waiting" needs a node to return or a service to start, while "running" means
        # that a later step can give out a turn.
        if not all(node.is_online for node in self._possible_provers(awaited, unfinished)):
            return self.progress("waiting")
        if awaiting_checker or any(node.is_online for node in unfinished):
            return self.progress("running")
        self._mark_skipped(awaited)
        if any(map(self._is_checked_by_a_start, awaited & self.unchecked.keys())):
            return self.progress("waiting")
        if self.rollout.parked:
            return self.progress("halted")
        if self.rollout.sidelined:
            return self.progress("waiting")  # The source of a queued change needs an offline node.
        return Progress(
            id=self.rollout.progress.id,
            started=self.rollout.progress.started,
            state="complete",
            # The nodes that still need a turn are offline. They catch up by themselves, so they get no real turn.
            turns=self.turns | {node.id: NO_TURN for node in unfinished},
            completed=tuple(sorted(self.rollout.changes)),
        )

    def _mark_skipped(self, awaited: set[str]) -> None:
        """Count the changes as unchecked whose check has run on no node, although all have had their turn."""
        for name in awaited - self.unchecked.keys():
            policy = self.rollout.wanted[name].rollout
            has_had_turn = any(self._has_passed(node) and name in self.rollout.pending(node) for node in self.nodes)
            if policy and policy.check and has_had_turn:
                # The nodes do not go back if the check fails: nothing shows that the earlier version works better.
                self.unchecked[name] = False
                self.skipped.add(name)

    def _is_stuck(self) -> bool:
        """Return whether a node has been failing for too long."""
        ages = [self.ages.get(record.id, 0.0) for record in self.turns.values() if record.state == "failing"]
        if not ages:
            return False
        # Each node measures the ages itself. One that has seen the turn only briefly must not undo another's finding.
        return self.rollout.progress.state == "stuck" or max(ages) >= STUCK_AFTER_SECONDS

    def _awaiting_proof(self) -> set[str]:
        """Return the unproved changes that keep the rollout open.

        A removal that only offline nodes need does not, since it stays among the pending removals in any case.
        """
        needed_online = {name for node in self.nodes if node.is_online for name in self.rollout.pending(node)}
        unproved = self.unproved - self.rollout.sidelined
        return {name for name in unproved if name in needed_online or not self.rollout.is_removal(name)}

    def _possible_provers(self, awaited: set[str], unfinished: Sequence[Node]) -> list[Node]:
        """Return the nodes that could still prove an awaited change: its checkers, or else any that needs it."""
        without_service = {name for name in awaited - self.services.keys() if not self.rollout.is_removal(name)}
        provers = [node for node in unfinished if not self.rollout.pending(node).isdisjoint(without_service)]
        for name in (awaited & self.services.keys()) - self.unchecked.keys():
            provers += self._checkers(name)
        return provers

    def _is_checked_by_a_start(self, name: str) -> bool:
        """Return whether an unchecked change can still get its check, so that the rollout must wait for that.

        Any change but a removal can. A removal is checked only by the start of a service that is down now. If its
        services run already, on nodes that have nothing to remove, no start is to come.
        """
        if not self.rollout.is_removal(name):
            return True
        return any(service.state != "running" for service in self.services.get(name, ()))
