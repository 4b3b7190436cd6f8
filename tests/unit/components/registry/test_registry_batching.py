"""What one turn of the loop asks of a primary leaves as one message to each server; three machines, moved by hand."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from covey.bus.machine import Asked, Persist, Reply
from covey.components.registry import messages
from covey.components.registry.raft import peer_messages
from covey.components.registry.state import entries, records
from covey.errors import DiskFull
from support.registry.stepper import SETTINGS, Script

MANY = 32


def opened() -> Script:
    script = Script(3, settings=msgspec.structs.replace(SETTINGS, append_bytes=1 << 20))
    script.open(1)
    return script


def ask(script: Script, question: Any) -> int:
    """Ask server 1; the turn of its loop goes on."""
    request = len(script.questions) + 1
    script.questions[request] = question
    script.step(1, Asked(request, question))
    return request


def sent(script: Script, to: int) -> list[Any]:
    return [one.message for one in script.under_way(1, to, peer_messages.AppendEntries)]


def test_the_puts_of_a_turn_are_one_message_to_each_server() -> None:
    script = opened()
    script.slow.add(1)
    last = script.last(1)
    puts = [
        ask(script, messages.Transact(f"p{number}", (), (messages.Operation("put", f"/app/{number}", number),)))
        for number in range(MANY)
    ]
    assert not script.flight and script.machines[1].deadline == 0.0
    script.step(1)
    for to in (2, 3):
        (message,) = sent(script, to)
        assert message.prev_log_index == last
        (entry,) = (entries.decode(records.decode_trusted(record)) for record in message.entries)
        assert [one.id for one in entries.transactions(entry.body)] == [f"p{number}" for number in range(MANY)]
    script.deliver(1, 2, peer_messages.AppendEntries)
    assert len(script.under_way(2, 1, peer_messages.AppendEntriesResponse)) == 1  # when all of them are on its disk
    script.sync(1)
    script.talk()
    assert all(script.result(put)["succeeded"] for put in puts)


def test_a_server_that_no_majority_needs_gets_little_things_together() -> None:
    script = Script(3, settings=msgspec.structs.replace(SETTINGS, append_bytes=1 << 20, spare_batch_seconds=0.005))
    script.open(1)
    script.beat(1)
    script.talk()
    last = script.last(1)
    for number in range(4):
        script.put(1, number)
        script.deliver(1, 2, peer_messages.AppendEntries)
        script.deliver(2, 1, peer_messages.AppendEntriesResponse)
        script.clock[1] += 0.001
    assert script.committed(1) == last + 4, "two of three are a majority"
    (first,) = sent(script, 3)  # after a pause it is told at once
    assert len(first.entries) == 1
    script.wait(1, 0.002)
    first, second = sent(script, 3)
    assert [len(first.entries), len(second.entries)] == [1, 3]
    script.talk()
    script.put(1, "x" * 40_000)
    assert len(sent(script, 3)) == 1, "what is large goes to all at once"


def test_when_the_one_that_was_needed_says_nothing_the_other_makes_the_majority() -> None:
    script = Script(3, settings=msgspec.structs.replace(SETTINGS, spare_batch_seconds=0.05, hedge_seconds=0.005))
    script.open(1)
    script.beat(1)
    script.talk()
    script.put(1, "a")
    script.talk()
    written = script.put(1, "b")
    assert not sent(script, 3)
    script.wait(1, 0.006)
    script.deliver(1, 3, peer_messages.AppendEntries)
    script.deliver(3, 1, peer_messages.AppendEntriesResponse)
    assert script.result(written)["succeeded"]


def test_the_others_hear_of_commits_together_and_with_the_next_beat_at_the_latest() -> None:
    script = Script(3, settings=msgspec.structs.replace(SETTINGS, append_bytes=1 << 20, spare_batch_seconds=0.05))
    script.open(1)
    script.beat(1)
    script.talk()
    last, heard = script.last(1), []
    for number in range(5):
        script.clock[1] += 0.02
        script.put(1, number)
        script.talk()
        heard.append(script.committed(2) - last)
    assert heard == [0, 0, 3, 3, 3]
    script.beat(1)
    script.talk()
    assert script.committed(2) == script.committed(3) == last + 5


def test_the_exact_reads_of_a_turn_share_a_round_and_those_that_come_meanwhile_the_next() -> None:
    script = opened()
    script.put(1, "x")
    script.talk()
    round = script.raft(1).leadership.round
    first = [ask(script, messages.Get("/app/a")) for _ in range(MANY)]
    assert not script.flight and not set(first) & set(script.answers)
    script.step(1)
    assert [[one.round for one in sent(script, to)] for to in (2, 3)] == [[round + 1], [round + 1]]
    later = [ask(script, messages.Get("/app/a")) for _ in range(MANY)]
    script.step(1)
    assert len(script.flight) == 2
    script.deliver(1, 2, peer_messages.AppendEntries)
    script.deliver(2, 1, peer_messages.AppendEntriesResponse)
    assert all(script.result(read)["value"] == "x" for read in first) and not set(later) & set(script.answers)
    assert [one.round for one in sent(script, 2)] == [round + 2]
    script.talk()
    assert all(script.result(read)["value"] == "x" for read in later)
    assert script.raft(1).leadership.round == round + 2


def put(id: str, key: str, value: Any) -> messages.Transact:
    return messages.Transact(id, (), (messages.Operation("put", key, value),))


def test_a_retry_in_the_same_turn_is_the_same_write() -> None:
    script = opened()
    twice = [ask(script, put("once", "/app/a", 1)) for _ in range(2)]
    ask(script, put("other", "/app/b", 1))
    script.step(1)
    script.talk()
    assert script.result(twice[0]) == script.result(twice[1])
    assert script.machines[1].store.revision == script.result(twice[0])["revision"] + 1


def test_watchers_are_told_of_all_that_one_entry_changed_from_where_they_wait() -> None:
    script = opened()
    before = script.machines[1].store.revision
    watches = [ask(script, messages.Watch("/app/", before + 1 + later, wait=9.0)) for later in range(3)]
    for number in range(3):
        ask(script, put(f"p{number}", f"/app/{number}", number))
    script.step(1)
    script.talk()
    for later, watch in enumerate(watches):
        told = script.result(watch)
        assert (told["from"], told["to"]) == (before + 1 + later, before + 3)
        assert [event["key"] for event in told["events"]] == [f"/app/{number}" for number in range(later, 3)]


def test_much_that_is_asked_in_one_turn_is_several_entries() -> None:
    script = opened()
    script.slow.add(1)
    last = script.last(1)
    puts = [ask(script, put(f"p{number}", f"/app/{number}", "x" * 30_000)) for number in range(9)]
    script.step(1)
    script.sync(1)
    script.talk()
    assert all(script.result(each)["succeeded"] for each in puts)
    bodies = [script.raft(1).log.entry_at(index).body for index in range(last + 1, script.last(1) + 1)]
    assert [len(entries.transactions(body)) for body in bodies] == [2, 2, 2, 2, 1]


@pytest.mark.parametrize("servers", [1, 3])
def test_a_full_disk_is_told_nothing_that_builds_on_what_it_refused(servers: int) -> None:
    """Writes were gathered when the refusal came, and proposed before it was heard: the registry's process ended."""
    script = Script(servers)
    script.open(1)
    script.slow.add(1)
    durable = script.durable(1)
    first = ask(script, put("a", "/app/a", 1))
    script.step(1)
    second = ask(script, put("b", "/app/b", 1))
    effects = script.machines[1].step(script.clock[1], messages.DiskSpaceExhausted("full"))
    ordered = [record for effect in effects if isinstance(effect, Persist) for record in effect.data]
    indexes = [records.index_of(each) for each in ordered if records.kind_of(each) < records.SEGMENT]
    assert indexes in ([], [durable + 1])
    if servers == 1:
        told = {effect.request: effect.result for effect in effects if isinstance(effect, Reply)}
        assert isinstance(told[first], DiskFull) and isinstance(told[second], DiskFull)


def test_an_entry_is_never_larger_than_others_take() -> None:
    """Comparisons were not counted: others refused an entry of 29 MB, and nothing was written after it."""
    script = opened()
    compare = tuple(messages.Comparison("/app/" + "a" * 490 + f"{number:06}", 0) for number in range(4096))
    for number in range(12):
        question = messages.Transact(f"p{number}", compare, (messages.Operation("put", f"/app/{number}", 1),))
        ask(script, question)
    script.step(1)
    log = script.raft(1).log
    assert max(log.size_at(index) for index in range(log.base.index + 1, log.last_index + 1)) < 3 << 20
    script.talk()
    assert all(answer["succeeded"] for answer in list(script.answers.values())[-12:])
