"""The RPC methods of `covey-queue`, which `components/interfaces/queue.py` describes in full.

Permissions are checked on the node that a client calls, because a forwarded request has the component role.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import nullcontext
from functools import partial
from typing import Any

import covey
from covey.bus.rpc.calls.byte_semaphore import ByteSemaphore
from covey.bus.rpc.services.service import current_cause
from covey.components.client.queues.bodies import MAX_STORING_BYTES, MAX_WAITING_BYTES, count_body_bytes
from covey.components.interfaces.queue import (
    KEY_SUBJECT,
    MAX_WAIT_SECONDS,
    SERVICE,
    Added,
    Assignment,
    Changed,
    Count,
    Cutoff,
    Exchanged,
    HeldClaim,
    Identifier,
    JobDefaults,
    JobDetails,
    JobIds,
    JobList,
    JobStatus,
    JobSummary,
    NewEvent,
    NewEvents,
    NewJob,
    NewJobs,
    Outcome,
    Published,
    QueueName,
    Seconds,
    SequenceNumber,
    State,
    Stats,
    Topic,
)
from covey.components.interfaces.registry import call_registry

from .dispatcher import MAX_STATUSES, Dispatcher
from .done_jobs import DoneJobs
from .findings import check_applications, check_queues, report_plain_events
from .job_keys import NEWEST_FORMAT, read_format
from .lanes import BULK_CHANGE_BYTES
from .local_workers import LocalWorkers
from .machine import Delivery, QueueMachine
from .origin import Origin
from .plain_events import PlainEvents
from .records import Publication
from .routing import Router
from .storage import enable_queues, require_upgraded_nodes
from .topics import ReservedNames, check_pattern, check_topic
from .transactions import format_subscription_key

UNUSED_POLL_SECONDS = 1.0
POLL_RESULT: Any = bool | Assignment
OWNER: Any = str | None


class QueueService:
    """Queues of jobs that survive a crash."""

    def __init__(
        self,
        bus: covey.Connection,
        router: Router,
        reserved_names: ReservedNames,
        fetch_read_grant: Callable[[covey.Request], Awaitable[covey.Grant]],
    ) -> None:
        self.local_workers = LocalWorkers(bus)
        self._bus = bus
        self._router = router
        self._reserved_names = reserved_names
        self._fetch_read_grant = fetch_read_grant
        self._storing = ByteSemaphore(MAX_STORING_BYTES, MAX_WAITING_BYTES)
        self._allows_keys = False

    @covey.verb(covey.Role.LOOK, together=NewJob, routine="never")
    async def put(self, requests: Any) -> list[Added | covey.CoveyError]:
        """Add a job, unless the queue has one with this id."""
        # A batch has only one caller.
        return await self._add_jobs(requests.request(0), requests.arguments, _list_origins(requests))

    @covey.verb(covey.Role.LOOK, routine="never")
    async def put_all(self, request: covey.Request, *, jobs: NewJobs, only_new: bool = False) -> list[bool]:
        """Add several jobs. Return whether each one exists now, or with `only_new` whether this call has added it."""
        responses = await self._add_jobs(request, jobs, [Origin.from_request(request)] * len(jobs))
        return [isinstance(response, Added) and (response.created or not only_new) for response in responses]

    async def _add_jobs(
        self, request: covey.Request, jobs: list[NewJob], origins: list[Origin]
    ) -> list[Added | covey.CoveyError]:
        """Write the permitted jobs, and return a result or an error for every job, in order.

        A connection's large puts take turns. If too many of them wait already, this raises Overloaded, and adds none.
        """
        grant = await self._fetch_grant(request)
        responses: dict[int, Added | covey.CoveyError] = {}
        permitted: dict[int, NewJob] = {}
        for position, job in enumerate(jobs):
            try:
                if grant is not None:  # None means that the caller's role allows every queue.
                    grant.require("queues", job.queue)
                await self._router.enable()
                permitted[position] = job
            except covey.CoveyError as error:
                responses[position] = error
        async with self._storing.hold(request.source, count_body_bytes(permitted.values())):
            written = await self._write_jobs(request, permitted.values(), [origins[index] for index in permitted])
        responses |= zip(permitted, written, strict=True)
        return [response for _, response in sorted(responses.items())]

    async def _write_jobs(
        self, request: covey.Request, jobs: Iterable[NewJob], origins: list[Origin]
    ) -> list[Added | covey.CoveyError]:
        """Write jobs concurrently, but those of one key one after the other."""
        locks: defaultdict[object, asyncio.Lock] = defaultdict(asyncio.Lock)

        async def write(job: NewJob, origin: Origin) -> Added | covey.CoveyError:
            async with locks[job.queue, job.key] if job.key else nullcontext():
                return await self._write_job(request, job, origin)

        return await asyncio.gather(*map(write, jobs, origins, strict=True))

    async def _write_job(self, request: covey.Request, job: NewJob, origin: Origin) -> Added | covey.CoveyError:
        """Add a job. Only the dispatcher knows whether the job that has its id is replaced, so a key needs it then."""
        try:
            is_new = await self._create_key(request, job, origin)
            if job.key and not is_new:
                replaced_key = job.key if job.replace else None
                if await self.free_id(request, queue=job.queue, id=job.id, replaced_key=replaced_key):
                    # Only a concurrent put can have taken the id again.
                    is_new = await self._create_key(request, job, origin)
        except covey.CoveyError as error:
            return error
        return Added(job.id, created=is_new)

    async def _create_key(self, request: covey.Request, job: NewJob, origin: Origin) -> bool:
        """Make the write that a client can make itself, and return whether the id was free."""
        while (is_new := await self._call_add_job(job, origin)) is None:
            await enable_queues(self._bus)  # An upgrade or a restore has brought an older format.
            if job.key:
                await self.allow_keys(request)
        return is_new

    async def _call_add_job(self, job: NewJob, origin: Origin) -> bool | None:
        with covey.headers(origin.to_headers()), current_cause.set(origin.cause):
            return await call_registry(self._bus).add_job(**job.to_arguments())

    @covey.verb(covey.Role.COMPONENT, routine="never")
    async def free_id(self, request: covey.Request, *, queue: str, id: str, replaced_key: str | None) -> bool:
        """Free an id whose job a later put has replaced, and return whether the id is free."""
        arguments = {"queue": queue, "id": id, "replaced_key": replaced_key}
        return await self._router.route(
            request, "free_id", arguments, bool, lambda dispatcher: dispatcher.free_id((queue, id), replaced_key)
        )

    @covey.verb(covey.Role.COMPONENT)
    async def allow_keys(self, request: covey.Request) -> None:
        """Have the dispatcher raise the format to one that has keys. Raises Refused until all nodes can read that."""
        await self._router.enable()
        fence = await enable_queues(self._bus)
        if read_format(fence.value) < NEWEST_FORMAT:
            await require_upgraded_nodes(self._bus, KEY_SUBJECT)  # A dispatcher of 0.10.0 lacks this method.
            await self._router.route(
                request, "allow_keys", {}, type(None), lambda dispatcher: dispatcher.require_newest_format(KEY_SUBJECT)
            )
        self._allows_keys = True

    @covey.verb(covey.Role.LOOK)
    async def subscribe(self, request: covey.Request, *, queue: QueueName, topic: Topic) -> bool:
        """Make the later events of a topic or pattern jobs of the queue. Return whether that is a change."""
        check_pattern(topic, await self._reserved_names.fetch())
        if (grant := await self._fetch_grant(request)) is not None:
            grant.require("queues", queue)
            # A full queue stops the publishers of its topics. Whoever may publish them could fill their queues anyway.
            grant.require("topics", topic)
        format_subscription_key(queue, topic)  # Only to check that it can be stored.
        await self._router.enable()

        async def add(dispatcher: Dispatcher) -> bool:
            is_new = await dispatcher.execute(lambda machine: machine.subscribe(queue, topic))
            await self._router.plain_events.wait_until_watched(topic)
            return is_new

        return await self._router.route(request, "subscribe", {"queue": queue, "topic": topic}, bool, add)

    @covey.verb(covey.Role.LOOK)
    async def unsubscribe(self, request: covey.Request, *, queue: QueueName, topic: Topic | None = None) -> list[str]:
        """End one subscription of the queue, or else all, and return those that it had."""
        await self._require_grant(request, queue)
        arguments = {"queue": queue, "topic": topic}
        return await self._execute(
            request, "unsubscribe", arguments, list[str], lambda machine: machine.unsubscribe(queue, topic)
        )

    @covey.verb(covey.Role.LOOK, routine="never")
    async def pause(self, request: covey.Request, *, queue: QueueName, paused: bool = True) -> bool:
        """Hand out no more jobs of the queue, or without `paused` do so again. Return whether that is a change."""
        await self._require_grant(request, queue)
        await self._router.enable()
        return await self._router.route(
            request,
            "pause",
            {"queue": queue, "paused": paused},
            bool,
            lambda dispatcher: dispatcher.execute(lambda machine: machine.pause(queue, paused)),
        )

    @covey.verb(covey.Role.LOOK)
    async def disown(self, request: covey.Request, *, queue: QueueName) -> str | None:
        """Let any app claim the queue, and return the owner that it had, if any."""
        await self._require_grant(request, queue)
        return await self._execute(request, "disown", {"queue": queue}, OWNER, lambda machine: machine.disown(queue))

    @covey.verb(covey.Role.ADMIN)
    async def forget(self, request: covey.Request) -> None:
        """Forget all owners and pauses. The fixture `apps` calls this after each test."""
        await self._execute(request, "forget", {}, type(None), QueueMachine.forget)

    @covey.verb(covey.Role.LOOK, together=NewEvent, routine="never")
    async def publish(self, requests: Any) -> list[Published | covey.CoveyError]:
        """Add an event as a job to each subscribed queue that lacks it, or to none if one is full."""
        return await self._add_events(requests.request(0), requests.arguments, _list_origins(requests))

    @covey.verb(covey.Role.LOOK, routine="never")
    async def publish_all(self, request: covey.Request, *, events: NewEvents) -> list[Published | None]:
        """Publish several events. A refused one has None as its result."""
        responses = await self._add_events(request, events, [Origin.from_request(request)] * len(events))
        return [response if isinstance(response, Published) else None for response in responses]

    async def _add_events(
        self, request: covey.Request, events: list[NewEvent], origins: list[Origin]
    ) -> list[Published | covey.CoveyError]:
        """Submit the events that are valid and permitted, and return a result or an error for each one, in order."""
        grant = await self._fetch_grant(request)
        reserved_names = await self._reserved_names.fetch()
        responses: dict[int, Published | covey.CoveyError] = {}
        valid: dict[int, Publication] = {}
        for position, event in enumerate(events):
            try:
                check_topic(event.topic, reserved_names)
                if grant is not None:
                    grant.require("topics", event.topic)
                if event.key and not self._allows_keys:
                    await self.allow_keys(request)
                valid[position] = Publication.pack(event, origins[position])
            except covey.CoveyError as error:
                responses[position] = error
        if valid:
            async with self._storing.hold(request.source, count_body_bytes(events)):
                deliveries = await self.submit_events(request, events=list(valid.values()))
            for position, delivery in zip(valid, deliveries, strict=True):
                responses[position] = _build_publish_response(events[position], delivery)
        return [responses[position] for position in sorted(responses)]

    @covey.verb(covey.Role.COMPONENT, routine="never")
    async def submit_events(self, request: covey.Request, *, events: list[Publication]) -> list[Delivery]:
        """Add events that `publish` has checked."""
        await self._router.enable()
        return await self._router.route(
            request, "submit_events", {"events": events}, list[Delivery], lambda dispatcher: dispatcher.publish(events)
        )

    @covey.verb(covey.Role.LOOK)
    async def exchange(
        self,
        request: covey.Request,
        *,
        queue: QueueName,
        worker: Identifier,
        sequence: SequenceNumber,
        running: tuple[HeldClaim, ...] = (),
        outcomes: tuple[Outcome, ...] = (),
        take: Count = 0,
        leaving: bool = False,
        defaults: JobDefaults | None = None,
    ) -> Exchanged:
        """Renew a worker's lease, record its outcomes, and assign it at most `take` jobs."""
        owned_queues = defaults.list_owned_queues(queue) if defaults else []
        await self._require_grant(request, queue, *owned_queues)
        await self._router.enable()  # The first worker or job turns queues on for the cluster.
        is_local = request.service != SERVICE
        if is_local:
            self.local_workers.note_busy(queue, worker)
            take = 0 if self.local_workers.is_draining else take
        report: dict[str, Any] = {
            "queue": queue,
            "worker": worker,
            "sequence": sequence,
            "running": running,
            "outcomes": outcomes,
            "take": take,
            "leaving": leaving,
            "defaults": defaults,
        }
        response = await self._router.route(
            request, "exchange", report, Exchanged, lambda dispatcher: dispatcher.exchange(report)
        )
        if is_local and not running and not response.jobs:
            self.local_workers.note_idle(queue, worker)
        return response

    @covey.verb(covey.Role.LOOK, long_poll=True)
    async def wait_ready(
        self, request: covey.Request, *, queue: QueueName, wait: Seconds, worker: Identifier | None = None
    ) -> bool | Assignment:
        """Wait up to `wait` seconds for a job to be available, and return whether one is, or else the job itself."""
        await self._require_grant(request, queue)

        async def poll(dispatcher: Dispatcher) -> bool | Assignment:
            return await dispatcher.wait_for_job(queue, min(wait, MAX_WAIT_SECONDS), worker)

        gets_no_jobs = self.local_workers.is_draining and request.service != SERVICE
        if gets_no_jobs or not await self._router.is_in_use():  # Queues that were never used have no dispatcher.
            # Pause, or the caller would poll rapidly.
            await asyncio.sleep(min(wait, UNUSED_POLL_SECONDS))
            return False
        arguments = {"queue": queue, "wait": wait, "worker": worker}
        response: bool | Assignment = await self._router.route(request, "wait_ready", arguments, POLL_RESULT, poll)
        is_local = request.service != SERVICE
        if worker and is_local and isinstance(response, Assignment):
            await self._require_grant(request, queue)  # It may have been withdrawn meanwhile.
            self.local_workers.note_busy(queue, worker)
            if self.local_workers.is_draining:  # The worker's exchange gives the job back.
                return True
        return response

    @covey.verb(covey.Role.LOOK, long_poll=True, read_only=True)
    async def job(self, request: covey.Request, *, queue: QueueName, id: Identifier, wait: Seconds = 0.0) -> JobDetails:
        """Wait up to `wait` seconds for a job to end, then return the job in any state but "cancelled"."""
        await self._require_read_grant(request, queue)

        async def poll(dispatcher: Dispatcher) -> JobDetails:
            return await dispatcher.describe((queue, id), min(wait, MAX_WAIT_SECONDS))

        if not await self._router.is_in_use():
            raise covey.JobNotFound("this cluster has no jobs")
        job = await self._router.route(request, "job", {"queue": queue, "id": id, "wait": wait}, JobDetails, poll)
        if wait:  # The grant may have been withdrawn meanwhile.
            await self._require_read_grant(request, queue)
        return job

    @covey.verb(covey.Role.LOOK, read_only=True)
    async def summary(self, request: covey.Request, *, queue: QueueName, id: Identifier) -> JobSummary:
        """Return a job in any state, without its data."""
        await self._require_read_grant(request, queue)
        if not await self._router.is_in_use():
            raise covey.JobNotFound("this cluster has no jobs")
        arguments = {"queue": queue, "id": id}
        return await self._router.route(
            request, "summary", arguments, JobSummary, lambda dispatcher: dispatcher.summarize((queue, id))
        )

    @covey.verb(covey.Role.LOOK, long_poll=True, read_only=True)
    async def statuses(
        self, request: covey.Request, *, queue: QueueName, ids: JobIds, wait: Seconds = 0.0
    ) -> list[JobStatus]:
        """Return the first of these jobs that end or are gone within `wait` seconds, or without `wait` in any state."""
        await self._require_read_grant(request, queue)

        async def poll(dispatcher: Dispatcher) -> list[JobStatus]:
            return await dispatcher.read_statuses(queue, ids, min(wait, MAX_WAIT_SECONDS))

        if not await self._router.is_in_use():
            return [JobStatus(job_id) for job_id in ids[:MAX_STATUSES]]
        arguments = {"queue": queue, "ids": ids, "wait": wait}
        statuses = await self._router.route(request, "statuses", arguments, list[JobStatus], poll)
        if wait:  # The grant may have been withdrawn meanwhile.
            await self._require_read_grant(request, queue)
        return statuses

    @covey.verb(covey.Role.LOOK, read_only=True)
    async def jobs(
        self,
        request: covey.Request,
        *,
        queue: QueueName,
        state: State | None = None,
        limit: Count = 100,
        newest_first: bool = False,
        failing: bool = False,
    ) -> JobList:
        """List a queue's jobs, by state and then oldest first, or else by their last change of state."""
        await self._require_read_grant(request, queue)
        query: dict[str, Any] = {
            "queue": queue,
            "state": state,
            "limit": limit,
            "newest_first": newest_first,
            "failing": failing,
        }

        async def recall(done_jobs: DoneJobs) -> None:
            await done_jobs.recall_listed(queue, state, 0 if failing else limit, newest_first)

        return await self._execute(request, "jobs", query, JobList, lambda machine: machine.list_jobs(**query), recall)

    @covey.verb(covey.Role.LOOK, read_only=True, routine="checks")
    async def stats(self, request: covey.Request) -> Stats:
        """Count the jobs and workers of each queue."""
        if not await self._router.is_in_use():
            return QueueMachine().stats()
        return await self._router.route(request, "stats", {}, Stats, Dispatcher.stats)

    @covey.verb(covey.Role.LOOK, read_only=True, routine="checks")
    async def findings(self, request: covey.Request) -> list[covey.Finding]:
        """Return the findings for `covey doctor`."""

        async def check(dispatcher: Dispatcher) -> list[covey.Finding]:
            stats = await dispatcher.stats()
            entry_usage = await dispatcher.execute(lambda machine: machine.limits.list_entry_usage())
            losses = self._router.plain_events.list_recent()
            return check_queues(stats) + check_applications(entry_usage) + report_plain_events(losses)

        if not await self._router.is_in_use():
            return []
        return await self._router.route(request, "findings", {}, list[covey.Finding], check)

    @covey.verb(covey.Role.LOOK, routine="never")
    async def retry(
        self,
        request: covey.Request,
        *,
        queue: QueueName,
        id: Identifier | None = None,
        cutoff: Cutoff | None = None,
        failing: bool = False,
    ) -> Changed:
        """Make a job ready again after an error, or else the oldest that have failed or keep `failing`."""
        await self._require_grant(request, queue)
        target = {"queue": queue, "id": id, "cutoff": cutoff, "failing": failing}

        async def recall(done_jobs: DoneJobs) -> None:
            await done_jobs.recall_keys([(queue, id)] if id else [])

        size = 0 if id else BULK_CHANGE_BYTES
        return await self._execute(
            request, "retry", target, Changed, lambda machine: machine.retry(queue, id, cutoff, failing), recall, size
        )

    @covey.verb(covey.Role.LOOK, routine="never")
    async def cancel(self, request: covey.Request, *, queue: QueueName, id: Identifier) -> bool:
        """Cancel a job that waits or runs, and return False if it has ended already."""
        await self._require_grant(request, queue)
        if not await self._router.is_in_use():
            raise covey.JobNotFound("this cluster has no jobs")
        arguments = {"queue": queue, "id": id}
        return await self._router.route(
            request, "cancel", arguments, bool, lambda dispatcher: dispatcher.cancel((queue, id))
        )

    @covey.verb(covey.Role.LOOK, routine="never")
    async def remove(
        self,
        request: covey.Request,
        *,
        queue: QueueName,
        id: Identifier | None = None,
        state: State | None = None,
        cutoff: Cutoff | None = None,
    ) -> Changed:
        """Remove a job, or else the oldest in a state or in any."""
        await self._require_grant(request, queue)
        target = {"queue": queue, "id": id, "state": state, "cutoff": cutoff}

        async def recall(done_jobs: DoneJobs) -> None:
            await (done_jobs.recall_keys([(queue, id)]) if id else done_jobs.recall_to_remove(queue, state, cutoff))

        size = 0 if id else BULK_CHANGE_BYTES
        return await self._execute(
            request, "remove", target, Changed, lambda machine: machine.remove(queue, id, state, cutoff), recall, size
        )

    async def _execute[T](
        self,
        request: covey.Request,
        verb: str,
        arguments: dict[str, Any],
        result_type: type[T],
        operation: Callable[[QueueMachine], T],
        recall: Callable[[DoneJobs], Awaitable[None]] | None = None,
        size: int = 0,
    ) -> T:
        """Run `operation` if the dispatcher is on this node, and otherwise forward `verb` and `arguments` to it.

        `recall` reads the done jobs that it needs, and `size` estimates what it writes. A cluster that has never used
        queues has no dispatcher, so `operation` then runs on an empty `QueueMachine`.
        """
        if not await self._router.is_in_use():
            await self._router.clock.wait_until_checked()
            machine = QueueMachine()
            machine.table.now = self._router.clock.now().timestamp()  # An app's first slot is computed from it.
            return operation(machine)

        async def query(dispatcher: Dispatcher) -> T:
            prepare = partial(recall, dispatcher.done_jobs) if recall else None
            return await dispatcher.query(operation, (verb, arguments.get("queue", "")), prepare, size)

        return await self._router.route(request, verb, arguments, result_type, query)

    async def _fetch_grant(self, request: covey.Request) -> covey.Grant | None:
        """Return what the caller may use, or None if its role allows every queue."""
        if request.role >= covey.Role.OPERATOR:
            return None
        return await covey.fetch_grant(self._bus, request)

    async def _require_grant(self, request: covey.Request, *queues: str) -> None:
        """Raise Denied unless the caller's role or its grant in `applications` allows it to use these queues."""
        grant = await self._fetch_grant(request)
        if grant is not None:
            for queue in queues:
                grant.require("queues", queue)

    async def _require_read_grant(self, request: covey.Request, queue: str) -> None:
        """Like `_require_grant`, for a request that changes nothing. It also admits a read-only connection."""
        if request.role < covey.Role.OPERATOR:
            (await self._fetch_read_grant(request)).require("queues", queue)


def _list_origins(requests: Any) -> list[Origin]:
    """Return the origin of each request of a batch."""
    return [Origin.from_request(requests.request(index)) for index in range(len(requests.arguments))]


def _build_publish_response(event: NewEvent, delivery: Delivery) -> Published | covey.QueueFull:
    if not delivery.full_queues:
        return delivery.published
    first, *others = delivery.full_queues
    subject = f"the subscribed queue '{first}'" + (f", like {len(others)} more," if others else "")
    hint = f"start its workers, or run `covey queue unsubscribe {first}` if it is abandoned; see `covey queue ls`"
    return covey.QueueFull(f"{subject} is full, so no queue has admitted the event {event.topic!r}", hint)


async def main(context: covey.ComponentContext) -> None:
    """Serve `covey-queue` until cancelled."""
    context.bus.inherits_headers = False
    context.bus.relays_errors = True  # Clients must see the dispatcher's own errors, to know what they can repeat.
    reserved_names = ReservedNames(context.bus)
    clock = covey.TrustedClock(context.bus)
    router = Router(context.bus, context.local.node, PlainEvents(context.bus, reserved_names), clock)
    service = QueueService(context.bus, router, reserved_names, context.grants.fetch)
    async with asyncio.TaskGroup() as tasks, context.bus.serve(SERVICE, service) as served:
        served.limits_request_size = True  # Decoding megabytes only to refuse them would stall all queues.
        tasks.create_task(clock.follow())
        tasks.create_task(context.grants.follow())
        await context.ready(SERVICE, f"doctor.{SERVICE}")
        routing = asyncio.create_task(context.run_on_primary(router.dispatch, on_change=router.set_primary))
        try:
            await asyncio.shield(routing)
        finally:
            await service.local_workers.drain()  # This still needs the dispatcher.
            routing.cancel()
            await asyncio.wait([routing])
