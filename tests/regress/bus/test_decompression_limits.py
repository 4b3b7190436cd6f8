"""A small compressed body can hold millions of objects. Decoding them must not stall a service or the broker."""

import tracemalloc
from collections.abc import Iterator
from typing import Any

import lz4.block
import pytest
from covey.bus import codec
from covey.bus.capture.redaction import Redaction
from covey.bus.messages import Envelope, Kind, Role
from covey.bus.rpc.services.request_dispatch import RequestDispatcher
from covey.bus.rpc.services.service import Service
from covey.errors import BadArguments, Malformed, TooLarge

COUNT = 2_000_000
LISTS = b"\xdd" + COUNT.to_bytes(4, "big") + b"\x90" * COUNT


@pytest.fixture
def bounded_memory() -> Iterator[None]:
    """Check that the test allocates no more than a few times the body's size."""
    tracemalloc.start()
    yield
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 5 * COUNT


@pytest.mark.usefixtures("bounded_memory")
def test_invalid_arguments_are_rejected_without_building_their_objects() -> None:
    decoded = Service("store", {"get": lambda key: key}).verbs["get"].decode_arguments(LISTS, 1)
    assert isinstance(decoded[0], BadArguments)


@pytest.mark.usefixtures("bounded_memory")
def test_a_batch_length_is_checked_before_it_is_split() -> None:
    with pytest.raises(Malformed):
        codec.split_items(LISTS, 2)


@pytest.mark.usefixtures("bounded_memory")
def test_a_tap_does_not_inspect_a_large_body() -> None:
    item = b"\x82\xa3cls\xa1x\xa6values" + LISTS
    assert len(Redaction()(item, False)[0]) < 100


@pytest.mark.slow
async def test_the_read_only_role_cannot_send_a_large_request() -> None:
    outcomes: list[Any] = []

    class FakeOutbox:
        def add(
            self, kind: Kind, destination: str, topic: str, item: bytes, number: int, cause: str, mark: str = ""
        ) -> None:
            outcomes.append(type(codec.decode_error(item)) if kind is Kind.ERROR else "done")

    dispatcher = RequestDispatcher(FakeOutbox())  # type: ignore[arg-type]
    dispatcher.services["store"] = Service("store", {"put": lambda **values: len(values)})
    dispatcher.services["store"].verbs["put"].role = Role.LOOK
    packed = lz4.block.compress(codec.encode_item({"values": [[]] * COUNT}))
    for role in (Role.LOOK, Role.ADMIN):
        envelope = Envelope(Kind.REQUEST, (1,), "a@1", "store", "store.put", role=role, compressed=True)
        dispatcher.dispatch(envelope, packed)
    await dispatcher.close()

    assert outcomes == [TooLarge, "done"]
