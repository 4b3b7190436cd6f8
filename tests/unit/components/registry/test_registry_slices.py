"""Work that grows with the data is done in slices. These tests count the work of each step, and never measure time."""

import gc
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from covey.components.interfaces.registry import Operation
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import Caller, Get, Transact
from covey.components.registry.raft.replay import encode_snapshot
from covey.components.registry.raft.states import State
from covey.components.registry.requests.lease_timers import LeaseTimers
from covey.components.registry.settings import MAX_KEYS_PER_LEASE, Settings
from covey.components.registry.state import entries, records, snapshot_codec
from covey.components.registry.state import store as store_module
from covey.components.registry.state.jobs import Computation
from covey.components.registry.state.lease_table import Lease, LeaseTable, lease_id_at
from covey.components.registry.state.store import Store
from covey.errors import Busy, DiskFull
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from support.registry.stepper import SETTINGS, Stepper

DIGEST = b"d" * 16
CALLER = Caller(0, 3, 1)
KEYS = 1200
SLICED = replace(SETTINGS, slice_bytes=1, snapshot_chunk_bytes=8192)
MAX_ROWS_PER_STEP = 400
"""An entry and two of the codec's steps, which is far fewer rows than `KEYS`."""


class RowCounter:
    """Counts the rows that each step of any server encodes or hashes."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.per_step: list[int] = []
        self._rows = 0
        step = RegistryMachine.step

        def counted_step(*arguments: Any) -> Any:
            self._rows = 0
            effects = step(*arguments)
            self.per_step.append(self._rows)
            return effects

        patch.setattr(RegistryMachine, "step", counted_step)
        patch.setattr(snapshot_codec, "_pack", self._counted(snapshot_codec._pack))
        patch.setattr(store_module, "_hash_item", self._counted(store_module._hash_item))

    def _counted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*arguments: Any) -> Any:
            self._rows += 1
            return function(*arguments)

        return counted

    def check(self, min_total: int) -> None:
        assert sum(self.per_step) >= min_total and max(self.per_step) <= MAX_ROWS_PER_STEP


def _apply(store: Store, body: entries.Body) -> None:
    store.apply(entries.Entry(1, store.index + 1, 0, body))


def _put_leased(store: Store, keys: list[str], lease: str) -> None:
    then = tuple((key, b"\x01") for key in keys)
    _apply(store, entries.LeasedTransaction("", (), then, (), then_leases=tuple((key, lease) for key in keys)))


def _fill(sim: Stepper) -> None:
    for first in range(0, KEYS, 100):
        then = tuple(Operation("put", f"/app/{first + n}", n) for n in range(100))
        sim.submit(1, Transact(f"fill{first}", (), then, ()))
        sim.deliver_all()
        for number in sim.machines:
            sim.wait(number, 0.001)


def _filled_cluster(settings: Settings = SLICED) -> Stepper:
    sim = Stepper(3, settings=settings)
    sim.establish_leader(1)
    _fill(sim)
    sim.run(0.5)
    return sim


def _decode(record: records.Encoded) -> Store:
    return Computation(snapshot_codec.decode(record, Settings())).finish()[0]


def _receive_whole_snapshot(sim: Stepper, number: int) -> None:
    """Damage a replica, and run until it has all chunks and is decoding them."""
    sim.damage(number)
    sim.run(10, done=lambda: sim.raft(number).has_snapshot_work)
    assert sim.raft(number).has_snapshot_work and sim.raft(number).state is State.DAMAGED


# --- the format ---


@pytest.mark.parametrize(("count", "value_bytes"), [(0, 0), (15, 255), (16, 256), (3, 1 << 16)])
def test_a_snapshot_has_the_bytes_that_msgspec_gives_the_whole_image(count: int, value_bytes: int) -> None:
    """Released servers encode and decode the image in one call. The cases cover each size of length field."""
    store = Store()
    then = tuple((f"/app/{'é' * (n % 4 * 50)}{n}", bytes(value_bytes)) for n in range(count))
    _apply(store, entries.Transaction("id", (), then, ()))
    _apply(store, entries.SystemEntry("system", "kind", "slot", b"body", 2))
    _apply(store, entries.LeaseGrant("grant", Lease(1.5, -1, 70_000, 1 << 40)))
    _put_leased(store, ["/app/leased"], lease_id_at(store.index))
    payload = DIGEST + msgspec.msgpack.encode(store.to_image())
    record = encode_snapshot(store, DIGEST)
    assert record == records.encode(records.SNAPSHOT, 1, store.index, payload, records.SEEDS[records.SNAPSHOT])
    loaded = _decode(record)
    assert loaded.to_image() == store.to_image() and loaded.data_bytes == store.data_bytes


@pytest.mark.parametrize("count", [(1 << 16) - 1, 1 << 16])
def test_the_header_of_a_long_list_is_that_of_msgspec(count: int) -> None:
    header = snapshot_codec._array_header(count)
    assert header + bytes(count) == msgspec.msgpack.encode([0] * count)
    assert snapshot_codec._read_array_header(memoryview(header), 0) == (count, len(header))


@pytest.mark.slow
@given(st.integers(0, 150), st.integers(0, 3), st.binary(max_size=3))
def test_a_malformed_payload_raises_only_the_documented_errors(position: int, removed: int, inserted: bytes) -> None:
    store = Store()
    _apply(store, entries.Transaction("id", (), (("/app/a", b"\x01"), ("/app/b", b"\x02")), ()))
    payload = records.payload_of(encode_snapshot(store, DIGEST))
    changed = payload[:position] + inserted + payload[position + removed :]
    try:
        loaded, _ = Computation(snapshot_codec.decode_payload(memoryview(changed), Settings())).finish()
    except ValueError, msgspec.MsgspecError:
        return
    assert list(loaded.ls("/")) == list(store.ls("/"))


def test_a_view_is_not_changed_by_entries_that_are_applied_while_it_is_encoded() -> None:
    store = Store()
    _apply(store, entries.LeaseGrant("grant", Lease(5.0, 0, 0, 1)))
    lease = lease_id_at(store.index)
    _put_leased(store, [f"/app/{n}" for n in range(KEYS)], lease)
    expected = store.to_image()
    job = Computation(snapshot_codec.encode(store.view(), DIGEST))
    while not job.advance(1):
        n = KEYS - store.index
        _apply(store, entries.Transaction(f"id{n}", (), ((f"/app/{n}", None), (f"/app/{n - 100}", b"\x02")), ()))
        _apply(store, entries.SystemEntry("", "kind", "slot", b"%d" % n, 2))
        _put_leased(store, [f"/app/new{n}"], lease)
    assert store.index > expected.index + 20 and _decode(job.result).to_image() == expected
    store.check_invariants()


def test_the_hash_of_a_large_value_is_not_computed_again_when_it_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store()
    _apply(store, entries.Transaction("", (), (("/app/large", bytes(100_000)),), ()))
    monkeypatch.delattr(store_module, "_hash_item")
    _apply(store, entries.Transaction("", (), (("/app/large", None),), ()))
    assert store.state_hash == Store().state_hash and store.data_bytes == 0


def test_the_garbage_collector_does_not_track_an_object_for_each_key() -> None:
    store = Store()
    gc.collect()
    before = len(gc.get_objects())
    _apply(store, entries.Transaction("", (), tuple((f"/app/{n}", b"\x01") for n in range(10_000)), ()))
    gc.collect()
    assert len(gc.get_objects()) - before < 1000


# --- servers ---


def test_a_snapshot_is_taken_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    counter = RowCounter(monkeypatch)
    sim = _filled_cluster(replace(SLICED, snapshot_interval_bytes=15_000))
    sim.run(5, done=lambda: len(sim.snapshots) == 3)
    assert [len(_decode(snapshot)) > KEYS * 0.8 for snapshot in sim.snapshots] == [True] * 3
    counter.check(min_total=5 * KEYS)


@pytest.mark.slow
def test_a_snapshot_keeps_up_with_writes_that_are_larger_than_a_slice() -> None:
    """The log stays in memory until a snapshot is written, so it must not grow to a multiple of the data meanwhile."""
    sim = Stepper(1, settings=replace(SETTINGS, slice_bytes=32_000, snapshot_interval_bytes=100_000))
    sim.run(0.1)
    log, longest = sim.raft(1).log, 0
    for number in range(100):  # Ten entries replace all the data, and one slice runs after each.
        then = tuple(Operation("put", f"/app/{number % 10}/{n}", "x" * 10_000) for n in range(10))
        assert sim.result_of(sim.submit(1, Transact(f"write{number}", (), then, ())))["succeeded"]
        sim.run(0.02)
        longest = max(longest, log.last_index - log.base.index)
    assert longest <= 40


def test_a_backup_is_taken_in_slices_while_writes_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = _filled_cluster()
    expected, counter = sim.machines[1].store.to_image(), RowCounter(monkeypatch)
    backup, second = sim.submit(1, messages.Backup()), sim.submit(1, messages.Backup())
    sim.deliver_all()
    write = sim.put(1, "later", key="/app/999")
    sim.deliver_all()
    assert sim.result_of(write)["succeeded"] and backup not in sim.responses
    assert isinstance(sim.error_of(second), Busy)
    sim.run(5, done=lambda: backup in sim.responses)
    assert _decode(sim.result_of(backup)).to_image() == expected
    counter.check(min_total=KEYS)


def test_a_replica_is_rebuilt_in_slices_without_an_election(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = _filled_cluster()
    term, counter = sim.raft(1).current_term, RowCounter(monkeypatch)
    _receive_whole_snapshot(sim, 3)
    sim.put(1, "during the rebuild")
    sim.heal_and_settle()
    assert sim.machines[3].store.to_image() == sim.machines[1].store.to_image()
    assert sim.raft(3).current_term == term
    counter.check(min_total=2 * KEYS)


def test_a_snapshot_is_not_installed_while_its_sender_is_unreachable() -> None:
    """Otherwise the end of the decoding would count as a sign of life, and delay the next election."""
    sim = _filled_cluster()
    _receive_whole_snapshot(sim, 3)
    raft = sim.raft(3)
    sim.step(3, messages.PeerDown(1))
    for _ in range(50):
        sim.wait(3, 0.002)
    assert not raft.has_snapshot_work and raft.state is State.DAMAGED
    sim.heal_and_settle()
    assert sim.machines[3].store.state_hash == sim.machines[1].store.state_hash


def test_a_corrupt_chunk_restarts_the_transfer() -> None:
    sim = _filled_cluster()
    _receive_whole_snapshot(sim, 3)
    incoming = sim.raft(3)._incoming_snapshot
    incoming.data[-100] ^= 1
    sim.heal_and_settle()
    assert incoming.decoding.result is None
    assert sim.machines[3].store.state_hash == sim.machines[1].store.state_hash


def test_a_snapshot_in_progress_is_not_written_into_a_replica_that_was_found_obsolete() -> None:
    sim = Stepper(1, settings=replace(SLICED, snapshot_interval_bytes=15_000))
    sim.run(0.1)
    _fill(sim)
    assert sim.machines[1]._snapshots.queue and not sim.snapshots
    sim.step(1, messages.GenerationSeen(60))
    sim.run(1)
    assert not sim.machines[1]._snapshots.queue and not sim.snapshots


# --- log compaction during a snapshot transfer ---


def _write_and_run(sim: Stepper, rounds: int) -> None:
    """Overwrite a key of 1,000 bytes in each round, in which every message travels one hop."""
    for _ in range(rounds):
        sim.put(1, "x" * 1000, key=f"/app/{len(sim.requests) % 30}")
        sim.run(0.02)


def _start_slow_rebuild(**settings: int) -> Stepper:
    """Damage replica 3. The log grows by several snapshot intervals while a snapshot is sent to it."""
    slow = replace(SETTINGS, append_bytes=4000, snapshot_interval_bytes=1, snapshot_chunk_bytes=125, **settings)
    sim = Stepper(3, settings=slow)
    sim.establish_leader(1)
    _write_and_run(sim, 40)
    sim.damage(3)
    return sim


def _entries_in_memory(sim: Stepper, number: int) -> int:
    return sim.last_index(number) - sim.raft(number).log.base.index


@pytest.mark.slow
def test_one_snapshot_rebuilds_a_replica_under_steady_writes() -> None:
    sim = _start_slow_rebuild()
    _write_and_run(sim, 120)
    assert sim.checker.counts["replicas rebuilt"] == 1 and not sim.checker.counts["snapshots installed"]
    assert sim.last_index(1) - sim.last_index(3) < 10
    assert _entries_in_memory(sim, 1) < 50

    sim.crash(3)  # It has caught up, so the log is no longer kept for it.
    _write_and_run(sim, 60)
    assert _entries_in_memory(sim, 1) < 50


@pytest.mark.slow
def test_the_log_that_is_kept_for_a_stalled_snapshot_transfer_is_bounded() -> None:
    sim = _start_slow_rebuild(max_catch_up_bytes=120_000)
    _write_and_run(sim, 30)
    assert sim.raft(1).leadership.followers[3].snapshot
    sim.cuts |= {(1, 3), (3, 1)}
    lengths = []
    for _ in range(150):
        _write_and_run(sim, 1)
        lengths.append(_entries_in_memory(sim, 1))
    assert 100 < max(lengths) < 150 and lengths[-1] < 50
    sim.heal_and_settle()


# --- bursts of entries ---


def _submit_burst(driver: Any) -> list[int]:
    """Submit transactions that commit together, and return their request numbers."""
    requests = []
    for first in range(0, KEYS, 100):
        then = tuple(Operation("put", f"/app/{first + n}", n) for n in range(100))
        requests.append(driver.submit(Transact(f"burst{first}", (), then, ())))
    return requests


def _work_off(driver: Any) -> None:
    for _ in range(50):
        driver.now += 0.001
        driver.step()


def test_a_burst_of_entries_is_applied_in_slices_and_each_entry_is_atomic(
    make_driver: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = make_driver(settings=SLICED).open_writes()
    requests, counter = _submit_burst(driver), RowCounter(monkeypatch)
    driver.sync()
    sizes = []
    while requests[-1] not in driver.replies:
        sizes.append(len(driver.execute(messages.List("/app/", "stale"))["items"]))
        driver.now += 0.001
        driver.step()
    assert sizes == list(range(100, KEYS, 100))
    counter.check(min_total=KEYS)


def test_a_read_waits_for_the_backlog_but_a_renewal_does_not(make_driver: Any) -> None:
    driver = make_driver(settings=SLICED).open_writes()
    lease = driver.execute(messages.GrantLease("grant", 5.0, CALLER))["lease"]
    _submit_burst(driver)
    driver.sync()
    read, renewal = driver.submit(Get(f"/app/{KEYS - 1}")), driver.submit(messages.RenewLease(lease, CALLER))
    assert driver.replies[renewal]["ttl"] == 5.0 and read not in driver.replies
    _work_off(driver)
    assert driver.replies[read]["value"] == 99


@pytest.mark.parametrize(
    "read", [messages.List("/app/"), messages.List("/app/", "stale"), Get("/app/0"), messages.Watch("/app/", 1, 0.0)]
)
def test_a_flood_of_reads_is_served_in_slices_and_delays_no_renewal_or_lock(make_driver: Any, read: Any) -> None:
    driver = make_driver(settings=replace(SLICED, read_slice_bytes=250)).open_writes()
    lease = driver.execute(messages.GrantLease("grant", 5.0, CALLER))["lease"]
    driver.execute(Transact("put", (), (Operation("put", "/app/0", 1),)))
    flood = [driver.submit(read) for _ in range(20)]
    locks = driver.submit(messages.List("/locks/"))
    renewal = driver.submit(messages.RenewLease(lease, CALLER))
    assert driver.replies[renewal]["ttl"] == 5.0
    assert sum(request in driver.replies for request in flood) == 1
    _work_off(driver)
    order = list(driver.replies)
    assert order.index(locks) < order.index(flood[2])
    assert all(driver.replies[request] == driver.replies[flood[0]] for request in flood)


def test_a_full_disk_does_not_fail_writes_that_are_committed_but_not_yet_applied(make_driver: Any) -> None:
    driver = make_driver(settings=SLICED).open_writes()
    requests = _submit_burst(driver)
    driver.sync(len(requests) - 1)
    driver.step(messages.DiskSpaceExhausted("no space"))
    assert all(driver.replies[request]["succeeded"] for request in requests[:-1])
    assert isinstance(driver.replies[requests[-1]], DiskFull)


def test_the_backlog_of_a_follower_is_bounded() -> None:
    sim = Stepper(3, settings=replace(SLICED, max_proposal_bytes=4000, append_bytes=1 << 20))
    sim.establish_leader(1)
    sim.cuts |= {(1, 3), (3, 1)}
    _fill(sim)
    sim.cuts.clear()
    sim.step(1, messages.PeerDown(3))
    sim.send_heartbeat(1)
    sim.deliver_all()
    log, store = sim.raft(3).log, sim.machines[3].store
    assert log.commit_index == sim.commit_index(1) and 0 < log.committed_bytes_after(store.index) <= 4000


def test_leases_with_many_keys_expire_in_separate_entries() -> None:
    leases, timers = LeaseTable(), LeaseTimers()
    for lease in "abcd":
        leases.add(lease, Lease(1.0, 0, 0, 1))
        for n in range(MAX_KEYS_PER_LEASE // 2):
            leases.attach(f"/{lease}{n}", lease)
    timers.restart_all(0.0, leases)
    assert [timers.pop_expired(2.0, leases) for _ in range(3)] == [("a", "b"), ("c", "d"), ()]
