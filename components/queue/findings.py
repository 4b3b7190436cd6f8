"""What `covey doctor` and the built-in alerts say about queues.

Each queue has findings of its own, so that an open alert about one does not hide another's trouble.
"""

from collections.abc import Iterable, Mapping

import covey
from covey.components.interfaces.queue import QueueStats, Stats
from msgspec.structs import replace

from .job_keys import MAX_QUEUES
from .limits import MAX_SUBSCRIPTIONS, MAX_WORKERS, EntryUsage

MAX_NAMED_QUEUES = 50
"""Further queues share one finding, because users choose the names and could otherwise raise a thousand alerts."""

MAX_UNATTENDED_SECONDS = 60.0
"""How long a job may be ready in a queue without workers before that is reported."""

MAX_UNATTENDED_FRACTION = 0.1
"""A subscribed queue without workers is reported at once if it has this part of the limit: it will stop publishers."""

FULL_FRACTION = 0.99
"""Workers keep making a little room, so queues that refuse puts are not always quite full."""

QUOTA_HINT = "or raise `covey registry quota`"

MAX_STALLED_SECONDS = 120.0
"""How long the workers of a queue may start none of its ready jobs before that is reported."""


def check_queues(stats: Stats) -> list[covey.Finding]:
    """Report limits that are nearly reached, failed and failing jobs, and jobs that wait in vain."""
    findings = _check_limits(stats)
    failed = {queue.name: queue.failed - queue.expiring for queue in stats.queues if queue.failed > queue.expiring}
    hint = "see `covey queue ls {queue} --failed`, then retry or remove them"
    findings += _report_jobs("doctor.jobs_failed", "jobs have failed", failed, hint)
    failing = {queue.name: queue.failing for queue in stats.queues if queue.failing}
    hint = "see `covey queue ls {queue} --failing`, correct the cause, then retry them"
    findings += _report_jobs("doctor.jobs_failing", "jobs keep failing", failing, hint)
    paused = {queue.name: queue.ready for queue in stats.queues if queue.paused and queue.ready}
    findings += _report_jobs(
        "doctor.jobs_paused", "jobs wait in a paused queue", paused, "run `covey queue resume {queue}`"
    )
    if stats.held:  # The cluster is on hold after a restore, so no job can start. Another check reports that.
        return findings
    active = [queue for queue in stats.queues if not queue.paused]
    waiting = {queue.name: queue.ready for queue in active if _is_unattended(queue, stats)}
    hint = "start a worker, or remove the jobs; see `covey queue ls {queue}`"
    topics = {queue.name: queue.topics for queue in stats.queues if queue.topics}
    for finding in _report_jobs("doctor.jobs_waiting", "jobs wait without a worker", waiting, hint):
        findings.append(_as_abandoned(finding, topics[finding.subject]) if finding.subject in topics else finding)
    stalled = {queue.name: queue.ready - queue.held_up for queue in active if _is_stalled(queue)}
    hint = "see `covey queue ls {queue} --running`, then add workers or remove the jobs that hang"
    return findings + _report_jobs("doctor.jobs_stalled", "jobs wait, but the workers start none", stalled, hint)


def check_applications(usage: Iterable[EntryUsage]) -> list[covey.Finding]:
    """Report each entry of `applications` that is near its part of a limit, or as an error has reached it."""
    findings = []
    for entry, subject, used, limit in usage:
        hint = "see `covey queue ls`, then remove what the grant's users do not need"
        in_bytes = subject in ("jobs", "results")
        if in_bytes:
            hint = f"{hint}, {QUOTA_HINT}"
        near = covey.check_limit(f"the {subject} of the grant '{entry}'", used, limit, hint, in_bytes=in_bytes)
        findings += [_as_full(each, f"{entry}.{subject}", used / limit) for each in near]
    return findings


def report_plain_events(losses: Mapping[str, str]) -> list[covey.Finding]:
    """Return a warning for each of the first subscribed patterns that may lack plain events, with the reason."""
    hint = "publish them with `durable=True`, or see `covey queue unsubscribe`"
    findings = []
    for pattern, reason in sorted(losses.items())[:MAX_NAMED_QUEUES]:
        message = f"the subscribed queues may have missed plain events of {pattern!r}: {reason}"
        findings.append(covey.Finding("doctor.events_not_durable", "warning", None, message, hint, subject=pattern))
    return findings


def _as_abandoned(finding: covey.Finding, topics: list[str]) -> covey.Finding:
    """Return the finding about a queue without workers, extended for one that events keep filling."""
    message = f"{finding.message}, whose subscription to {', '.join(topics[:3])} seems abandoned"
    hint = f"start a worker, or run `covey queue unsubscribe {finding.subject}`; once full, it stops the publishers"
    return replace(finding, message=message, hint=hint)


def _check_limits(stats: Stats) -> list[covey.Finding]:
    result_limit = stats.result_limit_bytes or stats.limit_bytes
    workers_hint = "run fewer workers, with a higher `concurrency`"
    workers = sum(queue.workers for queue in stats.queues)
    subscriptions = sum(len(queue.topics or ()) for queue in stats.queues)
    return [
        *_check_room("jobs", stats.bytes, stats.limit_bytes, f"start workers or remove jobs, {QUOTA_HINT}"),
        *_check_room("results", stats.result_bytes, result_limit, f"run `covey queue rm QUEUE --done`, {QUOTA_HINT}"),
        *_check_room("queues", len(stats.queues), MAX_QUEUES, "remove the jobs of those that nobody uses"),
        *covey.check_limit("the workers of queues", workers, MAX_WORKERS, workers_hint),
        *covey.check_limit("the subscriptions of queues", subscriptions, MAX_SUBSCRIPTIONS, "use patterns"),
    ]


def _check_room(subject: str, used: int, limit: int, remedy: str) -> list[covey.Finding]:
    """Return a warning if a limit is near, or an error if puts are refused or results are dropped."""
    findings = covey.check_limit(
        subject, used, limit, f"see `covey queue ls`, then {remedy}", in_bytes=subject != "queues"
    )
    return [_as_full(each, subject, used / limit) for each in findings]


def _as_full(finding: covey.Finding, subject: str, fraction: float) -> covey.Finding:
    """Return the finding about a limit of which this fraction is used, with the queues' own code."""
    severity = "error" if fraction >= FULL_FRACTION else "warning"
    return replace(finding, code="doctor.queues_full", severity=severity, subject=subject)


def _is_unattended(queue: QueueStats, stats: Stats) -> bool:
    """Return whether a queue has no workers, and its oldest ready job has waited too long or events are filling it."""
    job_bytes = min(queue.bytes, stats.bytes)  # A queue's size includes its results.
    is_filling = bool(queue.topics and queue.ready) and job_bytes > stats.limit_bytes * MAX_UNATTENDED_FRACTION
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
