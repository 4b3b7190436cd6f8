"""The store, checked against a naive model that keeps the whole state of every revision."""

from hashlib import blake2b
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from covey.components.registry.messages import Get, List, ListSystem
from covey.components.registry.raft.replay import encode_snapshot, recover
from covey.components.registry.requests import queries
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, sorted_map
from covey.components.registry.state.records import SNAPSHOT, decode_single
from covey.components.registry.state.store import Image, Item, Store
from covey.components.registry.storage.contents import Loaded
from covey.errors import BadKey, Compacted, KeyNotFound, TooLarge
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

SMALL_LIMITS = Settings(max_history_revisions=20, max_history_bytes=6000, history_seconds=5.0, max_request_ids=8)
KEYS = ["/app/a", "/app/a/b", "/app/ab", "/app/b", "/nodes/1", "/z"]
PREFIXES = ["/", "/app/a", "/app/a/", "/none"]
keys = st.sampled_from(KEYS)
values = st.one_of(st.none(), st.integers(0, 5).map(lambda n: msgspec.msgpack.encode({"n": n})))
branch = st.dictionaries(keys, values, max_size=3).map(lambda found: tuple(found.items()))


class StoreModel(RuleBasedStateMachine):
    """Keeps every state, change, outcome and system entry."""

    @initialize()
    def begin(self) -> None:
        self.store = Store(SMALL_LIMITS)
        self.states: list[dict[str, tuple[bytes, int, int]]] = [{}]
        self.times = [0]
        self.changes: list[tuple[int, str, bytes | None]] = []
        self.outcomes: list[tuple[str, tuple[int, bool]]] = []
        self.system: dict[tuple[str, str], list[tuple[int, int, bytes]]] = {}
        self.time, self.epoch = 0, 1

    def _apply(self, body: entries.Body) -> Any:
        """Apply an entry and return the outcome of its last request."""
        outcomes = self.store.apply(entries.Entry(self.epoch, self.store.index + 1, self.time, body))
        return outcomes[-1] if outcomes else None

    @rule(
        id=st.sampled_from(["", "r1", "r2", "r3"]),
        compare=st.dictionaries(keys, st.sampled_from(["now", "none", "old"]), max_size=2),
        then=branch,
        otherwise=branch,
    )
    def transact(self, id: str, compare: dict[str, str], then: Any, otherwise: Any) -> None:
        state = self.states[-1]
        comparisons = tuple(
            (key, {"now": state.get(key, (b"", 0, 0))[1], "none": 0, "old": len(self.states) + 3}[expectation])
            for key, expectation in compare.items()
        )
        known = dict(self.outcomes[-SMALL_LIMITS.max_request_ids :])
        outcome = self._apply(entries.Transaction(id, comparisons, then, otherwise))
        if id and id in known:
            assert (outcome.revision, outcome.succeeded) == known[id]
            return
        succeeded = all(state.get(key, (b"", 0, 0))[1] == revision for key, revision in comparisons)
        after, revision, changed = dict(state), len(self.states), False
        for key, value in then if succeeded else otherwise:
            if value is None:
                if after.pop(key, None) is None:
                    continue
            else:
                after[key] = (value, revision, state[key][2] if key in state else revision)
            changed = True
            self.changes.append((revision, key, value))
        if changed:
            self.states.append(after)
            self.times.append(self.time)
        assert (outcome.revision, outcome.succeeded) == (len(self.states) - 1, succeeded)
        if id:
            self.outcomes = [(known, reply) for known, reply in self.outcomes if known != id]
            self.outcomes.append((id, (outcome.revision, succeeded)))

    @rule(ids=st.lists(st.integers(0, 10**6), min_size=1, max_size=9, unique=True))
    def many_requests(self, ids: list[int]) -> None:
        fresh = [f"many-{number}" for number in ids if f"many-{number}" not in dict(self.outcomes)]
        if fresh:
            self._apply(entries.BatchedTransactions(tuple(entries.Transaction(id, (), (), ()) for id in fresh)))
            self.outcomes += [(id, (len(self.states) - 1, True)) for id in fresh]

    @rule(
        kind=st.sampled_from(["k", "l"]),
        slot=st.sampled_from(["", "s"]),
        body=st.binary(max_size=3),
        keep=st.integers(0, 3),
    )
    def commit(self, kind: str, slot: str, body: bytes, keep: int) -> None:
        outcome = self._apply(entries.SystemEntry("", kind, slot, body, keep))
        retained = [*self.system.get((kind, slot), []), (outcome.index, self.epoch, body)]
        self.system[kind, slot] = retained[-keep:] if keep else []

    @rule(seconds=st.floats(0.0, 3.0), term_started=st.booleans())
    def advance_time(self, seconds: float, term_started: bool) -> None:
        self.time += int(seconds * 1000)
        if term_started:
            self.epoch += 1
            self._apply(entries.TermStarted(1))

    @rule()
    def snapshot(self) -> None:
        record = encode_snapshot(self.store, b"c" * 16)
        actual = recover(Loaded(snapshot=decode_single(record, SNAPSHOT)), SMALL_LIMITS)
        assert not actual.damaged and actual.last_digest == b"c" * 16
        assert actual.store.history_start == self.store.revision + 1
        assert actual.store.to_image() == self.store.to_image()
        self.store = actual.store

    @invariant()
    def keys_match_the_model(self) -> None:
        self.store.check_invariants()
        state = self.states[-1]
        assert self.store.revision == len(self.states) - 1
        for prefix in PREFIXES:
            expected = [(key, state[key]) for key in sorted(state) if key.startswith(prefix)]
            actual = [
                (key, (element.value, element.mod_revision, element.create_revision))
                for key, element in self.store.ls(prefix)
            ]
            assert actual == expected
        for key in KEYS:
            item = self.store.get(key)
            assert (item is None) == (key not in state)

    @invariant()
    def system_entries_match_the_model(self) -> None:
        for kind in ("k", "l"):
            expected = sorted(
                (index, epoch, slot, body)
                for (entry_kind, slot), retained in self.system.items()
                for index, epoch, body in retained
                if entry_kind == kind
            )
            assert [
                (element.index, element.epoch, slot, element.body) for slot, element in self.store.system_entries(kind)
            ] == expected

    @invariant()
    def changes_match_the_model(self) -> None:
        start, revision = self.store.history_start, self.store.revision
        assert start <= revision + 1
        for prefix in PREFIXES:
            expected = [(at_revision, key, value) for at_revision, key, value in self.changes if key.startswith(prefix)]
            for begin in sorted({start, start + 1, revision - 3, revision, revision + 1, revision + 2}):
                if begin < start:
                    continue
                observed, next_from = [], begin
                while next_from <= revision:
                    batch = self.store.changes(prefix, next_from, 300)
                    assert batch.start == next_from and batch.end >= next_from
                    observed += [(at_revision, event.key, event.value) for at_revision, event in batch.events]
                    next_from = batch.end + 1
                assert observed == [element for element in expected if element[0] >= begin]
            for too_old in range(max(start - 2, 0), start):
                with pytest.raises(Compacted) as caught:
                    self.store.changes(prefix, too_old, 300)
                assert caught.value.details == {"compacted": start, "revision": revision}

    @invariant()
    def history_is_bounded(self) -> None:
        retained = range(self.store.history_start, self.store.revision + 1)
        assert len(retained) <= SMALL_LIMITS.max_history_revisions
        newest = self.times[-1]
        assert all(newest - self.times[revision] <= SMALL_LIMITS.history_seconds * 1000 for revision in retained[:-1])


TestModel = pytest.mark.slow(StoreModel.TestCase)
TestModel.settings = settings(
    max_examples=60,
    stateful_step_count=30,
)


def _put(store: Store, key: str, value: bytes, time: int = 0) -> None:
    store.apply(entries.Entry(1, store.index + 1, time, entries.Transaction("", (), ((key, value),), ())))


class SortedMapModel(RuleBasedStateMachine):
    """Compares a `SortedMap` and its copies with dicts, using blocks small enough to split and vanish."""

    def __init__(self) -> None:
        super().__init__()
        self.pairs: list[tuple[sorted_map.SortedMap[int], dict[str, int]]] = [(sorted_map.SortedMap(), {})]

    @rule(number=st.integers(0, 2), keys=st.lists(st.text("ab", max_size=4)), value=st.integers(0, 3))
    def put_or_remove(self, number: int, keys: list[str], value: int) -> None:
        actual, expected = self.pairs[number % len(self.pairs)]
        for key in keys:
            assert actual.get(key) == expected.get(key)
            if value:
                actual.put(key, value)
                expected[key] = value
            else:
                assert actual.pop(key) == expected.pop(key, None)

    @rule()
    def copy(self) -> None:
        actual, expected = self.pairs[0]
        self.pairs[1:] = [(actual.copy(), expected.copy()), *self.pairs[1:2]]

    @rule()
    def drain(self) -> None:
        actual, expected = self.pairs[-1]
        assert list(actual.drain()) == sorted(expected.items())
        expected.clear()

    @rule(start=st.text("abc", max_size=3))
    def iterate_from(self, start: str) -> None:
        actual, expected = self.pairs[0]
        assert list(actual.items(start)) == [item for item in sorted(expected.items()) if item[0] >= start]

    @invariant()
    def maps_match_the_dicts(self) -> None:
        for actual, expected in self.pairs:
            assert list(actual.items()) == sorted(expected.items()) and len(actual) == len(expected)


@pytest.mark.slow
def test_a_sorted_map_and_its_copies_match_dicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_map, "BLOCK_SIZE", 2)
    run_state_machine_as_test(SortedMapModel, settings=settings(StoreModel.TestCase.settings, stateful_step_count=30))


def test_an_entry_out_of_order_is_refused() -> None:
    store = Store()
    for index, epoch in ((2, 1), (0, 1)):
        with pytest.raises(ValueError, match="cannot follow"):
            store.apply(entries.Entry(epoch, index, 0, entries.TermStarted(1)))
    store.apply(entries.Entry(3, 1, 0, entries.TermStarted(1)))
    with pytest.raises(ValueError, match=r"2\.2 cannot follow applied entry 3\.1"):
        store.apply(entries.Entry(2, 2, 0, entries.TermStarted(1)))


def test_log_time_never_goes_back_and_ages_the_history() -> None:
    store = Store(Settings(history_seconds=10))
    for time in (0, 9_000, 5_000, 12_000):
        _put(store, "/a", b"\x01", time)
    assert store.time == 12_000 and store.history_start == 2
    _put(store, "/a", b"\x01", 25_000)
    assert store.history_start == 5


def test_a_modified_snapshot_is_rejected() -> None:
    store = Store()
    _put(store, "/a", b"\x01")
    image = store.to_image()
    changed = msgspec.structs.replace(image, items=[("/a", Item(b"\x02", 1, 1))])
    with pytest.raises(ValueError, match="state hash"):
        Store.from_image(changed)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(image), type=Image) == image


def test_a_record_of_a_newer_version_marks_the_replica_as_damaged(builders: Any) -> None:
    machine = builders.make_machine([[builders.bootstrap_record()]])
    assert not machine.damaged
    from covey.components.registry.state import records

    unknown_record = records.encode(17, 1, 2, b"", records.digest_of(builders.bootstrap_record()))
    machine = builders.make_machine([[builders.bootstrap_record()], [unknown_record]])
    assert machine.phase == "offline" and "unknown kind 17" in machine.damaged[0].reason


def test_a_listing_can_be_paginated() -> None:
    store = Store()
    for number in range(7):
        _put(store, f"/app/{number}", msgspec.msgpack.encode("x" * 100))
    actual, after = [], ""
    while True:
        page = queries._list(store, List("/app/", after=after, limit=3), 10_000, lambda size: None)
        actual += [item.key for item in page.items]
        if not page.more:
            break
        after = actual[-1]
    assert actual == [f"/app/{number}" for number in range(7)]
    with pytest.raises(TooLarge, match="paginate with"):
        queries._list(store, List("/app/"), 500, lambda size: None)
    short = queries._list(store, List("/app/", limit=7), 500, lambda size: None)
    assert len(short.items) == 2 and short.more


def test_several_prefixes_give_one_sorted_listing() -> None:
    store = Store()
    for key in ("/app/a", "/app/b/1", "/app/b/2", "/app/c", "/app/d"):
        _put(store, key, b"\xc0")

    def keys(*prefixes: str, after: str = "", limit: int = 0) -> list[str]:
        return [
            item.key
            for item in queries._list(store, List(prefixes, after=after, limit=limit), 10_000, lambda size: None).items
        ]

    assert keys("/app/d", "/app/b/", "/app/b/1", "/app/b/") == ["/app/b/1", "/app/b/2", "/app/d"]
    assert keys("/app/a", "/app/b/", "/app/d", after="/app/b/1", limit=2) == ["/app/b/2", "/app/d"]
    for invalid, reason in (
        ((), "0 prefixes"),
        (tuple(f"/{n:02}" for n in range(17)), "17 prefixes"),
        (("/a", "b"), "slash"),
    ):
        with pytest.raises(BadKey, match=reason):
            keys(*invalid)


def test_a_missing_key_is_an_error_with_the_revision() -> None:
    store = Store()
    _put(store, "/app/a", b"\xc0")
    assert queries._get(store, Get("/app/a"), lambda size: None).value is None
    with pytest.raises(KeyNotFound) as caught:
        queries._get(store, Get("/app/b"), lambda size: None)
    assert caught.value.details == {"key": "/app/b", "revision": 1}
    retained = queries._list_system(store, ListSystem("k"), 4, 1024, lambda size: None)
    assert msgspec.to_builtins(retained) == {"entries": [], "epoch": 4, "more": False}


def test_system_entries_are_read_in_small_pages_in_index_order() -> None:
    store = Store()
    for index in range(1, 5):
        store.apply(entries.Entry(1, index, 0, entries.SystemEntry("", "k", f"slot{index % 2}", bytes(600_000), 2)))
    for since_index, indexes, more in ((0, [1, 2], True), (2, [3, 4], False)):
        page = queries.execute(store, ListSystem("k", since_index), 1, Settings().max_list_bytes, lambda size: None)
        assert ([entry.index for entry in page.entries], page.more) == (indexes, more)


def test_the_transactions_of_one_entry_are_evaluated_in_order() -> None:
    store = Store()
    put = (("/app/a", b"\x01"),)
    transactions = [
        entries.Transaction("first", (("/app/a", 0),), put, ()),
        entries.Transaction("late", (("/app/a", 0),), put, ()),
        entries.Transaction("next", (("/app/a", 1),), (("/app/a", b"\x02"),), ()),
        entries.Transaction("first", (), (("/app/a", b"\x03"),), ()),
    ]
    outcomes = store.apply(entries.Entry(1, 1, 0, entries.BatchedTransactions(tuple(transactions))))
    assert [(element.revision, element.succeeded) for element in outcomes] == [
        (1, True),
        (1, False),
        (2, True),
        (1, True),
    ]
    # The key exists by now.
    assert (store.index, store.revision, store.get("/app/a").value) == (1, 2, b"\x02")  # type: ignore[union-attr]
    assert [revision for revision, _ in store.changes(("/",), 1, 1000).events] == [1, 2]


def test_an_append_to_a_full_slot_hashes_only_two_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store()
    body = entries.SystemEntry("", "group", "busy", bytes(10_000), keep=16)
    for index in range(1, 17):
        store.apply(entries.Entry(1, index, 0, body))
    hasher = Mock(wraps=blake2b)
    monkeypatch.setattr("covey.components.registry.state.store.blake2b", hasher)
    store.apply(entries.Entry(1, 17, 0, body))
    assert hasher.call_count == 2
    assert store.state_hash == store.compute_hash()
