"""The calls behind `covey queue`. Only adding a job, an event, a subscription or a pause starts the component."""

import asyncio
import secrets
import shlex
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypedDict

import msgspec
from covey.bus.codec import encode_item
from covey.bus.messages import topic_matches
from covey.bus.rpc.header_context import explicit_headers
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.text.control_characters import one_line
from covey.bus.text.display_units import format_quantity
from covey.bus.text.trace_ids import short_trace_id
from covey.bus.values.secret_values import SECRET_HEADER
from covey.cli.core.node_names import COMPLETION_TIMEOUT_SECONDS
from covey.cli.core.options import Settings
from covey.cli.core.output import print_note
from covey.cli.core.session import OUTAGES, Session, open_session
from covey.components.client.queue_start import are_queues_unused, start_queues
from covey.components.client.queues.events import EventProducer
from covey.components.client.queues.producer import check_options, with_body
from covey.components.interfaces.queue import (
    MAX_JOBS_PER_CALL,
    SERVICE,
    Added,
    Changed,
    Cutoff,
    JobDetails,
    JobList,
    NewJob,
    QueueStats,
    State,
    call_queue,
    job_trace_id,
)
from covey.config.secrets.known_secrets import REDACTED
from covey.errors import (
    ChangedMeanwhile,
    ConnectionLost,
    CoveyError,
    JobNotFound,
    NoQuorum,
    NoService,
    QueuesDown,
)
from msgspec.structs import asdict

from .traced_job import TracedJob
from .views import PauseChange, SubscriptionChange, format_job_count

NEARLY_FULL_SHARE = 0.8
"""The share of the queues' byte limit from which a listing warns."""

PUT_RETRY_SECONDS = 0.3

_UNCHANGED = Changed(count=0, remaining=0)


class Selection(NamedTuple):
    """The jobs that a command will change."""

    queue: str
    total: int
    cutoff: Cutoff | None
    cluster_id: str


class OwnerChange(TypedDict):
    """The app from which a command has taken a queue, or None if the queue belonged to none."""

    queue: str
    former_owner: str | None


async def _result_if_queues_used[T](session: Session, call: Awaitable[T]) -> T | None:
    """Return the result of a call to the queue component, or None if the cluster does not use queues.

    The component does not run in such a cluster. Raises QueuesDown if it is absent although queues are in use.
    """
    try:
        return await call
    except NoService:
        if await are_queues_unused(session):
            return None
    raise QueuesDown(f"the queues cannot be read: {SERVICE} is not running", f"see `covey plugin why {SERVICE}`")


async def _await_job_call[T](session: Session, call: Awaitable[T]) -> T:
    """Await a call that concerns one job. Raises JobNotFound."""
    result = await _result_if_queues_used(session, call)
    if result is None:
        raise JobNotFound("this cluster has no jobs")
    return result


async def list_queues(session: Session) -> list[QueueStats]:
    """Return the statistics of each queue. Warn if the cluster is held after a restore, or storage is nearly full."""
    stats = await _result_if_queues_used(session, call_queue(session).stats())
    if stats is None:
        return []
    if stats.held:
        session.warnings.append("no job is handed out while the cluster is held; see `covey cluster resume`")
    if stats.bytes >= NEARLY_FULL_SHARE * stats.limit_bytes:
        usage = f"{format_quantity(stats.bytes, 'By')} of {format_quantity(stats.limit_bytes, 'By')}"
        session.warnings.append(f"the queues use {usage}, beyond which the large ones refuse new jobs")
    return stats.queues


async def warn_of_restored_jobs(session: Session) -> None:
    """Warn, in the plan of `covey cluster resume`, that the jobs are those of a backup."""
    with suppress(CoveyError):  # Queues may be unused or down, and then no job starts.
        queues = (await call_queue(session).stats()).queues
        if count := sum(queue.ready + queue.delayed + queue.running for queue in queues):
            warning = f"{format_job_count(count)} will be handed out, and those from the backup may have run since"
            session.warnings.append(f"{warning}; see `covey queue ls`")


async def list_jobs(
    session: Session, queue: str, state: State | None, limit: int, *, newest_first: bool = False, failing: bool = False
) -> JobList:
    """Return the first jobs, and warn if there are more."""
    call = call_queue(session).jobs(queue=queue, state=state, limit=limit, newest_first=newest_first, failing=failing)
    listing = await _result_if_queues_used(session, call)
    if listing is None:
        return JobList(jobs=[], total=0)
    if 0 < len(listing.jobs) < listing.total:
        session.warnings.append(f"listed the first {len(listing.jobs):,} of {format_job_count(listing.total, state)}")
    return listing


async def list_named_jobs(session: Session, queue: str, state: State | None, limit: int, **options: bool) -> JobList:
    """Like `list_jobs`, for a name that the user has typed."""
    listing = await list_jobs(session, queue, state, limit, **options)
    if not listing.total:
        await _warn_if_unknown(session, queue)
    return listing


async def _warn_if_unknown(session: Session, queue: str) -> None:
    """Warn if no queue has this name. That is no error, since a queue without jobs or workers is not listed either."""
    if queue not in [each.name for each in await list_queues(session)]:
        session.warnings.append(f"no queue named {queue} has jobs or workers; see `covey queue ls`")


async def _call_for_job[T](session: Session, method: Callable[..., Awaitable[T]], queue: str, job_id: str) -> T:
    """Call a method for the job with this id, or else for the one that `_complete_id` finds."""
    try:
        return await _await_job_call(session, method(queue=queue, id=job_id))
    except JobNotFound:
        whole_id = await _complete_id(session, queue, job_id)
        if whole_id is None:
            raise
    return await method(queue=queue, id=whole_id)


async def _complete_id(session: Session, queue: str, part: str) -> str | None:
    """Return the id of a recent job that has `part` between colons, as a Celery task's id is. Done jobs come last."""
    for state in ("failed", "running", "delayed", "ready", "done"):
        call = call_queue(session).jobs(queue=queue, state=state, limit=MAX_JOBS_PER_CALL, newest_first=True)
        for job in (await _await_job_call(session, call)).jobs:
            if f":{part}:" in job.id:
                return job.id
    return None


async def fetch_job(session: Session, queue: str, job_id: str) -> TracedJob:
    job = await _call_for_job(session, partial(_fetch_details, session), queue, job_id)
    cause = job_trace_id(job.queue, job.id)
    return TracedJob(**asdict(_redact(job)), cause=cause, trace=short_trace_id(cause))


async def _fetch_details(session: Session, queue: str, id: str) -> JobDetails:
    """Return a job in any state. A cancelled one has no data."""
    try:
        return await call_queue(session).job(queue=queue, id=id)
    except JobNotFound as error:
        if error.details.get("state") != "cancelled":
            raise
    summary = await call_queue(session).summary(queue=queue, id=id)
    return JobDetails(**asdict(summary), body=None, headers={}, result=None)


def _redact(job: JobDetails) -> JobDetails:
    """Return a job without the values that were sent as secrets."""
    if job.redacted is not msgspec.UNSET:
        shown = job.redacted
    elif SECRET_HEADER in job.headers:  # 0.10.0 does not say, or has not stored, which values those are.
        shown = REDACTED
    else:
        return job
    data = {"result" if job.state == "done" else "body": shown}
    return msgspec.structs.replace(job, redacted=msgspec.UNSET, **data)


async def list_completions(settings: Settings, queue: str | None, for_retry: bool) -> list[str]:
    """Return the names of the queues, or the ids in `queue`. After an error there are none."""
    with suppress(CoveyError, TimeoutError, OSError):
        async with (
            asyncio.timeout(COMPLETION_TIMEOUT_SECONDS),
            open_session(settings, COMPLETION_TIMEOUT_SECONDS) as session,
        ):
            if queue is None:
                return [each.name for each in await list_queues(session)]
            jobs = (await list_jobs(session, queue, "failed" if for_retry else None, MAX_JOBS_PER_CALL)).jobs
            if for_retry:
                delayed = await list_jobs(session, queue, "delayed", MAX_JOBS_PER_CALL)
                jobs += [job for job in delayed.jobs if job.error]
            # Anybody who adds a job chooses its id, and bash inserts a completion without quotes.
            return [job.id for job in jobs if shlex.quote(job.id) == job.id]
    return []


async def add_job(session: Session, queue: str, given_id: str | None, body: Any, options: dict[str, Any]) -> Added:
    """Add a job, retrying during an outage. `options` are further arguments of the method `put`.

    If it stays unknown whether the job was added, the error's hint gives the id with which a repetition is safe.
    """
    check_options(options)
    job_id = secrets.token_hex(12) if given_id is None else given_id
    session.timeout_hint = f"the job may have been added; it is safe to repeat this with --id {shlex.quote(job_id)}"
    may_be_added = False  # Whether a call that failed may have added the job nevertheless.

    def raise_if_final(error: CoveyError) -> None:
        nonlocal may_be_added
        is_outage = isinstance(error, (NoQuorum, *OUTAGES))
        may_be_added |= is_outage and error.may_have_run
        can_repeat = is_outage and not isinstance(error, ConnectionLost)
        if not can_repeat or session.remaining_seconds < 2 * PUT_RETRY_SECONDS:
            if may_be_added:
                error.hint = session.timeout_hint
                error.may_have_run = True
            raise error

    job = with_body(NewJob(queue, job_id, **options), dict(explicit_headers.get()), msgspec.Raw(encode_item(body)))
    call = partial(call_queue(session).put, **job.to_arguments())
    put = partial(_call_after_start, session, call)
    added = await RetryDelay(PUT_RETRY_SECONDS, PUT_RETRY_SECONDS).until_success(put, raise_if_final)
    if not added.created and not may_be_added:
        session.warnings.append("the queue already has a job with this id, so nothing was added")
    return added


async def _call_after_start[T](session: Session, call: Callable[[], Awaitable[T]]) -> T:
    """Make a call to the queue component, which is started if need be."""
    with suppress(NoService):
        return await call()
    await session.registry().status()  # Its error explains a node that is offline.
    await start_queues(session.bus)
    return await call()


async def set_paused(session: Session, queue: str, is_paused: bool) -> PauseChange:
    """Pause or resume a queue. Warn if its name may be misspelt."""
    call = partial(call_queue(session).pause, queue=queue, paused=is_paused)
    await _warn_if_unknown(session, queue)
    is_change = await (_call_after_start(session, call) if is_paused else _result_if_queues_used(session, call()))
    return PauseChange(queue=queue, paused=is_paused, changed=bool(is_change))


async def disown_queue(session: Session, queue: str) -> OwnerChange:
    """Take a queue from its app, after waiting for the lease of a copy that was killed."""
    from covey.components.client.queues.ownership import repeat_until_owner_is_silent

    disown = partial(call_queue(session).disown, queue=queue)
    owner = await _result_if_queues_used(session, repeat_until_owner_is_silent(disown))
    return OwnerChange(queue=queue, former_owner=owner)


async def add_subscription(session: Session, queue: str, topic: str) -> SubscriptionChange:
    """Subscribe a queue to a topic, retrying during an outage."""
    from covey.components.client.queues.api import Queue  # The other commands need none of the worker's modules.

    await Queue(session.bus, queue).subscribe(topic)
    return SubscriptionChange(queue=queue, topics=[topic])


async def list_abandoned_topics(session: Session, queue: str, topic: str | None) -> list[str]:
    """Describe the topics that no queue would store after `remove_subscriptions`, such as `a.* (except a.b)`."""
    subscriptions = [(each.name, pattern) for each in await list_queues(session) for pattern in each.topics or ()]
    ending = [pattern for name, pattern in subscriptions if name == queue and topic in (None, pattern)]
    remaining = {pattern for name, pattern in subscriptions if name != queue or pattern not in ending}
    abandoned = []
    for pattern in ending:
        if any(topic_matches(other, pattern) for other in remaining):
            continue
        kept = sorted(other for other in remaining if topic_matches(pattern, other))
        abandoned.append(one_line(f"{pattern} (except {', '.join(kept)})" if kept else pattern))
    return abandoned


async def remove_subscriptions(session: Session, queue: str, topic: str | None) -> SubscriptionChange:
    """End one subscription of a queue, or else all. Warn if there was none, or if topics have lost their last queue."""
    abandoned = await list_abandoned_topics(session, queue, topic)
    call = call_queue(session).unsubscribe(queue=queue, topic=topic)
    removed = await _result_if_queues_used(session, call) or []
    if not removed:
        session.warnings.append(f"the queue {queue} has no such subscription; see `covey queue ls`")
    elif any(each.name == queue and each.workers for each in (await call_queue(session).stats()).queues):
        warning = f"the queue {queue} has workers, which restore the subscriptions that their programs have made"
        session.warnings.append(f"{warning}; stop such a program first")
    if abandoned:
        session.warnings.append(f"no queue stores {', '.join(abandoned)} now, so durable publishes fail")
    return SubscriptionChange(queue=queue, topics=removed)


async def publish_durably(session: Session, topic: str, body: Any, given_id: str | None, key: str | None) -> None:
    """Publish a durable event, retrying during an outage."""
    event_id = secrets.token_hex(12) if given_id is None else given_id
    session.timeout_hint = f"the event may be stored; it is safe to repeat this with --id {shlex.quote(event_id)}"
    try:
        await EventProducer(session.bus).publish(topic, body, cause="", id=event_id, key=key, give_up_after=None)
    except CoveyError as error:
        if error.is_transient and error.may_have_run:
            error.hint = session.timeout_hint
        raise


async def retry_jobs(session: Session, queue: str, job_id: str | None, failing: bool) -> Changed:
    """Retry one job, or all that have failed, or with `failing` the delayed ones that keep failing."""
    if job_id is not None:
        return await _call_for_job(session, call_queue(session).retry, queue, job_id)
    selection = await select_jobs(session, queue, "delayed" if failing else "failed", failing)
    retry = partial(call_queue(session).retry, queue=queue)
    return await _change_in_batches(session, "retried", selection, partial(retry, failing=True) if failing else retry)


async def select_jobs(session: Session, queue: str, state: State | None, failing: bool = False) -> Selection:
    """Count the jobs in `state` without fetching them.

    The result's `cutoff` marks this moment, so that a change can spare jobs that are added or reach `state` afterwards.
    """
    listing = await list_jobs(session, queue, state, limit=0, failing=failing)
    return Selection(queue, listing.total, listing.cutoff, session.bus.node.cluster_id)


async def remove_jobs(
    session: Session, queue: str, job_id: str | None, state: State | None, confirmed: Selection | None
) -> Changed:
    """Remove the job `job_id`. Without an id, remove the jobs in `state`, or all jobs if `state` is None too.

    `confirmed` is the selection to which the user has agreed, or None if the user was not asked.
    """
    if job_id is not None:
        try:
            return await _await_job_call(session, call_queue(session).remove(queue=queue, id=job_id))
        except JobNotFound as error:
            if whole_id := await _complete_id(session, queue, job_id):
                error.hint = f"a removal needs the whole id, such as {shlex.quote(whole_id)}"
            raise
    selection = confirmed or await select_jobs(session, queue, state)
    if selection.cluster_id != session.bus.node.cluster_id:
        raise ChangedMeanwhile("this node is now in another cluster; nothing was removed", "run the command again")
    remove = partial(call_queue(session).remove, queue=queue, state=state)
    return await _change_in_batches(session, "removed", selection, remove)


async def _change_in_batches(
    session: Session, verb: str, selection: Selection, change: Callable[..., Awaitable[Changed]]
) -> Changed:
    """Call `change`, which handles one batch, until all selected jobs are changed. `verb` is "retried" or "removed".

    The default timeout starts again for each batch. An explicit --timeout limits all batches together.
    """
    if not selection.total:
        await _warn_if_unknown(session, selection.queue)
    batch = _UNCHANGED
    count = 0
    while count < selection.total:
        if session.settings.timeout is None:
            session.restart_timeout(session.timeout)
        try:
            batch = await change(cutoff=selection.cutoff)
        except CoveyError, asyncio.CancelledError:
            if count:
                print_note(f"{verb} at least {format_job_count(count)}; run the command again for the rest")
            raise
        count += batch.count
        if batch.count < MAX_JOBS_PER_CALL:  # A batch that is not full is the last.
            break
    if batch.remaining:
        session.warnings.append(f"left {format_job_count(batch.remaining)} that came later")
    return Changed(count=count, remaining=batch.remaining)
