"""The result of `bus.subscriptions`. Events wait in the queues of the clients, which are therefore asked for them."""

import asyncio
from collections import Counter
from collections.abc import Iterator

from covey.bus.messages import BACKLOG, Kind, Role, matching_patterns, topic_matches
from covey.bus.peers.endpoints import LocalClient

from .broker import Broker
from .interface import LinkBacklog, SubscriptionList, SubscriptionStatus
from .routing.router import Router

ANSWER_DELAYS = (0.005, 0.02, 0.075, 0.2, 0.7)
"""The seconds between the checks for the clients' answers."""


async def list_subscriptions(broker: Broker, topic: str) -> SubscriptionList:
    """Return all subscriptions, or those that match a topic."""
    router = broker.router
    clients = [client for client in router.clients.values() if client.subscriptions]
    asked = [client for client in clients if BACKLOG in client.accepts]
    for client in asked:
        client.backlogs = None
    broker.local.ask_for_backlogs(asked)
    for seconds in ANSWER_DELAYS:
        if any(client.backlogs is None for client in asked):
            await asyncio.sleep(seconds)
    rows = [row for client in clients for row in _describe(router, client)]
    return SubscriptionList(
        [row for row in rows if not topic or topic_matches(row.pattern, topic)],
        is_published=any(key[2] == topic for key in router.fanout.retained.events),
        plain_subscribers=broker.local.plain_subscribers,
    )


def list_link_backlogs(broker: Broker) -> Iterator[LinkBacklog]:
    """Yield the subscriptions of other nodes for which events wait on this node."""
    for key, connected in broker.peers.inbound.connected():
        peer = broker.router.inbound_peers.get(key)
        if peer is None:
            continue
        waiting: Counter[str] = Counter()
        for message in connected.session.backlog:
            if message.envelope.kind is Kind.EVENT:
                for pattern in matching_patterns(message.envelope.topic):
                    waiting[pattern] += message.envelope.count
        for _, pattern in peer.subscriptions:
            if waiting[pattern]:
                yield LinkBacklog(peer.node.number, pattern, waiting[pattern])


def _describe(router: Router, client: LocalClient) -> Iterator[SubscriptionStatus]:
    nodes_by_pattern: dict[str, list[int]] = {}
    for node, pattern in sorted(client.subscriptions):
        nodes_by_pattern.setdefault(pattern, []).append(node)
    for pattern, nodes in nodes_by_pattern.items():
        numbers = sorted(node or router.directory.node.number for node in nodes)
        backlog, lost, is_exact = (client.backlogs or {}).get(pattern, (None, client.dropped, False))
        yield SubscriptionStatus(
            client=client.name,
            services=list(client.services),
            pid=client.pid,
            builtin=client.role is Role.COMPONENT,
            pattern=pattern,
            nodes=numbers,
            all_nodes=client.follows_nodes and 0 in nodes and router.directory.peers.keys() <= set(numbers),
            unreachable=[node for node in nodes if node and (node, pattern) not in router.fanout.confirmed],
            backlog=backlog,
            lost=lost,
            lost_is_exact=is_exact,
        )
