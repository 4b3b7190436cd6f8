"""Builders and accessors for tests of the router. Connections are named by single letters."""

from collections.abc import Iterable
from typing import Any

from covey import errors
from covey.bus import codec
from covey.bus.messages import SUBSCRIBE, Envelope, Hello, Kind, NodeInfo, Peer, Role, Subscribe, Subscribed, Tally
from covey.bus.peers.endpoints import Output
from covey.bus.server.routing.router import Router
from msgspec import msgpack

LOCAL_NODE = NodeInfo(1, "n1", "id1", "c1", "lab", "b1")
PEERS = {2: Peer("n2", ("127.1.0.2:7400",)), 3: Peer("n3", ("127.1.0.3:7400",))}


def make_router() -> Router:
    """Return the router of node 1, with an admin client `a` and a client `s` that provides the service `store`."""
    router = Router(reserved=("dcm",))
    router.configure(LOCAL_NODE, PEERS)
    router.connections.hello("a", Hello(), Role.ADMIN, 1000, 100)
    router.connections.hello("s", Hello("store", True, ("store",)), Role.COMPONENT, 0, 101)
    return router


def request(destination: str = "store", *ids: int, **fields: Any) -> Envelope:
    """Return the envelope of a request, or of a batch. The default id is 7."""
    ids = ids or (7,)
    fields = {"budget": 5.0, "count": len(ids), **fields}
    return Envelope(Kind.REQUEST, ids, "forged@9", destination, "store.get", **fields)


def reply(destination: str, *ids: int, **fields: Any) -> Envelope:
    """Return the envelope of a reply, or of a batch of them."""
    return Envelope(Kind.REPLY, ids, "", destination, "store.get", count=max(len(ids), 1), **fields)


def event(topic: str, sequence: int = 1, count: int = 1, **fields: Any) -> Envelope:
    """Return the envelope of events."""
    return Envelope(Kind.EVENT, topic=topic, sequence=sequence, count=count, **fields)


def subscribe_message(topic: str, node: int = 0, verb: str = SUBSCRIBE) -> tuple[Envelope, bytes]:
    """Return the envelope and body of a subscription message."""
    return Envelope(Kind.CONTROL, topic=verb), msgpack.encode(Subscribe(topic, node))


def envelope_of(output: Output) -> Envelope:
    """Return an output's decoded envelope."""
    return codec.decode_envelope(output.frame)


def delivered_events(outputs: Iterable[Output], port: str = "local") -> list[tuple[Any, str, int]]:
    """Return the receiver, topic and sequence number of each event."""
    return [
        (output.connection.key, envelope_of(output).topic, envelope_of(output).sequence)
        for output in outputs
        if output.kind is Kind.EVENT and output.connection.port == port
    ]


def control_messages(outputs: Iterable[Output]) -> list[tuple[Any, str]]:
    """Return the receiver and topic of each control message."""
    return [(output.connection.key, envelope_of(output).topic) for output in outputs if output.kind is Kind.CONTROL]


def errors_in(output: Output) -> list[errors.CoveyError]:
    """Return the errors in a message, one for each id."""
    assert output.kind is Kind.ERROR
    envelope = envelope_of(output)
    return [codec.decode_error(item) for item in codec.split_items(bytes(output.body), envelope.count)]


def confirmation_body(topic: str) -> bytes:
    """Return the body with which another node confirms a subscription."""
    return codec.encode(Subscribed(topic, tally=Tally(topic, 0, epoch=1, published=0, at=1)))
