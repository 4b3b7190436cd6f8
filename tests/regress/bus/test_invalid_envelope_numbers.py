"""Counts, ids and sequence numbers in envelopes are validated, so they cannot disturb the broker or its clients."""

import asyncio
from pathlib import Path

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import READ, Envelope, ErrorBody, Hello, Kind, Role
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.routing.router import Router
from msgspec import msgpack
from support.waiting import wait_until

REPLY_VARIANTS = ((Kind.REPLY, "store.get", "", 0.0),)
REQUEST_VARIANTS = ((Kind.REQUEST, "s.poll", "", 3600.0), (Kind.REQUEST, "s.get", "", 0.5))


@pytest.mark.parametrize(
    "envelope",
    [
        Envelope(Kind.EVENT, (1, 2), topic="app.x", count=2, sequence=1, abouts=REPLY_VARIANTS, which=b"\0\0"),
        Envelope(Kind.CONTROL, (1, 2), topic="read", count=2, abouts=REPLY_VARIANTS, which=b"\0\0"),
        Envelope(Kind.REPLY, (1, 2), count=2, which=b"\0\0"),
        Envelope(Kind.REPLY, (1, 0), count=2, abouts=REPLY_VARIANTS, which=b"\0\0"),
        Envelope(Kind.REQUEST, (1, 2), count=2, abouts=REPLY_VARIANTS, which=b"\0\0"),
        Envelope(Kind.EVENT, topic="app.x", sequence=-1000),
        Envelope(Kind.EVENT, topic="app.x", sequence=2**64 - 1),
        Envelope(Kind.EVENT, topic="app.x", sequence=1, lost=-1),
        Envelope(Kind.CONTROL, (0, 0, 2**64 - 1, 2**64 - 1, 0), topic=READ),
    ],
)
def test_an_inconsistent_envelope_is_invalid(envelope: Envelope) -> None:
    assert not codec.is_valid_envelope(envelope)


def test_each_request_of_a_mixed_batch_expires_at_its_own_timeout() -> None:
    router = Router()
    router.connections.hello(1, Hello("s", services=("s",)), Role.ADMIN, 0, 1)
    router.connections.hello(2, Hello(), Role.ADMIN, 0, 1)
    envelope = Envelope(Kind.REQUEST, (1, 2), "", "s", "s.*", 2, budget=3600.0, abouts=REQUEST_VARIANTS, which=b"\0\1")
    router.from_client(2, envelope, b"\x92\1\1", 0.0)
    router.sweep(100.0)
    assert [pending.topic for pending in router.clients[2].pending.values()] == ["s.poll"]


async def test_calls_with_undecodable_requests_or_responses_fail(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus, connect(folder) as bad:
        numbers = [bus._calls.next_id() for _ in "ab"]
        started = [(number, bus._calls.expect(number, 9.0)) for number in numbers]
        envelope = Envelope(
            Kind.REQUEST, tuple(number for number, _ in started), "", "bus", "bus.*", 2,
            abouts=((Kind.REQUEST, "bus.ping", "", 9.0), (Kind.REQUEST, "bus.status", "", 9.0)), which=b"\0\1",
        )  # fmt: skip
        bus._outbox.connection.put(codec.encode_envelope(envelope), b"\1")
        outcomes = await asyncio.gather(*(response for _, response in started), return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [errors.Malformed] * 2

        never = asyncio.Event()
        async with bad.serve("store", {"a": never.wait, "b": never.wait}):
            odd = codec.join_items([msgpack.encode(ErrorBody("x.y", "no", "", {"message": 1, "hint": 2}))] * 2)
            for kind, body, code in ((Kind.REPLY, b"\1", "bus.malformed"), (Kind.ERROR, odd, "x.y")):
                calls = [asyncio.ensure_future(bus.call("store", verb, timeout=9)) for verb in "ab"]
                await wait_until(lambda: len(bad._dispatcher._running) >= 2)
                response_envelope = Envelope(
                    kind, tuple(bus._calls._futures), destination=f"{bus.name}@0", topic="x", count=2
                )
                bad._outbox.connection.put(codec.encode_envelope(response_envelope), body)
                results = await asyncio.gather(*calls, return_exceptions=True)
                assert [getattr(outcome, "code", outcome) for outcome in results] == [code] * 2
                for running in list(bad._dispatcher._running.values()):
                    running.future.cancel()
                await wait_until(lambda: not bad._dispatcher._running)
