"""Votes in the simulator: rounds, defaults, failures, partitions, and a fault at every step of a vote."""

from collections.abc import Callable
from itertools import count, takewhile
from typing import Any

import pytest
from covey.bus.machine import Effect
from covey.components.groups.messages import CallVote, Tally, VoteRules
from covey.components.groups.requests import CastVote, Expel, JoinGroup, ProposeVote, SetState, Show, Transcript
from covey.errors import Ambiguous, CoordinatorChanged, Denied, Frozen, NotFound, Refused, Rejected, UsageError
from support.groups_world import GROUP, Cluster, SimulatedMember, formed_cluster


def voting_cluster(seed: int, *votes: Any) -> Cluster:
    """Return a cluster with one member per node. Each argument lists a member's vote per round, or is None."""
    cluster = formed_cluster(seed, len(votes))
    for member, script in zip(cluster.members, votes, strict=True):
        if script is not None:
            member.vote_function = scripted_votes(script)
    cluster.world.run(0.1)
    return cluster


def scripted_votes(script: str) -> Callable[[dict[str, Any]], Any]:
    votes = script.split()
    return lambda call: votes[min(call.phase, len(votes)) - 1]


def tallies(member: SimulatedMember) -> list[Tally]:
    return list(member.cluster.world.machine(member.node, "groups").replica.get(member.group).tallies)


def outcome(member: SimulatedMember, text: str) -> list[str]:
    return [event.kind for event in member.events if event.body == text.encode()]


ROUNDS = [
    (["approve", "approve", "approve"], 1, 1, "decided"),
    (["approve", "reject", "approve"], 3, 1, "rejected"),
    (["approve", "continue", "approve"], 3, 3, "decided"),
    (["continue approve", "continue approve", "continue approve"], 5, 2, "decided"),
    (["continue", "continue reject", "continue"], 2, 2, "rejected"),
    (["continue", "continue", "continue"], 1, 1, "decided"),
]


@pytest.mark.parametrize(("votes", "phases", "rounds", "end"), ROUNDS)
def test_the_votes_determine_the_rounds_and_the_outcome(votes: list[str], phases: int, rounds: int, end: str) -> None:
    cluster = voting_cluster(31, *votes)
    proposer = cluster.members[1]
    request = proposer.propose("x", phases)
    cluster.world.eventually(lambda: request.done, 2.0, "the proposer gets a response")
    cluster.converge()
    assert [outcome(member, "x") for member in cluster.members] == [[end]] * 3
    assert (request.error is None) == (end == "decided")
    [tally] = tallies(cluster.members[2])
    assert len(tally.rounds) == rounds and tally.outcome == end, "the votes determine rounds and outcome"
    if end == "rejected":
        assert isinstance(request.error, Rejected)
        assert {"phase": rounds, "node": 2, "member": "p2", "vote": "reject", "why": "a reason", "how": "voted"} in (
            request.error.details["votes"]
        )
    cluster.check_outcomes()


@pytest.mark.parametrize(("default", "end"), [("approve", "decided"), ("reject", "rejected")])
def test_the_default_applies_to_silent_dead_and_abstaining_members(default: Any, end: str) -> None:
    cluster = voting_cluster(32, "approve", "approve", None, "approve", "approve")
    silent, doomed = cluster.members[3:]
    # It is registered as a voter but never votes.
    silent.vote_function = lambda call: cluster.world.after(0, lambda: None)
    silent.vote = lambda: None  # type: ignore[method-assign]
    request = cluster.members[0].propose("x", default=default, deadline=2.0)
    cluster.world.run(0.01)
    cluster.kill(doomed)
    cluster.world.eventually(lambda: request.done, 2.5, "the proposer gets a response")
    cluster.converge()
    [tally] = tallies(cluster.members[0])
    assert tally.outcome == end
    origins = {cast.client: cast.origin for cast in tally.rounds[0]}
    if default == "approve":
        assert (origins["p1"], origins["p3"], origins["p4"]) == ("voted", "abstained", "silent")
        assert cluster.members[0].kinds()[-1] == "message"
        failed = next(e for e in cluster.members[0].events if e.kind == "failed")
        assert failed.sequence > next(e.sequence for e in cluster.members[0].events if e.kind == end)


def test_a_vote_does_not_wait_for_a_member_that_fails() -> None:
    """INV-26: a failure waits for one round at most."""
    cluster = voting_cluster(33, "approve", "approve", "approve")
    silent = cluster.members[2]
    silent.vote = lambda: None  # type: ignore[method-assign]
    request = cluster.members[0].propose("x", phases=1, deadline=1.5)
    cluster.world.run(0.2)
    assert not request.done and cluster.world.machine(2, "groups").requests.phase(GROUP) == "voting 1/1"
    cluster.kill(silent)
    cluster.world.eventually(lambda: request.done, 0.5, "a dead voter is not waited for")
    cluster.world.eventually(lambda: cluster.members[0].kinds()[-1] == "failed", 0.5, "its failure is seen")


def test_proposals_queued_behind_a_vote_follow_it_with_membership_changes_first() -> None:
    """INV-23: a group runs one vote at a time, and a slow vote does not make queued proposals time out."""
    cluster = voting_cluster(34, "approve", "approve", "approve")
    silent = cluster.members[2]
    silent.vote = lambda: None  # type: ignore[method-assign]
    request = cluster.members[0].propose("x", deadline=8.0, default="approve")
    cluster.world.run(0.1)
    broadcast = cluster.members[1].broadcast("later")
    again = cluster.members[1].propose("y", deadline=0.2, default="approve")
    fresh = cluster.add_member(3, "fresh")
    cluster.world.run(7.5)
    assert not request.done and not broadcast.done and fresh.joined is None
    cluster.world.eventually(lambda: again.done, 3.0, "all is decided")
    cluster.world.run(0.1)
    kinds = [(e.kind, e.body) for e in cluster.members[0].events][-4:]
    assert kinds == [("decided", b"x"), ("joined", b""), ("message", b"later"), ("decided", b"y")]


def test_a_group_votes_on_the_operations_that_its_first_member_listed() -> None:
    cluster = Cluster(35, 3)
    cluster.world.run(0.1)
    machine = cluster.world.machine(1, "groups")
    first_join = cluster.world.ask(1, "groups", JoinGroup(GROUP, "p1", b"old", voted=("join", "expel", "state")))
    cluster.world.eventually(lambda: first_join.done, 1.0)
    first = cluster.add_member(1, "p1")
    first.vote_function = lambda call: (
        "reject" if call.op == "state" or bytes(call.body or b"") == b"for no reason" else "approve"
    )
    second = cluster.add_member(2, "p2")
    cluster.world.eventually(lambda: second.joined is not None, 2.0, "the vote lets it in")
    assert [cast.vote for cast in tallies(first)[0].rounds[0]] == ["approve"]
    second.vote_function = scripted_votes("approve")
    changed = second.ask(SetState(GROUP, "p2", b"new"))
    expelled = second.ask(Expel(GROUP, "p2", "p1@1", b"dislike"))
    cluster.world.eventually(lambda: expelled.done, 3.0)
    assert isinstance(changed.error, Rejected) and machine.replica.get(GROUP).state == b"old"
    assert expelled.error is None, "a member does not vote on its own expulsion"
    cluster.world.run(0.1)
    assert first.events[-1].kind == "expelled" and first.events[-1].body == b"dislike"
    first.alive = False
    assert [m.client for m in cluster.world.machine(3, "groups").replica.get(GROUP).members.values()] == ["p2"]
    third = cluster.world.ask(3, "groups", JoinGroup(GROUP, "p3"))
    second.vote_function = scripted_votes("reject")
    cluster.world.eventually(lambda: third.done, 2.0)
    assert isinstance(third.error, Rejected)


def test_an_expulsion_needs_no_vote_by_default() -> None:
    cluster = voting_cluster(36, "approve", "approve", "approve")
    twin = cluster.add_member(1, "p2")
    cluster.converge()
    victim, other = cluster.members[1], cluster.members[2]
    expulsions = [other.ask(Expel(GROUP, "p3", name, b"why")) for name in ("p2", "nobody", "p2@2")]
    outside = cluster.world.ask(3, "groups", Expel(GROUP, "operator", "p1", outside=True))
    system = cluster.world.ask(3, "groups", Expel("sys.registry", "operator", "registry", outside=True))
    cluster.world.run(0.5)
    assert isinstance(expulsions[0].error, Ambiguous) and isinstance(expulsions[1].error, NotFound)
    assert expulsions[2].error is None and outside.error is None, "the named member is expelled"
    assert isinstance(system.error, Denied)
    assert [(e.who[0].client, e.body) for e in victim.events if e.kind == "expelled"] == [("p2", b"why"), ("p1", b"")]
    cluster.members[0].alive = victim.alive = False
    assert [m.client for m in cluster.world.machine(3, "groups").replica.get(GROUP).members.values()] == ["p3", "p2"]
    assert twin.alive


def test_invalid_rules_late_votes_and_unknown_groups_are_refused() -> None:
    cluster = voting_cluster(37, "approve", "approve", "approve")
    first = cluster.members[0]
    invalid = [first.propose("x", phases=9), first.propose("x", deadline=9999.0), first.propose("x", phases=0)]
    late = first.ask(CastVote(GROUP, "p1", 99, 1, "approve"))
    unknown = first.ask(Transcript("nowhere"))
    cluster.world.run(0.2)
    assert all(isinstance(operation.error, UsageError) for operation in invalid)
    assert isinstance(late.error, Refused) and isinstance(unknown.error, NotFound)


def test_an_operator_proposes_without_being_a_member() -> None:
    cluster = voting_cluster(49, "approve", "approve", "approve")
    rules = VoteRules(1, "reject", 1.0)
    request = cluster.world.ask(2, "groups", ProposeVote(GROUP, "operator", b"x", rules, outside=True))
    nobody = cluster.world.ask(2, "groups", ProposeVote("nowhere", "operator", b"x", rules, outside=True))
    cluster.world.eventually(lambda: request.done, 1.0)
    cluster.converge()
    assert [outcome(member, "x") for member in cluster.members] == [["decided"]] * 3
    assert isinstance(nobody.error, NotFound)


def test_a_partition_during_a_vote_withdraws_the_minoritys_proposal() -> None:
    """INV-27."""
    cluster = voting_cluster(38, "approve", "continue", "continue")
    for member in cluster.members:
        member.vote, slow = (lambda: None), member.vote  # type: ignore[method-assign]
        cluster.world.after(1.0, lambda member=member, slow=slow: setattr(member, "vote", slow))
    isolated = cluster.members[2].propose("x", phases=3, deadline=30.0)
    cluster.world.run(0.3)
    cluster.isolate(3)
    cluster.world.run(7.0)
    assert isinstance(isolated.error, Frozen) and cluster.members[2].kinds()[-1] == "frozen"
    cluster.install_view(1, 2)
    cluster.members[2].alive = False
    cluster.world.run(1.0)
    assert outcome(cluster.members[0], "x") == ["rejected"] == outcome(cluster.members[1], "x")
    assert tallies(cluster.members[0])[0].outcome == "withdrawn"
    assert cluster.members[0].kinds()[-1] == "failed"


def run_with_fault_at(at: int, fault: str) -> str:
    """Run a vote with a fault at step `at`. Return how it ended, or "" if that step was not reached."""
    cluster = voting_cluster(39, "continue approve", "continue approve", "continue approve")
    request = cluster.members[1].propose("x", phases=2, default="approve", deadline=0.5)
    steps_left, injected = at, False

    def inject_fault() -> None:
        if fault == "coordinator restarts":
            cluster.restart_groups(1)
        elif fault == "coordinator cut off":
            cluster.isolate(1)
            cluster.elect(3)
        elif fault == "voter dies":
            cluster.kill(cluster.members[2])
        else:
            cluster.restart_groups(3)

    def step(node: int, service: str, input: Any, effects: list[Effect]) -> None:
        nonlocal steps_left, injected
        steps_left -= service == "groups" and type(getattr(input, "message", None)).__name__ in COUNTED_MESSAGES
        if steps_left < 0 and not injected:
            injected = True
            cluster.world.after(0, inject_fault)

    cluster.world.on_step.append(step)
    cluster.world.eventually(lambda: request.done, 12.0, f"step {at}: the proposer gets a response")
    cluster.world.on_step.remove(step)
    cluster.world.run(0.01)
    cluster.rejoin()
    cluster.converge()
    ends = {tuple(outcome(member, "x")) for member in cluster.members if member.alive}
    assert len(ends) == 1, f"step {at}: {ends}"
    assert ("decided",) in ends if request.error is None else isinstance(request.error, CoordinatorChanged), (
        f"{at}: {ends}"
    )
    cluster.check_outcomes()
    return ("decided" if request.error is None else "changed") if injected else ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", ["coordinator restarts", "coordinator cut off", "voter dies", "voter's node restarts"]
)
def test_a_fault_at_any_step_of_a_vote_leaves_one_outcome(fault: str) -> None:
    """INV-23 and INV-24: all members and the proposer get the same outcome."""
    ends = list(takewhile(bool, (run_with_fault_at(at, fault) for at in count())))
    assert len(ends) > 8
    assert set(ends) == ({"decided", "changed"} if fault.startswith("coordinator") else {"decided"}), (
        "a vote ends with its coordinator"
    )


COUNTED_MESSAGES = {"Propose", "CallVote", "Votes", "Announce", "SystemAppended"}


def test_a_call_for_votes_is_repeated_only_to_nodes_that_have_not_voted() -> None:
    cluster = voting_cluster(40, "approve", "approve", "approve")
    calls: list[int] = []
    cluster.world.on_step.append(
        lambda node, service, input, effects: calls.extend(
            effect.to.node for effect in effects if isinstance(getattr(effect, "message", None), CallVote)
        )
    )
    cluster.world.cut(1, 3, one_way=True)
    request = cluster.members[0].propose("x", deadline=4.0)
    cluster.world.run(1.2)
    assert calls == [1, 2, 3, 3, 3]
    cluster.world.heal()
    cluster.world.eventually(lambda: request.done, 1.0)
    assert request.error is None
    status = cluster.members[0].ask(Show(GROUP))
    cluster.world.run(0.1)
    assert status.result.phase == "idle"
