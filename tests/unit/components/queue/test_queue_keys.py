"""The jobs that share a key run one at a time, in the order of their puts."""

from itertools import count

import msgspec
import pytest
from covey.components.interfaces.queue import LEASE_SECONDS, Claim, JobError, NewEvent, NewJob, Outcome
from covey.components.queue import machine as rules
from covey.components.queue.expiry import KEEP_SECONDS
from covey.components.queue.findings import check_queues
from covey.components.queue.job_keys import format_key
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import Publication, decode_job, decode_state, encode_state
from covey.components.queue.stored_job import keep_order
from covey.components.records.registry_keys import unpack_value
from support.queues.simulated import SimulatedRegistry, run_virtually
from support.queues.table_jobs import put

ERROR = JobError("test", "it failed")


class Worker:
    def __init__(self, machine, name="w"):
        self.claims = {}
        self._machine = machine
        self._name = name
        self._sequence = count(1)

    def take(self, *ended, **outcome):
        """Report the end of some jobs, and return the ids of the new ones."""
        outcomes = [Outcome(job_id, self.claims.pop(job_id), **outcome) for job_id in ended]
        running = [Claim(*each) for each in self.claims.items()]
        jobs = self._machine.exchange("q", self._name, next(self._sequence), running, outcomes, take=100).jobs
        self.claims |= {job.id: job.claim for job in jobs}
        return [job.id for job in jobs]


@pytest.fixture
def machine():
    return QueueMachine()


@pytest.fixture
def worker(machine):
    return Worker(machine)


def put_all(machine, ids, key="k", **options):
    for job_id in ids:
        put(machine, job_id, key=key, **options)


def list_states(machine, ids):
    return [machine.find("q", job_id).state for job_id in ids]


def pass_time(machine, seconds):
    machine.table.now += seconds
    machine.tick(seconds)


def test_each_key_runs_one_job_whatever_the_priorities(machine, worker):
    put_all(machine, "a")
    put_all(machine, "bc", priority=9)
    put_all(machine, "xy", key="other", priority=1)
    put(machine, "free", priority=5)
    assert worker.take() == ["free", "x", "a"]
    assert Worker(machine, "second").take() == []
    assert not machine.can_hand_out("q")
    assert worker.take("x", "a") == ["b", "y"]
    assert worker.take("b") == ["c"]


def test_the_order_beats_a_delay(machine, worker):
    put_all(machine, "a", delay=60)
    put_all(machine, "b")
    put_all(machine, "c", delay=1)
    pass_time(machine, 2)
    assert worker.take() == []
    pass_time(machine, 60)
    assert [worker.take(), worker.take("a"), worker.take("b")] == [["a"], ["b"], ["c"]]


@pytest.mark.parametrize("uses_attempt", [True, False])
def test_a_retry_holds_up_only_its_key(machine, worker, uses_attempt):
    put_all(machine, "ab")
    put_all(machine, "xy", key="other")
    worker.take()
    assert worker.take("a", error=ERROR, retry_after=5, uses_attempt=uses_attempt) == []
    assert worker.take("x") == ["y"]
    pass_time(machine, 5)
    assert worker.take() == ["a"]


def test_a_job_that_is_given_back_or_lost_keeps_its_place(machine, worker):
    put_all(machine, "ab")
    worker.take()
    worker.claims.clear()
    assert worker.take() == ["a"]
    pass_time(machine, LEASE_SECONDS)
    assert Worker(machine, "second").take() == ["a"]


def test_a_failed_job_holds_up_nothing_and_is_retried_last_without_replacing(machine, worker):
    put_all(machine, "a", replace=True)
    put_all(machine, "bc")
    worker.take()
    assert worker.take("a", error=ERROR, final=True) == ["b"]
    machine.retry("q", "a")
    put_all(machine, "d")
    assert [worker.take(each) for each in "bca"] == [["c"], ["a"], ["d"]]


def test_a_late_worker_cannot_resume_a_failed_job_whose_key_has_moved_on(machine, worker):
    put_all(machine, "ab", attempts=1)
    worker.take()
    pass_time(machine, LEASE_SECONDS)
    assert Worker(machine, "second").take() == ["b"]
    worker.take()
    assert list_states(machine, "ab") == ["failed", "running"]
    worker.take("a")
    assert list_states(machine, "ab") == ["done", "running"]


def test_replace_cancels_the_earlier_waiting_jobs_of_its_key(machine, worker):
    put_all(machine, "ab")
    put_all(machine, "c", delay=60)
    put_all(machine, "xy", key="other")
    worker.take()
    put_all(machine, "d", replace=True)
    put_all(machine, "e")
    assert worker.take() == []
    assert list_states(machine, "abcdey") == ["running", "cancelled", "cancelled", "ready", "ready", "ready"]
    assert worker.take("a", error=ERROR, retry_after=600) == ["d"]
    assert list_states(machine, "a") == ["cancelled"]


def test_very_many_replaced_jobs_are_cancelled_in_steps_and_none_starts(machine, worker, monkeypatch):
    monkeypatch.setattr(rules, "MAX_CHANGES_PER_TICK", 2)
    put_all(machine, "abcde")
    put_all(machine, "f", replace=True)
    assert worker.take() == []
    pass_time(machine, 1)
    assert worker.take() == ["f"]


@pytest.mark.parametrize("end", [lambda each: each.cancel(("q", "a")), lambda each: each.remove("q", "a", None)])
@pytest.mark.parametrize("is_silent", [False, True])
def test_a_cancelled_or_removed_job_keeps_its_turn_while_its_worker_has_it(machine, worker, end, is_silent):
    put_all(machine, "ab")
    worker.take()
    end(machine)
    assert worker.take() == []
    if is_silent:
        pass_time(machine, LEASE_SECONDS)
        worker = Worker(machine, "second")
    worker.claims.clear()
    assert worker.take() == ["b"]


@pytest.mark.parametrize("outcome", [{}, {"error": ERROR, "final": True, "expires": True}])
def test_the_last_replacement_of_a_key_is_forgotten_with_its_job(machine, worker, outcome):
    put_all(machine, "ab", replace=True)
    worker.take()
    assert worker.take("b", **outcome) == []
    queue = machine.table.queues["q"]
    assert list(queue.last_replacements) == ["k"]
    pass_time(machine, KEEP_SECONDS)
    assert queue.last_replacements == {}


def test_events_and_puts_share_a_key(machine, worker):
    machine.subscribe("q", "order.*")
    put_all(machine, "a")
    event = Publication.pack(NewEvent("order.paid", "e", key="k"))
    machine.publish(event)
    put_all(machine, "b")
    assert [worker.take(), worker.take("a"), worker.take(event.job_id)] == [["a"], [event.job_id], ["b"]]


def test_held_up_jobs_are_shown_but_raise_no_finding(machine, worker):
    put_all(machine, "a", delay=3600)
    put_all(machine, "bc")
    pass_time(machine, 600)
    assert check_queues(machine.stats()) == []
    worker.take()
    (stats,) = machine.stats().queues
    assert (stats.ready, stats.held_up, stats.oldest_seconds, check_queues(machine.stats())) == (2, 2, 0, [])
    listed = [(job.id, job.key, job.waits_for) for job in machine.list_jobs("q", None, 10).jobs]
    assert listed == [("b", "k", "a"), ("c", "k", "a"), ("a", "k", None)]
    machine.remove("q", "a", None)
    pass_time(machine, 600)
    assert [finding.code for finding in check_queues(machine.stats())] == ["doctor.jobs_waiting"]


def test_only_a_job_with_a_key_is_stored_with_the_fields_of_format_4(machine):
    put_all(machine, "a", replace=True)
    put(machine, "b")
    with_key, without = (msgspec.to_builtins(encode_state(machine.find("q", each))) for each in "ab")
    assert decode_state(with_key).spec == machine.find("q", "a").spec
    assert with_key.keys() - without.keys() == {"key", "replaces"}


def test_a_put_keeps_its_place_if_restores_give_it_other_revisions():
    async def store_job():
        registry = SimulatedRegistry()
        registry.add_job("q", "a", key="k")
        return registry.read_job("q", "a"), registry.store.get(format_key(("q", "a")))

    job, item = run_virtually(store_job())
    packed = item.value
    for revision in (item.mod_revision, 10**6):
        packed = keep_order(format_key(("q", "a")), packed, revision)
    assert decode_job(unpack_value(packed), 10**9, 0.0).spec.number == job.spec.number


@pytest.mark.parametrize("options", [{"key": ""}, {"key": "k" * 257}, {"key": 7}, {"replace": True}])
def test_the_node_refuses_a_bad_key(options):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"queue": "q", "id": "a"} | options, NewJob)
