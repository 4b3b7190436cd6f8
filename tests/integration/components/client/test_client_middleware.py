"""Middleware on both kinds of connection: its order, its context, its failures, and what it does not wrap."""

import asyncio
import inspect
import os
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar

import covey
import msgspec
import pytest
from covey.bus.rpc.calls.batching import Outbox
from covey.testing import clock, cluster, node
from support.bus.local_broker import local
from support.waiting import wait_until

__all__ = ["clock", "cluster", "local", "node"]  # fixtures

tenant = ContextVar("tenant", default="")
both_directions = pytest.mark.parametrize("direction", ["outgoing", "incoming"])


class Tenancy(covey.Middleware):
    def outgoing(self, message):
        return covey.headers({"tenant": tenant.get()})

    @contextmanager
    def incoming(self, message):
        with tenant.set(message.headers.pop("tenant")):
            message.headers["checked"] = "yes"
            yield


class Custom(covey.Middleware):
    """Uses a generator function for one direction."""

    def __init__(self, direction, function):
        decorate = asynccontextmanager if inspect.isasyncgenfunction(function) else contextmanager
        setattr(self, direction, decorate(function))


def awaiting(middleware, direction):
    """Return middleware that does the same, but awaits before and after."""

    async def wrap(message):
        await asyncio.sleep(0)
        with getattr(middleware, direction)(message):
            yield
            await asyncio.sleep(0)

    return Custom(direction, wrap)


def recorder(direction, outcomes):
    def record(message):
        try:
            yield
        except BaseException as error:
            outcomes.append((message.kind, message.topic, type(error)))
            raise
        outcomes.append((message.kind, message.topic, None))

    return Custom(direction, record)


def plain(request):
    return [tenant.get(), request.headers]


async def coroutine(request):
    await asyncio.sleep(0)
    return plain(request)


@covey.verb(covey.Role.LOOK, together=msgspec.defstruct("Empty", []))
def batch(requests):
    return [plain(requests.request(0))] * len(requests.arguments)


HANDLERS = {"plain": plain, "coroutine": coroutine, "batch": batch}


@pytest.mark.parametrize("method", HANDLERS)
@pytest.mark.parametrize(
    "middleware", [[Tenancy()], [awaiting(Tenancy(), "outgoing"), awaiting(Tenancy(), "incoming")]]
)
async def test_each_of_200_handlers_gets_the_context_of_its_request(local, method, middleware):
    async def call(name):
        tenant.set(name)
        return await bus.call("shop", method)

    names = [str(number) for number in range(200)]
    async with covey.connect(local.folder, middleware=middleware) as bus, bus.serve("shop", HANDLERS):
        assert await asyncio.gather(*map(call, names)) == [[name, {"checked": "yes"}] for name in names]


async def test_the_same_class_works_on_a_blocking_connection(local):
    class Shop:
        def plain(self) -> list: ...

    def program():
        tenant.set("server")
        with covey.connect_sync(local.folder, middleware=[Tenancy()]) as bus:
            handlers = {**HANDLERS, "relay": lambda: bus.call("shop", "coroutine")}
            with bus.serve("shop", handlers), bus.subscribe("news") as events, covey.headers({"a": "1"}):
                tenant.set("acme")
                expected = {"a": "1", "checked": "yes"}
                for method in handlers:
                    assert bus.call("shop", method) == ["acme", expected]
                assert covey.Interface("shop", Shop)(bus).plain() == ["acme", expected]
                bus.publish("news", 1)
                assert events.get(10).headers == expected

    await asyncio.to_thread(program)


@both_directions
async def test_the_first_is_outermost_around_each_kind_of_message(local, direction):
    steps = []

    def named(name):
        def wrap(message):
            steps.append((name, message.kind, message.topic, message.body))
            yield
            steps.append(name)

        return Custom(direction, wrap)

    bus = local.bus
    bus.middleware = [named("outer"), named("inner")]
    async with bus.serve("shop", {"put": lambda n: None}), bus.subscribe("news") as events:
        await bus.wait_for_service("shop")
        await bus.send("shop", "put", n=1, about="label")
        await bus.call("shop", "put", {"n": 2})
        await bus.publish("news", 3)
        await anext(events)
    messages = [("send", "shop.put", {"n": 1}), ("call", "shop.put", {"n": 2}), ("event", "news", 3)]
    assert steps == [step for each in messages for step in (("outer", *each), ("inner", *each), "inner", "outer")]


@both_directions
@pytest.mark.parametrize("on_exit", [False, True])
@pytest.mark.parametrize(("raised", "reported"), [(KeyError, covey.InternalError), (covey.Denied, covey.Denied)])
@pytest.mark.parametrize("is_async", [False, True])
async def test_an_error_costs_one_call_and_names_the_middleware(local, direction, on_exit, raised, reported, is_async):
    def fail_second(message):
        if message.body["n"] == 1 and not on_exit:
            raise raised("no")
        yield
        if message.body["n"] == 1:
            raise raised("no")

    async def put(n):
        handled.append(n)

    handled, outcomes = [], []
    failing = Custom(direction, fail_second)
    local.bus.middleware = [recorder(direction, outcomes), awaiting(failing, direction) if is_async else failing]
    async with local.bus.serve("shop", {"put": put}):
        calls = (local.bus.call("shop", "put", n=n) for n in range(3))
        first, error, third = await asyncio.gather(*calls, return_exceptions=True)
    assert (first, type(error), third) == (None, reported, None)
    assert "middleware Custom" in str(error)
    assert error.may_have_run == on_exit == (1 in handled)
    assert ("call", "shop.put", reported) in outcomes


@both_directions
async def test_an_error_cannot_be_suppressed(local, direction):
    def swallow(message):
        with suppress(Exception):
            yield

    local.bus.middleware = [Custom(direction, swallow)]
    async with local.bus.serve("shop", {"divide": lambda: 1 / 0}):
        with pytest.raises(covey.InternalError, match="ZeroDivisionError"):
            await local.bus.call("shop", "divide")


@both_directions
async def test_invalid_headers_name_the_middleware_that_set_them(local, direction):
    def set_number(message):
        message.headers["n"] = 1
        yield

    local.bus.middleware = [Custom(direction, set_number)]
    async with local.bus.serve("shop", HANDLERS):
        with pytest.raises(covey.UsageError, match="middleware Custom") as caught:
            await local.bus.call("shop", "plain")
    assert not caught.value.may_have_run


@both_directions
async def test_a_cancellation_passes_a_middleware_that_fails_on_it(local, direction):
    def fail(message):
        try:
            yield
        finally:
            raise KeyError

    async def hang():
        started.set()
        await asyncio.Event().wait()

    started, outcomes = asyncio.Event(), []
    local.bus.middleware = [recorder(direction, outcomes), Custom(direction, fail)]
    async with local.bus.serve("shop", {"hang": hang}):
        call = asyncio.create_task(local.bus.call("shop", "hang"))
        await started.wait()
        call.cancel()
        await wait_until(lambda: outcomes)
    assert call.cancelled()
    assert outcomes == [("call", "shop.hang", asyncio.CancelledError)]


async def test_middleware_is_left_if_the_handler_is_cancelled_before_its_first_step(local):
    def cancel_new_tasks(message):
        earlier = asyncio.all_tasks()
        asyncio.get_running_loop().call_soon(lambda: [task.cancel() for task in asyncio.all_tasks() - earlier])
        yield

    outcomes = []
    local.bus.middleware = [recorder("incoming", outcomes), Custom("incoming", cancel_new_tasks)]
    async with local.bus.serve("shop", HANDLERS):
        with pytest.raises(covey.InternalError):
            await local.bus.call("shop", "coroutine")
    assert outcomes == [("call", "shop.coroutine", asyncio.CancelledError)]


async def test_a_refused_event_counts_as_missed_and_the_reader_keeps_its_context(local, caplog):
    def refuse_odd(message):
        tenant.set("publisher")
        if message.body % 2:
            raise covey.Denied("odd")
        yield

    local.bus.middleware = [Custom("incoming", refuse_odd)]
    async with local.bus.subscribe("news") as events:
        for number in (1, 3, 4):
            await local.bus.publish("news", number)
        event = await anext(events)
        assert (event.body, event.missed, events.missed, tenant.get()) == (4, 2, 2, "")
    assert len([each for each in caplog.records if each.levelname == "WARNING" and "odd" in each.message]) == 1


async def test_a_retained_event_is_marked(local):
    def record(message):
        seen.append((message.body, message.welcome))
        yield

    seen = []
    local.bus.middleware = [Custom("incoming", record)]
    await local.bus.publish("news", "old")
    await local.bus.call("bus", "ping")
    async with local.bus.subscribe("news") as events:
        await anext(events)
        await local.bus.publish("news", "new")
        await anext(events)
    assert seen == [("old", True), ("new", False)]


async def test_only_an_incoming_request_has_the_uid_and_role_of_its_caller(local):
    def record(message):
        callers.append((message.uid, message.role))
        yield

    callers = []
    local.bus.middleware = [Custom("outgoing", record), Custom("incoming", record)]
    async with local.bus.serve("shop", HANDLERS), covey.connect(local.folder, read_only=True) as reader:
        await reader.call("shop", "batch")
        await local.bus.call("shop", "batch")
    assert callers == [(os.getuid(), covey.Role.LOOK), (-1, None), (os.getuid(), covey.Role.ADMIN)]


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("method", HANDLERS)
@pytest.mark.parametrize(("make", "reported"), [(object, covey.CoveyError), (lambda: bytes(20 << 20), covey.TooLarge)])
async def test_an_unsendable_result_is_logged_and_fails_in_middleware(
    local, caplog, has_middleware, method, make, reported
):
    async def later():
        return make()

    def now():
        return make()

    outcomes = []
    local.bus.middleware = [recorder("incoming", outcomes)] * has_middleware
    together = covey.verb(together=msgspec.defstruct("Empty", []))(lambda requests: [make()])
    async with local.bus.serve("shop", {"plain": now, "coroutine": later, "batch": together}):
        with pytest.raises(reported, match="the result cannot be sent"):
            await local.bus.call("shop", method)
    assert outcomes == [("call", f"shop.{method}", reported)] * has_middleware
    assert [record.levelname for record in caplog.records if "cannot be sent" in record.message] == ["ERROR"]


@both_directions
async def test_async_middleware_can_limit_the_time(local, direction):
    async def limit(message):
        try:
            async with asyncio.timeout(0.01):
                yield
        except TimeoutError:
            raise covey.Timeout("too slow") from None

    local.bus.middleware = [Custom(direction, limit)]
    async with local.bus.serve("shop", {"hang": asyncio.Event().wait}):
        with pytest.raises(covey.Timeout, match="too slow"):
            await local.bus.call("shop", "hang")


async def test_a_request_that_is_cancelled_in_async_middleware_never_starts(local):
    async def hang(message):
        entered.set()
        await asyncio.Event().wait()
        yield

    entered, outcomes = asyncio.Event(), []
    local.bus.middleware = [recorder("incoming", outcomes), Custom("incoming", hang)]
    async with local.bus.serve("shop", {"order": lambda: outcomes.append("ran")}):
        call = asyncio.create_task(local.bus.call("shop", "order"))
        await entered.wait()
        call.cancel()
        await wait_until(lambda: outcomes)
    assert outcomes == [("call", "shop.order", asyncio.CancelledError)]


async def test_a_reader_that_gives_up_in_async_middleware_loses_no_event(local):
    async def wait(message):
        entered.set()
        await released.wait()
        yield

    entered, released = asyncio.Event(), asyncio.Event()
    local.bus.middleware = [Custom("incoming", wait)]
    async with local.bus.subscribe("news") as events:
        for number in range(3):
            await local.bus.publish("news", number)
        reader = asyncio.create_task(events.get())
        await entered.wait()
        reader.cancel()
        await asyncio.wait([reader])
        released.set()
        assert [(await anext(events)).body for _ in range(3)] == [0, 1, 2]


async def test_closing_notifies_each_middleware_once_even_if_one_fails(local, caplog):
    class Closing(covey.Middleware):
        async def connection_closed(self):
            notified.append(self)
            raise OSError("disk full")

    notified = []
    outer, inner = Closing(), Closing()
    async with covey.connect(local.folder, middleware=[outer, inner]) as bus:
        await bus.close()
    assert notified == [inner, outer]
    assert caplog.text.count("the middleware Closing failed on closing") == 2


def test_a_misspelt_method_gets_a_warning():
    with pytest.warns(UserWarning, match="Typo.incomming; did you mean incoming"):

        class Typo(covey.Middleware):
            def incomming(self, message):
                raise covey.Denied("closed")


async def test_what_a_middleware_sends_is_not_wrapped(local):
    def report(message):
        reports.append(asyncio.create_task(local.bus.publish("audit", message.topic)))
        yield

    reports = []
    local.bus.middleware = [Custom("outgoing", report)]
    await local.bus.call("bus", "ping")
    await reports[0]
    assert len(reports) == 1


async def test_a_middleware_can_use_only_another_blocking_connection(local):
    def program():
        def report(message):
            reporter.publish("audit", message.topic)
            yield

        middleware = [Custom("outgoing", report)]
        with covey.connect_sync(local.folder, middleware=middleware) as bus:
            with covey.connect_sync(local.folder, middleware=middleware) as reporter:
                bus.call("bus", "ping")
            reporter = bus
            with pytest.raises(covey.UsageError, match="middleware Custom"):
                bus.call("bus", "ping")

    await asyncio.to_thread(program)


@pytest.mark.parametrize("middleware", [[Tenancy], [print], Tenancy(), "name"])
async def test_connect_refuses_what_is_not_a_list_of_middleware(local, middleware):
    with pytest.raises(covey.UsageError):
        async with covey.connect(local.folder, middleware=middleware):
            pass


@pytest.mark.slow
@pytest.mark.usefixtures("instant_threads")
def test_renewals_and_polls_have_neither_headers_nor_middleware(node, monkeypatch):
    bus, add = node.bus, Outbox.add
    outcomes, with_headers, without_headers = [], set(), set()

    def spy(outbox, kind, destination, topic, *rest, **keywords):
        if outbox is bus._outbox:
            (with_headers if rest[-1] else without_headers).add(topic)
        add(outbox, kind, destination, topic, *rest, **keywords)

    async def program():
        with covey.headers({"tenant": "a"}):
            await bus.call_all("bus", "ping")
            async with bus.lock("job", ttl=3), bus.group("team") as group, bus.registry.watch("/app/") as changes:
                group.vote(lambda proposal: "approve")
                await anext(group)
                for number in range(2):
                    await bus.registry.put("/app/key", number)
                    await anext(changes)
                await asyncio.sleep(3)  # The clock is virtual.

    monkeypatch.setattr(Outbox, "add", spy)
    monkeypatch.setattr(bus._transports.current, "add", bus._outbox.add)  # It has bound the original method.
    bus.middleware = [recorder("outgoing", outcomes)]
    node.run(program())
    own = {"bus.ping", "groups.join", "groups.leave", "registry.put"}
    own |= {"registry.lease_grant", "registry.enqueue", "registry.lease_revoke"}
    assert {topic for _, topic, _ in outcomes} == with_headers == own
    assert without_headers >= {"registry.lease_renew", "registry.watch", "groups.poll", "groups.await_vote"}
