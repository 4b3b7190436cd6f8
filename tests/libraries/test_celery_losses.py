"""What the next worker does with the tasks of a killed one, and settings that only a real worker shows."""

import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest
from celery import VERSION
from celery.exceptions import WorkerLostError
from covey.plugins.builtin.celery.connection import connect
from covey.testing import running_cluster
from kombu import pools
from support.celery_losses import make_app
from support.celery_suite.processes import environment_for, kill_worker
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = pytest.mark.xdist_group("celery-losses")


@pytest.fixture(scope="module")
def node():
    with running_cluster() as cluster, connect(f"covey://{cluster[1].state}"):
        yield cluster[1]


@pytest.fixture
def app(node, tmp_path):
    with make_app(f"covey://{node.state}") as app:
        app.conf.update(task_default_queue=tmp_path.name, broker_connection_timeout=TIMEOUT_SECONDS)
        yield app
    pools.reset()


@pytest.fixture
def queue(app, tmp_path):
    return connect(app.conf.broker_url).queue(tmp_path.name)


@contextmanager
def running_worker(node, folder, *options, **variables):
    command = [sys.executable, "-m", "celery", "-A", "support.celery_losses", "worker", "--without-mingle", *options]
    environment = environment_for(node) | {"C_FORCE_ROOT": "1", **variables}
    (folder / "calls").touch()
    worker = subprocess.Popen(command, cwd=folder, env=environment, process_group=0)
    try:
        yield worker
    finally:
        kill_worker(worker)


@contextmanager
def monitoring(app):
    """Yield a function that returns the task events so far."""
    events = []
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, {"*": events.append}, routing_key="task.#")
        with receiver.consumer_context(wakeup=False) as (listening, _, _):

            def read_events():
                with suppress(TimeoutError):
                    while True:
                        listening.drain_events(timeout=0.01)
                return [event for event in events if event["type"].startswith("task-")]

            yield read_events


def read_calls(folder, kind):
    return sorted(line.partition(":")[2] for line in (folder / "calls").read_text().split() if line.startswith(kind))


def kill_while_running(node, folder, queue, count):
    bus = connect(f"covey://{node.state}")

    def count_marked():
        return sum(
            bool(entry.value.get("is_unrepeatable")) for entry in bus.registry.ls(f"/queues/states/{queue.name}/")
        )

    with running_worker(node, folder, "-P", "threads", "-c", str(count)):
        block_until(lambda: count_marked() == len(read_calls(folder, "run")) == count)


def test_each_task_of_a_killed_worker_ends_as_if_its_pool_process_had_died(node, app, queue, tmp_path):
    hold = app.tasks["hold"]
    lost = {name: hold.apply_async([name], serializer=name) for name in ("json", "pickle", "yaml")}
    lost["faulty-hook"] = hold.delay("faulty-hook")
    with make_app(app.conf.broker_url) as old:
        old.conf.task_protocol = 1
        lost["protocol-1"] = app.AsyncResult(old.send_task("hold", ["protocol-1"], queue=queue.name).id)
    unreadable = [hold.apply_async(["private"], serializer="private"), app.send_task("removed", ["removed"])]
    finished = app.send_task("finish")
    changed = app.send_task("changed", ["changed"])
    kill_while_running(node, tmp_path, queue, 9)
    (tmp_path / "go").touch()
    with monitoring(app) as read_events, running_worker(node, tmp_path, "-c", "1", IS_NEW_CODE="1") as worker:
        for result in [*lost.values(), *unreadable]:
            with pytest.raises(WorkerLostError):
                result.get(TIMEOUT_SECONDS)
        assert (finished.get(TIMEOUT_SECONDS), changed.get(TIMEOUT_SECONDS)) == (42, None)
        expected = {"ready": 0, "delayed": 0, "running": 0, "failed": 7, "done": 2, "cancelled": 0}
        block_until(lambda: queue.count() == expected)
        expected = [("task-failed", result.id) for result in [*lost.values(), *unreadable]]
        expected.append(("task-succeeded", finished.id))

        def list_events():
            return sorted((event["type"], event["uuid"]) for event in read_events() if event["uuid"] != changed.id)

        block_until(lambda: list_events() == sorted(expected))
        assert all("WorkerLostError" in str(event) for event in read_events() if event["type"] == "task-failed")
        assert worker.poll() is None
    assert read_calls(tmp_path, "on_failure") == sorted(lost)
    assert read_calls(tmp_path, "run") == sorted([*lost, "private", "removed", "finish", "changed", "changed"])


@pytest.mark.extended
def test_a_loss_that_the_backend_cannot_take_returns_with_a_delay(node, app, queue, tmp_path):
    result = app.tasks["hold"].delay("lost")
    kill_while_running(node, tmp_path, queue, 1)

    def has_returned(operation):
        return any(job.error and f"cannot {operation}" in job.error.message for job in queue.jobs("delayed"))

    (tmp_path / "broken").write_text("read")
    with running_worker(node, tmp_path, "-P", "solo") as worker:
        block_until(lambda: has_returned("read"))
        (tmp_path / "next").write_text("write")
        (tmp_path / "next").replace(tmp_path / "broken")
        block_until(lambda: has_returned("write"))
        (tmp_path / "broken").write_text("")
        queue.retry(queue.jobs()[0].id)
        with pytest.raises(WorkerLostError):
            result.get(TIMEOUT_SECONDS)
        assert worker.poll() is None
    assert read_calls(tmp_path, "run") == ["lost"]


@pytest.mark.skipif(VERSION < (5, 6), reason="Celery lacks these settings")
def test_durable_queues_for_events_and_control_work_and_leave_nothing(node, app, queue, tmp_path):
    app.conf.update(event_queue_durable=True, control_queue_durable=True)
    app.conf.update(event_queue_exclusive=False, control_queue_exclusive=False)
    (tmp_path / "go").touch()
    with monitoring(app) as read_events, running_worker(node, tmp_path, "-P", "solo", IS_DURABLE="1"):
        app.tasks["hold"].delay("first").get(TIMEOUT_SECONDS)
        block_until(lambda: "task-succeeded" in [event["type"] for event in read_events()])
        assert app.control.ping(limit=1, timeout=TIMEOUT_SECONDS)
        assert not [row for row in node.call("covey-queue", "stats")["queues"] if "celeryev" in row["name"]]
    assert not connect(app.conf.broker_url).registry.ls("/app/celery/bindings/celeryev/")


@pytest.mark.extended
@pytest.mark.parametrize("multiplier", [0, 1, 4])
def test_a_worker_runs_more_than_a_thousand_tasks_at_once(node, app, queue, tmp_path, multiplier):
    for number in range(1210):
        app.tasks["hold"].apply_async([number], ignore_result=True)
    with running_worker(node, tmp_path, "-P", "gevent", "-c", "1200", f"--prefetch-multiplier={multiplier}"):
        block_until(lambda: len(read_calls(tmp_path, "run")) == 1200)
        (tmp_path / "go").touch()
        block_until(lambda: queue.count()["done"] == 1210)
    assert read_calls(tmp_path, "run") == sorted(map(str, range(1210)))
