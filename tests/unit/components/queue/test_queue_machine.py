"""The rules of queues, and their stored form."""

import covey
import msgspec
import pytest
from covey.components.client.queues.bodies import check_value
from covey.components.interfaces.queue import (
    LEASE_SECONDS,
    TIMEOUT_GRACE_SECONDS,
    Changed,
    Claim,
    HeldClaim,
    JobDefaults,
    JobError,
    Outcome,
)
from covey.components.queue import attempts as attempt_rules
from covey.components.queue import expiry, limits
from covey.components.queue import machine as rules
from covey.components.queue.jobs import MAX_LOST_CLAIMS, Undecodable
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import decode_state, encode_state
from covey.components.queue.responses import describe
from covey.components.queue.storage import MAX_ETCD_OPERATIONS
from covey.components.queue.transactions import split_transactions
from support.queues.simulated import as_received, encode
from support.queues.table_jobs import fill, put

ERROR = JobError("test", "it failed")


def take(machine, worker="w", sequence=1, count=100):
    return [job.id for job in machine.exchange("q", worker, sequence, take=count).jobs]


def with_running_job(**options):
    machine = QueueMachine()
    put(machine, **options)
    take(machine)
    return machine


def with_limits(limit_bytes):
    machine = QueueMachine()
    machine.table.usage.jobs.limit = machine.table.usage.results.limit = limit_bytes
    return machine


def status(machine):
    record = machine.find("q", "a")
    return record.state, record.history.attempt


def restart(machine, **options):
    successor = QueueMachine(**options)
    for key, record in machine.table.take_changes().jobs.items():
        successor.table.load_stored(key, decode_state(msgspec.to_builtins(encode_state(record))))
    return successor


def test_jobs_keep_their_order_under_a_dispatcher_with_an_earlier_clock():
    machine = QueueMachine()
    machine.table.now = 1e9
    put(machine, "c")
    put(machine, "b")
    machine = restart(machine)
    put(machine, "a")
    assert machine.stats().queues[0].oldest_seconds == 0
    assert take(machine) == ["c", "b", "a"]


def test_a_restart_with_a_later_clock_leaves_a_job_with_its_worker():
    machine = restart(with_running_job(timeout=60))
    machine.table.now = 1e9
    machine.tick(LEASE_SECONDS - 1)
    assert not machine.exchange("q", "w", 2, [Claim("a", 1)]).lost
    machine.tick(LEASE_SECONDS - 1)
    assert status(machine) == ("running", 1)


def test_an_omitted_job_uses_no_attempt():
    machine = with_running_job(attempts=1)
    assert take(machine, sequence=2) == ["a"]
    machine.exchange("q", "w", 3, leaving=True)
    assert status(machine) == ("ready", 0)


def test_an_overtaken_exchange_releases_nothing_even_after_a_restart():
    with pytest.raises(covey.Refused):
        take(restart(with_running_job()))


@pytest.mark.parametrize(("attempts", "state"), [(1, "failed"), (2, "ready")])
def test_a_silent_worker_uses_an_attempt_but_its_late_outcome_counts(attempts, state):
    machine = with_running_job(attempts=attempts)
    machine.tick(LEASE_SECONDS)
    assert status(machine) == (state, 1)
    machine = restart(machine)
    assert not machine.exchange("q", "w", 2, outcomes=[Outcome("a", 1)]).lost
    assert status(machine) == ("done", 1)


@pytest.mark.parametrize("outcomes", [None, [Outcome("a", 1)], [Outcome("a", 1, error=ERROR, final=True)]])
def test_a_late_outcome_does_not_count_once_another_worker_has_or_has_ended_the_job(outcomes):
    machine = with_running_job()
    machine.tick(LEASE_SECONDS)
    take(machine, "other")
    if outcomes:
        machine.exchange("q", "other", 2, outcomes=outcomes)
    before = machine.find("q", "a")
    assert machine.exchange("q", "w", 2, outcomes=[Outcome("a", 1, "late")]).lost == [Claim("a", 1)]
    assert machine.find("q", "a") == before


def test_a_late_outcome_counts_after_the_next_worker_was_lost_too():
    machine = with_running_job()
    machine.tick(LEASE_SECONDS)
    take(machine, "other")
    machine.tick(LEASE_SECONDS)
    machine.exchange("q", "w", 2, outcomes=[Outcome("a", 1)])
    assert status(machine) == ("done", 2)


@pytest.mark.parametrize(("timeout", "state"), [(60, "running"), (1, "delayed")])
def test_a_late_worker_keeps_running_its_job_unless_that_has_timed_out(timeout, state):
    machine = with_running_job(timeout=timeout)
    machine.tick(LEASE_SECONDS)
    assert bool(machine.exchange("q", "w", 2, [Claim("a", 1)]).lost) == (state != "running")
    assert status(machine) == (state, 1)


def with_suspects(names, **options):
    """Return a machine whose jobs have lost two workers together."""
    machine = QueueMachine()
    for name in names:
        put(machine, name, **options)
    for worker in ("first", "second"):
        assert take(machine, worker) == list(names)
        machine.tick(LEASE_SECONDS)
        machine.table.now += 60
        machine.tick(0)
    return restart(machine)


@pytest.mark.parametrize("timeout", [None, 1])
def test_jobs_that_lose_two_workers_run_alone_and_only_then_use_attempts(timeout):
    machine = with_suspects("ab", attempts=2, timeout=timeout)
    put(machine, "healthy")
    assert take(machine, "third") == ["a"]
    assert not machine.exchange("q", "third", 2, [Claim("a", 1)], take=9).jobs
    machine.tick(LEASE_SECONDS)
    assert status(machine)[1] == 1
    machine.remove("q", "a", None)
    assert take(machine, "fourth") == ["b"]
    assert machine.find("q", "b").history.attempt == 1


def test_a_job_that_was_only_prefetched_is_no_suspect():
    machine = QueueMachine()
    for name in ("killer", "a"):
        put(machine, name, attempts=2)
    for worker in ("first", "second"):
        assert take(machine, worker) == ["killer", "a"]
        machine.exchange("q", worker, 2, [HeldClaim("killer", 1), HeldClaim("a", 1, is_prefetched=True)])
        machine.tick(LEASE_SECONDS)
    assert machine.find("q", "killer").runs_alone
    assert not machine.find("q", "a").runs_alone
    assert status(machine) == ("ready", 0)


def test_a_job_that_kills_each_worker_before_that_reports_its_beginning_still_fails():
    machine = QueueMachine()
    put(machine, attempts=2)
    for number in range(MAX_LOST_CLAIMS + 2):
        assert take(machine, f"w{number}") == ["a"]
        machine.exchange("q", f"w{number}", 2, [HeldClaim("a", 1, is_prefetched=True)])
        machine.tick(LEASE_SECONDS)
    assert status(machine) == ("failed", 2)


def test_a_job_that_kills_a_process_costs_the_jobs_of_its_other_queues_no_attempt():
    machine = QueueMachine()
    put(machine, "killer", "first", attempts=2)
    put(machine, "healthy", "second", attempts=2)
    for pid in range(4):
        started = [job.id for job in machine.exchange("first", f"n1:{pid}:a", 1, take=1).jobs]
        machine.tick(1)
        started += [job.id for job in machine.exchange("second", f"n1:{pid}:b", 1, take=1).jobs]
        assert started == (["killer", "healthy"] if pid < 2 else ["killer"])
        machine.tick(LEASE_SECONDS - 1)
        machine.tick(1)
    assert machine.find("first", "killer").state == "failed"
    assert [job.attempt for job in machine.exchange("second", "n1:9:b", 1, take=1).jobs] == [1]


def test_a_job_beside_busy_queues_uses_attempts_only_after_four_lost_workers():
    machine = QueueMachine()
    put(machine, attempts=2)
    for pid in range(MAX_LOST_CLAIMS + 1):
        assert status(machine) == ("ready", 0)
        put(machine, "neighbour", f"other-{pid}")
        assert take(machine, f"n1:{pid}:a") == ["a"]
        assert machine.exchange(f"other-{pid}", f"n1:{pid}:b", 1, take=1).jobs
        machine.tick(LEASE_SECONDS)
    assert status(machine) == ("ready", 1)


@pytest.mark.parametrize("timeout", [None, 1])
@pytest.mark.parametrize("is_prefetched", [False, True])
def test_jobs_with_one_attempt_fail_with_their_worker_until_they_are_retried(timeout, is_prefetched):
    machine = QueueMachine()
    for name in "ab":
        put(machine, name, attempts=1, timeout=timeout)
    machine.exchange("q", "w", 2, [HeldClaim(name, 1, is_prefetched) for name in take(machine)])
    machine.tick(LEASE_SECONDS)
    assert [(job.state, job.attempt) for job in machine.list_jobs("q", None, 9).jobs] == [("failed", 1)] * 2
    machine.retry("q", None)
    assert take(machine, "other") == ["a", "b"]


def test_one_busy_worker_waits_for_a_job_that_runs_alone_and_the_others_carry_on():
    machine = with_suspects("ab")
    for name in "cde":
        put(machine, name)
    machine.remove("q", "b", None)
    suspect = machine.find("q", "a")
    machine.table.move(("q", "a"), suspect.to_delayed(suspect.history, due=1e9))
    assert take(machine, "v", count=1) + take(machine, "w", count=1) == ["c", "d"]
    machine.table.move(("q", "a"), suspect)
    assert not machine.exchange("q", "v", 2, [Claim("c", 1)], take=9).jobs
    assert [job.id for job in machine.exchange("q", "w", 2, [Claim("d", 1)], take=9).jobs] == ["e"]
    assert [job.id for job in machine.exchange("q", "v", 3, outcomes=[Outcome("c", 1)], take=9).jobs] == ["a"]


@pytest.mark.parametrize(
    ("options", "expected"), [({}, (9, 7)), ({"attempts": 5}, (5, 7)), ({"attempts": 5, "timeout": None}, (5, None))]
)
def test_a_workers_defaults_apply_only_to_omitted_options(options, expected):
    machine = QueueMachine()
    put(machine, **options)
    (job,) = restart(machine).exchange("q", "w", 1, take=1, defaults=JobDefaults(attempts=9, timeout=7)).jobs
    assert (job.attempts, job.timeout) == expected


def test_a_job_stays_unrepeatable_under_other_workers_and_dispatchers_until_it_is_retried():
    machine = with_running_job()
    machine.exchange("q", "w", 2, [HeldClaim("a", 1, is_unrepeatable=True)])
    machine = restart(machine)
    machine.tick(LEASE_SECONDS)
    (job,) = machine.exchange("q", "other", 1, take=1).jobs
    assert job.is_unrepeatable
    machine.exchange("q", "other", 2, outcomes=[Outcome("a", 1, error=ERROR, final=True)])
    machine.retry("q", "a")
    assert not machine.exchange("q", "other", 3, take=1).jobs[0].is_unrepeatable


def test_a_failure_that_expires_is_counted_and_kept_like_a_done_job():
    machine = QueueMachine()
    for name in "abc":
        put(machine, name)
    outcomes = [Outcome(name, 1, error=ERROR, final=True, expires=name != "c") for name in take(machine)]
    machine.exchange("q", "w", 2, outcomes=outcomes)
    (queue,) = machine.stats().queues
    assert (queue.failed, queue.expiring, queue.failed_total) == (3, 2, 3)
    machine = restart(machine)
    machine.retry("q", "b")
    machine.table.now = expiry.KEEP_SECONDS
    machine.tick(0)
    assert {job.id: job.state for job in machine.list_jobs("q", None, 9).jobs} == {"b": "ready", "c": "failed"}


def test_a_postponed_job_keeps_its_attempt():
    machine = with_running_job(attempts=1)
    machine.exchange("q", "w", 2, outcomes=[Outcome("a", 1, error=ERROR, uses_attempt=False)])
    assert status(machine) == ("delayed", 0)


def test_jobs_that_fail_together_return_at_different_times():
    machine = QueueMachine()
    for name in "abc":
        put(machine, name)
    machine.exchange("q", "w", 2, outcomes=[Outcome(name, 1, error=ERROR) for name in take(machine)])
    delays = {machine.find("q", name).due for name in "abc"}
    assert len(delays) == 3
    assert all(1 <= delay <= 1.25 for delay in delays)


def test_full_queues_leave_space_for_another_and_its_result():
    machine = with_limits(100_000)
    for queue in ("large", "second", "third"):
        fill(machine, queue)
    put(machine)
    take(machine)
    machine.exchange("q", "w", 2, outcomes=[Outcome("a", 1, encode("x" * 1000))])
    assert machine.find("q", "a").history.error is None


def test_a_queues_first_worker_is_admitted_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(limits, "MAX_WORKERS", 1)
    machine = QueueMachine()
    machine.exchange("other", "w", 1)
    take(machine)
    with pytest.raises(covey.QueueFull):
        take(machine, "second")


def test_idle_queues_do_not_slow_down_the_delayed_jobs_of_another():
    machine = QueueMachine()
    for number in range(500):
        put(machine, queue=f"idle{number}")
        put(machine, str(number), delay=1)
    machine.table.now = 1
    machine.tick(0)
    assert machine.list_jobs("q", "ready", 0).total == 500


def test_operators_see_the_newest_failure_first_and_totals_that_outlast_the_jobs():
    machine = QueueMachine()
    for name in "abcd":
        put(machine, name, attempts=1)
    take(machine)
    failure = JobError("test", "it failed", traceback="x" * 10_000 + "end")
    for sequence, (name, others) in enumerate([("b", "acd"), ("c", "ad"), ("a", "d")], 2):
        machine.table.now += 1
        machine.exchange("q", "w", sequence, [Claim(each, 1) for each in others], [Outcome(name, 1, error=failure)])
    machine.exchange("q", "w", 5, outcomes=[Outcome("d", 1)])
    listed = machine.list_jobs("q", "failed", 2, newest_first=True).jobs
    assert [(job.id, job.error) for job in listed] == [("a", ERROR), ("c", ERROR)]
    assert machine.find("q", "a").history.error.traceback == failure.traceback[-8000:]
    machine.remove("q", None, None)
    (queue,) = machine.stats().queues
    assert (queue.completed_total, queue.failed_total) == (1, 3)


def test_a_timeout_uses_an_attempt():
    machine = with_running_job(timeout=1)
    machine.tick(1 + TIMEOUT_GRACE_SECONDS)
    assert status(machine) == ("delayed", 1)


def test_an_old_claim_does_not_complete_a_job_that_reuses_the_id():
    machine = with_running_job()
    machine.remove("q", "a", None)
    put(machine)
    take(machine, sequence=2)
    assert machine.exchange("q", "w", 3, [Claim("a", 2)], [Outcome("a", 1)]).lost == [Claim("a", 1)]
    assert status(machine) == ("running", 1)


@pytest.mark.parametrize("error", [None, ERROR])
def test_a_repeated_outcome_or_put_changes_nothing(error):
    machine = with_running_job()
    outcomes = [Outcome("a", 1, error=error)]
    machine.exchange("q", "w", 2, outcomes=outcomes)
    machine = restart(machine)
    assert not machine.exchange("q", "w", 3, outcomes=outcomes).lost
    assert machine.table.take_changes().is_empty


def test_failures_are_delayed_and_then_kept_until_retried():
    machine = with_running_job(attempts=4)
    for claim, retry_after, delay in [(1, None, 1), (3, None, 2), (5, 90, 90)]:
        machine.exchange("q", "w", claim + 1, outcomes=[Outcome("a", claim, error=ERROR, retry_after=retry_after)])
        for step, is_ready in [(delay - 0.5, False), (0.5 + delay / 4, True)]:
            machine.table.now += step
            machine.tick(0)
            assert machine.can_hand_out("q") == is_ready
        take(machine, sequence=claim + 2)
    machine.exchange("q", "w", 8, outcomes=[Outcome("a", 7, error=ERROR)])
    machine.table.now = 1e9
    machine.tick(1)
    assert status(machine) == ("failed", 4)
    assert machine.retry("q", None) == Changed(1, 0)
    assert status(machine) == ("ready", 0)


def test_a_held_cluster_hands_out_nothing_and_uses_no_attempt():
    machine = restart(with_running_job(attempts=1), is_held=True)
    machine.tick(LEASE_SECONDS)
    assert status(machine) == ("ready", 0)
    assert not take(machine, "other")
    machine.is_held = False
    (job,) = machine.exchange("q", "other", 2, take=1).jobs
    assert (job.attempt, job.has_lost_worker) == (1, True)


def test_full_queues_let_workers_finish():
    machine = with_limits(1000)
    for name in "abc":
        put(machine, name)
    take(machine)
    failure = Outcome("c", 1, error=JobError("test", "x" * 5000), final=True)
    machine.exchange(
        "q", "w", 2, outcomes=[Outcome("b", 1, encode("x" * 500)), Outcome("a", 1, encode("x" * 5000)), failure]
    )
    assert status(machine) == ("done", 1)
    assert machine.find("q", "a").history.error.code == "queue.result_dropped"
    assert machine.find("q", "b").history.error is None
    assert machine.find("q", "c").state == "failed"
    assert len(machine.find("q", "c").history.error.message) == attempt_rules.SHORT_ERROR_CHARACTERS


def test_an_emptied_queue_leaves_nothing_and_frees_its_place(monkeypatch):
    monkeypatch.setattr(limits, "MAX_QUEUES", 1)
    machine = with_running_job()
    with pytest.raises(covey.QueueFull):
        machine.subscribe("other", "t")
    machine.exchange("q", "w", 2, outcomes=[Outcome("a", 1)])
    machine.table.now = expiry.KEEP_SECONDS
    machine.tick(LEASE_SECONDS)
    assert machine.table.take_changes().jobs == {("q", "a"): None}
    assert not machine.stats().queues
    assert machine.subscribe("other", "t")


def test_only_finished_queues_expire_sooner_when_names_run_out(monkeypatch):
    monkeypatch.setattr(expiry, "MAX_QUEUES", 3)
    machine = QueueMachine()
    for queue in ("finished", "has_job", "has_worker"):
        put(machine, queue=queue)
        machine.exchange(queue, "w", 1, take=1)
        machine.exchange(queue, "w", 2, outcomes=[Outcome("a", 1)])
    machine.tick(LEASE_SECONDS)
    put(machine, "b", queue="has_job")
    machine.exchange("has_worker", "w", 3)
    machine.table.now = expiry.CROWDED_KEEP_SECONDS
    machine.tick(0)
    assert {queue.name: queue.done for queue in machine.stats().queues} == {"has_job": 1, "has_worker": 1}


FORMAT_1 = {"state": "ready", "number": 1, "data": "gaRib2R5Bw==", "attempts": 5, "created": 1, "since": 1}


def test_format_1_is_read():
    record = decode_state(FORMAT_1)
    assert as_received(describe(record, record.summarize(("q", "a")), record.data)).body == 7


@pytest.mark.parametrize("value", [7, FORMAT_1 | {"state": "new"}, FORMAT_1 | {"data": "gaRi"}])
def test_an_undecodable_job_is_never_overwritten_but_can_be_removed(value):
    machine = QueueMachine()
    machine.table.load_stored(("q", "a"), decode_state(value))
    assert isinstance(machine.find("q", "a"), Undecodable)
    assert machine.retry("q", None) == Changed(0, 0)
    assert machine.table.take_changes().is_empty
    assert machine.remove("q", None, "failed") == Changed(1, 0)


def test_a_deeply_nested_body_is_refused():
    check_value(b"\x91" * 63 + b"\x90")
    with pytest.raises(covey.TooLarge):
        check_value(b"\x91" * 64 + b"\x90")


def test_transactions_fit_etcd():
    machine = QueueMachine()
    for number in range(300):
        put(machine, str(number), body=bytes(260_000 if number < 8 else 1))
    transactions = list(split_transactions(machine.table.take_changes(), MAX_ETCD_OPERATIONS))
    assert sum(map(len, transactions)) == 300 * 3
    assert all(len(each) < 120 and len(msgspec.json.encode(each)) < 2**20 for each in transactions)


def test_a_cutoff_spares_new_jobs_but_not_those_that_have_only_moved():
    machine = QueueMachine()
    put(machine)
    cutoff = machine.list_jobs("q", None, 0).cutoff
    machine.table.now += 1
    take(machine)
    machine.table.now -= 60
    put(machine, "new")
    assert machine.remove("q", None, None, cutoff) == Changed(1, 1)
    assert machine.find("q", "new")


def test_a_cutoff_spares_a_job_that_has_failed_since():
    machine = with_running_job(attempts=1)
    cutoff = machine.list_jobs("q", "failed", 0).cutoff
    machine.table.now += 1
    machine.tick(LEASE_SECONDS)
    assert machine.retry("q", None, cutoff) == machine.remove("q", None, "failed", cutoff) == Changed(0, 1)


def fail_repeatedly(machine, times, error=ERROR):
    """Let all jobs fail, and leave them delayed."""
    for number in range(times):
        machine.table.now += 1000
        machine.tick(0)
        jobs = machine.exchange("q", "w", 2 * number + 1, take=100).jobs
        machine.exchange("q", "w", 2 * number + 2, outcomes=[Outcome(job.id, job.claim, error=error) for job in jobs])


def count_failing(machine):
    return machine.stats().queues[0].failing


@pytest.mark.parametrize(
    ("times", "error", "expected"),
    [
        (2, ERROR, 0),
        (3, ERROR, 1),
        (3, JobError(covey.Timeout.code, "too slow"), 1),
        (3, JobError(covey.Retry.code, "later"), 0),
        (3, JobError("shop.busy", "later", type("Busy", (covey.Retry,), {}).class_names), 0),
        (5, ERROR, 0),
    ],
)
def test_a_job_is_failing_from_its_third_error_to_its_last_unless_it_asks_for_a_retry(times, error, expected):
    machine = QueueMachine()
    put(machine)
    fail_repeatedly(machine, times, error)
    assert count_failing(machine) == count_failing(restart(machine)) == expected


def test_a_retried_job_runs_at_once_and_is_failing_until_it_is_done():
    machine = QueueMachine()
    put(machine)
    fail_repeatedly(machine, 3)
    assert machine.retry("q", "a") == Changed(1, 0)
    assert (status(machine), count_failing(machine)) == (("ready", 3), 1)
    assert take(machine, sequence=7) == ["a"]
    assert count_failing(machine) == 1
    with pytest.raises(covey.Refused, match="is running"):
        machine.retry("q", "a")
    machine.exchange("q", "w", 8, outcomes=[Outcome("a", 7)])
    assert count_failing(machine) == 0


def test_failing_jobs_are_listed_and_retried_apart_from_other_delayed_ones(monkeypatch):
    monkeypatch.setattr(rules, "MAX_JOBS_PER_CALL", 2)
    machine = QueueMachine()
    for job_id in "abc":
        put(machine, job_id)
    fail_repeatedly(machine, 3)
    put(machine, "planned", delay=1)
    for newest_first in (False, True):
        listing = machine.list_jobs("q", None, 10, newest_first, failing=True)
        assert {job.id: job.error for job in listing.jobs} == dict.fromkeys("abc", ERROR)
    assert [machine.retry("q", None, listing.cutoff, failing=True) for _ in range(2)] == [Changed(2, 1), Changed(1, 0)]
    with pytest.raises(covey.Refused, match="is delayed"):
        machine.retry("q", "planned")
    assert take(machine, sequence=7) == ["a", "b", "c"]
