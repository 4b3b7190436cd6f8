"""Celery's result backend on a real node. Most tests play the worker by calling the backend as Celery does."""

import os
import pickle
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, Mock
from uuid import uuid4

import covey
import pytest
from celery import Celery, chord, group, states
from celery.app.task import Context
from celery.exceptions import ChordError, TaskRevokedError, TimeLimitExceeded
from celery.exceptions import TimeoutError as ResultTimeout
from celery.signals import after_task_publish
from covey.plugins.builtin.celery import backend, store, waiting
from covey.plugins.builtin.celery.connection import connect
from covey.testing import Node, running_cluster
from kombu import pools
from kombu.exceptions import EncodeError, OperationalError
from support.waiting import block_until

pytestmark = pytest.mark.xdist_group("celery-backend")

PATIENCE = 60
PREFIX = "/app/celery/"


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with running_cluster() as cluster, connect(f"covey://{cluster[1].state}"):
        yield cluster[1]


@pytest.fixture
def bus(node: Node) -> Iterator[covey.SyncConnection]:
    with covey.connect_sync(node.state, wait_for_ready=True) as bus:
        yield bus
        bus.registry.delete_prefix(PREFIX)
        store.get_store.cache_clear()


@pytest.fixture
def app(node: Node, bus: covey.SyncConnection) -> Iterator[Celery]:
    url = f"covey://{node.state}"
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        app.conf.update(broker_transport="covey:CeleryTransport", task_default_queue=uuid4().hex)
        yield app
    pools.reset()


def list_leases(bus: covey.SyncConnection) -> set[str | None]:
    return {entry.lease for entry in bus.registry.ls(f"{PREFIX}results/")}


WORKER_PROGRAM = """
import sys, celery
app = celery.Celery(broker=sys.argv[1], backend=sys.argv[1])
app.conf.update(broker_transport="covey:CeleryTransport", result_extended=True)
@app.task(name="repeat")
def repeat(value, times=1):
    return value * times
app.worker_main(["worker", "--concurrency=2", "--without-mingle", "--queues", sys.argv[2]])
"""


@pytest.fixture
def worker(app: Celery) -> Iterator[None]:
    command = [sys.executable, "-P", "-c", WORKER_PROGRAM, app.backend.url, app.conf.task_default_queue]
    with subprocess.Popen(command, start_new_session=True) as process:
        yield
        os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.usefixtures("worker")
def test_a_worker_runs_chords_and_fails_a_task_whose_result_is_too_large(app: Celery) -> None:
    def repeat(*arguments: object) -> Any:
        return app.signature("repeat", arguments, queue=app.conf.task_default_queue)

    flat = chord((repeat(number) for number in range(20)), repeat(), app=app)()
    assert flat.get(PATIENCE) == list(range(20))
    nested = chord([repeat(1), repeat(2) | group(repeat(2), repeat(3), app=app)], repeat(), app=app)()
    assert nested.get(PATIENCE) == [1, [4, 6]]
    large = repeat("x", 1_000_000).delay()
    with pytest.raises(EncodeError, match="the limit is 1,000,000"):
        large.get(PATIENCE)
    assert (large.name, large.args) == ("repeat", ["x", 1_000_000])


# --- sending ---


def test_each_job_of_a_task_has_the_id_of_the_task_in_its_own(app: Celery, node: Node) -> None:
    task_id = str(uuid4())
    for name, suffix in [("shop.add", ""), ("shop.add", ""), ("ü" * 200, "x" * 200)]:
        app.send_task(name, task_id=task_id + suffix)
    assert node.covey("queue", "ls", app.conf.task_default_queue).out.count(f":{task_id}:") == 3


def test_a_caller_waits_for_a_node_that_is_not_online(app: Celery, node: Node) -> None:
    app.conf.update(broker_connection_timeout=0.5, task_publish_retry=False)
    assert node.covey("node", "offline").code == 0
    try:
        node.wait("the node to be offline", lambda status: status["node_state"] == "offline")
        for declare in ([], None):  # Without a declaration, the first call goes to the queues instead of the registry.
            started_at = time.monotonic()
            with pytest.raises(OperationalError, match="is not online"):
                app.send_task("t", declare=declare)
            assert time.monotonic() - started_at >= 0.5
    finally:
        node.covey("node", "online")
        node.wait_ready()


# --- storing ---


def test_a_write_that_is_retried_warns_once_and_names_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("covey.plugins.builtin.celery.backend.OUTAGE_SECONDS", 0.6)
    with Celery(backend=f"covey://{tmp_path}", set_as_current=False) as app, pytest.raises(covey.NoDaemon):
        app.backend.mark_as_done("a", 1)
    assert caplog.text.count(f"cannot write to covey://{tmp_path}, retrying") == 1


@pytest.mark.parametrize("settings", [{}, {"result_serializer": "pickle"}, {"result_compression": "gzip"}], ids=str)
def test_results_and_groups_can_be_pickled_restored_and_forgotten(app: Celery, settings: dict[str, str]) -> None:
    app.conf.update(settings, result_accept_content=["json", "pickle"])
    app.backend.mark_as_done("a/ü", "ü")
    app.backend.mark_as_failure("a/ü", ValueError("a second delivery"))
    app.GroupResult("group", [app.AsyncResult("a/ü")]).save()
    assert app.GroupResult.restore("group", app=app).get(0) == ["ü"]
    assert pickle.loads(pickle.dumps(app.backend)).url == app.backend.url
    app.AsyncResult("a/ü").forget()
    assert app.AsyncResult("a/ü").state == states.PENDING


@pytest.mark.parametrize("is_outage", [False, True])
@pytest.mark.parametrize(("succeeds", "expected"), [(True, states.PENDING), (False, states.FAILURE)])
def test_a_time_limit_fails_the_next_step_only_of_a_task_that_does_not_finish(
    app: Celery, monkeypatch: pytest.MonkeyPatch, is_outage: bool, succeeds: bool, expected: str
) -> None:
    next_step = app.signature("next")
    next_result = next_step.freeze()
    request = Context(id=uuid4().hex, chain=[next_step], properties={"delivery_tag": "acknowledged"})

    def end_task(*_: object) -> None:
        if succeeds:
            app.backend.mark_as_done(request.id, 1, request)

    if is_outage:
        errors = chain([covey.NoQuorum("lost")], repeat(DEFAULT))
        results = store.get_store(app.backend.url)
        monkeypatch.setattr(results, "read", Mock(side_effect=errors, wraps=results.read))
        monkeypatch.setattr(backend, "grace", Mock(start=end_task))
    else:
        end_task()
    app.backend.mark_as_failure(request.id, TimeLimitExceeded(1), request=request)
    assert next_result.state == expected


def test_an_error_that_is_too_large_is_shortened(app: Celery) -> None:
    app.backend.mark_as_failure("a", ValueError("x" * 2_000_000))
    with pytest.raises(EncodeError, match=r"task's error was .*ValueError"):
        app.AsyncResult("a").get(0)


def test_a_result_expires_without_beat(app: Celery, bus: covey.SyncConnection) -> None:
    app.conf.update(result_expires=None, result_failure_expires=1)
    with bus.registry.watch(f"{PREFIX}results/") as watch:
        app.backend.mark_as_done("kept", 1)
        watch.get(PATIENCE)
        app.backend.mark_as_failure("expiring", ValueError())
        assert [watch.get(PATIENCE).type, watch.get(PATIENCE).type] == ["put", "delete"]
    assert list_leases(bus) == {None}


def test_processes_share_a_lease_until_it_is_full(app: Celery, bus: covey.SyncConnection) -> None:
    def write(name: object) -> None:
        store.Store(app.backend.url).write({f"{PREFIX}results/{name}": 0}, 3000)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(8)))
    [lease] = list_leases(bus)
    assert [each["lease"] for each in bus.call("registry", "leases") if each["ttl"] == 3150] == [lease]
    room = 4096 - len(bus.call("registry", "lease_ttl", lease=lease)["keys"])
    bus.registry.txn(then=[{"op": "put", "key": f"{PREFIX}{key}", "lease": lease} for key in range(room)])
    write("a")
    write("b")
    assert len(list_leases(bus)) == 2
    bus.call("registry", "lease_revoke", lease=lease)


def test_a_new_lease_ends_overdue_ones_and_renews_those_beyond_a_year(app: Celery, bus: covey.SyncConnection) -> None:
    """Each election restarts the leases' timers, which could otherwise keep results forever."""

    def write(name: str, lifetime: float) -> str | None:
        store.Store(app.backend.url).write({f"{PREFIX}results/{name}": 0}, lifetime)
        return bus.registry.get(f"{PREFIX}results/{name}").lease

    lasting, overdue = write("lasting", 10 * store.MAX_TTL_SECONDS), write("overdue", 1000)
    record = bus.registry.get(f"{PREFIX}leases/{os.getuid()}/all/{overdue}")
    bus.registry.put(record.key, {**record.value, "ends_at": 0}, lease=overdue)
    marker = bus.call("registry", "lease_grant", ttl=store.MAX_TTL_SECONDS)["lease"]
    newest = write("newest", 2000)
    assert list_leases(bus) == {lasting, newest}
    remaining = {lease["lease"]: lease["remaining"] for lease in bus.call("registry", "leases")}
    assert remaining[lasting] > remaining[marker]


def test_a_result_waits_for_room_in_the_registry_and_the_doctor_reports_an_error(
    app: Celery, node: Node, bus: covey.SyncConnection, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    request.addfinalizer(lambda: node.covey("registry", "quota", "1GiB"))
    assert node.covey("registry", "quota", "1MiB").code == 0
    with ThreadPoolExecutor(1) as threads:
        stored = threads.map(partial(app.backend.mark_as_done, result="x" * 10_000), map(str, range(100)))
        block_until(lambda: "no room for Celery's results" in caplog.text)
        findings = node.call("dcm", "doctor", timeout=PATIENCE)
        assert [each["severity"] for each in findings if each["code"] == "doctor.quota"] == ["error"]
        bus.registry.put(f"{PREFIX}another-program", "x" * 60_000)
        assert node.covey("registry", "quota", "2MiB").code == 0
        assert [app.AsyncResult(str(number)).get(PATIENCE) for number in range(100)] == ["x" * 10_000] * 100
        assert len(list(stored)) == 100


def test_a_namespace_has_its_own_results(app: Celery, node: Node, bus: covey.SyncConnection) -> None:
    with Celery(backend=f"covey://shop{node.state}", set_as_current=False) as shop:
        shop.backend.mark_as_done("a", 1)
        assert (shop.AsyncResult("a").result, app.AsyncResult("a").state) == (1, states.PENDING)
    assert bus.registry.ls("/app/celery-shop/results/") and not bus.registry.ls(PREFIX)


# --- waiting ---


def test_a_caller_gets_each_state_of_its_own_task(app: Celery) -> None:
    messages: queue.Queue[Any] = queue.Queue()
    app.backend.store_result("1", 0, "PROGRESS")
    with ThreadPoolExecutor(1) as threads:
        result = threads.submit(app.AsyncResult("1").get, PATIENCE, on_message=messages.put)
        assert messages.get(timeout=PATIENCE)["result"] == 0
        app.backend.mark_as_done("10", "of another task")
        app.backend.store_result("1", 50, "PROGRESS")
        assert messages.get(timeout=PATIENCE)["result"] == 50
        app.backend.mark_as_done("1", 100)
        assert result.result() == messages.get_nowait()["result"] == 100
    assert messages.empty()


def test_a_caller_gets_the_error_of_the_task_that_has_failed_its_own(app: Celery) -> None:
    def fail_both(meta: dict[str, Any]) -> None:
        if meta["status"] == states.STARTED:
            app.backend.mark_as_failure("part", KeyError())
            app.backend.mark_as_failure("body", ChordError())

    app.backend.mark_as_started("body")
    with pytest.raises(KeyError):
        app.AsyncResult("body", parent=app.AsyncResult("part")).get(PATIENCE, on_message=fail_both)


def test_a_large_group_yields_results_as_they_arrive(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "MAX_WATCHES", 2)
    ids = [str(number) for number in range(40)]
    results = app.GroupResult("group", [app.AsyncResult(id) for id in ids]).iter_native(PATIENCE)
    for id in [*reversed(ids[:32]), *reversed(ids[32:])]:
        app.backend.mark_as_done(id, None)
        assert next(results)[0] == id
    assert not list(results)


def test_a_caller_that_times_out_ends_its_watch(app: Celery, monkeypatch: pytest.MonkeyPatch) -> None:
    closed = threading.Event()
    close = covey.RegistryWatch.__aexit__
    monkeypatch.setattr(covey.RegistryWatch, "__aexit__", lambda *arguments: closed.set() or close(*arguments))
    with pytest.raises(ResultTimeout):
        app.AsyncResult("never").get(0.05)
    assert closed.wait(PATIENCE)


def test_a_caller_and_a_worker_outlast_a_restart_of_the_node(app: Celery, node: Node) -> None:
    backend, is_waiting = app.backend, threading.Event()
    backend.mark_as_started("a")
    with ThreadPoolExecutor(2) as threads:
        result = threads.submit(app.AsyncResult("a").get, PATIENCE, on_interval=is_waiting.set)
        assert is_waiting.wait(PATIENCE)
        node.kill()
        stored = threads.submit(backend.mark_as_done, "a", 1)
        node.start()
        stored.result()
        assert result.result() == 1
    node.wait_ready()


GEVENT_PROGRAM = """
from gevent import monkey; monkey.patch_all()
import sys, celery, gevent, gevent.event
app, is_waiting = celery.Celery(broker="memory://", backend=sys.argv[1]), gevent.event.Event()
app.backend.mark_as_started("a")
callers = [gevent.spawn(app.AsyncResult("a").get, 60, on_interval=is_waiting.set) for _ in range(5)]
is_waiting.wait()
app.backend.mark_as_done("a", 1)
print([caller.get() for caller in callers])
"""


def test_greenlets_wait_without_blocking_each_other(app: Celery) -> None:
    command = [sys.executable, "-P", "-c", GEVENT_PROGRAM, app.backend.url]
    assert subprocess.check_output(command, text=True, timeout=2 * PATIENCE) == "[1, 1, 1, 1, 1]\n"


# --- chords ---


class Chord:
    """A chord whose parts the test finishes. `sent` has the argument of each body that was published."""

    def __init__(self, app: Celery) -> None:
        self.backend = app.backend
        self.body = app.signature("body", task_id="body")
        self.sent: list[Any] = []
        self.kills = 0
        after_task_publish.connect(self._record, sender="body")

    def _record(self, body: Any, **_: object) -> None:
        self.sent.append(body[0][0])
        if self.kills:
            self.kills -= 1
            raise SystemExit

    def request(self, index: int | None) -> Context:
        return Context(id=f"part-{index}", group="chord", group_index=index, chord=self.body, ignore_result=True)

    def finish(self, index: int | None, result: object = None) -> None:
        self.backend.mark_as_done(f"part-{index}", index if result is None else result, self.request(index))


@pytest.fixture
def parts(app: Celery) -> Iterator[Chord]:
    parts = Chord(app)
    yield parts
    after_task_publish.disconnect(parts._record, sender="body")


def test_a_part_that_finishes_twice_counts_once(parts: Chord, app: Celery, bus: covey.SyncConnection) -> None:
    parts.finish(10)
    app.backend.set_chord_size("chord", 2)
    app.backend.add_to_chord("chord", app.AsyncResult("part-None"))
    parts.finish(10, "again")
    parts.finish(None, "added")
    assert not parts.sent
    parts.finish(2)
    assert not bus.registry.ls(f"{PREFIX}chords/")
    for index in (2, 10, None):
        parts.finish(index)
    assert parts.sent == [[2, 10, "added"]]


def test_concurrent_parts_are_all_counted(parts: Chord, app: Celery) -> None:
    app.backend.set_chord_size("chord", 24)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(parts.finish, range(24)))
    assert parts.sent == [list(range(24))]


def test_a_chord_whose_last_worker_is_killed_runs_its_body_once(parts: Chord, app: Celery, node: Node) -> None:
    app.backend.set_chord_size("chord", 1)
    parts.kills = 1
    with pytest.raises(SystemExit):
        parts.finish(0)
    parts.finish(0)
    assert parts.sent == [[0], [0]]
    with app.connection_for_write() as connection:
        assert connection.default_channel.queue_purge(app.conf.task_default_queue) == 1


@pytest.mark.parametrize(
    ("end", "cause"),
    [
        (lambda backend, request: backend.mark_as_failure(request.id, KeyError(), request=request), KeyError),
        (lambda backend, request: backend.mark_as_revoked(request.id, request=request), TaskRevokedError),
        (lambda backend, request: backend.mark_as_done(request.id, "x" * 2_000_000, request), EncodeError),
    ],
    ids=["failed", "revoked", "too large"],
)
def test_a_bad_part_fails_the_body_after_the_last_part(
    parts: Chord, app: Celery, end: Callable[[Any, Context], None], cause: type[Exception]
) -> None:
    app.backend.set_chord_size("chord", 2)
    end(app.backend, parts.request(0))
    assert app.AsyncResult("body").state == states.PENDING
    parts.finish(1)
    with pytest.raises(ChordError, match=f"Dependency part-0 raised {cause.__name__}"):
        app.AsyncResult("body").get(0)
    assert not parts.sent


def test_a_chord_whose_first_part_has_expired_fails(parts: Chord, app: Celery, bus: covey.SyncConnection) -> None:
    app.backend.set_chord_size("chord", 2)
    parts.finish(0)
    bus.registry.delete_prefix(f"{PREFIX}chords/chord/parts/")
    parts.finish(1)
    with pytest.raises(ChordError, match="have expired"):
        app.AsyncResult("body").get(0)


def test_a_nested_chord_whose_header_has_expired_fails(parts: Chord, app: Celery) -> None:
    header = [app.GroupResult("inner", [app.AsyncResult("part-0")]), app.AsyncResult("part-1")]
    app.backend.apply_chord(("chord", header), parts.body)
    app.backend.set_chord_size("chord", 2)
    parts.finish(0)
    app.backend.delete_group("chord")
    parts.finish(1)
    with pytest.raises(ChordError, match="have expired"):
        app.AsyncResult("body").get(0)
    assert not parts.sent


def test_a_cold_shutdown_does_not_wait_to_store_that_it_has_cancelled_a_task(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [covey.ConnectionLost("injected")]

    def write(*_: object) -> bool:
        raise errors.pop()  # A retry gets an IndexError.

    monkeypatch.setattr(store.Store, "write", write)
    app.backend.mark_as_retry("cancelled", RuntimeError("cancelled by Celery"))
    assert not errors
