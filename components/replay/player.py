"""Carries out the steps of a replay on a node that exists only for that purpose."""

import asyncio
import math
import secrets
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from covey.bus.capture.capture_file import RecordedMessage, read
from covey.bus.capture.record import Record
from covey.bus.codec import decode_body, unpack_body
from covey.bus.rpc.calls.kept_replies import KeptReply
from covey.bus.rpc.header_context import headers
from covey.bus.server.interface import call_broker
from covey.bus.text.trace_ids import short_trace_id
from covey.bus.values.unset_fields import Encoded
from covey.components.client.connection import Connection
from covey.components.interfaces.queue import DURABLE_HEADER, NewEvent, QueueStats, call_queue
from covey.errors import CoveyError, NoService, Refused

from .outcomes import Difference, failed_outcome, find_differing_fields, recorded_outcome
from .senders import Program, read_body, service_of
from .steps import CallStep, EventStep, JobStep, Plan, Recording

STAND_IN_QUEUE = "covey-replay"
"""Takes durable events in place of the recorded programs that are absent, so that publishing them succeeds."""

MIN_CALL_TIMEOUT_SECONDS = 10.0

BODIES_HINT = "record with `covey tap --write FILE`, as an admin; `covey tap snap` keeps only bodies up to 64 KiB"

WaitUntilIdle = Callable[[float], Awaitable[None]]
"""Waits until the program is idle. It is given the seconds that the recording has between the two steps."""


@dataclass
class Report:
    """What a replay has done, and what it has left out. `skipped` counts calls by the reason."""

    calls: int = 0
    events: int = 0
    jobs: int = 0
    events_without_body: int = 0
    differences: list[Difference] = field(default_factory=list)
    skipped: Counter[str] = field(default_factory=Counter)
    skipped_jobs: Counter[str] = field(default_factory=Counter)

    def describe(self) -> str:
        """Return the counts as one line."""
        text = f"calls: {self.calls} repeated, {len(self.differences)} different, {self.skipped.total()} skipped"
        if self.skipped:
            text += f" ({_describe_reasons(self.skipped)})"
        text += f"; jobs: {self.jobs}"
        if self.skipped_jobs:
            text += f", and {self.skipped_jobs.total()} skipped ({_describe_reasons(self.skipped_jobs)})"
        text += f"; events: {self.events}"
        if self.events_without_body:
            text += f", and {self.events_without_body} skipped without a body"
        if self.events_without_body or self.skipped["truncated"] or self.skipped_jobs["truncated"]:
            text += f"; to get all bodies, {BODIES_HINT}"
        return text


def _describe_reasons(skipped: Counter[str]) -> str:
    return ", ".join(f"{count} {reason}" for reason, count in sorted(skipped.items()))


async def list_queues(bus: Connection) -> list[QueueStats]:
    """Return the node's queues."""
    if not any("covey-queue" in client.services for client in (await call_broker(bus).status()).parties):
        return []  # The component starts only when a queue is first used.
    try:
        return (await call_queue(bus).stats()).queues
    except NoService:
        return []


async def list_worked_queues(bus: Connection) -> list[QueueStats]:
    """Return the queues that have a worker."""
    return [queue for queue in await list_queues(bus) if queue.workers]


async def find_program(bus: Connection) -> Program:
    """Return what the programs on a node serve and work on."""
    clients = (await call_broker(bus).status()).parties
    services = frozenset(name for client in clients if client.role != "component" for name in client.services)
    return Program(services, frozenset(queue.name for queue in await list_worked_queues(bus)))


def require_input(plan: Plan, program: Program) -> None:
    """Raise Refused if a replay would pass although it has tested nothing."""
    if any(isinstance(step, CallStep) for step in plan.steps):
        return
    if plan.steps and not plan.skipped:
        return
    if plan.skipped["truncated"] or plan.skipped_jobs["truncated"] or plan.events_without_body:
        raise Refused("the recording lacks the bodies that a replay needs", BODIES_HINT)
    if plan.skipped:
        raise Refused(f"no recorded call can be repeated: {_describe_reasons(plan.skipped)}")
    if plan.skipped_jobs:
        raise Refused(f"no recorded job can be repeated: {_describe_reasons(plan.skipped_jobs)}")
    services = ", ".join(sorted(program.services)) or "none"
    message = f"the recording has no call, job or event for the program (its services: {services})"
    raise Refused(message, "`covey tap read FILE --pairs` shows the recorded calls")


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
        self._bus = bus
        self._wait_until_idle = wait_until_idle
        self._ignored = ignored
        self._speed = speed
        self._on_difference = on_difference

    async def play(self, recording: Recording, plan: Plan) -> None:
        """Carry out a plan. The program is idle before each call, so that the outcomes do not depend on a race."""
        self.report.skipped = plan.skipped
        self.report.skipped_jobs = plan.skipped_jobs
        self.report.events_without_body = plan.events_without_body
        for topic in recording.durable_topics:
            await self._bus.queue(STAND_IN_QUEUE).subscribe(topic)
        if not plan.steps:
            return
        now = asyncio.get_running_loop().time
        started_at = now()
        first_at = previous_at = plan.steps[0].record.at
        for step in plan.steps:
            await asyncio.sleep(started_at + (step.record.at - first_at) / self._speed - now())
            match step:
                case EventStep():
                    await self._publish(step)
                case JobStep():
                    await self._add_job(step)
                case CallStep():
                    await self._wait_until_idle(step.record.at - previous_at)
                    await self._call(step)
            previous_at = step.record.at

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
        request = step.record
        reply = None
        try:
            reply = await self._send(request)
            replayed = {"reply": decode_body(reply)}
        except CoveyError as error:
            replayed = failed_outcome(error)
        self.report.calls += 1
        if step.response is None:
            return
        recorded = recorded_outcome(step.response)
        if fields := find_differing_fields(recorded, replayed, self._ignored):
            arguments = decode_body(bytes(request.body), request.compressed)
            difference = Difference(request.topic, short_trace_id(request.cause), arguments, recorded, replayed, fields)
            if reply is not None:
                difference = difference.without_secrets(reply)
            self.report.differences.append(difference)
            self._on_difference(difference)

    async def _send(self, request: Record) -> bytes:
        """Call the program on this node, whichever node the request was for. The values stay as they were encoded."""
        service = service_of(request)
        method = request.topic.removeprefix(f"{service}.")
        arguments = read_body(request, dict[str, msgspec.Raw])
        timeout = max(request.budget, MIN_CALL_TIMEOUT_SECONDS)
        reply = _EncodedReply()
        with headers(request.headers), reply:
            await self._bus.call(service, method, arguments, timeout=timeout)
        return reply.item


async def replay_file(bus: Connection, file: Path, wait_until_idle: WaitUntilIdle, ignored: Collection[str]) -> Report:
    """Replay all of a recording to the programs that run on the node. Raises InvalidFile, OSError or Refused."""
    recording = await asyncio.to_thread(_read_recording, file)
    program = await find_program(bus)
    plan = recording.plan(recording.records, program)
    require_input(plan, program)
    player = Player(bus, wait_until_idle, ignored=ignored)
    await player.play(recording, plan)
    return player.report


def _read_recording(path: Path) -> Recording:
    with path.open("rb") as file:
        items = list(read(file))
    messages = [item for item in items if isinstance(item, RecordedMessage)]
    if len(messages) < len(items):
        warnings.warn(f"{path}: the recording is truncated", RuntimeWarning, stacklevel=1)
    return Recording.from_messages(messages)
