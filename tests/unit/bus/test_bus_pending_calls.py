"""Each pending call completes exactly once. These tests use no socket."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import Envelope, Kind
from covey.bus.rpc.calls.pending_calls import MAX_PENDING_CALLS, PendingCalls


@pytest.fixture
def undecodable() -> list[int]:
    return []


@pytest.fixture
async def calls(undecodable: list[int]) -> AsyncIterator[PendingCalls]:
    pending = PendingCalls(undecodable.append)
    yield pending
    pending.close()
    assert not len(pending)


def begin(calls, timeout):
    number = calls.next_id()
    return number, calls.expect(number, timeout)


def reply(calls: PendingCalls, numbers: list[int], *values: Any, body: bytes | None = None) -> None:
    envelope = Envelope(Kind.REPLY, tuple(numbers), "store@1", "a@1", "store.get", len(numbers))
    calls.handle_replies(
        envelope, codec.join_items([codec.encode_item(value) for value in values]) if body is None else body
    )


async def test_each_reply_in_a_batch_reaches_its_call(calls: PendingCalls) -> None:
    begun = [begin(calls, 5.0) for _ in range(3)]
    first, second, third = (number for number, _ in begun)
    reply(calls, [third, first], "third", "first")
    reply(calls, [second], ["one", "that is a list"])
    assert [await future for _, future in begun] == ["first", ["one", "that is a list"], "third"]
    reply(calls, [second], "again")  # The call has already completed.


async def test_each_error_of_a_batch_reaches_its_call(calls: PendingCalls) -> None:
    begun = [begin(calls, 5.0) for _ in range(2)]
    envelope = Envelope(Kind.ERROR, tuple(number for number, _ in begun), "bus@1", "a@1", "store.get", 2)
    calls.handle_errors(
        envelope, codec.join_items([codec.encode_error(error) for error in (errors.NoService("a"), errors.Denied("b"))])
    )
    with pytest.raises(errors.NoService):
        await begun[0][1]
    with pytest.raises(errors.Denied):
        await begun[1][1]


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x91\1", b"\x93\1\2\3", b"\1"])
async def test_undecodable_responses_fail_their_calls(calls: PendingCalls, undecodable: list[int], body: bytes) -> None:
    for handle in (calls.handle_replies, calls.handle_errors):
        begun = [begin(calls, 5.0) for _ in range(2)]
        handle(Envelope(Kind.REPLY, tuple(number for number, _ in begun), count=2), body)
        for _, future in begun:
            with pytest.raises(errors.Malformed):
                await future
    assert undecodable == [2, 2]


@pytest.mark.parametrize("item", [b"\x91" * 120_000 + b"\0", b"\xa1\xff"], ids=["deep", "not UTF-8"])
async def test_an_undecodable_reply_fails_alone(calls: PendingCalls, undecodable: list[int], item: bytes) -> None:
    numbers, futures = zip(*(begin(calls, 60.0) for _ in range(3)), strict=True)
    calls.handle_replies(Envelope(Kind.REPLY, numbers, count=3), codec.join_items([b"\1", item, b"\3"]))
    assert [await futures[0], await futures[2]] == [1, 3]
    with pytest.raises(errors.Malformed):
        await futures[1]
    assert undecodable == [1]


async def test_an_expired_call_fails_and_its_late_reply_is_ignored(calls: PendingCalls) -> None:
    number, future = begin(calls, 0.001)
    with pytest.raises(TimeoutError):
        await future
    reply(calls, [number], "late")


async def test_a_cancelled_or_dropped_call_is_forgotten(calls: PendingCalls) -> None:
    number, future = begin(calls, 5.0)
    future.cancel()
    reply(calls, [number], "x")
    number, _ = begin(calls, 5.0)
    calls.drop(number)
    assert not len(calls)


async def test_a_lost_connection_fails_all_calls(calls: PendingCalls) -> None:
    begun = [begin(calls, 5.0) for _ in range(3)]
    calls.fail_all("the broker went away")
    for _, future in begun:
        with pytest.raises(errors.ConnectionLost, match="went away"):
            await future


async def test_a_restarted_client_does_not_reuse_call_ids(calls: PendingCalls) -> None:
    number, future = begin(calls, 5.0)
    again, other = begin(PendingCalls(), 5.0)
    assert number != again  # This fails once in two billion runs.
    future.cancel()
    other.cancel()


async def test_calls_beyond_the_limit_are_refused_at_once(calls: PendingCalls) -> None:
    begun = [begin(calls, 5.0) for _ in range(MAX_PENDING_CALLS)]
    with pytest.raises(errors.Overloaded):
        begin(calls, 5.0)
    reply(calls, [begun[0][0]], "done")
    begun.append(begin(calls, 5.0))
    for _, future in begun:
        future.cancel()
