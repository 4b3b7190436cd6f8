"""Carries out the steps of a replay on a node that exists only for that purpose."""

import asyncio
import math
import secrets
import warnings
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path

import msgspec
from covey.bus.capture.capture_file import RecordedMessage, read
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body, unpack_body
from covey.bus.rpc.calls.kept_replies import KeptReply
from covey.bus.rpc.header_context import headers
from covey.bus.server.interface import call_broker
from covey.bus.streams import START_SUFFIX, is_stream
from covey.bus.text.trace_ids import short_trace_id
from covey.bus.values.unset_fields import Encoded
from covey.components.client.connection import Connection
from covey.components.interfaces.queue import DURABLE_HEADER, NewEvent, call_queue
from covey.errors import CoveyError, JobNotFound, Refused, Timeout

from .failure_watch import FailureWatch, watching_failures
from .failures import FailureLog, HandlerFailure, compare_failures
from .outcomes import Difference, Outcome, failed_outcome, find_differing_fields, recorded_outcome
from .program import find_program, list_queues
from .report import Report, require_input
from .senders import read_body, service_of
from .steps import CallStep, EventStep, JobStep, Plan, Recording

STAND_IN_QUEUE = "covey-replay"
"""Takes durable events in place of the recorded programs that are absent, so that publishing them succeeds."""

CALL_MARGIN_SECONDS = 60.0
"""How much longer than in the recording a call may take."""

TIMER_TOLERANCE_SECONDS = 1.0
"""The provider and the broker have their own timers for a call's deadline, which may fire slightly earlier."""

WaitUntilIdle = Callable[[float], Awaitable[None]]
"""Waits until the program is idle. It is given the seconds that the recording has between the two steps."""


class _EncodedReply(KeptReply):
    """Keeps the bytes of a reply, because only they tell which values are secrets."""

    item = b""

    def offer(self, result: object, item: Encoded) -> None:
        """Keep any reply."""
        self.item = bytes(item)


class Player:
    """Delivers steps one at a time. `speed` is a factor on the recorded pace, and is infinite for no pauses."""

    def __init__(
        self,
        bus: Connection,
        wait_until_idle: WaitUntilIdle,
        *,
        ignored: Collection[str] = (),
        speed: float = math.inf,
        on_difference: Callable[[Difference], None] = lambda _: None,
    ) -> None:
        self.report = Report()
        self.failure_log = FailureLog()
        self._bus = bus
        self._wait_until_idle = wait_until_idle
        self._ignored = ignored
        self._speed = speed
        self._on_difference = on_difference

    async def play(self, recording: Recording, plan: Plan) -> None:
        """Carry out a plan. The program is idle before each call, so that the outcomes do not depend on a race."""
        self.report.plan = plan
        for topic in recording.durable_topics:
            await self._bus.queue(STAND_IN_QUEUE).subscribe(topic)
        if not plan.steps:
            return
        now = asyncio.get_running_loop().time
        started_at = now()
        first_at = plan.steps[0].record.at
        previous_at = first_at
        for step in plan.steps:
            due_at = started_at + (step.record.at - first_at) / self._speed
            await asyncio.sleep(due_at - now())
            match step:
                case EventStep():
                    await self._publish(step)
                case JobStep():
                    await self._add_job(step)
                case CallStep():
                    await self._wait_until_idle(step.record.at - previous_at)
                    await self._call(step)
            previous_at = step.record.at

    async def finish(self, recording: Recording, watch: FailureWatch) -> None:
        """Wait until the program is idle, and has retried each job that a retry completed in the recording."""
        retried: set[tuple[str, str, int]] = set()  # A job is retried once for each of its failures.
        while True:
            await self._wait_until_idle(math.inf)
            await watch.catch_up()
            undecided = compare_failures(recording.failure_log, self.failure_log, self._ignored).undecided
            due = {(job.queue, job.id, len(job.failures)) for job in undecided} - retried
            if not due:
                return
            retried |= due
            for queue, id, _ in due:
                with suppress(Refused, JobNotFound):  # The delay has ended by itself.
                    await call_queue(self._bus).retry(queue=queue, id=id)

    def judge_failures(self, recording: Recording) -> None:
        """Complete the report, once `failure_log` has everything."""
        failures = compare_failures(recording.failure_log, self.failure_log, self._ignored)
        for job in failures.undecided:
            failures.new.append(f"the job {job.id} of '{job.queue}' has failed, and no retry has completed it")
        self.report.failures = failures

    async def _publish(self, step: EventStep) -> None:
        record = step.record
        body = bytes(unpack_body(record.body, record.compressed))
        if DURABLE_HEADER in record.headers:
            job_headers = {name: value for name, value in record.headers.items() if name != DURABLE_HEADER}
            event = step.stored or NewEvent(record.topic, secrets.token_hex(12), msgspec.Raw(body), job_headers)
            await call_queue(self._bus).publish(**event.to_arguments())
        self.report.events += await call_broker(self._bus).tap_play(
            topic=record.topic,
            body=body,
            cause=record.cause,
            headers=record.headers,
            source=record.source.rpartition("@")[0],
        )

    async def _add_job(self, step: JobStep) -> None:
        await call_queue(self._bus).put(**step.job.to_arguments())
        self.report.jobs += 1

    async def _call(self, step: CallStep) -> None:
        """Repeat a call and compare its outcome. Raises Timeout, as a handler that still runs could affect the rest."""
        request = step.record
        recorded_seconds = step.response.at - request.at if step.response else 0.0
        timeout = max(recorded_seconds + CALL_MARGIN_SECONDS, request.budget)
        now = asyncio.get_running_loop().time
        deadline = now() + timeout
        reply = _EncodedReply()
        try:
            replayed = await self._send(request, reply, timeout)
        except (CoveyError, TimeoutError) as error:
            if isinstance(error, TimeoutError) or now() > deadline - TIMER_TOLERANCE_SECONDS:
                message = f"a call of {request.topic} has not ended within {timeout:.0f} s"
                raise Timeout(message, "the program hangs, or the host is overloaded") from None
            replayed = failed_outcome(error)
            if step.response is None:
                self.failure_log.handler_failures.append(HandlerFailure(request.topic, error.code, error.message))
        self.report.calls += 1
        if step.response:
            self._compare(request, recorded_outcome(step.response), replayed, reply.item)

    def _compare(self, request: Record, recorded: Outcome, replayed: Outcome, encoded_reply: bytes) -> None:
        fields = find_differing_fields(recorded, replayed, self._ignored)
        if not fields:
            return
        arguments = decode_body(bytes(request.body), request.compressed)
        difference = Difference(request.topic, short_trace_id(request.cause), arguments, recorded, replayed, fields)
        if encoded_reply:
            difference = difference.without_secrets(encoded_reply)
        self.report.differences.append(difference)
        self._on_difference(difference)

    async def _send(self, request: Record, reply: _EncodedReply, timeout: float) -> Outcome:
        """Call the program on this node, whichever node the request was for. The values stay as they were encoded."""
        service = service_of(request)
        method = request.topic.removeprefix(f"{service}.").removesuffix(START_SUFFIX)
        arguments = read_body(request, dict[str, msgspec.Raw])
        with headers(request.headers):
            if is_stream(request.topic):
                return {"reply": {"items": await self._count_items(service, method, arguments, timeout)}}
            with reply:
                await self._bus.call(service, method, arguments, timeout=timeout)
        return {"reply": decode_body(reply.item)}

    async def _count_items(
        self, service: str, method: str, arguments: dict[str, msgspec.Raw] | None, timeout: float
    ) -> int:
        self.report.streams += 1
        count = 0
        async with asyncio.timeout(timeout), self._bus.stream(service, method, arguments, timeout=timeout) as stream:
            async for _ in stream:
                count += 1
        return count


async def replay_file(bus: Connection, file: Path, wait_until_idle: WaitUntilIdle, ignored: Collection[str]) -> Report:
    """Replay all of a recording to the programs on the node. Raises InvalidFile, OSError, Refused or Timeout."""
    recording = await asyncio.to_thread(_read_recording, file)
    program = await find_program(bus)
    plan = recording.plan(recording.records, program)
    require_input(plan, program)
    await _remove_done_jobs(bus)
    player = Player(bus, wait_until_idle, ignored=ignored)
    async with watching_failures(bus, player.failure_log) as watch:
        await player.play(recording, plan)
        await player.finish(recording, watch)
    player.judge_failures(recording)
    return player.report


async def _remove_done_jobs(bus: Connection) -> None:
    """Free the ids of an earlier replay's jobs, which would otherwise not run again."""
    for queue in await list_queues(bus):
        remaining = queue.done
        while remaining:
            remaining = (await call_queue(bus).remove(queue=queue.name, state="done")).remaining


def _read_recording(path: Path) -> Recording:
    with path.open("rb") as file:
        items = list(read(file))
    messages = [item for item in items if isinstance(item, RecordedMessage)]
    if len(messages) < len(items):
        warnings.warn(f"{path}: the recording is truncated", RuntimeWarning, stacklevel=1)
    return Recording.from_messages(messages)
