"""Take the messages of cancelled calls back from the links on which they still wait.

A cancellation that follows its request over a slow line arrives only after the handler has started, and one that meets
a large response on its way saves nothing. A withdrawn call ends with `Cancelled`, which frees whatever tracks it.
"""

from collections.abc import Iterable

from covey.bus.peers.endpoints import InboundPeer, LocalClient, Output
from covey.bus.peers.inbound import InboundLinks
from covey.bus.peers.outbound import Links
from covey.errors import Cancelled, not_run

from .exchange import Exchange


def withdraw_requests(exchange: Exchange, links: Links, caller: LocalClient, ids: Iterable[int]) -> list[Output]:
    """Withdraw a client's calls `ids` unless they have been sent completely, and return a Cancelled error for each.

    If a withdrawn call was assigned to a worker on another node, that worker can take another request. Sending one is
    left to the broker's periodic timer, because doing so now could start a request of a client that is disconnecting.
    """
    outputs: list[Output] = []
    for number in ids:
        pending = caller.pending.get(number)
        if pending is None or pending.target.port != "link":
            continue
        envelope = links.cancel(pending.target.key, pending.source, number)
        if envelope is None:
            continue
        # The link has given back a whole message, which can be a batch of several cancelled calls.
        for withdrawn in envelope.ids:
            exchange.pending.withdraw((envelope.source, withdrawn))
            exchange.pools.handle_withdrawal((envelope.source, withdrawn))
        error = not_run(Cancelled("the caller cancelled the request before it had left this node"))
        outputs += exchange.failures.make_error(
            caller, envelope.ids, envelope.source, envelope.topic, envelope.causes, error
        )
    return outputs


def withdraw_response(
    exchange: Exchange, inbound: InboundLinks, peers: Iterable[InboundPeer], caller: str, number: int
) -> list[Output]:
    """Withdraw the response to the call `number` of a `caller` on another node, unless it has been sent completely.

    Return the Cancelled error that replaces the response, or [] if nothing was withdrawn.
    """
    for peer in peers:
        is_callers_node = caller.endswith(peer.suffix)
        if not is_callers_node:
            continue
        # The response waits either in the broker, for room in the link's window, or on the link itself.
        held = exchange.responses.held.withdraw(peer, caller, number)
        if envelope := held or inbound.cancel(peer.connection.key, caller, number):
            error = Cancelled("the caller cancelled the request while its response was being sent")
            return exchange.failures.make_error(peer, envelope.ids, caller, envelope.topic, envelope.causes, error)
    return []
