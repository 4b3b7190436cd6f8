"""Celery's transport on a real node: through kombu in this process, and with one real worker for each pool."""

import logging
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import covey
import pytest
from celery import current_app
from celery.concurrency import thread
from celery.exceptions import CeleryWarning, Reject, SoftTimeLimitExceeded
from celery.signals import worker_ready
from celery.worker import state
from celery.worker.consumer import Mingle
from covey.components.client.queues import worker as queue_worker
from covey.plugins.builtin.celery import inbox, ledgers, outages, transport
from covey.plugins.builtin.celery.connection import call_when_online, connect
from covey.plugins.builtin.celery.namespace import to_covey_name
from covey.testing import running_cluster
from kombu import Connection, Exchange, Queue, pools
from kombu.exceptions import ChannelError, EncodeError, OperationalError
from support.celery_tasks import make_app
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = pytest.mark.xdist_group("celery-transport")

TESTS = Path(__file__).resolve().parents[1]


@pytest.fixture(scope="module")
def node():
    with running_cluster() as cluster, connect(f"covey://{cluster[1].state}"):
        yield cluster[1]


@pytest.fixture
def url(node):
    return f"covey://{node.state}"


@pytest.fixture
def bus(url):
    return connect(url)


@pytest.fixture
def name(request):
    """A name for a queue or an exchange that no other test uses."""
    return to_covey_name(request.node.name)


@pytest.fixture
def open_connection(url):
    """Each connection knows only what it has declared, like another process."""
    create = partial(Connection, url, transport="covey:CeleryTransport", connect_timeout=TIMEOUT_SECONDS)
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(create(**options))


@pytest.fixture
def app(url):
    with make_app(url) as app:
        app.conf.broker_connection_timeout = TIMEOUT_SECONDS
        yield app
    pools.reset()


class Receiver:
    def __init__(self, connection, *queues, **options):
        self.connection = connection
        self._messages = []
        queues = [Queue(queue) if isinstance(queue, str) else queue for queue in queues]
        self.consumer = connection.Consumer(queues, on_message=self._messages.append, **options)
        self.consumer.consume()

    def get(self, timeout=TIMEOUT_SECONDS):
        self.connection.drain_events(timeout=timeout)
        return self._messages.pop()


def send(connection, queue, *bodies, **options):
    for body in bodies:
        connection.Producer().publish(body, routing_key=queue, **options)


def wait_for_counts(bus, queue, **expected):
    block_until(lambda: expected.items() <= bus.queue(queue).count().items(), f"{expected} in {queue}")


def list_failing(bus, queue):
    return bus.call("covey-queue", "jobs", queue=queue, failing=True)["jobs"]


def test_a_message_is_held_until_it_is_acknowledged_and_then_marked_if_it_comes_again(open_connection, bus, name):
    send(open_connection(), name, 1)
    first = Receiver(open_connection(), name)
    message = first.get()
    assert not message.delivery_info["redelivered"]
    message.requeue()
    assert first.get().delivery_info["redelivered"]
    first.consumer.cancel()
    second = Receiver(open_connection(), name)
    with pytest.raises(TimeoutError):
        second.get(timeout=0.2)
    first.connection.close()
    second.get().ack()
    second.connection.close()
    assert bus.queue(name).count() == {"ready": 0, "delayed": 0, "running": 0, "failed": 0, "done": 1, "cancelled": 0}


def test_a_message_can_be_returned_many_times_and_keeps_failing_only_if_it_is_rejected(open_connection, bus, name):
    send(open_connection(), name, 1)
    receiver = Receiver(open_connection(), name)
    message = receiver.get()
    for _ in range(7):  # More than a job's attempts by default.
        receiver.consumer.recover(requeue=True)  # As at a shutdown or a reconnection.
        message = receiver.get()
        assert not list_failing(bus, name)
    message.requeue()  # As when the task's process has died.
    block_until(lambda: list_failing(bus, name), "a failing job")
    wait_for_counts(bus, name, delayed=1, failed=0)


def test_the_prefetch_count_covers_all_queues_and_can_change(open_connection, bus, name, monkeypatch):
    monkeypatch.setattr(inbox, "STALL_SECONDS", 0.05)
    other = f"{name}2"
    send(open_connection(), name, 1, 2, 3, 4)
    receiver = Receiver(open_connection(), name, other, prefetch_count=1)
    messages = [receiver.get()]
    send(open_connection(), other, "surplus")
    with pytest.raises(TimeoutError):
        receiver.get(timeout=0.2)
    surplus = Receiver(open_connection(), other).get()  # The full consumer has not kept it.
    assert (surplus.payload, surplus.delivery_info["redelivered"]) == ("surplus", False)
    receiver.consumer.qos(prefetch_count=3)
    messages += [receiver.get(), receiver.get()]
    receiver.consumer.qos(prefetch_count=2)
    messages[0].ack()
    with pytest.raises(TimeoutError):
        receiver.get(timeout=0.2)
    wait_for_counts(bus, name, ready=1, running=2, done=1)
    messages[1].ack()
    assert {message.payload for message in [*messages, receiver.get()]} == {1, 2, 3, 4}


@pytest.mark.parametrize(
    ("kind", "keys", "expected"),
    [("direct", ["a.b", "a.c"], [1, 0]), ("topic", ["a.*", "b.#"], [1, 0]), ("fanout", ["x", ""], [1, 1])],
)
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_producer_uses_the_bindings_of_other_processes(open_connection, bus, name, kind, keys, expected, is_declared):
    exchange = Exchange(name, kind)
    queues = [Queue(f"{name}{number}", exchange, key)(open_connection()) for number, key in enumerate(keys)]
    for queue in queues:
        queue.declare()
    options = {"exchange": name, "declare": [exchange] if is_declared else []}
    send(open_connection(), "a.b", 1, **options)
    assert [bus.queue(queue.name).count()["ready"] for queue in queues] == expected
    queues[0].unbind_from(exchange, keys[0])
    send(open_connection(), "a.b", 2, **options)
    assert queues[0].queue_declare(passive=True).message_count == 1


def test_a_fanout_reaches_a_durable_and_a_temporary_queue_once_each(open_connection, name):
    exchange = Exchange(name, "fanout")
    queues = [Queue(f"{name}{is_temporary}", exchange, auto_delete=is_temporary) for is_temporary in (False, True)]
    receivers = [Receiver(open_connection(), queue, no_ack=True) for queue in queues]
    producer = open_connection().Producer(exchange=exchange)
    for body, mode in enumerate(["persistent", "transient", "persistent"]):
        producer.publish(body, delivery_mode=mode)
        assert [receiver.get().payload for receiver in receivers] == [body, body]


def test_a_new_consumer_gets_no_earlier_broadcast(open_connection, name):
    producer = open_connection().Producer(exchange=Exchange(name, "fanout"))
    queue = Queue(name, producer.exchange, auto_delete=True)
    earlier = Receiver(open_connection(), queue)
    producer.publish("shutdown")
    earlier.get()
    receiver = Receiver(open_connection(), queue)
    producer.publish("ping")
    assert receiver.get().payload == "ping"


def test_a_message_without_a_queue_is_logged(open_connection, name, caplog):
    send(open_connection(), "nowhere", 1, exchange=name, declare=[Exchange(name, "topic")])
    assert "no queue is bound" in caplog.text


def test_any_name_gets_a_queue_of_its_own(bus):
    names = ["a b", "a:b", "a_b", "_a", "", "{ü}", "x" * 200, "x" * 201, "a\n"]
    assert len({bus.queue(to_covey_name(name)).name for name in names}) == len(names)
    assert to_covey_name("mail.high-1") == "mail.high-1"


@pytest.mark.parametrize("compression", [None, "zlib"])
@pytest.mark.parametrize(("serializer", "body"), [("json", ["ü"]), ("yaml", ["ü"]), ("pickle", {1j}), ("raw", b"\xff")])
def test_a_body_survives_each_serializer(open_connection, name, serializer, body, compression):
    send(open_connection(), name, body, serializer=serializer, compression=compression)
    assert (
        Receiver(open_connection(), name, accept=["json", "yaml", "pickle", "application/data"]).get().payload == body
    )


def test_a_job_that_is_no_message_fails_and_spares_the_consumer(open_connection, bus, name):
    bus.queue(name).put({"body": "x"})
    send(open_connection(), name, 1)
    assert Receiver(open_connection(), name).get().payload == 1
    wait_for_counts(bus, name, failed=1)


def test_a_countdown_waits_in_the_queue_under_the_name_of_its_task_until_it_is_purged(app, node, bus, name):
    now = datetime.now(UTC)
    app.send_task("shop.bill", queue=name, countdown=3600)
    app.send_task("shop.bill", queue=name, eta=now + timedelta(days=1000))
    app.send_task("shop.bill", queue=name, eta=now - timedelta(days=1))
    jobs = node.call("covey-queue", "jobs", queue=name)["jobs"]
    assert [(job["id"].partition(":")[0], job["state"], job["timeout"]) for job in jobs] == [
        ("shop.bill", expected, None) for expected in ("ready", "delayed", "delayed")
    ]
    assert jobs[1]["due"] == pytest.approx(now.timestamp() + 3600, abs=TIMEOUT_SECONDS)
    with app.connection_for_write() as connection:
        assert connection.default_channel.queue_purge(name) == 3
    assert not any(bus.queue(name).count().values())


def test_a_retry_after_an_uncertain_put_adds_no_second_job(app, open_connection, bus, name, monkeypatch):
    put = covey.SyncQueue.put
    losses = [True, False, True, False, False, True]

    def put_and_lose_response(*arguments, **options):
        put(*arguments, **options)
        if losses.pop(0):
            raise covey.ConnectionLost("injected")

    monkeypatch.setattr(covey.SyncQueue, "put", put_and_lose_response)
    app.send_task("t", queue=name, task_id="same")
    send(open_connection(), name, 1, retry=True)
    app.send_task("t", queue=name, task_id="same")  # A deliberate repetition is another job.
    assert bus.queue(name).count()["ready"] == 3
    with pytest.raises(OperationalError, match="injected"):
        app.send_task("t", queue=name, retry=False)


def test_only_a_task_of_many_megabytes_is_too_large(app, name):
    app.send_task("t", ["x" * 5_000_000], queue=name)
    with pytest.raises(EncodeError, match="at most 8388608"):
        app.send_task("t", ["x" * 9_000_000], queue=name)


@pytest.mark.parametrize(("limit", "priorities"), [(2, [99, 1, 0]), (10, [10, 5, 1, 0]), (255, [255, 100, 1, 0])])
def test_the_highest_priority_comes_first_in_a_queue_that_has_a_limit(open_connection, name, limit, priorities):
    queue = Queue(name, max_priority=limit)
    connection = open_connection()
    for priority in reversed(priorities):
        send(connection, name, priority, priority=priority, declare=[queue])
    receiver = Receiver(open_connection(), queue)
    assert [receiver.get().payload for _ in priorities] == priorities


def test_a_simple_queue_gives_one_message_at_a_time(open_connection, bus, name):
    simple = open_connection().SimpleQueue(name)
    for body in range(3):
        simple.put(body)
    first = simple.get_nowait()
    assert (first.payload, simple.qsize()) == (0, 2)
    first.ack()
    assert [simple.get_nowait().payload, simple.get(timeout=TIMEOUT_SECONDS).payload] == [1, 2]
    with pytest.raises(simple.Empty):
        simple.get_nowait()
    wait_for_counts(bus, name, done=1, running=2)


def test_a_full_consumer_keeps_what_it_has_fetched_while_the_queues_have_a_backlog(
    open_connection, bus, name, monkeypatch
):
    monkeypatch.setattr(inbox, "STALL_SECONDS", 0.3)
    queues = [f"{name}{letter}" for letter in "abc"]
    for queue in queues:
        send(open_connection(), queue, *range(5))
    receiver = Receiver(open_connection(), *queues, prefetch_count=1)
    receiver.get()
    for queue in queues:
        wait_for_counts(bus, queue, running=1)
    before = [bus.queue(queue).jobs("running") for queue in queues]
    with pytest.raises(TimeoutError):
        receiver.get(timeout=1.5)
    assert [bus.queue(queue).jobs("running") for queue in queues] == before


def test_the_rpc_backend_works_and_leaves_no_queue(node, app, bus):
    app.conf.result_backend = "rpc://"
    with running_worker(node, "solo", "rpc", CELERY_RESULT_BACKEND="rpc://"):
        polled, awaited = (app.tasks["report"].delay(value) for value in range(2))
        block_until(polled.ready)
        assert (polled.state, awaited.get(TIMEOUT_SECONDS)) == ("SUCCESS", None)
        assert app.tasks["report"].delay(2).get(TIMEOUT_SECONDS) is None
        block_until(lambda: not bus.queue("celery").count()["running"])
    assert app.backend.oid not in [queue["name"] for queue in node.call("covey-queue", "stats")["queues"]]


def test_declaring_a_queue_counts_its_messages_and_consumers(open_connection, name):
    assert Queue(name)(open_connection()).queue_declare()[1:] == (0, 0)
    send(open_connection(), name, *range(6))
    Receiver(open_connection(), name, prefetch_count=1).get()
    assert Queue(name)(open_connection()).queue_declare()[1:] == (5, 1)


@pytest.mark.parametrize("kind", ["direct", "fanout"])
def test_a_header_keeps_each_type_that_redis_carries(open_connection, name, kind):
    headers = {"a": uuid4(), "b": [Decimal("1.10"), 2**100, b"\xff"], "c": datetime(2027, 1, 1)}  # noqa: DTZ001
    queue = Queue(name, Exchange(name, kind), name, auto_delete=kind == "fanout")
    receiver = Receiver(open_connection(), queue)
    send(open_connection(), name, 1, headers=headers, exchange=name, declare=[queue.exchange])
    assert receiver.get().headers == headers


def test_a_namespace_has_its_own_queues_bindings_and_events(open_connection, node, bus, name):
    shop = open_connection().clone(hostname=f"covey://shop{node.state}")
    for kind in ("direct", "fanout"):
        queue = Queue(f"{name}{kind}", Exchange(f"{name}{kind}", kind), "key", auto_delete=kind == "fanout")
        with shop.clone() as named:
            receivers = {"shop": Receiver(named, queue), "default": Receiver(open_connection(), queue)}
            for body, receiver in receivers.items():
                send(receiver.connection, "key", body, exchange=queue.exchange)
            assert [receiver.get().payload for receiver in receivers.values()] == list(receivers)
    assert sum(bus.queue(f"celery-shop.{name}direct").count().values()) == 1
    assert bus.registry.ls("/app/celery-shop/bindings/")
    with pytest.raises(covey.UsageError, match="not a host"):
        connect("covey://example.org")


def test_unsupported_settings_are_reported(app, open_connection, name):
    with pytest.warns(CeleryWarning, match="the priority of a task"):
        app.send_task("t", queue=name, priority=3)
    with pytest.warns(CeleryWarning, match="x-queue-type"):
        Queue(name, queue_arguments={"x-queue-type": "quorum"})(open_connection()).declare()
    with pytest.raises(ChannelError, match="x-message-ttl"):
        Queue(name, message_ttl=1)(open_connection()).declare()
    with pytest.warns(CeleryWarning, match="global_keyprefix"):
        open_connection(transport_options={"global_keyprefix": "a"}).connect()
    with pytest.raises(ChannelError, match="headers"):
        Exchange(name, "headers")(open_connection()).declare()


def test_a_node_that_is_down_is_an_operational_error_and_its_restart_repeats_nothing(
    node, app, open_connection, name, monkeypatch
):
    send(open_connection(), name, 1, 2)
    receiver = Receiver(open_connection(), name, prefetch_count=1)
    message = receiver.get()
    app.conf.broker_connection_timeout = 0.1
    node.stop()
    try:
        with pytest.raises(OperationalError):
            app.send_task("t", queue=name)
        message.ack()
        for flag in ("should_stop", "should_terminate"):  # A heartbeat's retries must not hold up a shutdown.
            with monkeypatch.context() as patch, pytest.raises(OperationalError, match="shutting down"):
                patch.setattr(state, flag, 0)
                open_connection(connect_timeout=0.1).ensure_connection(max_retries=1)
    finally:
        node.start()
        node.wait_ready()
    assert receiver.get().payload == 2


@pytest.fixture
def age_leases(monkeypatch):
    """Calling it makes a lease's time pass for the workers of this process."""
    monkeypatch.setattr(queue_worker, "LEASE_CHECK_SECONDS", 0.02)
    monkeypatch.setattr(ledgers, "FRESH_SECONDS", 0)

    def age():
        monkeypatch.setattr(queue_worker, "lease_clock", lambda: covey.lease_clock() + queue_worker.LEASE_SECONDS)

    return age


def test_a_long_outage_drops_the_prefetched_tasks_and_keeps_the_acknowledgements(
    node, open_connection, bus, name, age_leases, monkeypatch
):
    monkeypatch.setattr(transport, "CLOSE_SECONDS", 0.5)
    queues = [f"{name}{number}" for number in range(6)]
    for queue in queues:
        send(open_connection(), queue, 1)
    receiver = Receiver(open_connection(), *queues, prefetch_count=len(queues))
    finished, *prefetched = [receiver.get() for _ in queues]
    node.stop()
    try:
        age_leases()
        with pytest.raises(covey.ConnectionLost, match="prefetched tasks are dropped"):
            receiver.get()
        finished.ack()
        started_at = time.monotonic()
        receiver.connection.collect()  # As Celery does before it reconnects.
        assert time.monotonic() - started_at < transport.CLOSE_SECONDS * len(queues)
    finally:
        node.start()
        node.wait_ready()
    wait_for_counts(bus, finished.delivery_info["routing_key"], done=1)
    for message in prefetched:
        wait_for_counts(bus, message.delivery_info["routing_key"], ready=1, done=0)


@pytest.mark.parametrize("reason", ["it runs", "it is newer than the outage", "its pool will start it"])
def test_an_overdue_lease_does_not_return_a_task_needlessly(
    open_connection, bus, name, age_leases, monkeypatch, reason
):
    monkeypatch.setattr(ledgers.ledgers, "can_drop_prefetched", True)
    send(open_connection(), name, 1)
    receiver = Receiver(open_connection(), name)
    message = receiver.get()
    if reason == "it runs":
        monkeypatch.setattr(state, "active_requests", [SimpleNamespace(message=message)])
    elif reason == "it is newer than the outage":
        monkeypatch.setattr(ledgers, "FRESH_SECONDS", TIMEOUT_SECONDS)
    else:
        worker_ready.send(sender=Mock(pool=thread.TaskPool(1)))
    age_leases()
    with pytest.raises(TimeoutError):
        receiver.get(timeout=0.3)
    message.ack()
    wait_for_counts(bus, name, done=1)


@pytest.mark.parametrize("cancels", [False, True, "forgets"])
def test_reconnecting_returns_a_running_task_only_if_celery_cancels_it(
    open_connection, bus, name, monkeypatch, cancels
):
    send(open_connection(), name, 1, 2, headers={"id": "same"})
    receiver = Receiver(open_connection(), name)
    running, _ = receiver.get(), receiver.get()
    monkeypatch.setattr(state, "active_requests", [SimpleNamespace(message=running)])
    monkeypatch.setattr(ledgers, "VERSION", (5, 5) if cancels == "forgets" else (5, 6))
    monkeypatch.setattr(ledgers.ledgers, "can_drop_prefetched", True)
    monkeypatch.setitem(current_app.conf, "worker_cancel_long_running_tasks_on_connection_loss", cancels is True)
    receiver.connection.collect()
    running.ack()
    wait_for_counts(bus, name, ready=2 if cancels else 1, done=0 if cancels else 1)


def test_an_acknowledged_task_that_ends_without_a_callback_ends_its_job(open_connection, bus, name, monkeypatch):
    monkeypatch.setattr(inbox, "CHECK_SECONDS", 0.02)
    send(open_connection(), name, 1)
    receiver = Receiver(open_connection(), name)
    message = receiver.get()
    request = message.channel.ledger.unacknowledged[message.delivery_tag].request = SimpleNamespace(message=message)
    monkeypatch.setattr(state, "active_requests", [request])
    message.ack()
    with pytest.raises(TimeoutError):
        receiver.get(timeout=0.1)
    assert bus.queue(name).count()["running"] == 1
    state.active_requests.clear()
    wait_for_counts(bus, name, done=1)


def test_a_kept_task_that_ends_unacknowledged_returns_at_the_next_reconnection(open_connection, bus, name, monkeypatch):
    send(open_connection(), name, 1)
    receiver = Receiver(open_connection(), name)
    monkeypatch.setattr(state, "active_requests", [SimpleNamespace(message=receiver.get())])
    receiver.connection.collect()
    state.active_requests.clear()
    Receiver(open_connection(), f"{name}2").connection.collect()
    wait_for_counts(bus, name, ready=1)


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([covey.NoQuorum("lost"), covey.Denied("refused")], covey.Denied),
        ([covey.QueueFull("full"), covey.QuotaExceeded("full"), covey.TooLarge("refused")], covey.TooLarge),
        ([covey.NoQuorum("lost"), SoftTimeLimitExceeded()], Reject),
        ([SoftTimeLimitExceeded()], SoftTimeLimitExceeded),
    ],
)
def test_a_task_waits_only_for_an_outage(monkeypatch, errors, expected):
    task = SimpleNamespace(acks_late=True, request=SimpleNamespace(id="a", is_eager=False))
    monkeypatch.setattr(outages, "current_app", SimpleNamespace(current_worker_task=task))
    with pytest.raises(expected):
        outages.wait_in_task(Mock(side_effect=errors))


def test_a_denied_queue_spares_the_others_and_works_once_it_is_allowed(open_connection, name, caplog, monkeypatch):
    denied = {f"{name}-denied"}
    start = queue_worker.Worker._start

    async def start_if_allowed(worker):
        if worker._queue in denied:
            raise covey.Denied("the application may not use it")
        await start(worker)

    monkeypatch.setattr(queue_worker.Worker, "_start", start_if_allowed)
    monkeypatch.setattr(inbox, "DENIED_SECONDS", 0.05)
    send(open_connection(), f"{name}-denied", "second")
    receiver = Receiver(open_connection(), f"{name}-denied", name, no_ack=True)
    with pytest.raises(TimeoutError):
        receiver.get(timeout=0.1)
    block_until(lambda: f"cannot consume from '{name}-denied'" in caplog.text)
    send(open_connection(), name, "first")
    assert receiver.get().payload == "first"
    denied.clear()
    assert receiver.get().payload == "second"


@pytest.mark.parametrize("error", [covey.NoQuorum("lost"), covey.ReadOnly("lost"), covey.NoService("starting")])
def test_a_caller_waits_for_a_short_outage_and_reports_a_long_one(bus, error):
    assert call_when_online(bus, TIMEOUT_SECONDS, Mock(side_effect=[error, "sent"])) == "sent"
    with pytest.raises(transport.CeleryTransport.connection_errors):
        call_when_online(bus, 0, Mock(side_effect=error))


def test_returning_a_prefetched_task_logs_no_failure_and_no_endless_wait(open_connection, name, caplog):
    caplog.set_level(logging.INFO, "covey.components.client.queues")
    send(open_connection(), name, 1)
    receiver = Receiver(open_connection(), name)
    receiver.get()
    receiver.consumer.cancel()
    with pytest.raises(TimeoutError):
        receiver.get(timeout=0.1)  # The worker drains meanwhile.
    receiver.connection.close()
    [line] = [line for line in caplog.messages if name in line]
    assert line.endswith("returns to the queue: Celery has returned the task")


def test_a_starting_worker_asks_the_others_for_revoked_tasks(app):
    assert Mingle(SimpleNamespace(app=app)).enabled


def test_celery_can_report_its_settings(app, url):
    assert url in app.bugreport()


def test_importing_covey_needs_no_celery():
    code = "import sys; sys.modules.update(celery=None, kombu=None); from covey import *"
    subprocess.run([sys.executable, "-c", code], check=True)


@contextmanager
def running_worker(node, pool, name=None, **variables):
    command = [
        sys.executable,
        "-m",
        "celery",
        "-A",
        "support.celery_tasks",
        "worker",
        "-P",
        pool,
        "-c",
        "2",
        "-n",
        name or pool,
    ]
    environment = {**node.environment, "C_FORCE_ROOT": "1", **variables}
    with subprocess.Popen(command, cwd=TESTS, env=environment, start_new_session=True) as worker:
        try:
            yield worker
        finally:
            if worker.poll() is None:
                os.killpg(worker.pid, signal.SIGKILL)


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_a_worker_runs_tasks_obeys_commands_and_finishes_before_it_stops(node, app, bus, pool, tmp_path):
    report = app.tasks["report"]
    with bus.subscribe(f"ran.celery@{pool}") as ran, running_worker(node, pool) as worker:
        report.apply_async(["first"], queue="e-mail: urgent", serializer="pickle")
        assert ran.get(TIMEOUT_SECONDS).body == ["first", False]
        report.apply_async(["broadcast"], queue="everyone")
        assert ran.get(TIMEOUT_SECONDS).body[0] == "broadcast"

        def ask(command, **arguments):
            replies = app.control.broadcast(command, arguments, reply=True, limit=1, timeout=TIMEOUT_SECONDS)
            return replies[0][f"celery@{pool}"]

        ask("revoke", task_id="unwanted")
        assert list(ask("hello", from_node="newcomer")["revoked"]) == ["unwanted"]
        events = []
        with app.connection_for_read() as connection:
            receiver = Receiver(connection, app.events.Receiver(connection, routing_key="task.#").queue, no_ack=True)
            report.apply_async(["revoked"], task_id="unwanted", countdown=0.1)
            while "task-revoked" not in events:
                payload = receiver.get().payload
                events += [event["type"] for event in (payload if isinstance(payload, list) else [payload])]

        report.delay("last", until=str(tmp_path / "go"))
        assert ran.get(TIMEOUT_SECONDS).body == ["last", False]
        worker.terminate()
        (tmp_path / "go").touch()
        assert worker.wait(TIMEOUT_SECONDS) == 0
    counts = bus.queue("celery").count()
    assert counts["ready"] == counts["running"] == counts["failed"] == 0


def test_a_task_with_a_countdown_stays_revoked_for_a_worker_that_starts_later(node, app, bus, url):
    app.conf.result_backend = url
    report = app.tasks["report"]
    app.backend.mark_as_revoked(report.apply_async(["revoked"], countdown=0.1).id)
    report.apply_async(["wanted"], countdown=0.5)
    later = running_worker(node, "solo", "later", CELERY_RESULT_BACKEND=url)  # Another test's topic retains an event.
    with bus.subscribe("ran.celery@later") as ran, later as worker:
        assert ran.get(TIMEOUT_SECONDS).body[0] == "wanted"
        worker.terminate()
        assert worker.wait(TIMEOUT_SECONDS) == 0
