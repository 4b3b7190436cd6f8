"""Keeps a client that is bound to a cluster from exchanging anything while the node is not in that cluster.

The broker changes its identity after the components have stopped in one cluster, and before they start in the next. It
suspends its bound clients in the same step, so no message passes between such a client and the other cluster.
"""

from collections import Counter

from covey.bus.messages import SUBSCRIBE, Envelope, Hello, Kind, NodeInfo, suspension_error
from covey.bus.peers.endpoints import LocalClient, Output
from covey.bus.server.events.retained import RetainedEvents
from covey.errors import ConnectionLost

from .exchange import Exchange
from .failures import Failures


def suspend(client: LocalClient, exchange: Exchange, retained: RetainedEvents) -> list[Output]:
    """End a client's calls, and withdraw its services and its retained events. It restores those when it resumes."""
    retained.drop_source(client.name)
    error = ConnectionLost(
        "the node left the cluster before the response arrived",
        "the request may have taken effect in that cluster; check before retrying",
    )
    calls = [(pending.source, call_id) for call_id, pending in client.pending.items()]
    return exchange.failures.fail(calls, lambda _: error) + exchange.set_services(client, Hello(), exchange.clock())


def is_withheld(envelope: Envelope) -> bool:
    """Return whether a suspended client must not send this message. It may finish the requests that it has accepted."""
    return envelope.kind in (Kind.REQUEST, Kind.EVENT) or (
        envelope.kind is Kind.CONTROL and envelope.topic == SUBSCRIBE
    )


def refuse(
    client: LocalClient, node: NodeInfo, counters: Counter[str], failures: Failures, envelope: Envelope
) -> list[Output]:
    """Reject a request, an event or a subscription of a suspended client."""
    error = suspension_error(client.cluster_id, node, has_left=bool(node.cluster_id))
    if envelope.kind is Kind.REQUEST:
        return failures.reject(client, client.source, envelope, error)
    if envelope.kind is Kind.EVENT:
        counters["publish_refused"] += envelope.count
        return failures.make_error(client, (), client.source, "event", envelope.causes[:1], error)
    counters["subscribe_refused"] += 1
    return []  # The client ends its subscriptions when it learns of the move, and otherwise renews them.
