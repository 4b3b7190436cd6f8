"""Registry mutants, each with the scenario and the invariant that catch it.

Four protocol rules have a name instead of an INV number: PreVote, CheckQuorum, Epoch fencing and Transfer catch-up.
"""

import re
from collections.abc import Callable

import pytest
from support.mutation import assert_violates
from support.registry import mutants, schedules
from support.registry import reconfiguration_schedules as changes
from support.registry import slice_schedules as slices

CAUGHT_BY: dict[mutants.Mutant, tuple[Callable[[], None], str]] = {
    mutants.send_before_the_sync: (schedules.vote_waits_for_the_disk, "INV-7: 1 campaigns in term 2"),
    mutants.acknowledge_unsynced_entries: (schedules.snapshot_interleaved_with_appends, "INV-7: 3 acknowledges"),
    mutants.count_the_unsynced_leader_log: (
        schedules.acknowledged_entries_are_durable,
        "INV-9: 1 commits 4, which only {2}",
    ),
    mutants.forget_the_vote: (
        schedules.vote_survives_a_crash,
        "INV-7: 1 campaigns in term 2, its disk has a vote for None",
    ),
    mutants.omit_truncation_records: (schedules.crash_during_truncation, "INV-3: entry 4 was written after 5"),
    mutants.acknowledge_a_snapshot_unsynced: (schedules.snapshot_interleaved_with_appends, "INV-7: 3 acknowledges"),
    mutants.forget_the_commit_index: (schedules.commit_hint_survives_a_restart, "INV-6: the commit index decreased"),
    mutants.vote_for_any_log: (schedules.outdated_log_gets_no_vote, "INV-4: 3 leads in term 3"),
    mutants.vote_twice: (schedules.vote_survives_a_crash, "INV-6: the vote of term 2 for 1 changed to 3"),
    mutants.count_votes_of_any_term: (schedules.vote_from_an_earlier_term, "INV-3: two entries 3.2"),
    mutants.half_is_a_majority: (schedules.half_is_no_majority, "INV-3: two entries 2.2"),
    mutants.skip_pre_vote: (
        schedules.rejoining_server_causes_no_election,
        "PreVote: a healthy primary was deposed",
    ),
    mutants.use_equal_election_timeouts: (
        schedules.all_start_at_once,
        "INV-31: after 30 s without faults, no server accepts writes",
    ),
    mutants.lead_without_a_majority: (
        schedules.isolated_leader_steps_down,
        "CheckQuorum: a primary kept leading without a majority",
    ),
    mutants.learners_do_not_vote: (
        changes.learner_votes_before_it_knows_of_its_promotion,
        "INV-31: a promoted learner withholds its vote",
    ),
    mutants.ignore_the_generation: (changes.lower_generation, "INV-17: 3 leads in generation 0"),
    mutants.obey_an_old_timeout_now: (changes.transfer_that_times_out, "Epoch fencing: an old TimeoutNow was obeyed"),
    mutants.transfer_before_catch_up: (
        changes.transfer_to_a_lagging_follower,
        "Transfer catch-up: the target lacks entries",
    ),
    mutants.commit_old_terms_by_counting: (schedules.figure_eight, "INV-4: 5 leads in term 5 with another entry 2"),
    mutants.commit_unmatched_entries: (
        schedules.leader_commit_beyond_the_match,
        "INV-5: 2 committed another entry 5",
    ),
    mutants.truncate_after_each_append: (
        schedules.reordered_and_duplicated_messages,
        "INV-9: an old append truncated the log",
    ),
    mutants.skip_the_first_entry_of_a_term: (schedules.read_before_the_first_commit, "INV-10: a read at revision"),
    mutants.keep_old_proposals: (schedules.proposals_of_a_deposed_leader, "INV-13: user entry proposed"),
    mutants.write_without_the_group: (schedules.writes_wait_for_the_group, "INV-13: writes opened without the group"),
    mutants.read_without_a_quorum: (schedules.deposed_primary_reads, "INV-10: a read at revision"),
    mutants.reject_old_terms_as_a_mismatch: (schedules.append_from_an_earlier_term, "INV-10: a read at revision"),
    mutants.join_the_round_in_flight: (schedules.response_to_an_older_round, "INV-10: a read at revision"),
    mutants.retain_no_outcomes: (changes.retry_after_a_failover, "INV-5: 2 counts revision"),
    mutants.snapshot_without_outcomes: (changes.retry_at_a_rebuilt_replica, "INV-5: 3 counts revision"),
    mutants.ignore_evicted_outcomes: (changes.retry_after_its_outcome_is_evicted, "INV-5: 1 counts revision"),
    mutants.skip_a_watch_revision: (changes.watch_across_a_failover, "INV-15: a watch resumes at 6, not at 5"),
    mutants.apply_membership_on_commit: (
        changes.membership_applies_when_appended,
        "INV-9: 1 commits 4, which only {1} of",
    ),
    mutants.change_two_at_once: (
        changes.concurrent_membership_changes,
        "INV-16: 1 changes the servers while the change at 4",
    ),
    mutants.change_before_the_first_commit: (changes.membership_changes_across_terms, "INV-16"),
    mutants.count_learners: (changes.learner_does_not_count, "INV-9: 1 commits 5, which only {1} of"),
    mutants.damaged_replicas_vote: (
        changes.damaged_replica_does_not_vote,
        "INV-8: 2 has no intact replica and votes for 3",
    ),
    mutants.accept_responses_of_earlier_runs: (changes.lost_acknowledgement, "INV-8: a lost replica's acknowledgement"),
    mutants.rebuild_before_the_damage_record: (changes.lost_vote_in_a_later_term, "INV-3: two entries 3.4"),
    mutants.read_before_the_backlog: (slices.read_behind_a_backlog, "INV-10: a read at revision"),
    mutants.lead_before_the_backlog: (slices.leader_elected_with_a_backlog, "INV-10: a revoked lease is renewed"),
    mutants.renew_until_the_expiry_is_applied: (slices.renewal_behind_an_expiry, "INV-35: an expired lease is renewed"),
    mutants.change_shared_blocks: (slices.snapshot_overtaken_by_entries, "INV-5: 2 wrote an invalid snapshot"),
    mutants.snapshot_with_the_committed_digest: (slices.snapshot_overtaken_by_entries, "INV-5: the snapshot of 2"),
    mutants.write_an_overtaken_snapshot: (slices.snapshot_overtaken_by_an_installation, "INV-5: 2 writes the snapshot"),
}


@pytest.mark.parametrize("apply_mutant", CAUGHT_BY, ids=lambda mutant: mutant.__name__)
def test_a_mutant_violates_its_invariant(apply_mutant: mutants.Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    apply_mutant(monkeypatch)
    assert_violates(*CAUGHT_BY[apply_mutant])


def test_every_mutant_is_listed_and_names_an_invariant() -> None:
    for _, invariant in CAUGHT_BY.values():
        assert re.match(r"INV-\d+|PreVote|CheckQuorum|Epoch fencing|Transfer catch-up", invariant)
    assert sorted(CAUGHT_BY, key=lambda apply_mutant: apply_mutant.__name__) == sorted(
        mutants.MUTANTS, key=lambda apply_mutant: apply_mutant.__name__
    )
    assert all(apply_mutant.__doc__ for apply_mutant in CAUGHT_BY)
