"""Tells from its node when a program in another process is ready, and when it is idle."""

import asyncio
from collections.abc import Collection

from covey.bus.messages import TAP_TOPIC
from covey.bus.polling import Poll
from covey.bus.server.interface import call_broker
from covey.components.client.connection import Connection
from covey.components.replay.program import find_program, list_queues, list_subscriptions
from covey.components.replay.senders import Program
from covey.errors import Timeout

from .process import RunningProgram

READY_TIMEOUT_SECONDS = 60.0
IDLE_TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.01

SETTLE_SECONDS = 0.3
"""A program is ready once its services, queues and subscriptions are unchanged for this long."""

STARTING_SECONDS = 5.0
"""That time for an app that has not reported that it is ready. One inside another program never does."""

EVENT_HANDLER_SECONDS = 0.3
"""The time that a subscriber gets after it has read its events. A node cannot see when such a handler ends."""

_NOTHING_OFFERED = (
    "it has not served, subscribed or asked for jobs on the node that COVEY_STATE names, "
    "which `covey.connect()` uses without an argument"
)


async def _has_tap(bus: Connection) -> bool:
    return any(event["body"]["on"] for event in await call_broker(bus).retained(topic=TAP_TOPIC))


async def wait_until_ready(
    bus: Connection, running: RunningProgram, name: str, called_services: Collection[str]
) -> Program:
    """Wait until the program serves, works or subscribes, and return what it offers. Raises Timeout."""
    now = asyncio.get_running_loop().time
    offered = None
    changed_at = now()
    obstacle = _NOTHING_OFFERED
    async for _ in Poll(SETTLE_SECONDS, timeout=READY_TIMEOUT_SECONDS):
        is_computing = running.is_computing()  # The questions below would wake it.
        program = await find_program(bus)
        has_tap = await _has_tap(bus)
        if (program, has_tap) != offered:
            offered = program, has_tap
            changed_at = now()
            continue
        if not (program.services or program.queues or program.patterns or has_tap):
            continue
        apps = [client for client in (await call_broker(bus).status()).parties if client.label]
        called_labels = {service for service in called_services if any(app.label == service for app in apps)}
        # An app's label is its service, which it serves only after its lifespan has started.
        if unserved := called_labels - program.services:
            obstacle = f"it does not serve {', '.join(sorted(unserved))}"
            continue
        if is_computing:
            obstacle = "it keeps computing, or the host is overloaded"
            continue
        is_reported_ready = running.count_ready() >= len({app.pid for app in apps})
        if is_reported_ready or now() - changed_at > STARTING_SECONDS:
            return program
    raise Timeout(f"{name} is not ready after {READY_TIMEOUT_SECONDS:g} s", obstacle)


async def wait_until_idle(bus: Connection, running: RunningProgram, program: Program, gap_seconds: float) -> None:
    """Wait until the program has read its events and run the jobs that are due. Raises Timeout.

    A handler of a plain event may compute as long as it needs. For other waits, it gets no more than `gap_seconds`,
    which is what it had in the recording.
    """
    # A look is not atomic, so the program is idle only if two in a row find no work and the same count of ended jobs.
    idle_count = None
    async for _ in Poll(POLL_SECONDS, timeout=IDLE_TIMEOUT_SECONDS):
        is_computing = running.is_computing()  # The questions below would wake it.
        subscriptions = await list_subscriptions(bus)
        # A queue whose worker has died still counts, so that its jobs are not overlooked.
        queues = [queue for queue in await list_queues(bus) if queue.workers or queue.name in program.queues]
        pending = [f"events of '{each.pattern}'" for each in subscriptions if each.backlog != 0]
        pending += [f"jobs of '{queue.name}'" for queue in queues if queue.ready > queue.held_up or queue.running]
        if subscriptions and is_computing:
            pending.append("a computation")
        if pending:
            idle_count = None
            continue
        ended_count = sum(queue.done + queue.failed + queue.delayed for queue in queues)
        if ended_count == idle_count:
            return
        idle_count = ended_count
        if subscriptions:
            await asyncio.sleep(min(gap_seconds, EVENT_HANDLER_SECONDS))
    message = f"the program is still busy after {IDLE_TIMEOUT_SECONDS:g} s, with {', '.join(pending) or 'jobs'}"
    raise Timeout(message, "it hangs or never rests, or the host is overloaded")
