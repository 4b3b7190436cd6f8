"""Which states of queues the doctor reports."""

from covey.components.interfaces.health import Finding
from covey.components.interfaces.queue import QueueStats, Stats
from covey.components.management.alerts.health.listings import finding_listing
from covey.components.queue.findings import check_queues


def queue(name: str = "mail", **counts: int) -> QueueStats:
    return QueueStats(**dict.fromkeys(QueueStats.__struct_fields__, 0) | counts | {"name": name})


def messages(*queues: QueueStats, held: bool = False) -> list[str]:
    return [finding.message for finding in check_queues(Stats(list(queues), 0, 1, held))]


def test_only_old_ready_jobs_without_a_worker_count_as_waiting() -> None:
    assert messages(queue(ready=2, oldest_seconds=61)) == ["jobs wait without a worker: 2 in mail"]
    assert not messages(queue(ready=2, oldest_seconds=59))
    assert not messages(queue(ready=2, oldest_seconds=3600, workers=1))
    assert not messages(queue(delayed=2, done=2))


def test_a_queue_whose_workers_start_no_job_counts_as_stalled() -> None:
    stalled = queue(ready=6, running=2, workers=1, oldest_seconds=121, stalled_seconds=121)
    assert messages(stalled) == ["jobs wait, but the workers start none: 6 in mail"]
    assert not messages(stalled, held=True)
    assert not messages(queue(ready=6, workers=1, oldest_seconds=3600, stalled_seconds=119))


def test_a_hold_excuses_waiting_jobs_but_not_failed_ones() -> None:
    assert messages(queue(ready=2, oldest_seconds=61, failed=1), held=True) == ["jobs have failed: 1 in mail"]


def test_each_queue_has_its_own_alert_which_a_silent_component_does_not_end() -> None:
    findings = check_queues(Stats([queue("a", failed=1), queue("b", failed=1)], 0, 1, False))
    assert [row.name for row in finding_listing(findings, {}).rows] == ["doctor.jobs_failed/a", "doctor.jobs_failed/b"]
    assert finding_listing([], {"covey-queue": ["doctor.jobs_failed"]}).why_unknown("doctor.jobs_failed/a")


def test_queues_beyond_the_fiftieth_share_a_finding() -> None:
    queues = [queue(f"q{number:03}", failed=1) for number in range(700)]
    assert messages(*queues)[49:] == ["jobs have failed: 1 in q049", "jobs have failed: 650 in other queues"]


def test_each_limit_is_reported_before_it_is_reached() -> None:
    queues = [queue(f"q{number}", workers=4) for number in range(800)]
    assert [finding.code for finding in check_queues(Stats(queues, 80, 100, False))] == 2 * ["doctor.queues_full"] + [
        "doctor.limit"
    ]
    assert not check_queues(Stats(queues[1:], 79, 100, False))


def test_a_share_is_an_error_once_it_refuses_puts() -> None:
    def list_severities(job_bytes: int, result_bytes: int) -> list[tuple[str, str]]:
        return [
            (each.subject, each.severity) for each in check_queues(Stats([], job_bytes, 100, False, result_bytes, 50))
        ]

    assert list_severities(90, 45) == [("jobs", "warning"), ("results", "warning")]
    assert list_severities(100, 50) == [("jobs", "error"), ("results", "error")]


def test_a_queues_results_do_not_make_its_subscription_seem_abandoned() -> None:
    subscribed = queue(ready=1, done=50, bytes=50, topics=["t"])
    assert not check_queues(Stats([subscribed], 1, 100, False, 49, 100))


def test_a_paused_queue_is_reported_only_as_that() -> None:
    assert messages(queue(ready=2, oldest_seconds=61, paused=True)) == ["jobs wait in a paused queue: 2 in mail"]


def test_the_hold_does_not_resolve_the_alert_of_waiting_jobs() -> None:
    listing = finding_listing([Finding("doctor.held", "warning", None, "", "")], {})
    assert "held" in listing.why_unknown("doctor.jobs_waiting/a")
    assert not listing.why_unknown("doctor.jobs_failed/a")
