"""Headers in the client: what carries them, what inherits them, and that concurrent messages keep their own."""

import asyncio
import copy

import covey
import msgspec
import pytest
from covey.bus.rpc.header_context import housekeeping
from support.bus.local_broker import local

__all__ = ["local"]  # fixtures


def read(request):
    return request.headers


async def call_with(bus, headers, method="read"):
    with covey.headers(headers):
        return await bus.call("shop", method)


async def test_blocks_nest_and_end(local):
    async with local.bus.serve("shop", {"read": read}):
        with covey.headers({"a": "1", "b": "1"}):
            assert await call_with(local.bus, {"b": "2"}) == {"a": "1", "b": "2"}
            assert await local.bus.call("shop", "read") == {"a": "1", "b": "1"}
        assert await local.bus.call("shop", "read") == {}


@pytest.mark.parametrize(
    "handler",
    [
        lambda request, /, number: [number, request.headers],
        lambda number, request: [number, request.headers],
        lambda number, request=None, **others: [number, request.headers],
        lambda number, *, request: [number, request.headers],
    ],
)
async def test_the_parameter_request_can_be_in_any_position(local, handler):
    async with local.bus.serve("shop", {"echo": handler}):
        with covey.headers({"a": "1"}):
            assert await local.bus.call("shop", "echo", number=7) == [7, {"a": "1"}]


async def test_a_keyword_only_request_keeps_its_default_or_the_callers_value(local):
    handlers = {"default": lambda *, request=1: request, "open": lambda *, request, **others: request}
    async with local.bus.serve("shop", handlers):
        assert await local.bus.call("shop", "default") == 1
        assert await local.bus.call("shop", "open", request=2) == 2


async def test_a_method_can_have_an_argument_named_headers(local):
    async with local.bus.serve("shop", {"get": lambda request, headers: [headers, request.headers]}):
        assert await local.bus.call("shop", "get", headers={"a": "1"}) == [{"a": "1"}, {}]


@pytest.mark.parametrize(
    "headers_of",
    [
        lambda number: {"n": str(number)} if number % 3 else {},
        lambda number: {"n": str(number // 70) * 1000},
        lambda number: {"n": f"{number:04000}"},
    ],
    ids=["some without", "long runs", "largest"],
)
async def test_200_concurrent_requests_and_their_nested_calls_keep_their_own(local, headers_of):
    async def relay(request):
        await asyncio.sleep(0)
        return [request.headers, await local.bus.call("shop", "read")]

    sent = [headers_of(number) for number in range(200)]
    async with local.bus.serve("shop", {"read": read, "relay": relay}):
        received = await asyncio.gather(*(call_with(local.bus, headers, "relay") for headers in sent))
    assert received == [[headers, headers] for headers in sent]


async def test_events_carry_only_explicit_headers(local):
    async def announce():
        await local.bus.publish("news", 1)
        with covey.headers({"public": "yes"}):
            await local.bus.publish("news", 2)
        await local.bus.publish("news", 3)

    async with local.bus.serve("shop", {"announce": announce}), local.bus.subscribe("news") as events:
        await call_with(local.bus, {"private": "yes"}, "announce")
        assert [(await anext(events)).headers for _ in range(3)] == [{}, {"public": "yes"}, {}]


async def test_handlers_do_not_keep_the_headers_around_serve(local):
    with covey.headers({"server": "yes"}):
        async with local.bus.serve("shop", {"read": read, "relay": lambda: local.bus.call("shop", "read")}):
            with housekeeping():
                assert await local.bus.call("shop", "relay") == {}


async def test_a_batch_handler_does_not_act_for_one_request_with_the_headers_of_another(local):
    @covey.verb(together=msgspec.defstruct("Empty", []))
    async def many(requests):
        inherited = await local.bus.call("shop", "read")
        return [[requests.request(index).headers, inherited] for index in range(len(requests.arguments))]

    async with local.bus.serve("shop", {"read": read, "many": many}):
        results = await asyncio.gather(*(call_with(local.bus, {"n": name}, "many") for name in "abcd"))
    assert [own["n"] for own, _ in results] == list("abcd")
    assert all(inherited in (own, {}) for own, inherited in results)


async def test_received_headers_are_read_only_and_an_event_stays_hashable(local):
    async with local.bus.subscribe("news") as events:
        with covey.headers({"a": "1"}):
            await local.bus.publish("news", 1)
        event = await anext(events)
    assert copy.deepcopy(event) in {event}
    with pytest.raises(TypeError):
        event.headers["a"] = "2"


@pytest.mark.parametrize("values", [{"a": 1}, {1: "a"}, {"a": "\udc80"}, "a", None])
def test_headers_must_be_a_mapping_of_text(values):
    with pytest.raises(covey.UsageError), covey.headers(values):
        pass


def test_the_limits_include_outer_blocks():
    with covey.headers({"a": "x" * 3000}), pytest.raises(covey.TooLarge), covey.headers({"b": "x" * 3000}):
        pass


async def test_an_unknown_argument_named_headers_gets_a_hint(local):
    async with local.bus.serve("shop", {"read": read}):
        with pytest.raises(covey.errors.BadArguments, match=r"with covey\.headers"):
            await local.bus.call("shop", "read", headers={"a": "1"})
