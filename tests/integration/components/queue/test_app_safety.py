"""An app's methods run to their end, and its queues are its own. On a virtual clock."""

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

import covey
import pytest
from covey.bus.rpc.services import finishing
from covey.components.interfaces.queue import LEASE_SECONDS, RENEW_SECONDS, SERVICE, call_queue
from covey.testing import clock, cluster, node
from support.queues.hosted import on_node
from support.waiting import wait_until

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


async def give_up(bus, method, how="timeout", **arguments):
    """Call a method of the shop, and give up after a second."""
    with pytest.raises(covey.Timeout if how == "timeout" else TimeoutError):
        async with asyncio.timeout(None if how == "timeout" else 1):
            await bus.call("shop", method, timeout=1 if how == "timeout" else None, **arguments)


async def count_ready(bus):
    return {queue.name: queue.ready for queue in (await call_queue(bus).stats()).queues}


@pytest.mark.parametrize("how", ["timeout", "cancellation"])
@on_node
async def test_an_async_method_stores_its_messages_after_its_caller_has_given_up(node, caplog, how):
    """The app's stop waits for it. Each failure is logged, because no caller gets it."""
    app = covey.App("shop")
    cancelled = []

    @app.method
    async def order(bus: covey.Connection) -> None:
        cancelled.append(covey.cancelled())
        await asyncio.sleep(5)
        cancelled.append(covey.cancelled())
        await bus.publish("order.placed", 1, durable=True)
        await bus.queue("mail").put()
        with suppress(covey.NoSubscriber):
            await bus.publish("order.plaecd", 1, durable=True, id="typo")
        await bus.call("bus", "ping")

    await node.bus.queue("audit").subscribe("order.placed")
    async with app.running(node.state):
        await give_up(node.bus, "order", how)
    assert cancelled == [False, True]
    assert await count_ready(node.bus) == {"audit": 1, "mail": 1}
    assert "an event of 'order.plaecd' was not stored (id typo)" in caplog.text
    (cut_short,) = [record for record in caplog.records if "with their work incomplete" in record.message]
    assert cut_short.levelname == "ERROR" and "'shop.order': \"it failed: 'bus.ping' was not" in cut_short.message


@on_node
async def test_an_abandoned_method_stops_waiting_for_a_lock_and_a_long_poll_is_cancelled(node):
    app = covey.App("shop")
    errors = asyncio.Queue()

    @app.method
    async def lock(bus: covey.Connection) -> None:
        try:
            async with bus.lock("taken"):
                pass
        except BaseException as error:
            errors.put_nowait(type(error))
            raise

    @app.method
    @covey.verb(long_poll=True)
    async def poll(bus: covey.Connection) -> None:
        await lock(bus)

    async with app.running(node.state), node.bus.lock("taken"):
        for method, expected in [("lock", covey.Timeout), ("poll", asyncio.CancelledError)]:
            await give_up(node.bus, method, "cancellation")
            assert await errors.get() is expected


@on_node
async def test_methods_that_never_end_are_cancelled_only_in_a_crowd_or_at_the_stop(node, monkeypatch, caplog):
    monkeypatch.setattr(finishing, "MAX_ABANDONED", 2)
    app = covey.App("shop")
    ended = []

    @app.method
    async def hang(number: int) -> None:
        try:
            await asyncio.Future()
        finally:
            ended.append(number)

    async with app.running(node.state):
        for number in range(3):
            await give_up(node.bus, "hang", number=number)
        assert ended == []
        await asyncio.sleep(2.5 * finishing.OVERTIME_SECONDS)
        assert ended == [0]
    await wait_until(lambda: len(ended) == 3)
    assert caplog.text.count("shop.hang was cancelled before its end") == 3


def make_subscriber(name, topic="order.placed"):
    app = covey.App(name)

    @app.event(topic, queue="orders")
    async def handle(body: None) -> None:
        pass

    return app


@on_node
async def test_a_second_app_is_refused_until_the_first_has_stopped_and_is_disowned(node):
    """A new dispatcher also refuses it, although the workers of the first have yet to find that dispatcher."""
    now = asyncio.get_running_loop().time

    async def check_refusal():
        with pytest.raises(covey.Refused, match="the queue 'orders' belongs to 'billing'"):
            async with make_subscriber("shipping", "other").running(node.state):
                pass

    async with make_subscriber("billing").running(node.state):
        async with make_subscriber("billing").running(node.state):
            pass
        started_at = now()
        await check_refusal()
        assert now() - started_at < 2 * RENEW_SECONDS
        await node.bus.call("dcm", "plugin_restart", name=SERVICE)
        await check_refusal()
        assert [queue.topics for queue in (await call_queue(node.bus).stats()).queues] == [["order.placed"]]
        with pytest.raises(covey.Refused, match="which is running"):
            await call_queue(node.bus).disown(queue="orders")
    await asyncio.sleep(2 * LEASE_SECONDS)
    await check_refusal()
    assert await call_queue(node.bus).disown(queue="orders") == "billing"
    started_at = now()
    async with make_subscriber("shipping").running(node.state):
        assert now() - started_at < 2 * RENEW_SECONDS  # It has not waited for a lease to end.


def make_mailer(name):
    app = covey.App(name)

    @app.job("mail")
    async def send(body: None) -> str:
        return name

    return app


@on_node
async def test_a_job_that_comes_after_its_app_has_stopped_goes_to_no_other(node):
    async with make_mailer("shop").running(node.state):
        pass
    await asyncio.sleep(2 * LEASE_SECONDS)
    job = await node.bus.queue("mail").put()
    with pytest.raises(covey.Refused, match="the queue 'mail' belongs to 'shop'") as refused:
        async with make_mailer("blog").running(node.state):
            pass
    assert "`covey queue disown mail`" in refused.value.hint
    async with make_mailer("shop").running(node.state):
        assert await job.result() == "shop"
    await call_queue(node.bus).remove(queue="mail")
    async with make_mailer("blog").running(node.state):  # An empty queue has nothing to inherit.
        assert await (await node.bus.queue("mail").put()).result() == "blog"


def make_shop(name):
    """Return an app with the queue `mail`, which is empty, and the subscribed queue `orders`."""
    app = make_mailer(name)

    @app.event("order.placed", queue="orders")
    async def handle(body: None) -> None:
        pass

    return app


@on_node
async def test_a_refused_app_takes_none_of_its_queues(node):
    async with make_shop("old").running(node.state):
        pass
    with pytest.raises(covey.Refused, match="the queue 'orders' belongs to 'old'"):
        async with make_shop("new").running(node.state):
            pass
    job = await node.bus.queue("mail").put()
    async with make_shop("old").running(node.state):
        assert await job.result() == "old"


@on_node
async def test_reserving_several_queues_waits_for_each_killed_owner(node):
    for name in "ab":
        await node.bus.queue(name).reserve("killed")
        await asyncio.sleep(RENEW_SECONDS)
    await node.bus.queue("a").reserve("new", others=["b"])
    await asyncio.sleep(2 * LEASE_SECONDS)
    assert [await call_queue(node.bus).disown(queue=name) for name in "ab"] == ["new", "new"]


@on_node
async def test_one_of_two_apps_that_start_at_once_gets_the_queue(node):
    async with AsyncExitStack() as stack:
        starts = (stack.enter_async_context(make_subscriber(name, name).running(node.state)) for name in "ab")
        outcomes = dict(zip("ab", await asyncio.gather(*starts, return_exceptions=True), strict=True))
        [winner] = [name for name, outcome in outcomes.items() if not isinstance(outcome, covey.Refused)]
        assert [queue.topics for queue in (await call_queue(node.bus).stats()).queues] == [[winner]]


@on_node
async def test_a_renamed_app_waits_for_the_lease_of_a_killed_copy(node):
    await node.bus.queue("orders").reserve("billing")
    await node.bus.call(SERVICE, "exchange", queue="orders", worker="w", sequence=1, defaults={"owner": "billing"})
    started_at = asyncio.get_running_loop().time()
    async with make_subscriber("invoices").running(node.state):
        assert asyncio.get_running_loop().time() - started_at == pytest.approx(LEASE_SECONDS, abs=2)


@dataclass
class Mail:
    to: str


@on_node
async def test_a_job_is_added_through_its_handler(node):
    app = covey.App("shop")

    @app.job("mail")
    async def send_mail(bus: covey.Connection, mail: Mail) -> str:
        return mail.to

    @app.method
    async def order(bus: covey.Connection) -> None:
        await send_mail.put(bus, {"too": "ann"})

    async with app.running(node.state) as bus:
        job = await send_mail.put(bus, Mail("ann"), id="a")
        assert (job.id, await job.result()) == ("a", "ann")
        with pytest.raises(covey.UpstreamError, match="missing required field `to`"):
            await bus.call("shop", "order")
        with pytest.raises(covey.UsageError):
            await send_mail.put(bus, object())
        assert (await call_queue(bus).jobs(queue="mail")).total == 1
