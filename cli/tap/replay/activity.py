"""Tells from its node when a program in another process is ready, and when it is idle."""

import asyncio
from collections.abc import Collection

from covey.bus.messages import TAP_TOPIC
from covey.bus.polling import Poll
from covey.bus.server.interface import SubscriptionStatus, call_broker
from covey.components.client.connection import Connection
from covey.components.replay.player import find_program, list_worked_queues
from covey.components.replay.senders import Program
from covey.errors import Timeout

from .process import RunningProgram

READY_TIMEOUT_SECONDS = 30.0
IDLE_TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.01

SETTLE_SECONDS = 0.3
"""A program is ready once its services, queues and subscriptions are unchanged for this long."""

STARTING_SECONDS = 5.0
"""That time for one that seems to be still starting. An app inside another program never reports that it is ready."""

QUIET_CPU_SECONDS = 0.05
"""A program that uses more between two looks seems to be starting."""

EVENT_HANDLER_SECONDS = 0.3
"""The time that a subscriber gets after it has read its events. A node cannot see when such a handler ends."""


async def list_subscriptions(bus: Connection) -> list[SubscriptionStatus]:
    """Return the subscriptions of the node's programs."""
    return [each for each in (await call_broker(bus).subscriptions()).subscriptions if not each.builtin]


async def _has_tap(bus: Connection) -> bool:
    return any(event["body"]["on"] for event in await call_broker(bus).retained(topic=TAP_TOPIC))


async def wait_until_ready(
    bus: Connection, running: RunningProgram, name: str, called_services: Collection[str]
) -> Program:
    """Wait until the program serves, works or subscribes, and return what it offers. Raises Timeout."""
    now = asyncio.get_running_loop().time
    offered = None
    changed_at = now()
    cpu_seconds = 0.0
    async for _ in Poll(SETTLE_SECONDS, timeout=READY_TIMEOUT_SECONDS):
        status = await call_broker(bus).status()
        program = await find_program(bus)
        patterns = {(each.client, each.pattern) for each in await list_subscriptions(bus)}
        earlier_cpu_seconds, cpu_seconds = cpu_seconds, running.cpu_seconds()
        has_reader = bool(status.plain_subscribers) or await _has_tap(bus)
        if (program, patterns, has_reader) != offered:
            offered = program, patterns, has_reader
            changed_at = now()
            continue
        if not (program.services or program.queues or patterns or has_reader):
            continue
        apps = [client for client in status.parties if client.label]
        # An app's label is its service, which it serves only after its lifespan has started.
        if any(app.label in called_services and app.label not in program.services for app in apps):
            continue
        has_unready_app = running.count_ready() < len({app.pid for app in apps})
        is_computing = cpu_seconds - earlier_cpu_seconds > QUIET_CPU_SECONDS
        if not (has_unready_app or is_computing) or now() - changed_at > STARTING_SECONDS:
            return program
    raise Timeout(
        f"{name} has not served, subscribed or asked for jobs within {READY_TIMEOUT_SECONDS:g} s",
        "it must connect to the node that COVEY_STATE names, as `covey.connect()` does without an argument",
    )


async def wait_until_idle(bus: Connection, gap_seconds: float) -> None:
    """Wait until the program has read its events and run the jobs that are due. Raises Timeout.

    The handlers of plain events get no more time than `gap_seconds`, which is what they had in the recording.
    """
    # A look is not atomic, so the program is idle only if two in a row find no work and the same count of ended jobs.
    idle_count = None
    async for _ in Poll(POLL_SECONDS, timeout=IDLE_TIMEOUT_SECONDS):
        subscriptions = await list_subscriptions(bus)
        queues = await list_worked_queues(bus)
        pending = [f"events of '{each.pattern}'" for each in subscriptions if each.backlog != 0]
        pending += [f"jobs of '{queue.name}'" for queue in queues if queue.ready or queue.running]
        ended_count = sum(queue.done + queue.failed + queue.delayed for queue in queues)
        if not pending and ended_count == idle_count:
            return
        idle_count = None if pending else ended_count
        if subscriptions and not pending:
            await asyncio.sleep(min(gap_seconds, EVENT_HANDLER_SECONDS))
    raise Timeout(f"the program is still busy after {IDLE_TIMEOUT_SECONDS:g} s, with {', '.join(pending) or 'jobs'}")
