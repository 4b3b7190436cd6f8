"""Checks the invariants of docs/internals/invariants.md at every step of a simulated registry, across all its servers.

The checker relies on disks, writes and messages. From a server it takes only its role, its commit index, and its state
hash and revision. `written` models what each server has asked its disk to write, and `disks` what is durable. Each
entry is checked only once, to keep a step cheap.
"""

from collections import Counter
from typing import Any

from covey.bus.machine import Asked, Effect, Notify, Persist, Reply, Send
from covey.components.registry import messages
from covey.components.registry.raft import peer_messages
from covey.components.registry.raft.states import State
from covey.components.registry.state import entries, records, snapshot_codec
from covey.components.registry.state.jobs import Computation
from covey.errors import CoveyError, KeyNotFound, NotPrimary

from support.registry.reference_model import ReferenceModel
from support.registry.results import to_plain
from support.registry.simulated_disk import ReplicaDisk, ReplicaModel


class InvariantChecker:
    """Observes every step. `counts` records what happened, for reports and for tests of the simulation's coverage."""

    def __init__(self, model: ReferenceModel, requests: dict[int, Any]) -> None:
        self.model = model
        self.requests = requests  # By request number.
        self.counts: Counter[str] = Counter()
        self.disks: dict[int, ReplicaDisk] = {}
        self.written: dict[int, ReplicaModel] = {}
        self.leaders: dict[tuple[int, int], int] = {}
        self.leader_history: list[tuple[int, int]] = []  # Term and node.
        self._entries: dict[bytes, tuple[bytes, bytes]] = {}  # The previous digest and the record, by digest.
        self._digests: dict[tuple[int, int, int], bytes] = {}  # By generation, term and index.
        self._holders: dict[bytes, set[int]] = {}  # The servers that have ever held an entry durably, by digest.
        self._states: dict[int, tuple[int, int]] = {}  # The state hash and revision, by index.
        # For each term, the highest index that was first seen committed in it.
        self._commits: list[tuple[int, int]] = []
        self._commit_indexes: dict[int, int] = {}
        self._leading_terms: dict[int, int] = {}  # By node.
        self._damaged: dict[int, bool] = {}
        self._backlogged: set[int] = set()  # The servers with committed entries that they have not applied.
        self._min_revisions: dict[int, int] = {}  # What was committed when a linearizable read arrived, by request.

    # --- servers ---

    def add_disk(self, node: int, disk: ReplicaDisk) -> None:
        """Start observing a server's disk."""
        self.disks[node] = disk
        disk.on_durable = lambda data, kind: self._on_durable(node, data, kind)

    def on_start(self, node: int) -> None:
        """Reset a server's state to what its disk holds."""
        self.written[node] = self.disks[node].replica.clone()
        self._commit_indexes.pop(node, None)
        self._leading_terms.pop(node, None)
        self._damaged.pop(node, None)
        if node in self._backlogged:
            self._backlogged.remove(node)
            self.counts["restarts with a backlog"] += 1

    def _on_durable(self, node: int, data: bytes, kind: int) -> None:
        if kind < records.SEGMENT:
            self._holders.setdefault(data[-records.DIGEST_BYTES :], set()).add(node)
        elif kind == records.SNAPSHOT:
            self._holders.setdefault(self.disks[node].replica.base_digest, set()).add(node)

    # --- steps ---

    def step(self, node: int, machine: Any, event: Any, effects: list[Effect]) -> None:
        """Check the effects of one input."""
        raft = machine.raft
        if isinstance(event, messages.DiskSpaceExhausted):
            self._on_disk_full(node, machine)
        elif isinstance(event, Asked) and getattr(event.question, "consistency", "") == "linear":
            self._min_revisions[event.request] = self.model.revisions[-1]
        for effect in effects:
            if isinstance(effect, Persist):
                self._check_persist(node, machine, effect)
        if raft.is_leader:
            if self._leading_terms.get(node) != raft.current_term:
                self._check_new_leader(node, machine)
        elif self._leading_terms.pop(node, 0):
            self.counts["leaderships ended"] += 1
            self.counts["leaderships ended with a backlog"] += node in self._backlogged
        if raft.log.commit_index != self._commit_indexes.get(node):
            self._check_commit(node, machine)
        self._check_state(node, machine)
        for effect in effects:
            if isinstance(effect, Send):
                if (check := self._message_checks.get(type(effect.message))) is not None:
                    check(self, node, machine, effect.to.node, effect.message)
            elif isinstance(effect, Reply):
                self._check_reply(effect)
            elif isinstance(effect, Notify):
                self.counts[f"notified {effect.what}"] += 1
                if effect.what == "snapshot":
                    self._check_local_snapshot(node, machine, bytes(effect.body))

    # --- disk writes ---

    def _on_disk_full(self, node: int, machine: Any) -> None:
        """Discard the writes in flight. A single server may reuse their indexes."""
        written, durable = self.written[node], self.disks[node].replica
        if len(written.configuration.voters) == 1 and not written.configuration.learners:
            for index, (term, _, _) in enumerate(written.log, written.base + 1):
                if index > durable.last_index:
                    self._digests.pop((written.generation, term, index), None)
        self.written[node] = durable.clone()
        self.counts["full disks"] += 1

    def _check_persist(self, node: int, machine: Any, effect: Persist) -> None:
        replica = self.written[node]
        for data in effect.data:
            previous_last, was_damaged = replica.last_index, replica.damaged
            if records.kind_of(data) == records.SNAPSHOT and machine.raft.state is not State.DAMAGED:
                self._check_snapshot_install(node, data)
            kind = replica.apply_record(data)
            if kind < records.SEGMENT:
                self._check_appended_entry(node, machine, replica, data, kind)
            elif kind == records.TRUNCATION and replica.last_index < previous_last:
                self.counts["logs truncated"] += 1
                assert not machine.raft.is_leader or self._leading_terms.get(node) != machine.raft.current_term, (
                    f"INV-2: primary {node} truncated its own log at {replica.last_index}"
                )
            elif kind == records.SNAPSHOT:
                self.counts["replicas rebuilt" if was_damaged else "snapshots installed"] += 1
                assert replica.generation == self.model.generation, (
                    f"INV-17: {node} took a snapshot of generation {replica.generation}"
                )
                digest = self.model.digest_at(replica.base)
                assert digest == replica.base_digest, (
                    f"INV-5: {node} took a snapshot at {replica.base} that differs from the committed log"
                )

    def _check_snapshot_install(self, node: int, snapshot: bytes) -> None:
        """A snapshot must not replace a log that contains it and extends beyond it."""
        durable, record = self.disks[node].replica, records.decode_trusted(snapshot)
        is_longer = not durable.damaged and durable.last_index > record.index > durable.base
        same = is_longer and durable.digest_at(record.index) == record.payload[: records.DIGEST_BYTES]
        assert not same, (
            f"INV-6: {node} discards the entries up to {durable.last_index} for a snapshot at {record.index}"
        )

    def _check_local_snapshot(self, node: int, machine: Any, snapshot: bytes) -> None:
        """INV-5: a snapshot holds the state and the digest of its index, whatever happened while it was encoded."""
        index = records.index_of(snapshot)
        assert machine.raft.state is not State.DAMAGED and index >= machine.raft.log.base.index, (
            f"INV-5: {node} writes the snapshot at {index} of a replica that it no longer has"
        )
        try:
            store, digest = Computation(snapshot_codec.decode(snapshot, machine.settings)).finish()
        except ValueError as error:
            raise AssertionError(f"INV-5: {node} wrote an invalid snapshot: {error}") from None
        if store.generation == self.model.generation:
            expected = (index, self.model.digest_at(index), self._states[index])
            assert (store.index, digest, (store.state_hash, store.revision)) == expected, (
                f"INV-5: the snapshot of {node} is not the state at {index}"
            )
        self.counts["snapshots overtaken by entries"] += index < machine.store.index

    def _check_appended_entry(self, node: int, machine: Any, replica: ReplicaModel, data: bytes, kind: int) -> None:
        term, digest, _ = replica.log[-1]
        position = (replica.generation, term, replica.last_index)
        known = self._digests.setdefault(position, digest)
        assert known == digest, f"INV-3: two entries {term}.{replica.last_index}, one of them in the log of {node}"
        if digest not in self._entries:
            self._entries[digest] = (replica.log[-2][1] if len(replica.log) > 1 else replica.base_digest, data)
        if kind == entries.CONFIGURATION_KIND and machine.raft.is_leader and term == machine.raft.current_term:
            (change_index, old), (_, new) = replica.configurations[-2], replica.configurations[-1]
            assert change_index <= self.model.last_index, (
                f"INV-16: {node} changes the servers while the change at {change_index} is in progress"
            )
            assert len({*old.voters} ^ {*new.voters}) <= 1, f"INV-16: {node} changes more than one voter: {old}, {new}"
            assert self.model.term_at(self.model.last_index) >= term, (
                f"INV-16: {node} changes the membership before its first commit"
            )
            self.counts["membership changes"] += 1
            if set(new.voters) & set(old.learners):
                self.counts["learners promoted"] += 1
        elif kind == entries.KINDS[entries.ReplicaDamaged]:
            self.counts["damage recorded"] += 1

    # --- elections and commits ---

    def _check_new_leader(self, node: int, machine: Any) -> None:
        """INV-1: each term has one leader. INV-4: it has every entry that earlier terms committed."""
        raft = machine.raft
        term, replica = raft.current_term, self.written[node]
        self._leading_terms[node] = term
        other = self.leaders.setdefault((raft.generation, term), node)
        assert other == node, f"INV-1: {other} and {node} both lead in term {term} of generation {raft.generation}"
        assert raft.generation == self.model.generation, f"INV-17: {node} leads in generation {raft.generation}"
        self.counts["leaders elected"] += 1
        self.counts["leaders elected with a backlog"] += node in self._backlogged
        if self.leader_history and self.leader_history[-1][1] != node:
            self.counts["changes of primary"] += 1
        self.leader_history.append((term, node))
        index = max(
            (index for commit_term, index in self._commits if commit_term < term), default=self.model.first_index
        )
        assert replica.last_index >= index, (
            f"INV-4: {node} leads in term {term} and lacks entry {index}, which was committed"
        )
        if (digest := replica.digest_at(index)) is not None:
            assert digest == self.model.digest_at(index), (
                f"INV-4: {node} leads in term {term} with another entry {index}"
            )

    def _check_commit(self, node: int, machine: Any) -> None:
        """INV-5 and INV-9: committed entries are identical everywhere and durable on a majority. INV-6: they stay."""
        raft, model = machine.raft, self.model
        index, previous_commit = raft.log.commit_index, self._commit_indexes.get(node)
        if raft.generation != model.generation or not index:
            assert raft.state is State.DAMAGED or previous_commit is None or index == previous_commit, (
                f"INV-17: {node} commits {index}"
            )
            self._commit_indexes[node] = index
            return
        damaged = raft.state is State.DAMAGED
        assert damaged or previous_commit is None or index > previous_commit, (
            f"INV-6: {node} moved its commit index from {previous_commit} to {index}"
        )
        self._commit_indexes[node] = index
        position = raft.log.position_at(index)
        assert position is not None, f"{node} lacks entry {index}"
        if index > model.last_index:
            self._extend_model(node, machine, index, position.digest)
        assert model.digest_at(index) == position.digest, f"INV-5: {node} committed another entry {index}"

    def _check_state(self, node: int, machine: Any) -> None:
        """INV-5: the state at an applied index is the same everywhere."""
        store, index = machine.store, machine.store.index
        if index < machine.raft.log.commit_index:
            self._backlogged.add(node)
            self.counts["steps with a backlog"] += 1
        else:
            self._backlogged.discard(node)
        if machine.raft.generation != self.model.generation or not index:
            return
        state = (store.state_hash, store.revision)
        assert self._states.setdefault(index, state) == state, f"INV-5: {node} has another state at {index}"
        assert store.revision == self.model.revision_at(index), (
            f"INV-5: {node} counts revision {store.revision} at {index}"
        )

    def _extend_model(self, node: int, machine: Any, index: int, digest: bytes) -> None:
        model, raft = self.model, machine.raft
        new_entries: list[bytes] = []
        cursor = digest
        while len(new_entries) < index - model.last_index:
            assert cursor in self._entries, f"INV-9: {node} commits {index}, and no server wrote it"
            cursor, data = self._entries[cursor]
            new_entries.append(data)
        assert cursor == model.digests[-1], f"INV-5: {node} commits {index} after a different entry {model.last_index}"
        voters = raft.log.configuration.voters
        holders = self._holders.get(digest, set()) & set(voters)
        assert len(holders) > len(voters) // 2, f"INV-9: {node} commits {index}, which only {holders} of {voters} hold"
        if node not in holders:
            self.counts["committed without the primary's disk"] += 1
        for data in reversed(new_entries):
            model.apply_entry(data)
        term = raft.current_term
        assert not self._commits or term >= self._commits[-1][0] or not raft.is_leader, (
            f"INV-1: {node} commits {index} in term {term}, {self._commits[-1][0]} did before"
        )
        self._commits.append((max(term, self._commits[-1][0] if self._commits else 0), index))
        if len(self._commits) > 1 and self._commits[-2][0] == self._commits[-1][0]:
            del self._commits[-2]

    # --- messages ---

    def _require_intact(self, node: int, machine: Any, action: str) -> None:
        is_damaged = self.disks[node].damage or machine.raft.state is State.DAMAGED
        assert not is_damaged, f"INV-8: {node} has no intact replica and {action}"

    def _check_vote_response(
        self, node: int, machine: Any, to: int, message: peer_messages.RequestVoteResponse
    ) -> None:
        if not message.vote_granted:
            self.counts["votes refused"] += 1
            return
        self.counts["votes given"] += 1
        self._require_intact(node, machine, f"votes for {to}")
        durable_vote = self.disks[node].replica.votes.get(message.term)
        assert durable_vote == to, f"INV-7: {node} votes for {to} in term {message.term}, its disk has {durable_vote}"

    def _check_pre_vote_response(
        self, node: int, machine: Any, to: int, message: peer_messages.PreVoteResponse
    ) -> None:
        self.counts["pre-votes given" if message.vote_granted else "pre-votes refused"] += 1
        if message.vote_granted:
            self._require_intact(node, machine, f"would vote for {to}")

    def _check_request_vote(self, node: int, machine: Any, to: int, message: peer_messages.RequestVote) -> None:
        self._require_intact(node, machine, "campaigns")
        durable_vote = self.disks[node].replica.votes.get(message.term)
        assert durable_vote == node, (
            f"INV-7: {node} campaigns in term {message.term}, its disk has a vote for {durable_vote}"
        )
        if message.is_transfer:
            self.counts["transfer elections"] += 1

    def _check_pre_vote(self, node: int, machine: Any, to: int, message: peer_messages.PreVote) -> None:
        self._require_intact(node, machine, "starts a pre-vote")

    def _check_append_entries(self, node: int, machine: Any, to: int, message: peer_messages.AppendEntries) -> None:
        leader = self.leaders.get((message.generation, message.term))
        assert leader == node, f"INV-1: {node} sends entries of term {message.term}, in which {leader} leads"

    def _check_append_response(
        self, node: int, machine: Any, to: int, message: peer_messages.AppendEntriesResponse
    ) -> None:
        if not message.success:
            self.counts["appends rejected"] += 1
            return
        self._require_intact(node, machine, f"has entry {message.match_index}")
        durable, written = self.disks[node].replica, self.written[node]
        assert durable.last_index >= message.match_index, (
            f"INV-7: {node} acknowledges {message.match_index}, its disk ends at {durable.last_index}"
        )
        if message.match_index > max(durable.base, written.base):
            same = durable.digest_at(message.match_index) == written.digest_at(message.match_index)
            assert same, f"INV-7: {node} acknowledges {message.match_index}, its disk has another entry there"

    def _count_timeout_now(self, node: int, machine: Any, to: int, message: peer_messages.TimeoutNow) -> None:
        self.counts["transfers started"] += 1

    _message_checks: dict[type[Any], Any] = {
        peer_messages.RequestVoteResponse: _check_vote_response,
        peer_messages.PreVoteResponse: _check_pre_vote_response,
        peer_messages.RequestVote: _check_request_vote,
        peer_messages.PreVote: _check_pre_vote,
        peer_messages.AppendEntries: _check_append_entries,
        peer_messages.AppendEntriesResponse: _check_append_response,
        peer_messages.TimeoutNow: _count_timeout_now,
    }

    # --- responses ---

    def _check_reply(self, effect: Reply) -> None:
        """INV-7, INV-9, INV-14: an acknowledged write is committed with this outcome. INV-10: a read is current."""
        request, result = self.requests.get(effect.request), to_plain(effect.result)
        if (min_revision := self._min_revisions.pop(effect.request, 0)) and isinstance(result, dict | KeyNotFound):
            revision = (result if isinstance(result, dict) else result.details).get("revision", min_revision)
            assert revision >= min_revision, f"INV-10: a read at revision {revision} arrived after {min_revision}"
        if isinstance(request, messages.Transact) and isinstance(result, list):  # It was sent in a `TransactionBatch`.
            assert all(str(item) == str(result[0]) for item in result), "INV-5: one write has two results"
            result = result[0]
        if isinstance(result, CoveyError):
            self.counts[f"answered {result.code}"] += 1
            if isinstance(result, NotPrimary):
                if result.details.get("in_doubt"):
                    self.counts["writes with an unknown outcome"] += 1
                elif isinstance(request, messages.Get | messages.List) and request.consistency == "linear":
                    self.counts["reads redirected"] += 1
            return
        if isinstance(request, messages.Transact):
            outcome = self.model.outcomes.get(request.id)
            assert outcome is not None, f"INV-7: {request.id} was acknowledged but is not committed"
            assert (result["revision"], result["succeeded"]) == outcome[:2], (
                f"INV-14: {request.id}: {result}, not {outcome}"
            )
        elif isinstance(request, messages.AppendSystem):
            outcome = self.model.outcomes.get(request.id)
            assert outcome is not None, f"INV-7: {request.id} was acknowledged but is not committed"
            assert (result["index"], result["epoch"]) == outcome[2:], f"INV-14: {request.id}: {result}, not {outcome}"
            assert result["epoch"] == request.epoch, (
                f"an entry of epoch {request.epoch} was stored in {result['epoch']}"
            )
