"""Celery's workflows in an outage, with a real worker on one of three nodes."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import covey
import pytest
from celery import VERSION, chord
from celery.exceptions import ChordError, WorkerLostError
from covey.plugins.builtin.celery.connection import connect
from covey.testing import running_cluster
from kombu import pools
from support.celery_suite.processes import environment_for, kill_worker
from support.celery_workflows import make_app
from support.waiting import TIMEOUT_SECONDS, block_until, wait_for_log

pytestmark = pytest.mark.xdist_group("celery-outages")

SPAWN = pytest.param("spawn", marks=pytest.mark.skipif(VERSION < (5, 7), reason="Celery only forks"))


@pytest.fixture(scope="module")
def cluster():
    with running_cluster(3, servers=3) as cluster, connect(f"covey://{cluster[1].state}"):
        yield cluster


@pytest.fixture
def step(cluster, tmp_path):
    """The task, with a queue that no other test uses."""
    with make_app(f"covey://{cluster[1].state}") as app:
        app.conf.update(task_default_queue=tmp_path.name, broker_connection_timeout=TIMEOUT_SECONDS)
        yield app.tasks["step"]
    pools.reset()


@contextmanager
def running_worker(node, folder, *options):
    command = [sys.executable, "-m", "celery", "-A", "support.celery_workflows", "worker", "--without-mingle", *options]
    environment = environment_for(node) | {"C_FORCE_ROOT": "1"}
    (folder / "runs").touch()
    with (folder / "log").open("ab") as log:
        worker = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log, process_group=0)
    try:
        yield worker
    finally:
        kill_worker(worker)
        print((folder / "log").read_text())


@contextmanager
def stopped(cluster, *numbers):
    for number in numbers:
        cluster[number].stop()
    try:
        yield
    finally:
        for number in numbers:
            cluster[number].start()
        cluster.wait_ready()


def read_runs(folder):
    return sorted((folder / "runs").read_text().split())


@pytest.mark.skipif(VERSION < (5, 6), reason="Celery forgets its running tasks when it reconnects")
def test_workflows_outlast_the_loss_of_the_quorum_and_no_task_runs_twice(cluster, step, tmp_path):
    results = [
        (step.si("first", waits=True) | step.si("second")).delay(),
        chord([step.si("part", waits=True)], step.si("body")).delay(),
        step.delay("retried", waits=True, retries=1),
        step.delay("prefetched"),
    ]
    with running_worker(cluster[1], tmp_path, "-c", "3"):
        block_until(lambda: len(read_runs(tmp_path)) == 3)
        with stopped(cluster, 2, 3):
            (tmp_path / "go").touch()
            wait_for_log(tmp_path / "log", "prefetched tasks are dropped")
            block_until(lambda: (tmp_path / "log").read_text().count("waits for the cluster") == 3)
            time.sleep(2)  # Longer than the remaining retries of Celery and of the backend.
        assert [result.get(TIMEOUT_SECONDS) for result in results] == ["second", "body", "retried", "prefetched"]
        queue = connect(step.app.conf.broker_url).queue(tmp_path.name)
        block_until(lambda: not any(count for state, count in queue.count().items() if state != "done"))
    assert read_runs(tmp_path) == ["body", "first", "part", "prefetched", "retried", "retried", "second"]
    assert "Frequent restarts" not in (tmp_path / "log").read_text()


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_task_that_reaches_its_hard_time_limit_in_an_outage_runs_again(cluster, step, tmp_path, pool):
    result = (step.si("first", waits=True).set(time_limit=10) | step.si("second")).delay()
    with running_worker(cluster[1], tmp_path, "-c", "1", "-P", pool):
        block_until(lambda: read_runs(tmp_path))
        with stopped(cluster, 2, 3):
            wait_for_log(tmp_path / "log", "runs again")
            (tmp_path / "go").touch()
        assert result.get(TIMEOUT_SECONDS) == "second"
    assert read_runs(tmp_path) == ["first", "first", "second"]


@pytest.mark.skipif(VERSION < (5, 7), reason="Celery forgets its time limits when it reconnects")
@pytest.mark.extended
def test_a_hard_time_limit_that_a_reconnection_has_put_off_fails_no_task(cluster, step, tmp_path):
    """While Celery reconnects, it runs no timers. One task has done its work by then, and the other has not."""
    finished = (step.si("first", waits=True).set(time_limit=12) | step.si("second")).delay()
    unfinished = step.si("slow", waits=True, until="later").set(time_limit=12).delay()
    step.delay("prefetched")
    with running_worker(cluster[1], tmp_path, "-c", "2"):
        block_until(lambda: len(read_runs(tmp_path)) == 2)
        expires_at = time.monotonic() + 12
        with stopped(cluster, 2, 3):
            (tmp_path / "go").touch()
            wait_for_log(tmp_path / "log", "prefetched tasks are dropped")
            block_until(lambda: time.monotonic() > expires_at)
        wait_for_log(tmp_path / "log", f"{unfinished.id} has met an outage")
        (tmp_path / "later").touch()
        assert [finished.get(TIMEOUT_SECONDS), unfinished.get(TIMEOUT_SECONDS)] == ["second", "slow"]
    assert [run for run in read_runs(tmp_path) if run != "prefetched"] == ["first", "second", "slow", "slow"]


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_a_prefetched_task_does_not_start_once_its_lease_may_be_gone(cluster, step, tmp_path, pool):
    results = [step.apply_async(["first"], {"waits": True}, ignore_result=True), step.delay("prefetched")]
    queue = connect(step.app.conf.broker_url).queue(tmp_path.name)
    with running_worker(cluster[3], tmp_path, "-c", "1", "-P", pool):
        block_until(lambda: read_runs(tmp_path) and queue.count()["running"] == 2)
        with stopped(cluster, 3):
            wait_for_log(tmp_path / "log", "cannot renew the lease")
            (tmp_path / "go").touch()
            wait_for_log(tmp_path / "log", f"not starting the task {results[1].id}")
        assert results[1].get(TIMEOUT_SECONDS) == "prefetched"
    assert read_runs(tmp_path).count("prefetched") == 1


@pytest.mark.parametrize("is_cold_shutdown", [False, True])
def test_with_default_settings_a_killed_workers_task_fails_and_its_prefetched_one_runs(
    cluster, step, tmp_path, is_cold_shutdown
):
    (tmp_path / "acks_early").touch()
    body = chord([step.si("part", waits=True)], step.si("body")).delay()
    prefetched = step.delay("prefetched")
    bus = connect(step.app.conf.broker_url)

    def is_marked():
        return any(entry.value.get("is_unrepeatable") for entry in bus.registry.ls(f"/queues/states/{tmp_path.name}/"))

    with running_worker(cluster[1], tmp_path, "-c", "1") as worker:
        block_until(is_marked)
        if is_cold_shutdown:
            worker.send_signal(signal.SIGQUIT)
            worker.wait(TIMEOUT_SECONDS)
    with running_worker(cluster[2], tmp_path, "-c", "1"):
        with pytest.raises(WorkerLostError):
            body.parent.results[0].get(TIMEOUT_SECONDS)
        with pytest.raises(ChordError, match="WorkerLostError"):
            step.app.AsyncResult(body.id).get(TIMEOUT_SECONDS)
        assert prefetched.get(TIMEOUT_SECONDS) == "prefetched"
    assert read_runs(tmp_path) == ["part", "prefetched"]


@pytest.mark.parametrize(("pool", "acks_early"), [("prefork", True), ("threads", False)])
def test_a_task_that_has_raised_is_found_by_its_id_and_can_be_retried(cluster, step, tmp_path, pool, acks_early):
    if acks_early:
        (tmp_path / "acks_early").touch()
    queue = connect(step.app.conf.broker_url).queue(tmp_path.name)
    result = step.delay("broken", fails=True)
    show = [sys.executable, "-Pm", "covey.cli", "queue", "show", queue.name, result.id]
    assert step.delay("retried", retries=1)
    with running_worker(cluster[1], tmp_path, "-c", "1", "-P", pool):
        expected = {"ready": 0, "delayed": 0, "running": 0, "failed": 1, "done": 2, "cancelled": 0}
        block_until(lambda: queue.count() == expected)
        shown = subprocess.check_output(show, env=cluster[1].environment, text=True)
        assert all(text in shown for text in ("KeyError: 'broken'", "raise KeyError(name)", r"[[\"broken\"]")), shown
        assert not [each for each in cluster[1].call("covey-queue", "findings") if each["subject"] == queue.name]
        (tmp_path / "fixed").touch()
        assert cluster[1].covey("queue", "retry", queue.name, result.id).code == 0
        block_until(lambda: queue.count()["done"] == 3)
    assert step.app.AsyncResult(result.id).get(TIMEOUT_SECONDS) == "broken"
    assert " done" in cluster[1].covey("queue", "show", queue.name, result.id).out


def test_a_task_that_its_worker_lacks_becomes_a_failed_job(cluster, step, tmp_path):
    queue = connect(step.app.conf.broker_url).queue(tmp_path.name)
    result = step.app.send_task("not.deployed.yet")
    with running_worker(cluster[1], tmp_path, "-P", "solo"):
        block_until(lambda: queue.count()["failed"] == 1)
    (job,) = cluster[1].call("covey-queue", "jobs", queue=queue.name)["jobs"]
    assert "not registered" in job["error"]["message"]
    refusal = cluster[1].covey("queue", "rm", queue.name, result.id, "--yes")
    assert job["id"] in refusal.out + refusal.err
    assert queue.count()["failed"] == 1


def test_accepted_workflows_finish_although_callers_have_filled_the_queues(cluster, step, tmp_path, request):
    request.addfinalizer(lambda: cluster[1].covey("registry", "quota", "1GiB"))
    assert cluster[1].covey("registry", "quota", "1MiB").code == 0
    results = [(step.si("first") | step.si("second")).delay(), step.delay("retried", retries=1)]
    queue = connect(step.app.conf.broker_url).queue(tmp_path.name)
    request.addfinalizer(queue.purge)
    with pytest.raises(covey.QueueFull):
        while True:
            queue.put(os.urandom(30_000), delay=3600)
    with running_worker(cluster[1], tmp_path, "-c", "2"):
        assert [result.get(TIMEOUT_SECONDS) for result in results] == ["second", "retried"]


@pytest.mark.parametrize("pool", ["prefork", SPAWN, "threads"])
def test_a_worker_that_stops_while_its_node_is_down_leaves_its_tasks_to_another(cluster, step, tmp_path, pool):
    results = [
        (step.si("first", waits=True) | step.si("second")).delay(),
        step.delay("retried", waits=True, retries=1),
    ]
    options = ["--", "worker.pool_start_method=spawn"] if pool == "spawn" else ["-P", pool]
    with running_worker(cluster[3], tmp_path, "-c", "2", *options) as worker:
        block_until(lambda: len(read_runs(tmp_path)) == 2)
        with stopped(cluster, 3):
            (tmp_path / "go").touch()
            wait_for_log(tmp_path / "log", "waits for the cluster")
            os.kill(worker.pid, signal.SIGTERM)
            assert worker.wait(TIMEOUT_SECONDS) == 0
    assert [result.state for result in results] == ["PENDING", "PENDING"]
    with running_worker(cluster[1], tmp_path, "-P", "solo"):
        assert [result.get(TIMEOUT_SECONDS) for result in results] == ["second", "retried"]
