"""An undecodable request gets an error and is not logged, because any user could fill the disk with them."""

import logging

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import Envelope, Kind, NodeInfo, Role
from covey.bus.rpc.services.request_dispatch import RequestDispatcher
from covey.bus.server.routing.router import Router


class FakeOutbox:
    """Records a service's responses."""

    def __init__(self) -> None:
        self.sent: list[tuple[Kind, str, int]] = []

    def add(
        self, kind: Kind, destination: str, topic: str, item: bytes, number: int, cause: str, mark: str = ""
    ) -> None:
        self.sent.append((kind, codec.decode_error(item).code, number))


@pytest.mark.parametrize(
    ("count", "compressed", "body"),
    [
        (2, False, b"\x80"),
        (3, False, b"\x92\x80\x80"),
        (1, True, b"\x05\0\0\0garbage"),
        (1, True, b"\xff\xff\xff\xffgarbage"),
        (1, True, b""),
        (2, False, b"\x91" * 100_000),
    ],
)
async def test_each_request_of_an_undecodable_body_gets_an_error(
    count: int, compressed: bool, body: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async def dispatch() -> list[tuple[Kind, str, int]]:
        from covey.bus.rpc.services.service import Service

        outbox = FakeOutbox()
        dispatcher = RequestDispatcher(outbox)  # type: ignore[arg-type]
        dispatcher.services["store"] = Service("store", {"get": lambda: 1})
        ids = tuple(range(1, count + 1))
        role = Role.OPERATOR
        envelope = Envelope(Kind.REQUEST, ids, "a@1", "store", "store.get", count, role=role, compressed=compressed)
        dispatcher.dispatch(envelope, body)
        await dispatcher.close()
        return outbox.sent

    with caplog.at_level(logging.INFO):
        sent = await dispatch()
    assert sent == [(Kind.ERROR, errors.Malformed.code, number) for number in range(1, count + 1)]
    assert not caplog.records


def test_a_peer_source_with_two_at_signs_is_dropped() -> None:
    router = Router()
    router.configure(NodeInfo(1, "n1", "i", "c", "lab", "b"), {})
    router.connections.add_inbound_peer("p", NodeInfo(3))
    request = Envelope(Kind.REQUEST, (1,), "a@b@3", "store", "store.get", role=Role.LOOK)
    assert router.from_inbound_peer("p", request, msgspec.msgpack.encode({}), 0.0) == []
    assert router.counters["forged_source"] == 1
