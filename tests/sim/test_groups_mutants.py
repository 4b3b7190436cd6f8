"""Mutants of the groups state machine, each with the scenario and the invariant that catch it."""

import runpy
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Address, Received
from covey.bus.sim.simulation import Link
from covey.components.groups import ballot, decision_builder
from covey.components.groups import coordinator as coordinator_module
from covey.components.groups.ballot import Ballot
from covey.components.groups.coordinator import Coordinator, GroupQueue
from covey.components.groups.fast_sequencer import Sequencer
from covey.components.groups.fast_streams import Stream, Streams
from covey.components.groups.machine import GroupsMachine
from covey.components.groups.messages import Announce, Decision, Fast, FastMessage
from covey.components.groups.proposer import PendingProposal, Proposer
from covey.components.groups.replica import Replica
from covey.components.groups.requests import JoinGroup
from covey.components.registry.messages import Leading
from covey.errors import CoordinatorChanged, Rejected
from support import groups_world as simulation
from support.mutation import assert_violates

Mutation = Callable[[pytest.MonkeyPatch], None]

votes_tests, fast_tests = (
    SimpleNamespace(**runpy.run_path(str(Path(__file__).with_name(f"test_groups_{name}.py"))))
    for name in ("votes", "fast")
)


def announce_before_commit(patch: pytest.MonkeyPatch) -> None:
    """Announce a decision as soon as it is drafted."""
    original = Coordinator._append_decision

    def mutant(self: Any, now: float, queue: Any, group: Any, drafted: Any) -> None:
        original(self, now, queue, group, drafted)
        for node in sorted(self._nodes):
            self._send(node, Announce(self.term, self.announcement_number + 1, drafted.decision))

    patch.setattr(Coordinator, "_append_decision", mutant)


def skip_deduplication(patch: pytest.MonkeyPatch) -> None:
    """Treat a resent proposal as a new one."""
    original = GroupQueue.enqueue

    def mutant(self: Any, node: int, message: Any, frontier: Any, capacity: int, cause: str) -> Any:
        if frontier is not None and message.proposals:
            frontier = msgspec.structs.replace(frontier, number=min(frontier.number, message.proposals[0].number - 1))
        return original(self, node, message, frontier, capacity, cause)

    patch.setattr(GroupQueue, "enqueue", mutant)


def accept_void_entries(patch: pytest.MonkeyPatch) -> None:
    """Accept entries that a failed coordinator appended after its successor's takeover."""
    original = coordinator_module.recover_log

    def mutant(entries: Any) -> Any:
        everything = [(s, i, e, b) for s, i, e, b in entries if s != coordinator_module.TAKEOVER_SLOT]
        return original(entries)._replace(groups=original(everything).groups)

    patch.setattr(coordinator_module, "recover_log", mutant)


def reuse_the_takeover_id(patch: pytest.MonkeyPatch) -> None:
    """Use one entry id for all takeovers in an epoch, so that the log drops the second as a duplicate."""
    original = Coordinator._take_over

    def mutant(self: Any, now: float) -> None:
        self._takeovers, self._session = 0, 1
        original(self, now)

    patch.setattr(Coordinator, "_take_over", mutant)


def apply_over_gaps(patch: pytest.MonkeyPatch) -> None:
    """Apply a decision although an earlier one is missing."""

    def mutant(self: Any, decision: Decision) -> str:
        group = self.get(decision.group)
        if decision.version <= group.version:
            return "known"
        for event in decision.events:
            for member in event.who:
                group.members.setdefault(member.key, member)
        group.apply(decision)
        self.groups[decision.group] = group
        return "applied"

    patch.setattr(Replica, "apply", mutant)


def never_fetch(patch: pytest.MonkeyPatch) -> None:
    """Ignore gaps in the announcements."""
    patch.setattr(GroupsMachine, "_ensure_fetch", lambda self, now: None)


def trust_an_old_view(patch: pytest.MonkeyPatch) -> None:
    """Fail a member because it is missing from a view that is older than its join."""
    original = Coordinator._find_failed_members

    def mutant(self: Any, name: str) -> None:
        known, self._view = self._view, (10**9, 0)
        original(self, name)
        self._view = known

    patch.setattr(Coordinator, "_find_failed_members", mutant)


def accept_proposals_of_removed_nodes(patch: pytest.MonkeyPatch) -> None:
    original = decision_builder.draft_decision

    def mutant(group: Any, queue: Any, failed: Any, view: Any, nodes: Any, settings: Any) -> Any:
        return original(group, queue, failed, view, {item.node: item.boot_id for item in queue}, settings)

    def proposed(self: Any, now: float, node: int, message: Any, cause: str) -> None:
        nodes, self._nodes = self._nodes, {**self._nodes, node: message.boot_id}
        handle_propose(self, now, node, message, cause)
        self._nodes = nodes

    handle_propose = Coordinator.handle_propose
    patch.setattr(Coordinator, "handle_propose", proposed)
    patch.setattr(coordinator_module, "draft_decision", mutant)


def report_no_effect_on_timeout(patch: pytest.MonkeyPatch) -> None:
    """Report that a proposal had no effect without waiting for its withdrawal to be confirmed."""
    original = Proposer.tick

    def mutant(self: Any, now: float) -> None:
        for queue in self._busy_queues.values():
            for item in queue.items:
                if item.request is not None and now >= item.expires_at:
                    self._reply(item.request, CoordinatorChanged("nobody got it"), "")
                    item.request = None
        original(self, now)

    patch.setattr(Proposer, "tick", mutant)


def ignore_pending_joins_of_dead_clients(patch: pytest.MonkeyPatch) -> None:
    """Fail a disconnected client only in the groups where it is already a member."""
    original = Proposer.add

    def mutant(self: Any, now: float, group: str, proposal: Any, request: int | None, cause: str) -> None:
        if proposal.op != "failed" or self.pending_membership(group, proposal.client) != "joining":
            original(self, now, group, proposal, request, cause)

    patch.setattr(Proposer, "add", mutant)


def let_messages_overtake(patch: pytest.MonkeyPatch) -> None:
    """Settle a node's proposals in reverse order."""
    original = decision_builder._batch_messages

    def mutant(group: Any, queue: Any, settled: Any, settings: Any) -> Any:
        return original(group, list(reversed(queue)), settled, settings)

    patch.setattr(decision_builder, "_batch_messages", mutant)


def never_repeat_an_append(patch: pytest.MonkeyPatch) -> None:
    """Wait forever for a lost response of the log."""
    original = Coordinator.tick

    def mutant(self: Any, now: float) -> None:
        for pending in self._appends.values():
            pending.sent_at = now
        original(self, now)

    patch.setattr(Coordinator, "tick", mutant)


def accept_catch_up_of_an_old_session(patch: pytest.MonkeyPatch) -> None:
    """Accept a `FetchResponse` that was meant for the previous process."""
    original = GroupsMachine._on_fetch_response

    def mutant(self: Any, now: float, node: int, message: Any) -> None:
        original(self, now, node, msgspec.structs.replace(message, session=self._session))

    patch.setattr(GroupsMachine, "_on_fetch_response", mutant)


def renumber_for_an_old_session(patch: pytest.MonkeyPatch) -> None:
    """Renumber after an `Outdated` that was meant for the previous process."""
    original = Proposer.handle_outdated

    def mutant(self: Any, now: float, group: str, session: int) -> None:
        queue = self._queues.get(group)
        if queue is not None and queue.session == session:
            queue.session -= 1
        original(self, now, group, session)

    patch.setattr(Proposer, "handle_outdated", mutant)


def let_a_reject_pass(patch: pytest.MonkeyPatch) -> None:
    """Start the next round despite a rejection."""
    patch.setitem(ballot.ROUND_RESULTS, ("against", False), "next")


def decide_on_continue(patch: pytest.MonkeyPatch) -> None:
    """Decide although a member requested another round."""
    patch.setitem(ballot.ROUND_RESULTS, ("mixed", False), "decided")


def count_votes_of_other_rounds(patch: pytest.MonkeyPatch) -> None:
    original = Ballot.cast

    def mutant(self: Any, key: Any, phase: int, vote: Any, reason: str) -> None:
        original(self, key, self.phase, vote, reason)

    patch.setattr(Ballot, "cast", mutant)


def wait_for_failed_voters(patch: pytest.MonkeyPatch) -> None:
    original = Ballot.evaluate
    patch.setattr(Ballot, "evaluate", lambda self, now, gone: original(self, now, ()))


def count_silence_as_approval(patch: pytest.MonkeyPatch) -> None:
    original = Ballot._record
    patch.setattr(
        Ballot,
        "_record",
        lambda self, key, vote, reason, origin: original(self, key, vote or "approve", reason, origin),
    )


def repeat_a_vote_after_a_takeover(patch: pytest.MonkeyPatch) -> None:
    """Submit a proposal to the next coordinator although members have already voted on it."""
    patch.setattr(PendingProposal, "withdraw", lambda self, reason: None)


def let_messages_overtake_a_vote(patch: pytest.MonkeyPatch) -> None:
    original = Coordinator._next_draft

    def mutant(self: Any, now: float, queue: Any, group: Any) -> Any:
        ballot, queue.ballot = queue.ballot, None
        drafted = (
            draft_alone(group, queue.proposals, queue.failed, self._view, self._nodes, self._settings)
            if ballot
            else None
        )
        queue.ballot = ballot
        return drafted or original(self, now, queue, group)

    draft_alone = decision_builder.draft_decision
    patch.setattr(Coordinator, "_next_draft", mutant)


def sequence_before_all_have_reported(patch: pytest.MonkeyPatch) -> None:
    """Assume that the new coordinator already has all fast messages."""
    original = Sequencer.start_flush

    def mutant(self: Any, now: float, term: int, nodes: Any, own_node: int) -> None:
        original(self, now, term, {own_node: nodes.get(own_node, "")}, own_node)

    patch.setattr(Sequencer, "start_flush", mutant)


def never_time_out_the_flush(patch: pytest.MonkeyPatch) -> None:
    """Wait for a node's report for as long as it is in the view."""
    patch.setattr(Sequencer, "overdue_nodes", lambda self, now: set())
    patch.setattr(Sequencer, "deadline", None)


def keep_members_of_hung_nodes(patch: pytest.MonkeyPatch) -> None:
    """Finish the flush without a node's report, but keep its members."""
    patch.setattr(Coordinator, "_find_failed_members", lambda self, name: None)


def sequence_before_hung_members_fail(patch: pytest.MonkeyPatch) -> None:
    """Finish the flush without a node's report, and continue a view in which it may have had other messages."""
    original = Sequencer.abandon
    patch.setattr(Sequencer, "abandon", lambda self, nodes, names: original(self, nodes, ()))


def deliver_a_view_early(patch: pytest.MonkeyPatch) -> None:
    """Deliver the next view before all fast messages of the current one have arrived."""
    patch.setattr(Stream, "complete", True)


def sequence_after_the_end(patch: pytest.MonkeyPatch) -> None:
    """Sequence fast messages in a view whose end is being appended to the log."""
    original = Sequencer.close_view

    def mutant(self: Any, name: str) -> int:
        count = original(self, name)
        self._closed.discard(name)
        return count

    patch.setattr(Sequencer, "close_view", mutant)


def sequence_twice(patch: pytest.MonkeyPatch) -> None:
    """Forget which fast messages the previous coordinator sequenced."""
    patch.setattr(Streams, "last_sequenced", lambda self, name, node: (0, 0))


def accept_fast_messages_of_an_old_term(patch: pytest.MonkeyPatch) -> None:
    original = GroupsMachine._on_fast

    def mutant(self: Any, now: float, node: int, message: Any) -> None:
        original(self, now, node, msgspec.structs.replace(message, term=max(message.term, self._term)))

    patch.setattr(GroupsMachine, "_on_fast", mutant)


def expel_the_requester(patch: pytest.MonkeyPatch) -> None:
    original = decision_builder._MembershipChanges.add

    def mutant(self: Any, item: Any) -> Any:
        target = item.proposal.target and self._group.members.get(item.key)
        return original(self, item._replace(proposal=msgspec.structs.replace(item.proposal, target=target)))

    patch.setattr(decision_builder._MembershipChanges, "add", mutant)


def lost_announcement_script() -> None:
    """A proposal is decided, but the announcement is lost, so its node sends it again."""
    cluster = simulation.formed_cluster(27, 3)
    cluster.world.cut(1, 2, one_way=True)
    cluster.members[1].broadcast("once")
    cluster.world.run(1.2)
    cluster.world.heal()
    cluster.converge()
    cluster.check_outcomes()


def late_proposal_script() -> None:
    """A proposal of a node's previous process arrives after those of its current one."""
    cluster = simulation.formed_cluster(26, 3)
    cluster.world.set_link(2, 1, Link(low=0.3, high=0.3, reorder=1.0))
    cluster.members[1].broadcast("old")
    cluster.world.run(0.01)
    cluster.world.set_link(2, 1, None)
    cluster.restart_groups(2)
    cluster.world.eventually(lambda: cluster.world.machine(2, "groups").synced, 1.0)
    cluster.log.max_latency = 3.0
    texts = [f"new {n}" for n in range(8)]
    for text in texts:
        cluster.members[1].broadcast(text)
    cluster.world.run(0.8)
    cluster.log.max_latency = 0.003
    cluster.converge()
    cluster.check_outcomes()


def late_append_script() -> None:
    """The failed coordinator's append commits after its successor has decided the same version."""
    cluster = simulation.formed_cluster(9, 3)
    cluster.log.max_latency = 3.0
    cluster.world.run(0.01)
    cluster.members[1].broadcast("old")
    cluster.world.eventually(lambda: bool(cluster.world.machine(1, "registry").pending), 1.0)
    late = cluster.world.machine(1, "registry").pending[:]
    cluster.world.machine(1, "registry").pending.clear()
    cluster.log.max_latency = 0.003
    cluster.restart_groups(1)
    cluster.world.run(0.5)
    cluster.converge()
    for _, _, message in late:
        cluster.log.append(message)
    cluster.restart_groups(1)
    cluster.converge()
    cluster.check_outcomes()


def old_view_script() -> None:
    """A new node's client joins, and the next coordinator takes over before it has that membership view."""
    cluster = simulation.formed_cluster(20, 4)
    cluster.crash_node(4)
    cluster.connected.discard(4)
    cluster.remove_node(4)
    cluster.world.run(0.5)
    old = cluster.view
    cluster.return_node(4)
    cluster.add_member(4, "new")
    cluster.converge()
    for machine in (cluster.world.machine(2, "groups"),):
        machine.coordinator._view, machine.coordinator._nodes = (
            old.id,
            {peer.number: peer.boot_id for peer in old.members},
        )
    cluster.crash_node(1)
    cluster.connected.discard(1)
    cluster.log.epoch, cluster.log.primary = cluster.log.epoch + 1, 2
    for number in (2, 3, 4):
        leading = Leading(cluster.log.epoch, 2, "writes", True)
        cluster.world.feed(number, "registry", simulation.PublishRequest(leading))
    cluster.world.feed(2, "liveness", simulation.PublishRequest(old))
    cluster.world.run(1.0)
    assert (4, "n4.2", "new") in cluster.world.machine(2, "groups").replica.get(simulation.GROUP).members, (
        "a live member does not fail"
    )


def dead_while_joining() -> None:
    """A client disconnects before its join is decided."""
    cluster = simulation.formed_cluster(21, 3)
    cluster.log.max_latency = 0.5
    cluster.members[0].broadcast("busy")
    ghost = cluster.add_member(2, "ghost")
    cluster.world.run(0.05)
    cluster.kill(ghost)
    cluster.log.max_latency = 0.003
    cluster.world.run(3.0)
    members = cluster.world.machine(2, "groups").replica.get(simulation.GROUP).members
    assert "ghost" not in {member.client for member in members.values()}, "INV-26 dead members leave"


def order_of_one_node() -> None:
    cluster = simulation.formed_cluster(22, 3)
    for n in range(20):
        cluster.members[1].broadcast(f"mine {n}")
    cluster.converge()
    texts = [text for text in cluster.members[0].texts if text.startswith("mine")]
    assert texts == [f"mine {n}" for n in range(20)], "FIFO order per node"


def lost_log_response_script() -> None:
    """The log commits a decision, but confirms it only after the proposal has timed out."""
    cluster = simulation.formed_cluster(23, 3)
    cluster.log.response_loss = 1.0
    cluster.members[1].broadcast("in doubt")
    for _ in range(20):  # Heartbeats continue; only the decision hangs.
        cluster.world.run(0.5)
    cluster.log.response_loss = 0.0
    cluster.converge()
    cluster.check_outcomes()


def removed_script() -> None:
    """A removed node that does not know of its removal keeps proposing."""
    cluster = simulation.formed_cluster(24, 3)
    cluster.world.cut(1, 3, one_way=True)
    cluster.remove_node(3)
    cluster.world.run(0.5)
    zombie = cluster.members[2]
    cluster.world.ask(3, "groups", JoinGroup(simulation.GROUP, "zombie"))
    zombie.broadcast("I am dead")
    cluster.world.run(2.0)
    joined = [m.client for d in cluster.announced.values() for e in d.events if e.kind == "joined" for m in e.who]
    assert "p3" in joined and "zombie" not in joined, "a removed node changes no group"


def stale_catch_up_script() -> None:
    """A complete `FetchResponse` for the previous process arrives late."""
    cluster = simulation.formed_cluster(25, 3)
    cluster.world.set_link(1, 3, Link(low=0.4, high=0.5))
    cluster.world.cut(1, 3, one_way=True)
    cluster.members[0].broadcast("missed by 3")
    cluster.world.run(0.1)
    cluster.world.mend([(1, 3)])
    cluster.world.eventually(lambda: cluster.world.machine(3, "groups")._fetch_at is not None, 5.0)
    cluster.world.run(0.01)
    cluster.restart_groups(3)
    cluster.world.eventually(lambda: cluster.world.machine(3, "groups").synced, 5.0)
    version = cluster.world.machine(3, "groups").replica.get(simulation.GROUP).version
    assert version == cluster.world.machine(1, "groups").replica.get(simulation.GROUP).version, (
        "a synced replica is current"
    )


def vote_scripts() -> None:
    """The scenarios of the vote tests."""
    for votes, phases, rounds, end in votes_tests.ROUNDS:
        votes_tests.test_the_votes_determine_the_rounds_and_the_outcome(votes, phases, rounds, end)
    for default, end in (("approve", "decided"), ("reject", "rejected")):
        votes_tests.test_the_default_applies_to_silent_dead_and_abstaining_members(default, end)
    votes_tests.test_a_vote_does_not_wait_for_a_member_that_fails()
    votes_tests.test_proposals_queued_behind_a_vote_follow_it_with_membership_changes_first()


def duplicate_vote_script() -> None:
    """A duplicate of a vote arrives in the next round."""
    for seed in range(55, 60):
        cluster = votes_tests.voting_cluster(seed, "continue", "continue reject", "continue")
        cluster.world.set_link(2, 1, Link(low=0.05, high=0.3, duplicate=1.0))
        request = cluster.members[0].propose("x", phases=2, default="approve", deadline=3.0)
        cluster.world.eventually(lambda request=request: request.done, 7.0)
        assert isinstance(request.error, Rejected)


def dead_voter_script() -> None:
    """A voter's node leaves the view in the middle of a long vote."""
    cluster = votes_tests.voting_cluster(54, "approve", "approve", None)
    request = cluster.members[0].propose("x", deadline=8.0, default="approve")
    cluster.crash_node(3)
    cluster.connected.discard(3)
    cluster.world.run(0.5)
    cluster.remove_node(3)
    cluster.world.eventually(lambda: request.done, 1.0, "a dead voter does not delay a vote")


def repeated_vote_script() -> None:
    """The coordinator restarts at each step of a vote. An undecided vote must fail."""
    votes_tests.test_a_fault_at_any_step_of_a_vote_leaves_one_outcome("coordinator restarts")


def fast_scripts() -> None:
    """The scenarios of the fast-message tests."""
    fast_tests.test_a_node_delivers_the_next_view_only_after_all_fast_messages()
    fast_tests.test_a_new_coordinator_waits_for_all_reports_and_recovers_missing_messages()


def lost_fast_announcement_script() -> None:
    """A sender misses the announcement of its fast message, and resends it to the next coordinator."""
    cluster = fast_tests.cluster_with_fast_messages(51)
    cluster.world.cut(1, 2, one_way=True)
    cluster.members[1].send_fast("once")
    cluster.world.run(0.05)
    cluster.elect(3)
    cluster.world.heal()
    cluster.converge()
    view = fast_tests.current_view(cluster)
    assert [member.streams[view].count("once") for member in cluster.members] == [1, 1, 1], "exactly-once delivery"


def former_coordinator_script() -> None:
    """The previous coordinator's fast message arrives after its receiver has reported to the next."""
    cluster = fast_tests.cluster_with_fast_messages(52)
    view, term = fast_tests.current_view(cluster), cluster.world.machine(1, "groups").coordinator.term
    sender = next(iter(cluster.world.machine(1, "groups").replica.get(simulation.GROUP).members.values()))
    cluster.crash_node(1)
    cluster.connected.discard(1)
    cluster.elect(3)
    cluster.world.eventually(lambda: 2 in cluster.world.machine(3, "groups").coordinator._sequencer._reports, 1.0)
    late = Fast(term, 1, simulation.GROUP, view, 4, (FastMessage(sender, 1, 9, b"late"),))
    cluster.world.feed(2, "groups", Received(Address("groups", 1), late))
    request = cluster.members[2].send_fast("next")
    cluster.remove_node(1)
    cluster.world.eventually(lambda: request.done, 2.0)
    cluster.add_member(2, "fresh")
    cluster.converge()
    assert cluster.members[1].streams.get(view, [])[3:] in ([], ["next"])


def closing_script() -> None:
    """Fast messages arrive while the decision that ends their view is being appended."""
    cluster = fast_tests.cluster_with_fast_messages(53)
    cluster.log.max_latency = 0.3
    cluster.add_member(2, "fresh")
    for n in range(20):
        cluster.members[0].send_fast(f"m{n}")
        cluster.world.run(0.01)
        if n == 3:
            cluster.world.cut(1, 3, one_way=True)
    cluster.world.run(0.5)
    cluster.world.heal()
    cluster.converge()


def storms() -> None:
    for seed in range(2, 13):
        simulation.storm(seed)


def repeated_takeover_script() -> None:
    """The first announcement after a second takeover in one epoch is lost."""
    cluster = simulation.formed_cluster(18, 3)
    cluster.restart_groups(1)
    cluster.world.run(0.5)
    cluster.world.cut(1, 2, one_way=True)
    cluster.members[0].broadcast("lost")
    cluster.world.run(0.5)
    cluster.world.heal()
    cluster.world.eventually(lambda: "lost" in cluster.members[1].texts, 5.0, "INV-31 members catch up")


CASES: list[tuple[Mutation, Callable[[], None], str]] = [
    (announce_before_commit, order_of_one_node, "INV-24"),
    (skip_deduplication, lost_announcement_script, "exactly-once delivery"),
    (accept_void_entries, late_append_script, "INV-23 version gap"),
    (reuse_the_takeover_id, repeated_takeover_script, "INV-31"),
    (apply_over_gaps, storms, "INV-23 version gap"),
    (never_fetch, storms, "INV-31"),
    (trust_an_old_view, old_view_script, "a live member does not fail"),
    (accept_proposals_of_removed_nodes, removed_script, "a removed node changes no group"),
    (report_no_effect_on_timeout, lost_log_response_script, "a refused message is not delivered"),
    (ignore_pending_joins_of_dead_clients, dead_while_joining, "INV-26"),
    (let_messages_overtake, order_of_one_node, "FIFO order per node"),
    (never_repeat_an_append, storms, "INV-31"),
    (accept_catch_up_of_an_old_session, stale_catch_up_script, "a synced replica is current"),
    (renumber_for_an_old_session, late_proposal_script, "exactly-once delivery"),
    (let_a_reject_pass, vote_scripts, "a reject ends the vote"),
    (decide_on_continue, vote_scripts, "the votes determine rounds and outcome"),
    (count_votes_of_other_rounds, duplicate_vote_script, "votes are recorded as cast"),
    (wait_for_failed_voters, dead_voter_script, "a dead voter does not delay a vote"),
    (count_silence_as_approval, vote_scripts, "a missing vote counts as the default"),
    (repeat_a_vote_after_a_takeover, repeated_vote_script, "a vote ends with its coordinator"),
    (let_messages_overtake_a_vote, vote_scripts, "INV-23 vote and decision overlap"),
    (sequence_before_all_have_reported, fast_scripts, "INV-25"),
    (
        never_time_out_the_flush,
        fast_tests.test_members_of_a_node_whose_groups_process_hangs_fail,
        "a hung node does not block a group",
    ),
    (
        keep_members_of_hung_nodes,
        fast_tests.test_members_of_a_node_whose_groups_process_hangs_fail,
        "members of a hung node fail",
    ),
    (
        sequence_before_hung_members_fail,
        fast_tests.test_members_of_a_node_whose_groups_process_hangs_fail,
        "INV-25",
    ),
    (deliver_a_view_early, fast_scripts, "INV-25"),
    (sequence_after_the_end, closing_script, "INV-25"),
    (sequence_twice, lost_fast_announcement_script, "exactly-once delivery"),
    (accept_fast_messages_of_an_old_term, former_coordinator_script, "INV-25"),
    (
        expel_the_requester,
        votes_tests.test_an_expulsion_needs_no_vote_by_default,
        "the named member is expelled",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("scenario", list(dict.fromkeys(case[1] for case in CASES if case[1] is not storms)))
def test_a_scenario_passes_without_mutants(scenario: Callable[[], None]) -> None:
    """`test_groups_storm.py` runs the seeds of `storms`."""
    scenario()


@pytest.mark.slow
@pytest.mark.parametrize(("mutate", "scenario", "invariant"), CASES, ids=[case[0].__name__ for case in CASES])
def test_a_mutant_violates_its_invariant(
    mutate: Mutation, scenario: Callable[[], None], invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutate(monkeypatch)
    assert_violates(scenario, invariant)
