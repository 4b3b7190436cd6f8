"""Each grant's part of the limits that the dispatcher enforces, and the bound on remembered owners."""

from itertools import count, takewhile

import covey
import pytest
from covey.components.interfaces.queue import JobDefaults, NewEvent, Outcome
from covey.components.queue import limits, owners
from covey.components.queue.job_keys import PLAIN_EVENT_SUFFIX
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import Publication
from support.queues.simulated import encode

LIMIT = 200_000


@pytest.fixture
def machine():
    machine = QueueMachine()
    machine.table.applications.load({"shop": {"queues": ["shop.*"]}, "blog": {"queues": ["blog"]}})
    usage = machine.table.usage
    usage.jobs.limit = usage.results.limit = usage.plain_events.limit = LIMIT
    for queue in ("blog", *(f"shop.{number}" for number in range(40))):
        machine.subscribe(queue, queue)
    return machine


def publish(machine, topic, event_id, size=0):
    """Return whether an event with a body of its own was admitted."""
    body = f"{topic}{event_id}".encode().ljust(size)
    return not machine.publish(Publication.pack(NewEvent(topic, str(event_id), encode(body)))).full_queues


@pytest.mark.parametrize(
    ("queue", "entry"), [("a.b", "exact"), ("a.bc", "long"), ("a.c", "first"), ("b", "all"), ("", None)]
)
def test_a_queue_counts_for_the_entry_that_names_it_most_closely(machine, queue, entry):
    patterns = {"second": "a.*", "first": "a.*", "long": "a.b*", "exact": "a.b", "all": "*"}
    machine.table.applications.load({name: {"queues": [pattern]} for name, pattern in patterns.items()} | {"none": {}})
    assert machine.table.applications.find_entry(queue) == entry


@pytest.mark.parametrize("size", [100, 1000], ids=["own bodies", "shared bodies"])
def test_events_fill_only_the_part_of_their_queues_application(machine, size):
    for queue in range(40):
        next(number for number in count() if not publish(machine, f"shop.{queue}", number, size))
    assert LIMIT / 2 < machine.table.usage.jobs.total < LIMIT * 0.75
    assert all(publish(machine, "blog", number, 1000) for number in range(15))


def test_plain_events_fill_only_that_part(machine):
    def add(queue):
        events = [Publication(queue, f"{number}{PLAIN_EVENT_SUFFIX}", bytes(500)) for number in range(200)]
        return machine.add_plain_events(queue, events)[0]

    for queue in range(40):
        add(f"shop.{queue}")
    assert LIMIT / 2 < machine.table.usage.plain_events.total < LIMIT * 0.75
    assert add("blog") > 30


def test_results_and_done_jobs_fill_only_that_part(machine):
    def finish(queue, number):
        """Return the done job of an event, or None if the event was refused."""
        if not publish(machine, queue, number):
            return None
        (job,) = machine.exchange(queue, f"w{number}", 1, take=1).jobs
        machine.exchange(queue, f"w{number}", 2, outcomes=[Outcome(job.id, job.claim, result=encode(bytes(2000)))])
        return machine.table.jobs[queue, job.id].summarize((queue, job.id))

    machine.table.usage.jobs.limit = 2**30
    done = list(takewhile(bool, (finish("shop.0", number) for number in count())))
    assert (done[0].error, done[-1].error.code) == (None, covey.ResultDropped.code)
    assert machine.table.usage.results.total < LIMIT * 1.01
    assert finish("blog", 0).error is None


def test_an_application_gets_half_of_the_workers_and_each_queue_its_first(machine, monkeypatch):
    monkeypatch.setattr(limits, "MAX_WORKERS", 8)
    for number in range(4):
        machine.exchange("shop.0", f"w{number}", 1)
    with pytest.raises(covey.QueueFull, match="the grant 'shop' has its share of the cluster's workers"):
        machine.exchange("shop.0", "more", 1)
    for queue, worker in (("blog", "a"), ("blog", "b"), ("shop.1", "first")):
        machine.exchange(queue, worker, 1)


def test_queues_that_puts_add_beyond_an_applications_half_keep_nobody_out(machine):
    for number in range(limits.MAX_QUEUES):
        machine.table.add_queue(f"shop.{number}")
    assert machine.subscribe("other", "t")


def test_a_full_queue_of_no_application_leaves_room_for_an_application(machine):
    machine.subscribe("other", "other")
    next(number for number in count() if not publish(machine, "other", number, 1000))
    assert all(publish(machine, "blog", number, 1000) for number in range(5))


def test_only_the_latest_owners_of_vanished_queues_are_remembered(machine, monkeypatch):
    monkeypatch.setattr(owners, "MAX_IDLE_OWNERS", 2)
    for queue in ("blog", "a", "b", "c"):
        machine.exchange(queue, "w", 1, defaults=JobDefaults(owner="app"))
        machine.tick(60)
    machine.tick(1)
    assert machine.table.owners.texts.keys() == {"blog", "b", "c"}
