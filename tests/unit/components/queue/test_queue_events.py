"""The rules of durable events."""

import covey
import pytest
from covey.bus import messages
from covey.components.interfaces.queue import NewEvent
from covey.components.queue import limits, transactions
from covey.components.queue.findings import check_queues
from covey.components.queue.job_keys import PLAIN_EVENT_SUFFIX
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import Publication
from covey.components.queue.subscriptions import matching_patterns
from covey.components.records import registry_keys
from support.queues.simulated import encode
from support.queues.table_jobs import fill


def publish(machine, event_id, size=0):
    return machine.publish(Publication.pack(NewEvent("t", str(event_id), encode(bytes(size)))))


def subscribed(*queues, limit_bytes=2**30):
    machine = QueueMachine()
    machine.table.usage.jobs.limit = machine.table.usage.plain_events.limit = limit_bytes
    for queue in queues:
        machine.subscribe(queue, "t")
    return machine


@pytest.mark.parametrize("topic", ["a", "a.b", "a.b.c", ".a", "a.", "a..b"])
def test_patterns_match_as_on_the_bus(topic):
    assert set(matching_patterns(topic)) == set(messages.matching_patterns(topic))


def test_one_full_queue_keeps_an_event_from_all_until_it_is_unsubscribed():
    machine = subscribed("full", "mail", limit_bytes=100_000)
    fill(machine, "full")
    machine.table.take_changes()
    assert publish(machine, 1).full_queues == ["full"]
    assert machine.table.take_changes().is_empty
    assert machine.unsubscribe("full", None) == ["t"]
    assert publish(machine, 1).published.queues == ["mail"]


def test_plain_events_have_a_room_of_their_own():
    machine = subscribed("q", limit_bytes=100_000)
    events = [Publication("t", f"{number}{PLAIN_EVENT_SUFFIX}", bytes(1000)) for number in range(200)]
    stored, full_queues = machine.add_plain_events("t", events)
    assert (50 < stored < 100, full_queues) == (True, {"q"})
    assert publish(machine, 1).published.created


def test_a_queue_that_fills_quickly_without_workers_is_reported_long_before_it_is_full():
    machine = subscribed("q", limit_bytes=100_000)
    publish(machine, 1, size=5000)
    assert check_queues(machine.stats()) == []
    publish(machine, 2, size=5000)
    assert [finding.subject for finding in check_queues(machine.stats())] == ["q"]


def test_the_limits_refuse_a_subscription_but_no_event(monkeypatch):
    monkeypatch.setattr(limits, "MAX_QUEUES", 2)
    monkeypatch.setattr(limits, "MAX_SUBSCRIPTIONS", 3)
    machine = subscribed("a", "b")
    machine.tick(1)
    with pytest.raises(covey.QueueFull, match="2 queues"):
        machine.subscribe("c", "t")
    assert machine.subscribe("a", "u")
    with pytest.raises(covey.QueueFull, match="3 subscriptions"):
        machine.subscribe("a", "v")
    assert not machine.subscribe("a", "t")
    assert publish(machine, 1).published.queues == ["a", "b"]


@pytest.mark.parametrize(("max_operations", "expected"), [(18, [18, 9]), (17, [9, 9, 9]), (6, [6, 3] * 3)])
def test_the_jobs_of_an_event_share_a_transaction_if_they_fit(max_operations, expected):
    machine = subscribed("a", "b", "c")
    machine.table.take_changes()
    for number in range(3):
        publish(machine, number)
    split = transactions.split_transactions(machine.table.take_changes(), max_operations)
    assert list(map(len, split)) == expected


def test_the_registry_accepts_the_key_of_every_admitted_subscription():
    assert transactions.MAX_KEY_BYTES == registry_keys.MAX_KEY_BYTES
    for pattern in ("x" * 255, "/a//%\n\0€.*"):
        assert registry_keys.check_key(transactions.format_subscription_key("q" * 100, pattern))
