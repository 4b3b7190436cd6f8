"""What `covey doctor` and the built-in alerts say about queues.

Each queue has findings of its own, so that an open alert about one does not hide another's trouble.
"""

from __future__ import annotations

from collections.abc import Mapping

import covey
from covey.components.interfaces.queue import QueueStats, Stats
from msgspec.structs import replace

from .machine import MAX_QUEUES, MAX_SUBSCRIPTIONS, MAX_WORKERS
from .plain_events import PlainEvent

MAX_NAMED_QUEUES = 50
"""Further queues share one finding, because users choose the names and could otherwise raise a thousand alerts."""

MAX_UNATTENDED_SECONDS = 60.0
"""How long a job may be ready in a queue without workers before that is reported."""

MAX_UNATTENDED_FRACTION = 0.1
"""A subscribed queue without workers is reported at once if it has this part of the limit: it will stop publishers."""

MAX_STALLED_SECONDS = 120.0
"""How long the workers of a queue may start none of its ready jobs before that is reported."""


def check_queues(stats: Stats) -> list[covey.Finding]:
    """Report limits that are nearly reached, failed and failing jobs, and jobs that wait in vain."""
    findings = _check_limits(stats)
    failed = {queue.name: queue.failed for queue in stats.queues if queue.failed}
    hint = "see `covey queue ls {queue} --failed`, then retry or remove them"
    findings += _report_jobs("doctor.jobs_failed", "jobs have failed", failed, hint)
    failing = {queue.name: queue.failing for queue in stats.queues if queue.failing}
    hint = "see `covey queue ls {queue} --failing`, correct the cause, then retry them"
    findings += _report_jobs("doctor.jobs_failing", "jobs keep failing", failing, hint)
    if stats.held:  # The cluster is on hold after a restore, so no job can start. Another check reports that.
        return findings
    waiting = {queue.name: queue.ready for queue in stats.queues if _is_unattended(queue, stats.limit_bytes)}
    hint = "start a worker, or remove the jobs; see `covey queue ls {queue}`"
    topics = {queue.name: queue.topics for queue in stats.queues if queue.topics}
    for finding in _report_jobs("doctor.jobs_waiting", "jobs wait without a worker", waiting, hint):
        findings.append(_as_abandoned(finding, topics[finding.subject]) if finding.subject in topics else finding)
    stalled = {queue.name: queue.ready for queue in stats.queues if _is_stalled(queue)}
    hint = "see `covey queue ls {queue} --running`, then add workers or remove the jobs that hang"
    return findings + _report_jobs("doctor.jobs_stalled", "jobs wait, but the workers start none", stalled, hint)


def report_plain_events(events: Mapping[str, PlainEvent]) -> list[covey.Finding]:
    """Return a warning for each of the first subscribed patterns that has had a plain event."""
    hint = "publish it with `durable=True`, or see `covey queue unsubscribe`"
    findings = []
    for pattern, event in sorted(events.items())[:MAX_NAMED_QUEUES]:
        message = f"{event.source} has published {event.topic!r} as a plain event, which no subscribed queue gets"
        findings.append(covey.Finding("doctor.events_not_durable", "warning", None, message, hint, subject=pattern))
    return findings


def _as_abandoned(finding: covey.Finding, topics: list[str]) -> covey.Finding:
    """Return the finding about a queue without workers, extended for one that events keep filling."""
    message = f"{finding.message}, whose subscription to {', '.join(topics[:3])} seems abandoned"
    hint = f"start a worker, or run `covey queue unsubscribe {finding.subject}`; once full, it stops the publishers"
    return replace(finding, message=message, hint=hint)


def _check_limits(stats: Stats) -> list[covey.Finding]:
    hint = "see `covey queue ls`, then start workers or remove jobs"
    workers_hint = "run fewer workers, with a higher `concurrency`"
    workers = sum(queue.workers for queue in stats.queues)
    subscriptions = sum(len(queue.topics or ()) for queue in stats.queues)
    return [
        *covey.check_limit("jobs", stats.bytes, stats.limit_bytes, hint, in_bytes=True),
        *covey.check_limit("queues", len(stats.queues), MAX_QUEUES, hint),
        *covey.check_limit("the workers of queues", workers, MAX_WORKERS, workers_hint),
        *covey.check_limit("the subscriptions of queues", subscriptions, MAX_SUBSCRIPTIONS, "use patterns"),
    ]


def _is_unattended(queue: QueueStats, limit_bytes: int) -> bool:
    """Return whether a queue has no workers, and its oldest ready job has waited too long or events are filling it."""
    is_filling = bool(queue.topics and queue.ready) and queue.bytes > limit_bytes * MAX_UNATTENDED_FRACTION
    return queue.workers == 0 and (queue.oldest_seconds > MAX_UNATTENDED_SECONDS or is_filling)


def _is_stalled(queue: QueueStats) -> bool:
    """Return whether a queue has workers, which have started none of its ready jobs for too long."""
    return queue.workers > 0 and queue.stalled_seconds > MAX_STALLED_SECONDS


def _report_jobs(code: str, problem: str, counts: dict[str, int], hint: str) -> list[covey.Finding]:
    """Return a warning for each queue in `counts`. The queues beyond `MAX_NAMED_QUEUES` share one warning.

    `counts` has the number of affected jobs by queue. The queue's name replaces `{queue}` in `hint`.
    """
    names = sorted(counts)  # An order by count would keep changing which queues have alerts of their own.
    findings = []
    for name in names[:MAX_NAMED_QUEUES]:
        message = f"{problem}: {counts[name]} in {name}"
        findings.append(covey.Finding(code, "warning", None, message, hint.format(queue=name), subject=name))
    if rest := sum(counts[name] for name in names[MAX_NAMED_QUEUES:]):
        message = f"{problem}: {rest} in other queues"
        findings.append(covey.Finding(code, "warning", None, message, hint.format(queue="QUEUE")))
    return findings
