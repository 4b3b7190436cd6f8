"""Sixty kilobytes, compressed, can hold sixteen million empty lists. Whoever may only look stopped a component for
seconds with it, and the broker: it was opened to see whether it was nothing, or only wrong arguments."""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import Iterator
from typing import Any

import lz4.block
import pytest
from covey.bus import codec
from covey.bus.capture.redaction import Redaction
from covey.bus.messages import Header, Kind, Role
from covey.bus.rpc.request_dispatch import RequestDispatcher
from covey.bus.rpc.service import Service
from covey.errors import BadArguments, Malformed, TooLarge

COUNT = 2_000_000
LISTS = b"\xdd" + COUNT.to_bytes(4, "big") + b"\x90" * COUNT


@pytest.fixture
def small() -> Iterator[None]:
    """What is done meanwhile takes no more memory than the body itself, some times over."""
    tracemalloc.start()
    yield
    most = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert most < 5 * COUNT


@pytest.mark.usefixtures("small")
def test_wrong_arguments_are_not_opened() -> None:
    found = Service("store", {"get": lambda key: key}).verbs["get"].decode_arguments(LISTS, 1)
    assert isinstance(found[0], BadArguments)


@pytest.mark.usefixtures("small")
def test_a_batch_is_counted_before_it_is_taken_apart() -> None:
    with pytest.raises(Malformed):
        codec.split_items(LISTS, 2)


@pytest.mark.usefixtures("small")
def test_a_tap_does_not_look_through_it() -> None:
    item = b"\x82\xa3cls\xa1x\xa6values" + LISTS
    assert len(Redaction()(item, False)[0]) < 100


def test_who_may_only_look_asks_with_little() -> None:
    told: list[Any] = []

    class Answers:
        def add(self, kind: Kind, destination: str, topic: str, item: bytes, number: int, cause: str) -> None:
            told.append(type(codec.decode_error(item)) if kind is Kind.ERROR else "done")

    async def main() -> None:
        serving = RequestDispatcher(Answers())  # type: ignore[arg-type]
        serving.services["store"] = Service("store", {"put": lambda **values: len(values)})
        serving.services["store"].verbs["put"].role = Role.LOOK
        packed = lz4.block.compress(codec.encode_item({"values": [[]] * COUNT}))
        for role in (Role.LOOK, Role.ADMIN):
            header = Header(Kind.REQUEST, (1,), "a@1", "store", "store.put", role=role, compressed=True)
            serving.dispatch(header, packed)
        await serving.close()

    asyncio.run(main())
    assert told == [TooLarge, "done"]
