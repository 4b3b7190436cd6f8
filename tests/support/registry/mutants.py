"""Mutants of the replicated registry. Each function patches one bug into the product's classes.

`test_registry_mutants.py` lists the schedule and the invariant that catch each.
"""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Notify
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.raft import membership, peer_messages, replay
from covey.components.registry.raft.follower_progress import Progress
from covey.components.registry.raft.leader import Leadership
from covey.components.registry.raft.leader_election import Election
from covey.components.registry.raft.memory_log import Log
from covey.components.registry.raft.node import Raft
from covey.components.registry.raft.snapshot_jobs import SnapshotJobs
from covey.components.registry.raft.states import State, Trigger
from covey.components.registry.requests.lease_timers import LeaseTimers
from covey.components.registry.requests.read_index import ReadIndex
from covey.components.registry.state import entries, records, snapshot_codec
from covey.components.registry.state.sorted_map import SortedMap
from covey.components.registry.state.store import Store, View

Patch = pytest.MonkeyPatch
Mutant = Callable[[Patch], None]

# --- the disk ---------------------------------------------------------------------------------------------------------


def send_before_the_sync(patch: Patch) -> None:
    """Votes and acknowledgements are sent when their write is issued."""
    persist = Raft.persist

    def mutant(self: Raft, data: Any, when_durable: Any = ()) -> None:
        persist(self, data)
        self.effects.extend(when_durable)

    patch.setattr(Raft, "persist", mutant)


def acknowledge_unsynced_entries(patch: Patch) -> None:
    """A heartbeat's response reports the end of the in-memory log."""
    patch.setattr(
        Raft,
        "_send_success",
        lambda self, source, round, match: self.send(source, self._success_response(round, match)),
    )


def count_the_unsynced_leader_log(patch: Patch) -> None:
    """The leader counts its own log before it is durable."""
    original = Leadership.maybe_commit

    def mutant(self: Leadership, now: float) -> None:
        self._raft.unsynced.durable_index = self._raft.log.last_index
        original(self, now)

    patch.setattr(Leadership, "maybe_commit", mutant)


def forget_the_vote(patch: Patch) -> None:
    """The term is written, but the vote is not."""
    original = records.encode_hard_state
    patch.setattr(records, "encode_hard_state", lambda current_term, voted_for=0: original(current_term))


def omit_truncation_records(patch: Patch) -> None:
    """A conflicting tail is truncated only in memory."""
    original = Raft.persist

    def mutant(self: Raft, data: Any, when_durable: Any = ()) -> None:
        original(self, [item for item in data if records.kind_of(item) != records.TRUNCATION], when_durable)

    patch.setattr(Raft, "persist", mutant)


def acknowledge_a_snapshot_unsynced(patch: Patch) -> None:
    """An installed snapshot counts as durable before it is."""
    original = Raft._install_snapshot

    def mutant(self: Raft, message: peer_messages.InstallSnapshot, incoming: Any) -> bool:
        installed = original(self, message, incoming)
        self.unsynced.durable_index = self.log.last_index
        return installed

    patch.setattr(Raft, "_install_snapshot", mutant)


def forget_the_commit_index(patch: Patch) -> None:
    """After a restart only the snapshot is known to be committed."""
    original = replay._replay
    patch.setattr(
        replay, "_replay", lambda loaded, *rest: original(msgspec.structs.replace(loaded, commit_index=0), *rest)
    )


# --- elections --------------------------------------------------------------------------------------------------------


def vote_for_any_log(patch: Patch) -> None:
    """A vote is granted however outdated the candidate's log is."""
    patch.setattr(Election, "_is_log_up_to_date", lambda self, message: True)


def vote_twice(patch: Patch) -> None:
    """A vote is granted to every candidate of a term."""
    original = Election._handle_request_vote

    def mutant(self: Election, now: float, source: int, message: peer_messages.RequestVote) -> None:
        if self._raft.state is State.FOLLOWER:
            self._raft.voted_for = 0
        original(self, now, source, message)

    _patch_message_handler(patch, peer_messages.RequestVote, mutant)


def count_votes_of_any_term(patch: Patch) -> None:
    """A delayed vote counts in the current election."""
    original = Election._handle_request_vote_response

    def mutant(self: Election, now: float, source: int, message: peer_messages.RequestVoteResponse) -> None:
        original(self, now, source, msgspec.structs.replace(message, term=self._raft.current_term))

    _patch_message_handler(patch, peer_messages.RequestVoteResponse, mutant)


def half_is_a_majority(patch: Patch) -> None:
    """With an even number of servers half of them is enough."""
    patch.setattr(membership, "quorum_size", lambda servers: (len(servers.voters) + 1) // 2)


def skip_pre_vote(patch: Patch) -> None:
    """An election timeout increments the term at once."""

    def mutant(self: Election, now: float) -> None:
        if self._raft.leader:
            self._raft.forget_leader()
        if self._raft.state is not State.DAMAGED and self._raft.node in self._raft.log.configuration.voters:
            self._raft.transition(Trigger.ELECTION_TIMEOUT)
            self._campaign(now, False)

    patch.setattr(Election, "on_timeout", mutant)


def use_equal_election_timeouts(patch: Patch) -> None:
    """Every server has the same election timeout."""
    original: Any = Raft.__init__

    class MinimumRandom:
        def __init__(self, random: Any) -> None:
            self.getrandbits = random.getrandbits

        def uniform(self, a: float, b: float) -> float:
            return a

    def mutant(self: Raft, *arguments: Any) -> None:
        original(self, *arguments[:-1], MinimumRandom(arguments[-1]))

    patch.setattr(Raft, "__init__", mutant)


def lead_without_a_majority(patch: Patch) -> None:
    """A leader that no follower answers does not step down."""
    patch.setattr(Leadership, "_check_quorum", lambda self, now: True)


def learners_do_not_vote(patch: Patch) -> None:
    """A server that does not know of its promotion ignores vote requests."""
    for kind in (peer_messages.PreVote, peer_messages.RequestVote):
        _patch_message_handler(patch, kind, _voters_only(Election.handlers[kind]))


def _voters_only(original: Any) -> Any:
    def mutant(self: Election, now: float, source: int, message: Any) -> None:
        if self._raft.node in self._raft.log.configuration.voters:
            original(self, now, source, message)

    return mutant


def ignore_the_generation(patch: Patch) -> None:
    """A message's generation is not checked."""
    original = Raft.receive

    def mutant(self: Raft, now: float, source: int, message: Any) -> None:
        original(self, now, source, msgspec.structs.replace(message, generation=self.generation))

    patch.setattr(Raft, "receive", mutant)


def obey_an_old_timeout_now(patch: Patch) -> None:
    """TimeoutNow is obeyed whatever its term."""
    original = Election._handle_timeout_now

    def mutant(self: Election, now: float, source: int, message: peer_messages.TimeoutNow) -> None:
        original(self, now, self._raft.leader or source, msgspec.structs.replace(message, term=self._raft.current_term))

    _patch_message_handler(patch, peer_messages.TimeoutNow, mutant)


def transfer_before_catch_up(patch: Patch) -> None:
    """TimeoutNow is sent before the target has the whole log."""

    def mutant(self: Leadership) -> None:
        if self.transfer:
            self._raft.send(self.transfer.target, peer_messages.TimeoutNow(self._raft.generation, self.term))

    patch.setattr(Leadership, "_maybe_send_timeout_now", mutant)


# --- the log ----------------------------------------------------------------------------------------------------------


def commit_old_terms_by_counting(patch: Patch) -> None:
    """An entry of any term is committed once a majority has it (figure 8)."""

    def mutant(self: Leadership, now: float) -> None:
        log = self._raft.log
        index = self._quorum_value(
            [self.followers[item].match_index for item in self._other_voters], self._raft.unsynced.durable_index
        )
        if index > log.commit_index:
            log.commit_to(index)

    patch.setattr(Leadership, "maybe_commit", mutant)


def commit_unmatched_entries(patch: Patch) -> None:
    """A follower commits up to the leader's commit index, even where its log differs."""
    original = Raft._append_entries

    def mutant(self: Raft, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        original(self, now, source, message)
        position = self.log.position_at(message.prev_log_index)
        if position is not None and position.digest == message.prev_log_digest:
            self.log.commit_to(max(self.log.commit_index, min(message.leader_commit, self.log.last_index)))

    patch.setattr(Raft, "_append_entries", mutant)


def truncate_after_each_append(patch: Patch) -> None:
    """A follower truncates its log after the entries of each append, even a delayed one."""
    original = Raft._append_entries

    def mutant(self: Raft, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        original(self, now, source, message)
        end = message.prev_log_index + len(message.entries)
        if message.entries and self.log.base.index < end < self.log.last_index:
            self.persist([self._truncate_after(end)])

    patch.setattr(Raft, "_append_entries", mutant)


def skip_the_first_entry_of_a_term(patch: Patch) -> None:
    """A leader commits no entry at the start of its term, so its commit index may be outdated."""
    original = RegistryMachine._propose

    def mutant(self: RegistryMachine, body: entries.Body, waiters: Any) -> None:
        if not isinstance(body, entries.TermStarted):
            original(self, body, waiters)
            return
        self.raft.transition(Trigger.FIRST_COMMIT)
        if self._group_formed:
            self._on_group_formed(messages.GroupFormed())

    patch.setattr(RegistryMachine, "_propose", mutant)


def keep_old_proposals(patch: Patch) -> None:
    """A deposed leader keeps waiting for the indexes that it proposed."""
    patch.setattr(RegistryMachine, "_on_leadership_lost", lambda self: None)


def write_without_the_group(patch: Patch) -> None:
    """Writes open as soon as reads do."""
    original = RegistryMachine._on_own_entry_committed

    def mutant(self: RegistryMachine, entry: Any) -> None:
        original(self, entry)
        if isinstance(entry.body, entries.TermStarted):
            self._on_group_formed(messages.GroupFormed())

    patch.setattr(RegistryMachine, "_on_own_entry_committed", mutant)


# --- reads, responses and watches ---


def read_without_a_quorum(patch: Patch) -> None:
    """A leader serves reads without confirming its leadership."""
    patch.setattr(ReadIndex, "add", lambda self, now, leadership, read, applied_index: read.run())


def reject_old_terms_as_a_mismatch(patch: Patch) -> None:
    """An append of an old term is rejected like a log mismatch, which echoes its round in the current term."""
    original = Raft._handle_append_entries

    def mutant(self: Raft, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        if message.term < self.current_term:
            self._reject_append(source, message.round)
        else:
            original(self, now, source, message)

    _patch_message_handler(patch, peer_messages.AppendEntries, mutant)


def join_the_round_in_flight(patch: Patch) -> None:
    """A read is confirmed by a round that started before it arrived."""
    original = Leadership.request_read_round

    def mutant(self: Leadership, now: float) -> int:
        return self.round if self.confirmed_round < self.round else original(self, now)

    patch.setattr(Leadership, "request_read_round", mutant)


def retain_no_outcomes(patch: Patch) -> None:
    """A retry is applied again."""
    patch.setattr(Store, "_retain_outcome", lambda self, request, outcome: outcome)


def snapshot_without_outcomes(patch: Patch) -> None:
    """A snapshot omits the outcomes of requests."""
    original = Store.view

    def mutant(self: Store) -> View:
        image, items, leases = original(self)
        return View(msgspec.structs.replace(image, requests=[]), items, leases)

    patch.setattr(Store, "view", mutant)


def ignore_evicted_outcomes(patch: Patch) -> None:
    """A retry whose outcome has been evicted is applied again."""
    original = Store._retain_outcome

    def mutant(self: Store, request: str, outcome: Any) -> Any:
        result = original(self, request, outcome)
        self.evicted_index = 0
        return result

    patch.setattr(Store, "_retain_outcome", mutant)


def skip_a_watch_revision(patch: Patch) -> None:
    """A watch that resumes at another leader skips one revision."""
    original = RegistryMachine._handle_watch

    def mutant(self: RegistryMachine, client_request: messages.Watch, waiter: Any) -> None:
        from_revision = client_request.from_revision + (self.epoch > 2 and client_request.from_revision > 0)
        original(self, msgspec.structs.replace(client_request, from_revision=from_revision), waiter)

    _patch_request_handler(patch, messages.Watch, mutant)


# --- membership and rebuilds ---


def apply_membership_on_commit(patch: Patch) -> None:
    """A membership takes effect when it is committed instead of when it is appended."""

    def mutant(self: Log) -> Any:
        return next(servers for index, servers in reversed(self._configurations) if index <= max(self.commit_index, 0))

    patch.setattr(Log, "configuration", property(mutant))


def change_two_at_once(patch: Patch) -> None:
    """A membership change is accepted while another is uncommitted."""

    def mutant(self: Leadership, store: Store, client_request: messages.ChangeServers, now: float) -> Any:
        return membership.apply_change(self._raft.log.configuration, client_request.change, client_request.server)

    patch.setattr(Leadership, "plan_membership_change", mutant)


def change_before_the_first_commit(patch: Patch) -> None:
    """A membership change is accepted before the leader has committed an entry of its term."""
    original = RegistryMachine._handle_change_servers

    def mutant(self: RegistryMachine, client_request: messages.ChangeServers, waiter: Any) -> None:
        self.__dict__["_require_established_leader"] = lambda: None
        try:
            original(self, client_request, waiter)
        finally:
            del self.__dict__["_require_established_leader"]

    _patch_request_handler(patch, messages.ChangeServers, mutant)


def count_learners(patch: Patch) -> None:
    """A learner's log counts toward a commit."""
    original = Leadership.on_configuration_changed

    def mutant(self: Leadership, now: float) -> None:
        original(self, now)
        self._other_voters = list(self.followers)

    patch.setattr(Leadership, "on_configuration_changed", mutant)


def damaged_replicas_vote(patch: Patch) -> None:
    """A damaged replica grants votes and pre-votes."""
    original = Raft.receive

    def mutant(self: Raft, now: float, source: int, message: Any) -> None:
        if self.state is State.DAMAGED and isinstance(message, peer_messages.RequestVote | peer_messages.PreVote):
            Election.handlers[type(message)](self.election, now, source, message)
        else:
            original(self, now, source, message)

    patch.setattr(Raft, "receive", mutant)


def accept_responses_of_earlier_runs(patch: Patch) -> None:
    """An acknowledgement from before a replica was damaged still counts."""

    def mutant(self: Progress, run_id: int, round: int, current_round: int) -> bool:
        self.run_id, self.round = run_id, max(self.round, round)
        return True

    patch.setattr(Progress, "accept_response", mutant)


def rebuild_before_the_damage_record(patch: Patch) -> None:
    """A damaged replica is rebuilt from a snapshot that lacks its `ReplicaDamaged` entry."""
    original = Leadership._maybe_send_snapshot

    def mutant(self: Leadership, now: float, number: int, progress: Progress) -> None:
        progress.rebuild_min_index = progress.rebuild_min_index or self._raft.log.commit_index
        original(self, now, number, progress)

    patch.setattr(Leadership, "_maybe_send_snapshot", mutant)


# --- slices -----------------------------------------------------------------------------------------------------------


def read_before_the_backlog(patch: Patch) -> None:
    """A linearizable read does not wait for the committed entries to be applied."""
    original = RegistryMachine._read_linearizably
    patch.setattr(RegistryMachine, "_read_linearizably", lambda *arguments, **_: original(*arguments, is_renewal=True))


def lead_before_the_backlog(patch: Patch) -> None:
    """A new leader is established once its first entry is committed, although it has not applied the earlier ones."""
    original = RegistryMachine._apply_committed

    def mutant(self: RegistryMachine, max_cost: float) -> None:
        original(self, max_cost)
        log = self.raft.log
        if self.state is State.NEW_LEADER and log.commit_index == log.last_index:
            self._on_own_entry_committed(log.entry_at(log.last_index))

    patch.setattr(RegistryMachine, "_apply_committed", mutant)


def renew_until_the_expiry_is_applied(patch: Patch) -> None:
    """A lease can be renewed for as long as the store has it."""
    patch.setattr(LeaseTimers, "remaining", lambda self, now, lease_id: 1.0)


def change_shared_blocks(patch: Patch) -> None:
    """An entry changes a block of keys that a snapshot in progress still needs."""
    patch.setattr(SortedMap, "_unshare", lambda self, position: self._blocks[position])


def snapshot_with_the_committed_digest(patch: Patch) -> None:
    """A snapshot has the digest of the last committed entry instead of the last applied one."""

    def mutant(self: SnapshotJobs, store: Store) -> Any:
        log = self._raft.log
        return snapshot_codec.encode(store.view(), log.position_at(log.commit_index).digest)

    patch.setattr(SnapshotJobs, "encode", mutant)


def write_an_overtaken_snapshot(patch: Patch) -> None:
    """A snapshot is written although the replica was replaced while it was encoded."""

    def write(self: SnapshotJobs, encoding: Any) -> Any:
        record = yield from encoding
        self._raft.effects.append(Notify("snapshot", record))

    def mutant(self: SnapshotJobs, store: Store) -> None:
        self.schedule.on_started(store.index)
        self._start(write(self, self.encode(store)))

    patch.setattr(SnapshotJobs, "start_snapshot", mutant)


def _patch_message_handler(patch: Patch, kind: Any, mutant: Any) -> None:
    patch.setitem(Election.handlers if kind in Election.handlers else Raft._handlers, kind, mutant)


def _patch_request_handler(patch: Patch, kind: type[Any], mutant: Any) -> None:
    handlers: dict[type[Any], Any] = RegistryMachine._request_handlers
    patch.setitem(handlers, kind, mutant)


MUTANTS: tuple[Mutant, ...] = (
    send_before_the_sync,
    acknowledge_unsynced_entries,
    count_the_unsynced_leader_log,
    forget_the_vote,
    omit_truncation_records,
    acknowledge_a_snapshot_unsynced,
    forget_the_commit_index,
    vote_for_any_log,
    vote_twice,
    count_votes_of_any_term,
    half_is_a_majority,
    skip_pre_vote,
    use_equal_election_timeouts,
    lead_without_a_majority,
    learners_do_not_vote,
    ignore_the_generation,
    obey_an_old_timeout_now,
    transfer_before_catch_up,
    commit_old_terms_by_counting,
    commit_unmatched_entries,
    truncate_after_each_append,
    skip_the_first_entry_of_a_term,
    keep_old_proposals,
    write_without_the_group,
    read_without_a_quorum,
    reject_old_terms_as_a_mismatch,
    join_the_round_in_flight,
    retain_no_outcomes,
    snapshot_without_outcomes,
    ignore_evicted_outcomes,
    skip_a_watch_revision,
    apply_membership_on_commit,
    change_two_at_once,
    change_before_the_first_commit,
    count_learners,
    damaged_replicas_vote,
    accept_responses_of_earlier_runs,
    rebuild_before_the_damage_record,
    read_before_the_backlog,
    lead_before_the_backlog,
    renew_until_the_expiry_is_applied,
    change_shared_blocks,
    snapshot_with_the_committed_digest,
    write_an_overtaken_snapshot,
)
