"""Mistakes for the replicated registry, each planted by one function into the classes of the machine.

They are what people have got wrong in replicated logs, and what this one could get wrong. Nothing of this is a switch
in shipped code. Which script, exploration or storm catches which is in `test_registry_mutants.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.raft import membership, peer_messages, replay
from covey.components.registry.raft.follower_progress import Progress
from covey.components.registry.raft.leader import Leadership
from covey.components.registry.raft.leader_election import Election
from covey.components.registry.raft.memory_log import Log
from covey.components.registry.raft.node import Raft
from covey.components.registry.raft.states import State, Trigger
from covey.components.registry.requests.read_index import ReadIndex
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store

Patch = pytest.MonkeyPatch
Plant = Callable[[Patch], None]

# --- the disk ---------------------------------------------------------------------------------------------------------


def say_before_the_sync(patch: Patch) -> None:
    """Votes and acknowledgements leave when their bytes are ordered."""
    order = Raft.persist

    def mutant(self: Raft, data: Any, held: Any = ()) -> None:
        order(self, data)
        self.effects.extend(held)

    patch.setattr(Raft, "persist", mutant)


def acknowledge_what_was_only_heard(patch: Patch) -> None:
    """A heartbeat's answer says how far the log in memory goes."""
    patch.setattr(
        Raft,
        "_send_success",
        lambda self, source, round, match: self.send(source, self._success_response(round, match)),
    )


def count_the_own_copy_unsynced(patch: Patch) -> None:
    """The primary counts its own copy before its own disk has it."""
    real = Leadership.maybe_commit

    def mutant(self: Leadership, now: float) -> None:
        self._raft.unsynced.durable_index = self._raft.log.last_index
        real(self, now)

    patch.setattr(Leadership, "maybe_commit", mutant)


def forget_the_vote(patch: Patch) -> None:
    """The promised epoch is written, the vote is not."""
    real = records.encode_hard_state
    patch.setattr(records, "encode_hard_state", lambda promised, voted_for=0: real(promised))


def write_no_cut(patch: Patch) -> None:
    """A tail is cut away in memory, and the disk is not told."""
    real = Raft.persist

    def mutant(self: Raft, data: Any, held: Any = ()) -> None:
        real(self, [one for one in data if records.kind_of(one) != records.TRUNCATION], held)

    patch.setattr(Raft, "persist", mutant)


def acknowledge_a_snapshot_unsynced(patch: Patch) -> None:
    """An installed snapshot counts as durable before it is."""
    real = Raft._install_snapshot

    def mutant(self: Raft, message: peer_messages.InstallSnapshot, record: bytes) -> bool:
        done = real(self, message, record)
        self.unsynced.durable_index = self.log.last_index
        return done

    patch.setattr(Raft, "_install_snapshot", mutant)


def forget_what_is_committed(patch: Patch) -> None:
    """After a restart only the snapshot is known to be committed."""
    real = replay._replay
    patch.setattr(replay, "_replay", lambda loaded, *rest: real(msgspec.structs.replace(loaded, commit_index=0), *rest))


# --- elections --------------------------------------------------------------------------------------------------------


def vote_for_any_log(patch: Patch) -> None:
    """A vote is given whatever the candidate lacks."""
    patch.setattr(Election, "_is_log_up_to_date", lambda self, message: True)


def vote_twice(patch: Patch) -> None:
    """A vote is given to whoever asks, again and again in one epoch."""
    real = Election._handle_request_vote

    def mutant(self: Election, now: float, source: int, message: peer_messages.RequestVote) -> None:
        if self._raft.state is State.FOLLOWER:
            self._raft.voted_for = 0
        real(self, now, source, message)

    _handled(patch, peer_messages.RequestVote, mutant)


def count_votes_of_any_epoch(patch: Patch) -> None:
    """A vote that comes late counts for the election of now."""
    real = Election._handle_request_vote_response

    def mutant(self: Election, now: float, source: int, message: peer_messages.RequestVoteResponse) -> None:
        real(self, now, source, msgspec.structs.replace(message, term=self._raft.current_term))

    _handled(patch, peer_messages.RequestVoteResponse, mutant)


def half_is_a_majority(patch: Patch) -> None:
    """With an even number of servers half of them is enough."""
    patch.setattr(membership, "quorum_size", lambda servers: (len(servers.voters) + 1) // 2)


def stand_without_asking_first(patch: Patch) -> None:
    """No PreVote: who misses the primary raises the epoch at once."""

    def mutant(self: Election, now: float) -> None:
        if self._raft.leader:
            self._raft.forget_leader()
        if self._raft.state is not State.DAMAGED and self._raft.node in self._raft.log.configuration.voters:
            self._raft.transition(Trigger.ELECTION_TIMEOUT)
            self._campaign(now, False)

    patch.setattr(Election, "on_timeout", mutant)


def wait_equally_long(patch: Patch) -> None:
    """Election time-outs are the same everywhere."""
    real: Any = Raft.__init__

    class Equal:
        def __init__(self, random: Any) -> None:
            self.getrandbits = random.getrandbits

        def uniform(self, a: float, b: float) -> float:
            return a

    def mutant(self: Raft, *arguments: Any) -> None:
        real(self, *arguments[:-1], Equal(arguments[-1]))

    patch.setattr(Raft, "__init__", mutant)


def lead_without_a_majority(patch: Patch) -> None:
    """No CheckQuorum: a primary that nobody answers leads on."""
    patch.setattr(Leadership, "_check_quorum", lambda self, now: True)


def learners_keep_their_vote(patch: Patch) -> None:
    """A server that does not know that it is a voter does not answer when asked for its vote."""
    for kind in (peer_messages.PreVote, peer_messages.RequestVote):
        _handled(patch, kind, _voters_only(Election.handlers[kind]))


def _voters_only(real: Any) -> Any:
    def mutant(self: Election, now: float, source: int, message: Any) -> None:
        if self._raft.node in self._raft.log.configuration.voters:
            real(self, now, source, message)

    return mutant


def hear_a_lower_generation(patch: Patch) -> None:
    """The generation of a message is not looked at."""
    real = Raft.receive

    def mutant(self: Raft, now: float, source: int, message: Any) -> None:
        real(self, now, source, msgspec.structs.replace(message, generation=self.generation))

    patch.setattr(Raft, "receive", mutant)


def take_over_when_told_long_ago(patch: Patch) -> None:
    """An order to take over is followed whatever reign it is of."""
    real = Election._handle_timeout_now

    def mutant(self: Election, now: float, source: int, message: peer_messages.TimeoutNow) -> None:
        real(self, now, self._raft.leader or source, msgspec.structs.replace(message, term=self._raft.current_term))

    _handled(patch, peer_messages.TimeoutNow, mutant)


def hand_over_at_once(patch: Patch) -> None:
    """Who is chosen is told to take over before it has everything."""

    def mutant(self: Leadership) -> None:
        if self.transfer:
            self._raft.send(self.transfer.target, peer_messages.TimeoutNow(self._raft.generation, self.term))

    patch.setattr(Leadership, "_maybe_send_timeout_now", mutant)


# --- the log ----------------------------------------------------------------------------------------------------------


def count_copies_of_old_epochs(patch: Patch) -> None:
    """An entry is committed when a majority has it, of whatever epoch it is (figure 8)."""

    def mutant(self: Leadership, now: float) -> None:
        log = self._raft.log
        index = self._quorum_value(
            [self.followers[one].match_index for one in self._other_voters], self._raft.unsynced.durable_index
        )
        if index > log.commit_index:
            log.commit_to(index)

    patch.setattr(Leadership, "maybe_commit", mutant)


def commit_what_does_not_match(patch: Patch) -> None:
    """A follower commits what the primary says, as far as its own log goes, whether or not that is the same."""
    real = Raft._append_entries

    def mutant(self: Raft, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        real(self, now, source, message)
        place = self.log.position_at(message.prev_log_index)
        if place is not None and place.digest == message.prev_log_digest:
            self.log.commit_to(max(self.log.commit_index, min(message.leader_commit, self.log.last_index)))

    patch.setattr(Raft, "_append_entries", mutant)


def end_the_log_at_each_message(patch: Patch) -> None:
    """A follower cuts away what lies behind the entries of a message, though it may be an old one."""
    real = Raft._append_entries

    def mutant(self: Raft, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        real(self, now, source, message)
        end = message.prev_log_index + len(message.entries)
        if message.entries and self.log.base.index < end < self.log.last_index:
            self.persist([self._truncate_after(end)])

    patch.setattr(Raft, "_append_entries", mutant)


def begin_without_an_entry(patch: Patch) -> None:
    """A reign begins without an entry of its own: what was committed before is not known."""
    real = RegistryMachine._propose

    def mutant(self: RegistryMachine, body: entries.Body, waiters: Any) -> None:
        if not isinstance(body, entries.TermStarted):
            real(self, body, waiters)
            return
        self.raft.transition(Trigger.FIRST_COMMIT)
        if self._group_formed:
            self._on_group_formed(messages.GroupFormed())

    patch.setattr(RegistryMachine, "_propose", mutant)


def keep_old_proposals(patch: Patch) -> None:
    """A deposed primary goes on waiting for what it proposed, by index."""
    patch.setattr(RegistryMachine, "_on_leadership_lost", lambda self: None)


def write_without_the_group(patch: Patch) -> None:
    """Writes open as soon as reads do."""
    real = RegistryMachine._on_own_entry_committed

    def mutant(self: RegistryMachine, entry: Any) -> None:
        real(self, entry)
        if isinstance(entry.body, entries.TermStarted):
            self._on_group_formed(messages.GroupFormed())

    patch.setattr(RegistryMachine, "_on_own_entry_committed", mutant)


# --- reads, answers, watches ------------------------------------------------------------------------------------------


def read_without_asking(patch: Patch) -> None:
    """A primary reads without asking whether it still is one."""
    patch.setattr(ReadIndex, "add", lambda self, now, leadership, waiter, read: read())


def answer_a_past_reign(patch: Patch) -> None:
    """A message of an old epoch is refused like one that does not fit: with its round, in the epoch of now."""
    real = Raft._handle_append_entries

    def mutant(self: Raft, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        if message.term < self.current_term:
            self._reject_append(source, message.round)
        else:
            real(self, now, source, message)

    _handled(patch, peer_messages.AppendEntries, mutant)


def join_the_round_under_way(patch: Patch) -> None:
    """A read is exact when the round is answered that began before it came."""
    real = Leadership.request_read_round

    def mutant(self: Leadership, now: float) -> int:
        return self.round if self.confirmed_round < self.round else real(self, now)

    patch.setattr(Leadership, "request_read_round", mutant)


def remember_no_answers(patch: Patch) -> None:
    """A retry is done again."""
    patch.setattr(Store, "_retain_outcome", lambda self, request, answer: answer)


def snapshot_without_answers(patch: Patch) -> None:
    """A snapshot does not hold the answers to request ids."""
    real = Store.to_image
    patch.setattr(Store, "to_image", lambda self: msgspec.structs.replace(real(self), requests=[]))


def forget_that_answers_were_forgotten(patch: Patch) -> None:
    """A retry whose answer is no longer known is done again."""
    real = Store._retain_outcome

    def mutant(self: Store, request: str, answer: Any) -> Any:
        found = real(self, request, answer)
        self.evicted_index = 0
        return found

    patch.setattr(Store, "_retain_outcome", mutant)


def skip_a_revision(patch: Patch) -> None:
    """A watcher that comes to another primary misses the revision at which it goes on."""
    real = RegistryMachine._handle_watch

    def mutant(self: RegistryMachine, question: messages.Watch, waiter: Any) -> None:
        later = question.from_revision + (self.epoch > 2 and question.from_revision > 0)
        real(self, msgspec.structs.replace(question, from_revision=later), waiter)

    _asked(patch, messages.Watch, mutant)


# --- servers and copies -----------------------------------------------------------------------------------------------


def count_who_was_before(patch: Patch) -> None:
    """The servers that an entry names are in force when it is committed, not when it is appended."""

    def mutant(self: Log) -> Any:
        return next(servers for index, servers in reversed(self._configurations) if index <= max(self.commit_index, 0))

    patch.setattr(Log, "configuration", property(mutant))


def change_two_at_once(patch: Patch) -> None:
    """A change of the servers is taken while another is under way."""

    def mutant(self: Leadership, store: Store, question: messages.ChangeServers, now: float) -> Any:
        return membership.apply_change(self._raft.log.configuration, question.change, question.server)

    patch.setattr(Leadership, "plan_membership_change", mutant)


def change_before_the_reign_is_settled(patch: Patch) -> None:
    """A change of the servers is taken before an entry of the own epoch is committed."""
    real = RegistryMachine._handle_change_servers

    def mutant(self: RegistryMachine, question: messages.ChangeServers, waiter: Any) -> None:
        self.__dict__["_require_established_leader"] = lambda: None
        try:
            real(self, question, waiter)
        finally:
            del self.__dict__["_require_established_leader"]

    _asked(patch, messages.ChangeServers, mutant)


def count_learners(patch: Patch) -> None:
    """A learner's copy counts as a voter's would."""
    real = Leadership.on_configuration_changed

    def mutant(self: Leadership, now: float) -> None:
        real(self, now)
        self._other_voters = list(self.followers)

    patch.setattr(Leadership, "on_configuration_changed", mutant)


def damaged_copies_vote(patch: Patch) -> None:
    """A copy that is not sound votes, and promises to."""
    real = Raft.receive

    def mutant(self: Raft, now: float, source: int, message: Any) -> None:
        if self.state is State.DAMAGED and isinstance(message, peer_messages.RequestVote | peer_messages.PreVote):
            Election.handlers[type(message)](self.election, now, source, message)
        else:
            real(self, now, source, message)

    patch.setattr(Raft, "receive", mutant)


def believe_earlier_lives(patch: Patch) -> None:
    """What a copy acknowledged before it was damaged still counts."""

    def mutant(self: Progress, life: int, round: int, newest: int) -> bool:
        self.run_id, self.round = life, max(self.round, round)
        return True

    patch.setattr(Progress, "accept_response", mutant)


def fill_before_the_note(patch: Patch) -> None:
    """A damaged copy is filled with any state, also one that does not hold the note of its damage."""
    real = Leadership._maybe_send_snapshot

    def mutant(self: Leadership, now: float, number: int, progress: Progress) -> None:
        progress.rebuild_min_index = progress.rebuild_min_index or self._raft.log.commit_index
        real(self, now, number, progress)

    patch.setattr(Leadership, "_maybe_send_snapshot", mutant)


def _handled(patch: Patch, kind: Any, mutant: Any) -> None:
    patch.setitem(Election.handlers if kind in Election.handlers else Raft._handlers, kind, mutant)


def _asked(patch: Patch, kind: type[Any], mutant: Any) -> None:
    questions: dict[type[Any], Any] = RegistryMachine._request_handlers
    patch.setitem(questions, kind, mutant)


MISTAKES: tuple[Plant, ...] = (
    say_before_the_sync,
    acknowledge_what_was_only_heard,
    count_the_own_copy_unsynced,
    forget_the_vote,
    write_no_cut,
    acknowledge_a_snapshot_unsynced,
    forget_what_is_committed,
    vote_for_any_log,
    vote_twice,
    count_votes_of_any_epoch,
    half_is_a_majority,
    stand_without_asking_first,
    wait_equally_long,
    lead_without_a_majority,
    learners_keep_their_vote,
    hear_a_lower_generation,
    take_over_when_told_long_ago,
    hand_over_at_once,
    count_copies_of_old_epochs,
    commit_what_does_not_match,
    end_the_log_at_each_message,
    begin_without_an_entry,
    keep_old_proposals,
    write_without_the_group,
    read_without_asking,
    answer_a_past_reign,
    join_the_round_under_way,
    remember_no_answers,
    snapshot_without_answers,
    forget_that_answers_were_forgotten,
    skip_a_revision,
    count_who_was_before,
    change_two_at_once,
    change_before_the_reign_is_settled,
    count_learners,
    damaged_copies_vote,
    believe_earlier_lives,
    fill_before_the_note,
)
