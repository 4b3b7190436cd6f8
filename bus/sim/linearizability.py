"""Consistency checkers for histories of key-value operations. Each raises `NotLinearizable` on a violation.

`check_registers` searches for a linearization of each key (Wing and Gong 1993, with Lowe's memoization, 2017).
`check_transactions` checks strict serializability in revision order. `check_watch` checks one watcher's batches.

A revision counts the transactions that changed something. A key's `mod_revision` is the revision of its last change, or
0 if it is absent. An operation without a response (`returned` is None) may take effect at any later time, or never.
Unique values make the checks strongest. Times may have any unit, and intervals that touch overlap.
"""

from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Container, Hashable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any, Literal, NamedTuple

UNKNOWN_REVISION = -1  # The revision of a value whose writer got no response.
UNREAD = "never read"
Item = tuple[Hashable, int]  # value and mod_revision
ABSENT: Item = (None, 0)
Branch = tuple[tuple[str, Hashable], ...]  # (key, value) pairs; the value None deletes the key.


class NotLinearizable(AssertionError):
    """No order of the operations explains their results. The message names one that does not fit."""


# --- one key at a time ----------------------------------------------------------------------------------------------


class Register(NamedTuple):
    """An operation on one key.

    `value` is the value written or read (None: absent). `revision` is the revision returned by a write, or the
    `mod_revision` read by a get. A "cas" writes only if `mod_revision` equals `expected`, and reports it in
    `succeeded`.
    """

    key: str
    kind: Literal["put", "delete", "get", "cas"]
    called: float
    returned: float | None
    value: Hashable = None
    revision: int = 0
    expected: int = 0
    succeeded: bool = True
    client: str = ""

    def __str__(self) -> str:
        end = "…" if self.returned is None else f"{self.returned:.6f}"
        request = f"{self.kind} {self.key}" + (f" if {self.expected}" if self.kind == "cas" else "")
        result = "no answer" if self.returned is None else f"{self.succeeded} at {self.revision}"
        return f"[{self.called:.6f} {end}] {self.client} {request} {self.value!r}: {result}"


def check_registers(operations: Iterable[Register]) -> int:
    """Check each key independently and return the number of operations."""
    by_key: dict[str, list[Register]] = defaultdict(list)
    for operation in operations:
        by_key[operation.key].append(operation)
    for key in sorted(by_key):
        _check_register(by_key[key])
    return sum(map(len, by_key.values()))


def _apply_completed(state: Item, operation: Register) -> Item | None:
    """Return the state after a completed operation, or None if it could not have had its result in this state."""
    kind, revision = operation.kind, operation.revision
    value, mod_revision = state
    if kind == "get":
        same = value == operation.value and mod_revision in (revision, UNKNOWN_REVISION)
        return (value, revision) if same else None
    if kind == "put":
        return (operation.value, revision) if revision > mod_revision else None
    if kind == "delete":
        return ABSENT if revision >= mod_revision else None
    if not operation.succeeded:
        return state if mod_revision != operation.expected else None
    return (
        (operation.value, revision)
        if mod_revision in (operation.expected, UNKNOWN_REVISION) and revision > mod_revision
        else None
    )


def _apply_indeterminate(state: Item, operation: Register) -> Item | None:
    """Return the state after an operation without a response, or None if it would change nothing in this state."""
    if operation.kind == "delete":
        return ABSENT if state != ABSENT else None
    if operation.kind == "cas" and state[1] not in (operation.expected, UNKNOWN_REVISION):
        return None
    return (operation.value, UNKNOWN_REVISION)


def _split_by_outcome(operations: Sequence[Register]) -> tuple[list[Register], list[Register]]:
    """Return the operations whose outcome is known, and those whose outcome is not.

    If a value was read and has only one writer, that write took effect at the revision that was read, before the read
    returned. A write that nobody read can only make a comparison fail, so all such writes are interchangeable.
    """
    completed = [op for op in operations if op.returned is not None]
    indeterminate: list[Register] = []
    reads: dict[Hashable, Register] = {}
    for operation in sorted((op for op in completed if op.kind == "get"), key=lambda op: op.returned or 0.0):
        reads.setdefault(operation.value, operation)
    writers = Counter(op.value for op in operations if op.kind in ("put", "cas"))
    for operation in operations:
        if operation.returned is not None or operation.kind == "get":
            continue
        read = reads.get(operation.value) if operation.kind != "delete" else None
        if read is not None and writers[operation.value] == 1:
            completed.append(operation._replace(returned=read.returned, revision=read.revision))
        else:
            indeterminate.append(
                operation if read is not None or operation.kind == "delete" else operation._replace(value=UNREAD)
            )
    return completed, indeterminate


class _Search:
    """A depth-first search for a linearization, over a linked list of calls and returns.

    Operations without a response are tried only when nothing else fits. A state is pruned if it was already reached
    with a subset of them. `done` and `used` are bit sets of the completed and of the indeterminate operations that have
    been linearized.
    """

    def __init__(self, operations: Sequence[Register]) -> None:
        completed, indeterminate = _split_by_outcome(operations)
        self.completed = sorted(completed, key=lambda op: op.called)
        self.indeterminate = sorted(indeterminate, key=lambda op: op.called)
        writes = [
            index for index, op in enumerate(self.completed) if op.kind == "put" or (op.kind == "cas" and op.succeeded)
        ]
        writes.sort(key=lambda index: self.completed[index].revision)
        self.write_rank = {
            index: rank for rank, index in enumerate(writes)
        }  # Revisions increase, which fixes the order of writes.
        self.write_revisions = [*(self.completed[index].revision for index in writes), float("inf")]
        events = [(op.called, 0, index) for index, op in enumerate(self.completed)]
        events += [(op.returned or 0.0, 1, index) for index, op in enumerate(self.completed)]
        events.sort()
        events = [
            event
            for _, group in groupby(events, key=lambda event: event[1])
            for event in sorted(group, key=self._search_order)
        ]
        # `~index` marks an operation's return.
        self.events = [index if side == 0 else ~index for _, side, index in events]
        self.next = [*range(1, len(events) + 1), 0]  # The extra last position is both the head and the end of the list.
        self.previous = [len(events), *range(len(events))]
        self.positions: list[list[int]] = [[0, 0] for _ in self.completed]
        for position, (_, side, index) in enumerate(events):
            self.positions[index][side] = position
        self.reached: dict[tuple[int, Item], list[int]] = {}

    def _search_order(self, event: tuple[float, int, int]) -> tuple[float, bool]:
        """Order consecutive calls by revision, which is usually the order in which they took effect."""
        time, side, index = event
        operation = self.completed[index]
        return (time, False) if side else (operation.revision, operation.kind == "get")

    def run(self) -> Register | None:
        """Return None if there is a linearization, or else an operation that none explains."""
        head = len(self.events)
        state, done, used, linearized, writes_done = ABSENT, 0, 0, 0, 0
        deepest, stuck = -1, None
        # The choices made: a list position, or `~index` of an indeterminate operation, with the state before it.
        trail: list[tuple[int, Item, int, int]] = []
        # `next_candidate` is the first indeterminate operation that is still to be tried in this state.
        position, next_candidate = self.next[head], 0
        while position != head:
            operation = self.events[position]
            if operation >= 0:
                rank = self.write_rank.get(operation)
                after = self._apply(operation, state, writes_done)
                if after is not None and self._visit(done | 1 << operation, after, used):
                    trail.append((position, state, done, used))
                    self._unlink(operation)
                    state, done, linearized = after, done | 1 << operation, linearized + 1
                    writes_done += rank is not None
                    position, next_candidate = self.next[head], 0
                else:
                    position = self.next[position]
                continue
            blocking = self.completed[~operation]
            if linearized > deepest:
                deepest, stuck = linearized, blocking
            candidate = self._next_indeterminate(state, done, used, next_candidate, blocking)
            if candidate is not None:
                chosen, after = candidate
                trail.append((~chosen, state, done, used))
                state, used = after, used | 1 << chosen
                position, next_candidate = self.next[head], 0
                continue
            while True:  # Nothing fits before this return, so backtrack.
                if not trail:
                    return stuck
                last_choice, previous_state, done, used = trail.pop()
                was_unchanged, state = state == previous_state, previous_state
                if last_choice < 0:
                    # Go back to the first return in the list, where that choice was made.
                    next_candidate = ~last_choice + 1
                    position = self.next[head]
                    while self.events[position] >= 0:
                        position = self.next[position]
                    break
                operation = self.events[last_choice]
                self._relink(operation)
                linearized -= 1
                writes_done -= operation in self.write_rank
                position, next_candidate = self.next[last_choice], 0
                if not (was_unchanged and self._is_read_only(operation)):
                    break  # A read that fitted here need not be tried later, so backtracking continues past it.
        return None

    def _apply(self, operation: int, state: Item, writes_done: int) -> Item | None:
        """Return the state after an operation, or None if it cannot be next."""
        candidate, next_revision = self.completed[operation], self.write_revisions[writes_done]
        if operation in self.write_rank:
            return _apply_completed(state, candidate) if self.write_rank[operation] == writes_done else None
        # A delete or a failed cas returns the store's revision, so it follows every put and successful cas up to that.
        # A get returns the key's own revision, which is compared with the state.
        if candidate.kind != "get" and candidate.revision >= next_revision:
            return None
        return _apply_completed(state, candidate)

    def _is_read_only(self, operation: int) -> bool:
        candidate = self.completed[operation]
        return candidate.kind == "get" or (candidate.kind == "cas" and not candidate.succeeded)

    def _next_indeterminate(
        self, state: Item, done: int, used: int, start: int, blocking: Register
    ) -> tuple[int, Item] | None:
        """Return the index of the next indeterminate operation worth trying, and the state after it."""
        tried: set[tuple[str, Hashable, int]] = set()
        for chosen in range(len(self.indeterminate)):
            operation = self.indeterminate[chosen]
            if operation.called > (blocking.returned or 0.0):
                return None
            signature = (operation.kind, operation.value, operation.expected)
            if used >> chosen & 1 or signature in tried:
                continue
            tried.add(signature)  # The first of several identical operations is as good as any other.
            after = _apply_indeterminate(state, operation) if chosen >= start else None
            if after is not None and self._visit(done, after, used | 1 << chosen):
                return chosen, after
        return None

    def _visit(self, done: int, state: Item, used: int) -> bool:
        """Record a search state. Return False if it was reached before with a subset of `used`."""
        visited = self.reached.setdefault((done, state), [])
        if any(old & used == old for old in visited):
            return False
        visited[:] = [old for old in visited if old & used != used]
        visited.append(used)
        return True

    def _unlink(self, operation: int) -> None:
        for position in self.positions[operation]:
            before, after = self.previous[position], self.next[position]
            self.next[before], self.previous[after] = after, before

    def _relink(self, operation: int) -> None:
        for position in reversed(self.positions[operation]):
            before, after = self.previous[position], self.next[position]
            self.next[before] = self.previous[after] = position


def _check_register(operations: list[Register]) -> None:
    stuck = _Search(operations).run()
    if stuck is None:
        return
    end = stuck.returned or 0.0
    concurrent = [
        op for op in sorted(operations, key=lambda op: op.called) if op.returned is None or op.returned >= stuck.called
    ]
    lines = [f"  {operation}" for operation in concurrent if operation.called <= end and operation is not stuck][:20]
    earlier = [op for op in operations if op.returned is not None and op.returned < stuck.called and op.kind != "get"]
    lines += [f"  {operation} (before)" for operation in sorted(earlier, key=lambda op: op.called)[-5:]]
    raise NotLinearizable(
        "\n".join([f"no order of operations on {stuck.key} explains {stuck}; nearby operations:", *lines])
    )


# --- transactions over many keys ------------------------------------------------------------------------------------


class Transaction(NamedTuple):
    """One transaction: if every `(key, mod_revision)` of `compare` holds then `then`, else `otherwise`."""

    called: float
    returned: float | None
    then: Branch
    compare: tuple[tuple[str, int], ...] = ()
    otherwise: Branch = ()
    revision: int = 0
    succeeded: bool = True

    @property
    def did(self) -> Branch:
        """The branch that was executed, according to the response."""
        return self.then if self.succeeded else self.otherwise


class Read(NamedTuple):
    """A read at a revision: `(value, mod_revision)` per key, or `(None, 0)`. It may be stale unless `exact`."""

    called: float
    returned: float
    revision: int
    found: Mapping[str, Item]
    exact: bool = True


def _executed_keys(transaction: Transaction) -> list[str]:
    """Return the keys that the executed branch of a transaction puts or deletes."""
    return [key for key, _value in transaction.did]


class _WriteHistory:
    """The writes at each revision, as far as the responses reveal them."""

    def __init__(self, transactions: Sequence[Transaction], reads: Sequence[Read]) -> None:
        self.writers: dict[int, Transaction] = {}
        self.keys: dict[str, list[tuple[int, Any]]] = defaultdict(list)  # (revision, value) pairs, in order.
        self.indeterminate = [transaction for transaction in transactions if transaction.returned is None]
        self.delete_only_revisions: set[int] = set()  # Revisions attributed to a transaction that only deletes.
        for transaction in transactions:
            if transaction.returned is not None and any(value is not None for _, value in transaction.did):
                self._record_write(transaction.revision, transaction, transaction.did)
        self._resolve_from_reads(reads)
        self.revisions = sorted(self.writers)
        for versions in self.keys.values():
            versions.sort(key=lambda pair: pair[0])
        self.uncertain_keys = {
            key
            for transaction in self.indeterminate
            for branch in (transaction.then, transaction.otherwise)
            for key, _ in branch
        }
        deletes: dict[int, list[Transaction]] = defaultdict(list)
        for transaction in transactions:
            if transaction.returned is not None and all(value is None for _, value in transaction.did):
                deletes[transaction.revision].append(transaction)
        for revision in sorted(deletes.keys() - self.writers.keys()):
            self._attribute_deletes(revision, sorted(deletes[revision], key=lambda transaction: transaction.called))

    def _attribute_deletes(self, revision: int, completed: list[Transaction]) -> None:
        """Record which of the delete-only transactions that returned `revision` created that revision.

        A transaction that deletes nothing returns the current revision, so several can return the same one. At most one
        of them is the writer, and the others ran after it.
        """
        previous = revision - 1
        present = {key for op in completed for key in _executed_keys(op) if self.mod_revision(key, previous)}
        candidates = [
            op for op in completed if present.intersection(_executed_keys(op)) and self.explains_result(op, previous)
        ]
        if not candidates:
            return
        # A transaction without a response may have deleted the other present keys already.
        certainly_present = {key for key in present if not self.may_have_changed(key, previous)}

        def explains_the_others(candidate: Transaction) -> bool:
            """Whether, after `candidate`, each other transaction would delete nothing and get its recorded result."""
            deleted = set(_executed_keys(candidate))
            remaining = certainly_present - deleted
            return all(
                remaining.isdisjoint(_executed_keys(other)) and self.explains_result(other, revision, deleted)
                for other in completed
                if other is not candidate
            )

        # If none fits, take the earliest, and leave it to `check_comparison` to report the contradiction.
        writer = next(filter(explains_the_others, candidates), candidates[0])
        self.delete_only_revisions.add(revision)
        self.writers[revision] = writer
        for key in _executed_keys(writer):
            insort(self.keys[key], (revision, None), key=lambda pair: pair[0])

    def _record_write(self, revision: int, transaction: Transaction, branch: Branch) -> None:
        if (other := self.writers.get(revision)) is not None:
            raise NotLinearizable(f"two transactions have revision {revision}: {other} and {transaction}")
        self.writers[revision] = transaction
        for key, value in branch:
            self.keys[key].append((revision, value))

    def _resolve_from_reads(self, reads: Sequence[Read]) -> None:
        """Assign revisions to transactions without a response, from reads of the values that only they wrote."""
        by_write: dict[tuple[str, Hashable], list[tuple[Transaction, Branch]]] = defaultdict(list)
        for transaction in self.indeterminate:
            for branch in {transaction.then, transaction.otherwise}:
                for key, value in branch:
                    if value is not None:
                        by_write[key, value].append((transaction, branch))
        for read in reads:
            for key, (value, revision) in read.found.items():
                if not revision or revision in self.writers:
                    continue
                writers = [
                    pair
                    for pair in by_write[key, value]
                    if any(pair[0] is transaction for transaction in self.indeterminate)
                ]
                if not writers:
                    raise NotLinearizable(f"nobody wrote {value!r} to {key} at revision {revision}: {read}")
                transaction, branch = writers[0]
                self._record_write(revision, transaction, branch)
                self.indeterminate = [other for other in self.indeterminate if other is not transaction]

    def at(self, key: str, revision: int) -> Item:
        """Return a key's item as of `revision`, assuming that the indeterminate transactions did nothing."""
        versions = self.keys.get(key, [])
        count = bisect_right(versions, revision, key=lambda pair: pair[0])
        if not count or versions[count - 1][1] is None:
            return ABSENT
        return versions[count - 1][1], versions[count - 1][0]

    def mod_revision(self, key: str, revision: int) -> int:
        """Return the revision of a key's last known write as of `revision`, or 0 if the key is absent."""
        _value, mod_revision = self.at(key, revision)
        return mod_revision

    def may_have_changed(self, key: str, revision: int) -> bool:
        """Whether a transaction without a response may have changed the key since its last known write."""
        if key not in self.uncertain_keys:
            return False
        versions = self.keys.get(key, [])
        known = bisect_right(versions, revision, key=lambda pair: pair[0])
        since = versions[known - 1][0] if known else 0
        # Every revision has one writer. If one since then has no known writer, such a transaction may have made it.
        attributed = bisect_right(self.revisions, revision) - bisect_right(self.revisions, since)
        return attributed < revision - since

    def check_read(self, read: Read) -> None:
        """A read must be the state at the revision that it names."""
        for key, item in read.found.items():
            known = self.at(key, read.revision)
            if item != known and not (item == ABSENT and self.may_have_changed(key, read.revision)):
                raise NotLinearizable(f"{key} was {known} at revision {read.revision}, and was read as {item}: {read}")

    def explains_result(self, transaction: Transaction, revision: int, deleted: Container[str] = ()) -> bool:
        """Whether a transaction's result matches its comparisons as of `revision`, without the `deleted` keys."""
        all_hold, is_uncertain = True, False
        for key, expected in transaction.compare:
            if key in deleted:
                all_hold = all_hold and expected == 0
            elif self.may_have_changed(key, revision):
                is_uncertain = True
            elif self.mod_revision(key, revision) != expected:
                all_hold = False
        return transaction.succeeded == all_hold or (is_uncertain and not transaction.succeeded)

    def check_comparison(self, transaction: Transaction) -> None:
        """A transaction must have succeeded if and only if its comparisons held in the state before it."""
        is_writer = self.writers.get(transaction.revision) is transaction
        # A writer compared against the revision before its own, and any other against the one that it returned.
        if not self.explains_result(transaction, transaction.revision - is_writer):
            raise NotLinearizable(
                f"the result contradicts the comparisons at revision {transaction.revision - is_writer}: {transaction}"
            )
        if not is_writer:
            for key, value in transaction.did:  # It wrote nothing, so it can only have deleted keys that were absent.
                if value is not None or (
                    self.at(key, transaction.revision) != ABSENT
                    and not self.may_have_changed(key, transaction.revision)
                ):
                    raise NotLinearizable(
                        f"it changed nothing, and {key} was there at revision {transaction.revision}: {transaction}"
                    )


def check_transactions(transactions: Iterable[Transaction], reads: Iterable[Read] = ()) -> int:
    """Check that revision order explains every result and agrees with real time; return the number of operations.

    `reads` must not include keys written by anything other than these transactions.
    """
    history, all_reads = list(transactions), list(reads)
    changes = _WriteHistory(history, all_reads)
    for snapshot in all_reads:
        changes.check_read(snapshot)
    for transaction in history:
        if transaction.returned is not None:
            changes.check_comparison(transaction)
    # Each entry has the call and return times, the revision, the minimum increase over earlier revisions, and the
    # operation.
    ordered: list[tuple[float, float | None, int, int, Any]] = []
    written_at = {id(entry): revision for revision, entry in changes.writers.items()}
    for entry in history:
        revision = written_at.get(id(entry), entry.revision)
        if entry.returned is not None or id(entry) in written_at:
            ordered.append(
                (
                    entry.called,
                    entry.returned,
                    revision,
                    id(entry) in written_at and revision not in changes.delete_only_revisions,
                    entry,
                )
            )
    ordered += [(entry.called, entry.returned, entry.revision, 0, entry) for entry in all_reads if entry.exact]
    _check_real_time(ordered)
    return len(history) + len(all_reads)


def _check_real_time(ordered: list[tuple[float, float | None, int, int, Any]]) -> None:
    """Check that revisions agree with real time.

    An operation that returned before another was called must have a lower revision, or the same one if the later
    operation changed nothing.
    """
    ends = sorted(
        ((end, revision, operation) for _, end, revision, _, operation in ordered if end is not None),
        key=lambda entry: entry[0],
    )
    times = [end for end, _, _ in ends]
    # For each prefix of `ends`, this has the index of the operation with the highest revision.
    highest: list[int] = []
    for index, (_, revision, _) in enumerate(ends):
        highest.append(index if not highest or revision > ends[highest[-1]][1] else highest[-1])
    for called, _, revision, step, operation in ordered:
        earlier_count = bisect_left(times, called)
        if earlier_count and ends[highest[earlier_count - 1]][1] + step > revision:
            raise NotLinearizable(
                f"{operation} came after {ends[highest[earlier_count - 1]][2]} was answered, and is older"
            )


# --- watches --------------------------------------------------------------------------------------------------------


def check_watch(
    prefix: str, start: int, batches: Iterable[Mapping[str, Any]], changes: Mapping[int, Sequence[tuple[str, Any]]]
) -> int:
    """Check a watcher's batches `{from, to, events}` from revision `start`; return the last revision covered.

    Batches must be contiguous and contain each of the `changes` under the prefix once, in order (value None: deleted).
    A batch `{from, compacted}` skips ahead to `compacted`.
    """
    next_revision = start
    for batch in batches:
        if batch["from"] != next_revision:
            raise NotLinearizable(f"a watch of {prefix} resumes at {batch['from']}, not at {next_revision}")
        if "compacted" in batch:
            if batch["compacted"] <= next_revision:
                raise NotLinearizable(f"a watch of {prefix} from {next_revision} was sent back to {batch['compacted']}")
            next_revision = batch["compacted"]
            continue
        expected = [
            (revision, key, value)
            for revision in range(next_revision, batch["to"] + 1)
            for key, value in changes.get(revision, ())
            if key.startswith(prefix)
        ]
        actual = [(event["revision"], event["key"], event["value"]) for event in batch["events"]]
        if actual != expected:
            raise NotLinearizable(f"a watch of {prefix} from {next_revision} got {actual}, not {expected}")
        next_revision = batch["to"] + 1
    return next_revision - 1
