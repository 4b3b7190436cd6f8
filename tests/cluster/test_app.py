"""An app inside a test: its handlers, middleware, lifespan and schedules, and the fixture `apps`."""

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial, wraps
from typing import Any

import covey
import pytest
from covey.apps import copy, events, scheduler, unhandled
from covey.apps.jobs import QueuePlan
from covey.apps.schedule import make_schedule
from covey.testing import Apps, _node_of_apps, apps, wait_until_idle  # noqa: F401
from pydantic import Field, HttpUrl, PositiveInt
from support.queues import isolated
from support.waiting import TIMEOUT_SECONDS, block_until, wait_until

# ruff: noqa: F811  # The tests' parameters name the imported fixture.
pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("app")]

scope: ContextVar[str] = ContextVar("scope", default="")


@dataclass
class Order:
    item: str


def jobs(bus: covey.SyncConnection, queue: str, state: str | None = None) -> list[dict[str, Any]]:
    return bus.call("covey-queue", "jobs", queue=queue, state=state, limit=1000)["jobs"]


@pytest.mark.parametrize("repetition", range(2))
def test_a_chain_of_plain_and_async_handlers_is_waited_for(apps: Apps, repetition: int) -> None:
    app = covey.App("shop")
    seen = []

    @app.method
    def order(item: str, bus: covey.SyncConnection, request: covey.Request) -> int:
        bus.publish("order.placed", {"item": item}, durable=True, id="same in each test")
        return request.uid

    @app.event("order.placed", queue="audit")
    async def placed(bus: covey.Connection, order: Order, job: covey.RunningJob) -> None:
        seen.append((job.topic, order))
        await bus.publish("payment.made", 3, durable=True)

    @app.event("payment.*", queue="audit")
    def paid(amount: int, bus: covey.SyncConnection) -> None:
        bus.publish("chat.line", f"paid {amount}")

    @app.event("chat.*")
    def chat(line: str, event: covey.Event, bus: covey.SyncConnection) -> None:
        time.sleep(0.02)
        mail.put(bus, f"{event.topic}: {line}")

    @app.job("mail")
    async def mail(text: str, job: covey.RunningJob) -> None:
        seen.append((text, job.attempts > 100))

    apps.start(app)
    with pytest.raises(covey.NoSubscriber):  # The subscription of the earlier repetition is forgotten.
        apps.bus.publish("later", 1, durable=True)
    apps.bus.queue("later").subscribe("later")
    assert apps.bus.call("shop", "order", item="tea") == os.getuid()
    apps.wait_until_idle()
    assert seen == [("order.placed", Order("tea")), ("chat.line: paid 3", True)]
    with pytest.raises(covey.BadArguments):
        apps.bus.call("shop", "order", item="tea", bus=1)


def test_pydantic_validates_calls_events_and_jobs(apps: Apps) -> None:
    app = covey.App("typed")
    seen = []

    @app.method
    def visit(request: HttpUrl, count: int = Field(default=1, gt=0)) -> HttpUrl:
        seen.append(count)
        return request

    @app.event("counted")
    async def counted(count: PositiveInt) -> None:
        seen.append(count)

    @app.job("counts")
    def count(count: int = Field(gt=0)) -> None:
        seen.append(count)

    apps.start(app)
    assert apps.bus.call("typed", "visit", request="https://shop.example") == "https://shop.example/"
    with pytest.raises(covey.BadArguments, match="greater than 0"):
        apps.bus.call("typed", "visit", request="https://shop.example", count=-5)
    apps.bus.publish("counted", -5)
    with pytest.raises(AssertionError, match="greater than 0"):
        apps.wait_until_idle()
    apps.bus.publish("counted", 2)
    apps.bus.queue("counts").put(3).result(TIMEOUT_SECONDS)
    apps.wait_until_idle()
    apps.bus.queue("counts").put(-5)
    with pytest.raises(AssertionError, match="greater than 0"):
        apps.wait_until_idle()
    assert sorted(seen) == [1, 2, 3]


def decorate(function: Any, finish: Any = lambda coroutine: coroutine) -> Any:
    """Wrap an async function in a plain one, which returns what `finish` makes of the coroutine."""
    return wraps(function)(lambda *arguments, **keywords: finish(function(*arguments, **keywords)))


def test_an_async_handler_under_a_plain_decorator_gets_the_asyncio_connection(apps: Apps) -> None:
    """A decorator that runs the coroutine itself keeps working, and its handler can ask for the blocking connection."""
    app = covey.App("decorated")
    seen = []

    @decorate
    async def handle(kind: str, bus: covey.Connection) -> None:
        await bus.call("bus", "ping")
        seen.append(kind)

    @app.method
    @partial(decorate, finish=asyncio.run)
    async def own_loop(bus: covey.SyncConnection) -> str:
        return type(bus).__name__

    app.job("decorated")(app.event("decorated")(app.method(handle)))
    apps.start(app)
    apps.bus.call("decorated", "handle", kind="call")
    apps.bus.publish("decorated", "event")
    apps.bus.queue("decorated").put("job")
    apps.wait_until_idle()
    assert sorted(seen) == ["call", "event", "job"]
    assert apps.bus.call("decorated", "own_loop") == "SyncConnection"


def test_a_cancelled_async_job_under_a_plain_decorator_can_clean_up_through_the_bus(apps: Apps) -> None:
    app = covey.App("cleaner")
    started = threading.Event()
    cleaned = threading.Event()

    @app.job("cleaner", drain=0)
    @decorate
    async def wait(body: None, bus: covey.Connection) -> None:
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            await bus.call("bus", "ping")
            cleaned.set()

    apps.start(app)
    apps.bus.queue("cleaner").put()
    assert started.wait(TIMEOUT_SECONDS)
    apps.stop()
    assert cleaned.is_set()


@pytest.mark.parametrize("minute", ["1m", timedelta(minutes=1)])
def test_a_duration_can_be_a_text_or_a_timedelta(apps: Apps, minute: Any) -> None:
    bus = apps.bus
    assert bus.registry.put("/app/a", 1, timeout=minute) > 0
    with bus.serve("timed", {"budget": lambda request: request.budget}, drain=minute):
        bus.wait_for_service("timed", timeout=minute)
        assert 50 < bus.call("timed", "budget", timeout=minute) <= 60
        (budget,) = bus.call_all("timed", "budget", timeout=minute).values()
        assert 30 < budget <= 60
    with bus.serve("timed", {"count": lambda: (yield 1)}), bus.stream("timed", "count", timeout=minute) as items:
        assert list(items) == [1]
    with bus.subscribe("timed") as events:
        bus.publish("timed", 1)
        assert events.get(minute).body == 1
    with bus.lease(minute, margin="1s") as lease, bus.lock("timed", minute, wait=minute, margin="1s") as lock:
        assert lease.ttl == lock.lease.ttl == 60
        lock.sleep("1ms")
    queue = bus.queue("timed")
    with queue.work(lambda body: -body, timeout=minute, drain=minute):
        assert queue.put(-1, delay=minute).state() == "delayed"
        assert queue.put(-2, timeout=minute).result(minute) == 2
    with pytest.raises(covey.UsageError, match="'30' is not a duration"):
        bus.call("bus", "ping", timeout="30")


def test_generator_methods_stream_side_by_side(apps: Apps) -> None:
    app = covey.App("source")
    barrier = threading.Barrier(2)

    @app.method
    def plain(bus: covey.SyncConnection, count: int) -> Iterator[int]:
        barrier.wait(TIMEOUT_SECONDS)
        bus.call("bus", "ping")
        yield from range(count)

    @app.method
    async def awaiting(count: int, bus: covey.Connection) -> AsyncIterator[int]:
        await bus.call("bus", "ping")
        yield count

    apps.start(app)
    with apps.bus.stream("source", "plain", count=2) as one, apps.bus.stream("source", "plain", count=3) as two:
        assert (list(one), list(two)) == ([0, 1], [0, 1, 2])
    with apps.bus.stream("source", "awaiting", count=7) as items:
        assert list(items) == [7]


async def test_a_stream_relays_events_while_its_app_stops(apps: Apps) -> None:
    app = covey.App("chat")
    lines: asyncio.Queue[str] = asyncio.Queue()
    ready, stop = asyncio.Event(), asyncio.Event()
    app.event("chat.line")(lines.put)

    @app.method
    async def follow() -> AsyncIterator[str]:
        while (line := await lines.get()) != "bye":
            yield line

    async def run() -> None:
        async with app.running():
            ready.set()
            await stop.wait()

    async with asyncio.timeout(TIMEOUT_SECONDS), asyncio.TaskGroup() as tasks, covey.connect() as bus:
        tasks.create_task(run())
        await ready.wait()
        async with bus.stream("chat", "follow") as stream:
            stop.set()
            with pytest.raises(covey.NoService):
                while True:
                    await bus.call("chat", "ping")
            await bus.publish("chat.line", "still here")
            await bus.publish("chat.line", "bye")
            assert [line async for line in stream] == ["still here"]


async def test_events_that_precede_a_stop_can_still_call_the_app(apps: Apps) -> None:
    app = covey.App("counter")
    counted = []

    @app.method
    async def count(number: int) -> None:
        counted.append(number)

    @app.event("tick")
    async def tick(number: int, bus: covey.Connection) -> None:
        await bus.call("counter", "count", number=number, timeout=TIMEOUT_SECONDS)

    async with app.running() as bus:
        for number in range(20):
            await bus.publish("tick", number)
        await wait_until(lambda: counted)
    assert counted == list(range(20))


@pytest.mark.parametrize("how", ["timeout", "cancellation", "disconnection"])
async def test_a_plain_method_stores_events_and_jobs_after_its_caller_has_given_up(
    apps: Apps, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    app = covey.App("shop")
    started = threading.Event()
    seen = []

    @app.event("order.placed", queue="audit")
    @app.job("mail")
    async def record(body: str) -> None:
        seen.append(body)

    @app.method
    def order(bus: covey.SyncConnection) -> None:
        started.set()
        with suppress(covey.Timeout), bus.subscribe("nothing") as nothing:
            nothing.get()  # This ends when the caller gives up.
        assert covey.cancelled(wait=TIMEOUT_SECONDS)
        bus.publish("order.placed", "event", durable=True, id="a")
        bus.queue("mail").put("job", id="a")
        with suppress(covey.TooLarge):
            bus.queue("mail").put(bytes(10**7), id="large")
        bus.publish("order.placed", bytes(10**6), durable=True, id="large")

    async with app.running():
        async with covey.connect() as caller:
            # A request outlives a caller that disconnects, until its timeout.
            while not started.is_set():  # On a busy host, a request can time out before it starts.
                call = asyncio.create_task(caller.call("shop", "order", timeout=None if how == "cancellation" else 0.3))
                await wait_until(lambda call=call: started.is_set() or call.done())
            if how == "cancellation":
                call.cancel()
            if how != "disconnection":
                await asyncio.wait([call])
        await asyncio.gather(call, return_exceptions=True)
        await wait_until(lambda: "an event of 'order.placed' was not stored" in caplog.text)
        assert "an event of 'order.placed' was not stored (id large)" in caplog.text
        assert "a job for 'mail' was not stored (id large)" in caplog.text
        await wait_until(lambda: sorted(seen) == ["event", "job"])


def test_a_cancelled_plain_job_can_neither_put_nor_publish(apps: Apps) -> None:
    errors = []

    def late(body: None) -> None:
        covey.cancelled(wait=TIMEOUT_SECONDS)
        for store in (apps.bus.queue("mail").put, partial(apps.bus.publish, "t", 1, durable=True)):
            try:
                store()
            except covey.CoveyError as error:
                errors.append(type(error))

    with apps.bus.queue("slow").work(late, timeout=0.3, attempts=1000):
        apps.bus.queue("slow").put()
        block_until(lambda: len(errors) >= 2)
    assert set(errors) == {covey.Timeout}
    assert jobs(apps.bus, "mail") == []


def test_a_blocking_connection_passes_give_up_after_on(apps: Apps) -> None:
    apps.bus.queue("q").subscribe("t")
    for store in (apps.bus.queue("q").put, partial(apps.bus.publish, "t", 1, durable=True)):
        store(give_up_after="1m")
        with pytest.raises(covey.UsageError, match="positive duration"):
            store(give_up_after=0)
    with pytest.raises(covey.UsageError, match="only a durable event"):
        apps.bus.publish("t", 1, give_up_after=1)


def test_plain_methods_block_side_by_side_and_keep_their_role(apps: Apps) -> None:
    app = covey.App("gate")
    barrier = threading.Barrier(3)

    @app.method
    @covey.verb(covey.Role.LOOK)
    def meet() -> int:
        """Wait for the others."""
        return barrier.wait(TIMEOUT_SECONDS)

    async def call_three(bus: covey.Connection) -> list[int]:
        return await asyncio.gather(*(bus.call("gate", "meet") for _ in range(3)))

    apps.start(app)
    assert sorted(apps.bus.run_async(call_three)) == [0, 1, 2]
    [described] = [each for each in apps.bus.call("gate", "describe") if each["verb"] == "meet"]
    assert (described["role"], described["summary"]) == ("look", "Wait for the others.")


def test_middleware_wraps_every_handler_once(apps: Apps) -> None:
    log = []

    class Scopes(covey.Middleware):
        @contextmanager
        def incoming(self, message: covey.Message) -> Iterator[None]:
            scope.set(message.kind)
            try:
                yield
            except ValueError:
                log.append(f"{message.kind} failed")
                raise
            log.append(f"{message.kind} left")

    app = covey.App("wrapped", middleware=[Scopes()])

    @app.method
    @app.event("wrapped.event")
    @app.job("wrapped")
    def handle(fails: bool) -> None:
        log.append(f"{scope.get()} ran")
        if fails:
            raise ValueError("no")

    apps.start(app)
    apps.bus.call("wrapped", "handle", fails=False)
    apps.bus.queue("wrapped").put(False).result(TIMEOUT_SECONDS)
    apps.bus.publish("wrapped.event", True)
    with pytest.raises(AssertionError, match="ValueError"):
        apps.wait_until_idle()
    assert log == ["call ran", "call left", "job ran", "job left", "event ran", "event failed"]


def test_middleware_runs_on_one_event_loop(apps: Apps) -> None:
    loops = {}

    class Loops(covey.Middleware):
        @asynccontextmanager
        async def outgoing(self, message: covey.Message) -> AsyncIterator[None]:
            loops[message.topic] = asyncio.get_running_loop()
            yield

        incoming = outgoing

    app = covey.App("loops", middleware=[Loops()])
    connections = []

    @app.method
    def relay(bus: covey.SyncConnection) -> None:
        connections.append(bus)
        with bus.lock("loops"), bus.subscribe("loops.event") as events:
            bus.publish("loops.event", 1)
            assert events.get(TIMEOUT_SECONDS).body == 1
        assert bus.queue("loops").put(2).result(TIMEOUT_SECONDS) == 2

    app.job("loops")(lambda body: body)
    apps.start(app)
    apps.bus.call("loops", "relay")
    assert {"loops.relay", "loops.event", "loops"} <= set(loops)
    assert len(set(loops.values())) == 1
    apps.stop()
    with pytest.raises(covey.ConnectionLost):
        connections[0].call("bus", "ping")


async def test_the_context_and_the_connection_exist_while_the_app_runs(apps: Apps) -> None:
    seen = []

    @asynccontextmanager
    async def lifespan(app: covey.App) -> AsyncIterator[list[str]]:
        await app.bus.registry.put("/app/state", "open")
        yield ["pool"]
        seen.append((app.context, (await app.bus.registry.get("/app/state")).value))

    app = covey.App("context", lifespan=lifespan)

    @app.method
    def read() -> list[str]:
        return app.context

    async with app.running() as bus:
        assert app.bus is bus
        assert await bus.call("context", "read") == ["pool"]
    assert seen == [(["pool"], "open")]
    for name in ("bus", "context"):
        with pytest.raises(AttributeError, match="only while the app runs"):
            getattr(app, name)


def test_a_plain_handler_is_refused_the_asyncio_connection_unless_the_lifespan_kept_it(apps: Apps) -> None:
    @asynccontextmanager
    async def lifespan(app: covey.App) -> AsyncIterator[object]:
        yield app.bus, asyncio.get_running_loop()

    app = covey.App("threads", lifespan=lifespan)

    @app.job("threads", attempts=1)
    def publish() -> None:
        app.bus.publish("threads.done")

    @app.method
    def store() -> None:
        kept, loop = app.context
        asyncio.run_coroutine_threadsafe(kept.registry.put("/app/kept", 1), loop).result()

    apps.start(app)
    apps.bus.call("threads", "store")
    assert apps.bus.registry.get("/app/kept").value == 1
    apps.bus.queue("threads").put()
    with pytest.raises(AssertionError, match="only on the app's event loop"):
        apps.wait_until_idle()


async def test_an_app_without_handlers_warns_and_keeps_assigned_attributes(
    apps: Apps, caplog: pytest.LogCaptureFixture
) -> None:
    app = covey.App("empty")
    app.bus = "the program's own"
    async with app.running():
        assert (app.bus, app.context) == ("the program's own", None)
    assert "the app 'empty' has no handlers" in caplog.text


def test_the_next_slot_is_logged_once(apps: Apps, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "covey.apps")
    apps.start(scheduled([], cron="0 0 1 1 *", timezone="Asia/Tokyo"))
    apps.stop()
    [line] = [text for text in caplog.messages if "the next run" in text]
    assert line.endswith("-12-31T15:00:00+00:00")


@pytest.mark.parametrize("repetition", range(2))
def test_no_event_is_retained_from_an_earlier_test(apps: Apps, repetition: int) -> None:
    with apps.bus.subscribe("earlier.event") as events:
        apps.bus.publish("earlier.event", repetition)
        assert not events.get(TIMEOUT_SECONDS).welcome


def test_a_handler_gets_the_retained_events_only_if_it_asks(apps: Apps) -> None:
    app = covey.App("late")
    plain, asking = [], []

    @app.event("mode")
    def follow(mode: str) -> None:
        plain.append(mode)

    @app.event("mode", retained=True)
    def restore(mode: str, event: covey.Event) -> None:
        asking.append((mode, event.welcome))

    apps.bus.publish("mode", "before")
    apps.bus.flush()
    apps.start(app)
    apps.bus.publish("mode", "after")
    apps.wait_until_idle()
    assert (plain, asking) == (["after"], [("before", True), ("after", False)])


def test_a_latest_handler_that_blocks_the_loop_skips_to_the_newest_event(apps: Apps) -> None:
    app = covey.App("viewer")
    seen = []
    has_published = threading.Event()

    @app.event("frame", latest=True)
    async def show(number: int) -> None:
        seen.append(number)
        has_published.wait(TIMEOUT_SECONDS)

    apps.start(app)
    with covey.connect_sync(apps.bus.state_directory) as camera:
        camera.publish("frame", 0)
        block_until(lambda: seen)
        for number in range(1, 20):
            camera.publish("frame", number)
            camera.flush()
    has_published.set()
    apps.wait_until_idle()
    assert seen == [0, 19]


def test_bad_events_harm_only_themselves(
    apps: Apps, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(events, "HANDLER_SECONDS", 0.2)
    app = covey.App("reader")
    seen = []

    @app.event("words")
    async def read(event: str) -> None:
        if event == "hang":
            await asyncio.Event().wait()
        if event == "cancel":
            raise asyncio.CancelledError
        seen.append(event)

    apps.bus.publish("words", "retained from before the start")
    apps.bus.call("bus", "ping")
    apps.start(app)
    for body in (1, "hang", "cancel", "good"):
        apps.bus.publish("words", body)
    assert block_until(lambda: seen) == ["good"]
    assert f"test_app.py:{read.__code__.co_firstlineno + 3})" in caplog.text  # The line at which it hangs.


def test_waiting_reports_failed_and_unfinished_jobs(apps: Apps) -> None:
    app = covey.App("failing")

    @app.job("failing")
    def fail(number: int) -> None:
        raise covey.Retry("not yet", after=number)

    apps.start(app)
    queue = apps.bus.queue("failing")
    queue.put(1, delay=3600)
    apps.wait_until_idle()
    queue.put(3600)
    with pytest.raises(AssertionError, match=r"still busy.*not yet"):
        apps.wait_until_idle(timeout=1)
    queue.put("no number")
    with pytest.raises(AssertionError, match="invalid body"):
        apps.wait_until_idle()


def test_an_unsuitable_handler_is_refused_before_the_lifespan(apps: Apps) -> None:
    app = covey.App("unsuitable", lifespan=lambda app: pytest.fail("entered"))
    app.event("topic")(lambda body, database: None)
    with pytest.raises(covey.UsageError, match="parameter `database`"):
        apps.start(app)


async def test_a_start_that_fails_halfway_leaves_the_lifespan(apps: Apps) -> None:
    log = []

    @asynccontextmanager
    async def lifespan(app: covey.App) -> AsyncIterator[None]:
        yield
        log.append("closed")

    app = covey.App("halfway", lifespan=lifespan)
    app.method(lambda: None)
    app.job("good")(lambda body: None)
    app.job("bad", concurrency=-1)(lambda body: None)
    tasks = asyncio.all_tasks()
    with pytest.raises(covey.UsageError, match="concurrency"):
        async with app.running():
            pytest.fail("started")
    assert log == ["closed"]
    await wait_until(lambda: asyncio.all_tasks() <= tasks)


async def test_hung_methods_and_a_hung_lifespan_end_the_block(
    apps: Apps, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in {"THREAD_COUNT": 1, "STUCK_SECONDS": 0.1, "STOP_SECONDS": 0.1}.items():
        monkeypatch.setattr(copy, name, value)
    release = threading.Event()

    @asynccontextmanager
    async def lifespan(app: covey.App) -> AsyncIterator[None]:
        yield
        await asyncio.Event().wait()

    app = covey.App("hung", lifespan=lifespan)

    @app.method
    def hang() -> None:
        release.wait()

    with pytest.raises(covey.Failed, match="hold all threads"):
        async with app.running() as bus:
            with pytest.raises(covey.Timeout):
                await bus.call("hung", "hang", timeout=0.5)
            try:
                await asyncio.Event().wait()
            finally:
                release.set()
    assert "the lifespan of 'hung' did not end" in caplog.text


def test_a_scheduled_handler_needs_no_body(apps: Apps) -> None:
    app = covey.App("needy")
    app.job("ticks", every=1)(lambda body: None)
    with pytest.raises(covey.UsageError, match="parameter `body`"):
        apps.start(app)
    app = covey.App("modest")
    seen = []

    @app.job("ticks", every=0.2, timeout="30s", drain="1s")
    def tick(count: int = 7) -> None:
        seen.append(count)

    apps.start(app)
    assert block_until(lambda: seen)[0] == 7


def test_an_old_copy_leaves_a_new_topic_to_the_new_one(apps: Apps, caplog: pytest.LogCaptureFixture) -> None:
    seen: list[int] = []
    old = covey.App("shop")
    old.event("old", queue="audit", attempts=1)(lambda body: None)
    apps.bus.queue("audit").subscribe("new")
    apps.start(old)
    assert "gets 'new', which has no handler" in caplog.text
    for number in range(20):
        apps.bus.publish("new", number, durable=True)
    block_until(lambda: all(job["error"] for job in jobs(apps.bus, "audit")))
    new = covey.App("shop")
    new.event("new", queue="audit", attempts=1)(lambda body, job: seen.append(body))
    apps.start(new)
    apps.wait_until_idle()
    assert sorted(seen) == list(range(20))
    assert caplog.text.count("leaving such jobs to other copies") == 1


@pytest.mark.parametrize("isolate", [False, True])
def test_a_job_that_nobody_handles_fails(apps: Apps, monkeypatch: pytest.MonkeyPatch, isolate: bool) -> None:
    monkeypatch.setattr(unhandled, "PATIENCE_SECONDS", 2)
    app = covey.App("shop")
    app.event("new", queue="audit", isolate=isolate)(os.path.basename)
    apps.bus.queue("audit").subscribe("old")
    apps.start(app)
    apps.bus.publish("old", 1, durable=True)
    with pytest.raises(AssertionError, match="is failed: no copy with a handler for the topic 'old'"):
        apps.wait_until_idle()


@pytest.mark.parametrize("isolate", [False, True])
def test_a_body_that_does_not_fit_is_postponed(apps: Apps, isolate: bool) -> None:
    app = covey.App("shop")
    app.job("unfit", isolate=isolate)(isolated.fail)
    apps.start(app)
    job = apps.bus.queue("unfit").put(1)
    with pytest.raises(AssertionError, match="is delayed: invalid body"):
        apps.wait_until_idle()
    assert job.info().attempt <= 1


def test_waiting_reports_a_forgotten_durable(apps: Apps) -> None:
    app = covey.App("shop")
    app.event("order.*", queue="audit")(lambda body: None)
    apps.start(app)
    apps.bus.publish("order.placed", 1)
    with pytest.raises(AssertionError, match="without durable=True"):
        apps.wait_until_idle()


def test_a_hung_plain_handler_is_reported(apps: Apps, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "HANDLER_SECONDS", 0.1)
    release = threading.Event()
    app = covey.App("reader")
    app.event("hang")(lambda body: release.wait())
    apps.start(app)
    apps.bus.publish("hang", 1)
    try:
        with pytest.raises(AssertionError, match="next events are handled while it runs"):
            apps.wait_until_idle()
    finally:
        release.set()


def scheduled(runs: list[str], **options: Any) -> covey.App:
    app = covey.App("clock")
    app.job("ticks", **options)(lambda job: runs.append(job.id))
    return app


def slot_of(job_id: str) -> float:
    return float(job_id.rpartition(":")[2])


async def test_the_latest_missed_run_is_made_up(apps: Apps, caplog: pytest.LogCaptureFixture) -> None:
    runs: list[str] = []
    app = scheduled(runs, every=0.5)
    async with app.running():
        await wait_until(lambda: runs)
    await asyncio.sleep(2)
    runs.clear()
    restarted_at = time.time()
    async with app.running() as bus:
        await wait_until(lambda: len(runs) >= 2)
        await wait_until_idle(bus)
    assert min(map(slot_of, runs)) >= restarted_at - 0.5
    assert "skipped those from" in caplog.text


async def test_a_stop_right_after_a_run_leaves_a_job_that_shows_the_outage(
    apps: Apps, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scheduled([]).running():  # In a new cluster, the first worker starts the queue's component.
        pass
    monkeypatch.setattr(scheduler.Scheduler, "run", lambda _: asyncio.Event().wait())  # The worker is always faster.
    runs: list[str] = []
    async with scheduled(runs, every=0.5).running():
        await wait_until(lambda: runs and not jobs(apps.bus, "ticks", "delayed") + jobs(apps.bus, "ticks", "ready"))
    assert max(slot_of(job["id"]) for job in jobs(apps.bus, "ticks")) > max(map(slot_of, runs))


def test_a_run_is_made_up_after_the_queue_was_full(
    apps: Apps, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    put = covey.Queue.put
    full_until = time.time() + 2
    delays = []

    async def put_unless_full(queue: covey.Queue, **options: Any) -> covey.Job:
        if time.time() < full_until:
            raise covey.QueueFull("full")
        delays.append(options["delay"])
        return await put(queue, **options)

    monkeypatch.setattr(covey.Queue, "put", put_unless_full)
    monkeypatch.setattr(scheduler, "CHECK_SECONDS", 0.2)
    runs: list[str] = []
    apps.start(scheduled(runs, every=0.3))
    block_until(lambda: runs)
    assert -0.3 <= delays[0] <= 0
    assert "skipped those from" in caplog.text


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_missed_slot_is_logged_also_if_its_job_was_lost(
    apps: Apps, caplog: pytest.LogCaptureFixture, is_lost: bool
) -> None:
    """A restore loses the job that a running copy has queued since the backup."""
    plan = QueuePlan("ticks", "clock")
    plan.schedule = make_schedule(None, None, every=1)
    apps.bus.queue("other").put()  # In a new cluster, the first job starts the queue's component.
    async with covey.connect(apps.bus.state_directory) as bus:
        clock = scheduler.Scheduler(bus, plan)
        await clock.prepare()
        [queued] = jobs(apps.bus, "ticks")
        first = slot_of(queued["id"])
        if is_lost:
            await bus.call("covey-queue", "remove", queue="ticks", id=queued["id"])
        await wait_until(lambda: time.time() > first + 2.1)
        await clock.check()
    skipped = datetime.fromtimestamp(first if is_lost else first + 1, UTC).isoformat()
    assert f"skipped those from {skipped} on" in caplog.text


def test_a_renamed_app_replaces_the_slot_of_its_former_name(apps: Apps) -> None:
    former = covey.App("former")
    former.job("ticks", cron="@yearly")(lambda: None)
    apps.start(former)
    [planned] = block_until(lambda: jobs(apps.bus, "ticks"))
    apps.stop()
    assert apps.bus.call("covey-queue", "disown", queue="ticks") == "former"
    apps.start(scheduled([], cron="@yearly"))
    [job] = jobs(apps.bus, "ticks")
    assert job["id"] != planned["id"]


async def test_a_changed_schedule_leaves_nothing_behind(apps: Apps) -> None:
    known: set[str] = set()
    for options in ({"cron": "0 3 1 1 *"}, {"cron": "0 4 1 1 *"}, {"every": "300d"}):
        async with scheduled([], **options).running():
            await wait_until(lambda: (ids := {job["id"] for job in jobs(apps.bus, "ticks")}) and not ids & known)
        [job] = jobs(apps.bus, "ticks")
        known.add(job["id"])
    async with scheduled([]).running():
        await wait_until(lambda: not jobs(apps.bus, "ticks"))


def test_two_schedules_both_run_during_a_deployment(apps: Apps) -> None:
    runs: list[str] = []
    apps.start(scheduled(runs, every=1, concurrency=2))
    apps.start(scheduled(runs, every=1.5, concurrency=2))
    block_until(lambda: {0, 1, 1.5} <= {slot_of(run) % 3 for run in runs} and len(runs) >= 5)
    assert len(runs) == len(set(map(slot_of, runs)))


def test_a_slow_run_builds_no_backlog(apps: Apps, caplog: pytest.LogCaptureFixture) -> None:
    release = threading.Event()
    app = covey.App("slow")
    app.job("slow", every=0.2)(partial(release.wait, timeout=None))
    apps.start(app)
    try:
        block_until(lambda: caplog.text.count("skipped a run") >= 5)
        assert len(jobs(apps.bus, "slow", "ready")) <= 3
    finally:
        release.set()
