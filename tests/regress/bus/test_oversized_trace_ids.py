"""A message whose trace ids fill the whole envelope still gets its error response."""

from covey.bus import codec
from covey.bus.messages import Envelope, Hello, Kind, Role
from covey.bus.server.routing.router import Router


def request_with_largest_envelope(ids: tuple[int, ...], destination: str) -> Envelope:
    """Return a request whose envelope has the maximum size."""
    shorter = Envelope(Kind.REQUEST, ids, "", destination, "nosuch.verb", len(ids), causes=("x" * 16_000,))
    spare = codec.MAX_ENVELOPE_BYTES - len(codec.encode_envelope(shorter))
    return Envelope(Kind.REQUEST, ids, "", destination, "nosuch.verb", len(ids), causes=("x" * (16_000 + spare),))


def test_a_request_with_maximal_trace_ids_gets_its_error() -> None:
    router = Router()
    router.connections.hello("a", Hello(), Role.LOOK, 0, 1)
    for ids, destination in (((1,), "nosuch"), (tuple(range(2, 50)), "nosuch"), ((99,), "nosuch@77")):
        (output,) = router.from_client("a", request_with_largest_envelope(ids, destination), b"\x80", 0.0)
        response = codec.decode_envelope(output.frame)
        assert (response.kind, response.ids, response.count) == (Kind.ERROR, ids, len(ids))
    router.check_invariants()


def test_a_refused_event_with_maximal_trace_ids_gets_its_error() -> None:
    router = Router()
    router.connections.hello("a", Hello(), Role.LOOK, 0, 1)
    short = len(codec.encode_envelope(Envelope(Kind.EVENT, topic="app.x", sequence=1, causes=("x" * 300,))))
    causes = ("x" * (300 + codec.MAX_ENVELOPE_BYTES - short),)
    event = Envelope(Kind.EVENT, topic="app.x", sequence=1, causes=causes)
    assert len(codec.encode_envelope(event)) == codec.MAX_ENVELOPE_BYTES
    (output,) = router.from_client("a", event, b"\xc0", 0.0)
    assert output.kind is Kind.ERROR
    assert router.counters["publish_refused"] == 1
