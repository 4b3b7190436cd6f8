"""Asks a node what its programs serve, work on and subscribe to."""

from covey.bus.server.interface import SubscriptionStatus, call_broker
from covey.components.client.connection import Connection
from covey.components.interfaces.queue import SERVICE, QueueStats, call_queue
from covey.errors import NoService

from .senders import Program


async def list_queues(bus: Connection) -> list[QueueStats]:
    """Return the node's queues."""
    if not any(SERVICE in client.services for client in (await call_broker(bus).status()).parties):
        return []  # The component starts only when a queue is first used.
    try:
        return (await call_queue(bus).stats()).queues
    except NoService:
        return []


async def list_subscriptions(bus: Connection) -> list[SubscriptionStatus]:
    """Return the subscriptions of the node's programs."""
    return [each for each in (await call_broker(bus).subscriptions()).subscriptions if not each.builtin]


async def find_program(bus: Connection) -> Program:
    """Return what the programs on a node offer."""
    status = await call_broker(bus).status()
    clients = [client for client in status.parties if client.role != "component"]
    queues = [queue for queue in await list_queues(bus) if queue.workers]
    patterns = {each.pattern for each in await list_subscriptions(bus)}
    patterns.update(topic for queue in queues for topic in queue.topics or ())
    if status.plain_subscribers:  # The broker does not list their patterns.
        patterns.add("*")
    return Program(
        services=frozenset(name for client in clients for name in client.services),
        queues=frozenset(queue.name for queue in queues),
        patterns=frozenset(patterns),
    )
