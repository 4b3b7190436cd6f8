"""The requests of one event loop iteration share an entry, a message and a read round."""

from typing import Any

import msgspec
import pytest
from covey.bus.machine import Asked, Persist, Reply
from covey.components.registry import messages
from covey.components.registry.raft import peer_messages
from covey.components.registry.state import entries, records
from covey.errors import DiskFull
from support.registry.stepper import SETTINGS, Stepper

BATCH_SIZE = 32


def stepper_with_leader() -> Stepper:
    sim = Stepper(3, settings=msgspec.structs.replace(SETTINGS, append_bytes=1 << 20, min_window_bytes=1 << 20))
    sim.establish_leader(1)
    return sim


def submit_in_iteration(sim: Stepper, request: Any) -> int:
    """Send a request to server 1 without ending its event loop iteration."""
    number = len(sim.requests) + 1
    sim.requests[number] = request
    sim.step(1, Asked(number, request))
    return number


def appends_to(sim: Stepper, to: int) -> list[Any]:
    return [item.message for item in sim.in_flight(1, to, peer_messages.AppendEntries)]


def test_the_puts_of_one_iteration_share_a_message_to_each_follower() -> None:
    sim = stepper_with_leader()
    sim.manual_sync.add(1)
    last = sim.last_index(1)
    puts = [
        submit_in_iteration(
            sim, messages.Transact(f"p{number}", (), (messages.Operation("put", f"/app/{number}", number),))
        )
        for number in range(BATCH_SIZE)
    ]
    assert not sim.network and sim.machines[1].deadline == 0.0
    sim.step(1)
    for to in (2, 3):
        (message,) = appends_to(sim, to)
        assert message.prev_log_index == last
        (entry,) = (entries.decode(records.decode_trusted(record)) for record in message.entries)
        assert [item.id for item in entries.transactions(entry.body)] == [f"p{number}" for number in range(BATCH_SIZE)]
    sim.deliver(1, 2, peer_messages.AppendEntries)
    # It responds once all of them are durable.
    assert len(sim.in_flight(2, 1, peer_messages.AppendEntriesResponse)) == 1
    sim.sync(1)
    sim.deliver_all()
    assert all(sim.result_of(put)["succeeded"] for put in puts)


def test_a_spare_follower_gets_small_entries_in_batches() -> None:
    sim = Stepper(3, settings=msgspec.structs.replace(SETTINGS, append_bytes=1 << 20, spare_batch_seconds=0.005))
    sim.establish_leader(1)
    sim.send_heartbeat(1)
    sim.deliver_all()
    last = sim.last_index(1)
    for number in range(4):
        sim.put(1, number)
        sim.deliver(1, 2, peer_messages.AppendEntries)
        sim.deliver(2, 1, peer_messages.AppendEntriesResponse)
        sim.clock[1] += 0.001
    assert sim.commit_index(1) == last + 4, "two of three are a majority"
    (first,) = appends_to(sim, 3)  # After a pause, the first entry is sent at once.
    assert len(first.entries) == 1
    sim.wait(1, 0.002)
    first, second = appends_to(sim, 3)
    assert [len(first.entries), len(second.entries)] == [1, 3]
    sim.deliver_all()
    sim.put(1, "x" * 40_000)
    assert len(appends_to(sim, 3)) == 1, "large entries go to all followers at once"


def test_a_spare_follower_completes_the_quorum_when_the_other_is_silent() -> None:
    sim = Stepper(3, settings=msgspec.structs.replace(SETTINGS, spare_batch_seconds=0.05, hedge_seconds=0.005))
    sim.establish_leader(1)
    sim.send_heartbeat(1)
    sim.deliver_all()
    sim.put(1, "a")
    sim.deliver_all()
    written = sim.put(1, "b")
    assert not appends_to(sim, 3)
    sim.wait(1, 0.006)
    sim.deliver(1, 3, peer_messages.AppendEntries)
    sim.deliver(3, 1, peer_messages.AppendEntriesResponse)
    assert sim.result_of(written)["succeeded"]


def test_commits_are_announced_in_batches_and_by_the_next_heartbeat() -> None:
    sim = Stepper(3, settings=msgspec.structs.replace(SETTINGS, append_bytes=1 << 20, spare_batch_seconds=0.05))
    sim.establish_leader(1)
    sim.send_heartbeat(1)
    sim.deliver_all()
    last, commit_indexes = sim.last_index(1), []
    for number in range(5):
        sim.clock[1] += 0.02
        sim.put(1, number)
        sim.deliver_all()
        commit_indexes.append(sim.commit_index(2) - last)
    assert commit_indexes == [0, 0, 3, 3, 3]
    sim.send_heartbeat(1)
    sim.deliver_all()
    assert sim.commit_index(2) == sim.commit_index(3) == last + 5


def test_linearizable_reads_share_a_round_and_later_ones_wait_for_the_next() -> None:
    sim = stepper_with_leader()
    sim.put(1, "x")
    sim.deliver_all()
    round = sim.raft(1).leadership.round
    first = [submit_in_iteration(sim, messages.Get("/app/a")) for _ in range(BATCH_SIZE)]
    assert not sim.network and not set(first) & set(sim.responses)
    sim.step(1)
    assert [[item.round for item in appends_to(sim, to)] for to in (2, 3)] == [[round + 1], [round + 1]]
    later = [submit_in_iteration(sim, messages.Get("/app/a")) for _ in range(BATCH_SIZE)]
    sim.step(1)
    assert len(sim.network) == 2
    sim.deliver(1, 2, peer_messages.AppendEntries)
    sim.deliver(2, 1, peer_messages.AppendEntriesResponse)
    assert all(sim.result_of(read)["value"] == "x" for read in first) and not set(later) & set(sim.responses)
    assert [item.round for item in appends_to(sim, 2)] == [round + 2]
    sim.deliver_all()
    assert all(sim.result_of(read)["value"] == "x" for read in later)
    assert sim.raft(1).leadership.round == round + 2


def put(id: str, key: str, value: Any) -> messages.Transact:
    return messages.Transact(id, (), (messages.Operation("put", key, value),))


def test_a_retry_in_the_same_iteration_is_applied_once() -> None:
    sim = stepper_with_leader()
    duplicates = [submit_in_iteration(sim, put("once", "/app/a", 1)) for _ in range(2)]
    submit_in_iteration(sim, put("other", "/app/b", 1))
    sim.step(1)
    sim.deliver_all()
    assert sim.result_of(duplicates[0]) == sim.result_of(duplicates[1])
    assert sim.machines[1].store.revision == sim.result_of(duplicates[0])["revision"] + 1


def test_a_watcher_gets_every_revision_of_a_batched_entry() -> None:
    sim = stepper_with_leader()
    before = sim.machines[1].store.revision
    watches = [submit_in_iteration(sim, messages.Watch("/app/", before + 1 + offset, wait=9.0)) for offset in range(3)]
    for number in range(3):
        submit_in_iteration(sim, put(f"p{number}", f"/app/{number}", number))
    sim.step(1)
    sim.deliver_all()
    for offset, watch in enumerate(watches):
        batch = sim.result_of(watch)
        assert (batch["from"], batch["to"]) == (before + 1 + offset, before + 3)
        assert [event["key"] for event in batch["events"]] == [f"/app/{number}" for number in range(offset, 3)]


def test_a_large_batch_is_split_into_several_entries() -> None:
    sim = stepper_with_leader()
    sim.manual_sync.add(1)
    last = sim.last_index(1)
    puts = [submit_in_iteration(sim, put(f"p{number}", f"/app/{number}", "x" * 30_000)) for number in range(9)]
    sim.step(1)
    sim.sync(1)
    sim.deliver_all()
    assert all(sim.result_of(item)["succeeded"] for item in puts)
    bodies = [sim.raft(1).log.entry_at(index).body for index in range(last + 1, sim.last_index(1) + 1)]
    assert [len(entries.transactions(body)) for body in bodies] == [2, 2, 2, 2, 1]


@pytest.mark.parametrize("servers", [1, 3])
def test_no_write_builds_on_entries_that_a_full_disk_discarded(servers: int) -> None:
    """The open batch must not be proposed before the disk-full event is handled."""
    sim = Stepper(servers)
    sim.establish_leader(1)
    sim.manual_sync.add(1)
    durable = sim.durable_index(1)
    first = submit_in_iteration(sim, put("a", "/app/a", 1))
    sim.step(1)
    second = submit_in_iteration(sim, put("b", "/app/b", 1))
    effects = sim.machines[1].step(sim.clock[1], messages.DiskSpaceExhausted("full"))
    persisted = [record for effect in effects if isinstance(effect, Persist) for record in effect.data]
    indexes = [records.index_of(item) for item in persisted if records.kind_of(item) < records.SEGMENT]
    assert indexes in ([], [durable + 1])
    if servers == 1:
        responses = {effect.request: effect.result for effect in effects if isinstance(effect, Reply)}
        assert isinstance(responses[first], DiskFull) and isinstance(responses[second], DiskFull)


@pytest.mark.slow
def test_comparisons_count_toward_the_size_of_an_entry() -> None:
    """Followers reject an oversized entry, which would block the log."""
    sim = stepper_with_leader()
    compare = tuple(messages.Comparison("/app/" + "a" * 490 + f"{number:06}", 0) for number in range(4096))
    for number in range(12):
        request = messages.Transact(f"p{number}", compare, (messages.Operation("put", f"/app/{number}", 1),))
        submit_in_iteration(sim, request)
    sim.step(1)
    log = sim.raft(1).log
    assert max(log.size_at(index) for index in range(log.base.index + 1, log.last_index + 1)) < 3 << 20
    sim.deliver_all()
    assert all(response["succeeded"] for response in list(sim.responses.values())[-12:])
