"""In-process channels keep order, survive failing handlers and yield to the loop."""

import asyncio
from typing import Any

from covey.bus.transport.dispatcher import Channel, Dispatcher


async def test_messages_are_handled_in_order_after_the_sender_yields() -> None:
    seen: list[Any] = []
    dispatcher = Dispatcher()
    responses = Channel(dispatcher, seen.append, lambda: seen.append("responses drained"))

    def handle_request(word: str) -> None:
        responses.put(f"{word}?")
        seen.append(word)

    requests = Channel(dispatcher, handle_request, lambda: seen.append("drained"))
    requests.put("a")
    requests.put("b")
    assert seen == []
    await asyncio.sleep(0)
    assert seen == ["a", "b", "drained", "a?", "b?", "responses drained"]


async def test_a_failing_handler_is_reported_and_later_messages_are_handled() -> None:
    exceptions: list[Any] = []
    seen: list[int] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: exceptions.append(context["exception"]))
    channel = Channel(Dispatcher(), lambda number: seen.append(10 // number), lambda: None)
    for number in (5, 0, 2):
        channel.put(number)
    await asyncio.sleep(0)
    assert seen == [2, 5] and [type(exception) for exception in exceptions] == [ZeroDivisionError]


async def test_a_failing_drain_callback_does_not_stop_other_channels() -> None:
    exceptions: list[Any] = []
    seen: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: exceptions.append(context["exception"]))
    dispatcher = Dispatcher()
    bad = Channel(dispatcher, seen.append, lambda: print(1 // 0))
    good = Channel(dispatcher, seen.append, lambda: None)
    for channel in (bad, good, bad):
        channel.put("a message")
    for _ in range(3):
        await asyncio.sleep(0)
    bad.put("one more")
    await asyncio.sleep(0)
    assert seen == ["a message"] * 3 + ["one more"] and len(exceptions) == 2


class Exit(BaseException):
    """Stands for SystemExit or KeyboardInterrupt."""


async def test_a_base_exception_does_not_stop_other_channels() -> None:
    def stop(_: str) -> None:
        raise Exit

    exceptions: list[Any] = []
    seen: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: exceptions.append(context["exception"]))
    dispatcher = Dispatcher()
    bad, good = (
        Channel(dispatcher, stop, lambda: seen.append("drained")),
        Channel(dispatcher, seen.append, lambda: None),
    )
    bad.put("end")
    good.put("first")
    for _ in range(3):
        await asyncio.sleep(0)
    good.put("second")
    await asyncio.sleep(0)
    assert seen == ["drained", "first", "second"] and [type(exception) for exception in exceptions] == [Exit]


async def test_a_closed_channel_drops_queued_and_new_messages() -> None:
    seen: list[int] = []
    channel = Channel(Dispatcher(), seen.append, lambda: None)
    channel.put(1)
    channel.close()
    channel.put(2)
    for _ in range(3):
        await asyncio.sleep(0)
    assert not seen and not len(channel)


async def test_a_long_queue_is_handled_in_several_turns() -> None:
    seen: list[int] = []
    channel = Channel(Dispatcher(slice=0.0), seen.append, lambda: None)
    for number in range(20):
        channel.put(number)
    channel.drain()
    assert len(seen) < 20, "in one iteration"
    for _ in range(50):
        await asyncio.sleep(0)
    assert seen == list(range(20))


async def test_two_endlessly_busy_channels_still_yield_to_the_loop() -> None:
    dispatcher = Dispatcher()
    first = Channel(dispatcher, lambda number: second.put(number + 1), lambda: None)
    second = Channel(dispatcher, lambda number: first.put(number + 1), lambda: None)
    first.put(0)
    for _ in range(5):
        await asyncio.sleep(0)
    first.close()
    second.close()
    await asyncio.sleep(0)
