"""What a real worker sends back to its caller: results, errors, events, and the replies of `rpc://`."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from uuid import uuid4

import covey
import pytest
from celery import chord, group
from celery.exceptions import TimeoutError as ResultTimeout
from covey.plugins.builtin.celery import inbox
from covey.plugins.builtin.celery.connection import connect
from covey.testing import running_cluster
from kombu import pools
from support.celery_echo import make_app
from support.celery_suite.processes import environment_for, kill_worker
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = pytest.mark.xdist_group("celery-replies")

FILE_NAME = os.fsdecode(b"caf\xe9.txt")


@pytest.fixture(scope="module")
def node():
    with running_cluster() as cluster, connect(f"covey://{cluster[1].state}"):
        yield cluster[1]


@contextmanager
def running_worker(node, **settings):
    """Run a worker that has a queue of its own, and yield the settings for its callers."""
    settings |= {"task_default_queue": uuid4().hex, "broker_connection_timeout": TIMEOUT_SECONDS}
    command = [sys.executable, "-m", "celery", "-A", "support.celery_echo", "worker", "-P", "solo", "--without-mingle"]
    environment = environment_for(node) | {"ECHO_SETTINGS": json.dumps(settings), "C_FORCE_ROOT": "1"}
    worker = subprocess.Popen(command, env=environment, process_group=0)
    try:
        yield settings
    finally:
        kill_worker(worker)


@pytest.fixture(scope="module")
def settings(node):
    with running_worker(node, worker_send_task_events=True) as settings:
        yield settings


@pytest.fixture
def app(node, settings):
    with make_app(f"covey://{node.state}", **settings) as app:
        yield app
    pools.reset()


@pytest.fixture(scope="module", params=[False, True], ids=["transient", "persistent"])
def rpc_settings(node, request):
    with running_worker(node, result_backend="rpc://", result_persistent=request.param) as settings:
        yield settings


@pytest.fixture
def rpc(node, rpc_settings):
    with make_app(f"covey://{node.state}", **rpc_settings) as app:
        yield app
    pools.reset()


# --- text that is not UTF-8 ---


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_file_name_passes_through_a_chain_and_a_chord(app, serializer):
    def echo(*arguments):
        return app.tasks["echo"].s(*arguments).set(serializer=serializer)

    assert (echo(FILE_NAME) | echo()).delay().get(TIMEOUT_SECONDS) == FILE_NAME
    assert chord([echo(FILE_NAME)], echo()).delay().get(TIMEOUT_SECONDS) == [FILE_NAME]


def test_a_file_name_arrives_in_headers_and_properties(app):
    files = {FILE_NAME: [FILE_NAME, "\\udce9", 2**100]}
    result = app.tasks["describe"].apply_async(headers={"files": files}, app_id=FILE_NAME)
    assert result.get(TIMEOUT_SECONDS) == [files, FILE_NAME]


def test_a_file_name_arrives_in_an_error_and_in_a_state(app, node, tmp_path):
    with pytest.raises(ValueError, match=FILE_NAME):
        app.tasks["echo_error"].delay(FILE_NAME).get(TIMEOUT_SECONDS)
    block_until(lambda: connect(app.conf.broker_url).queue(app.conf.task_default_queue).count()["failed"] == 1)
    result = app.tasks["echo"].delay(1, state=FILE_NAME, until=str(tmp_path / "go"))
    block_until(lambda: result.state != "PENDING")
    state = result.state
    (tmp_path / "go").touch()
    assert (state, result.get(TIMEOUT_SECONDS)) == (FILE_NAME, 1)


def test_a_file_name_arrives_in_an_event(app):
    events = []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, handlers={"task-received": events.append})
        with receiver.consumer_context(wakeup=False) as (receiving, _, _):
            app.tasks["echo"].apply_async([1], argsrepr=FILE_NAME)
            while not events:
                receiving.drain_events(timeout=TIMEOUT_SECONDS)
    assert events[0]["args"] == FILE_NAME


# --- rpc:// ---


def test_a_reply_stays_after_its_state_was_polled(rpc, tmp_path):
    result = rpc.tasks["echo"].delay(1, state="PROGRESS", until=str(tmp_path / "go"))
    block_until(lambda: result.state == "PROGRESS")
    states = [result.state for _ in range(3)]
    (tmp_path / "go").touch()
    assert states == ["PROGRESS"] * 3
    block_until(lambda: rpc.AsyncResult(result.id).state == "SUCCESS")
    assert rpc.AsyncResult(result.id).get(TIMEOUT_SECONDS) == 1


def test_beyond_the_limit_the_oldest_replies_are_dropped_with_a_warning(rpc, monkeypatch, caplog):
    monkeypatch.setattr(inbox, "MAX_WAITING_MESSAGES", 3)
    results = [rpc.tasks["echo"].delay(number) for number in range(4)]
    block_until(lambda: "has dropped its oldest" in caplog.text)
    assert [result.get(TIMEOUT_SECONDS) for result in results[1:]] == [1, 2, 3]
    assert results[0].state == "PENDING"


def test_a_reply_arrives_and_leaves_no_queue(rpc, node):
    assert rpc.tasks["echo"].delay(FILE_NAME).get(TIMEOUT_SECONDS) == FILE_NAME
    assert rpc.backend.oid not in [queue["name"] for queue in node.call("covey-queue", "stats")["queues"]]


def test_another_programs_message_for_a_queue_with_a_uuid_is_stored(app):
    name = str(uuid4())
    with app.connection() as connection:
        connection.Producer().publish(1, routing_key=name, correlation_id="1")
    assert connect(app.conf.broker_url).queue(name).count()["ready"] == 1


# --- waiting ---


def test_a_caller_does_not_take_a_tasks_own_error_for_an_outage(app):
    app.backend.mark_as_failure("first", covey.ConnectionLost("of the task"))
    with pytest.raises(covey.ConnectionLost, match="of the task"):
        app.AsyncResult("second", parent=app.AsyncResult("first")).get(TIMEOUT_SECONDS)


def test_a_caller_waits_for_a_workflow_while_its_node_is_down(app, node, tmp_path):
    echo, fail = app.tasks["echo"], app.tasks["echo_error"]
    first = echo.s(1, until=str(tmp_path / "go"))
    workflows = [first | echo.s(), chord([first, echo.s(2)], echo.s()), first | group(echo.s() | echo.s(), echo.s())]
    results = [workflow.delay() for workflow in workflows]
    failing = chord([first, fail.s("broken")], echo.s()).delay()
    node.stop()
    with ThreadPoolExecutor(4) as threads:
        try:
            values = [threads.submit(result.get, TIMEOUT_SECONDS) for result in results]
            failure = threads.submit(failing.get, TIMEOUT_SECONDS)
            with pytest.raises(ResultTimeout):
                results[1].get(0.1)
            with pytest.raises(covey.CoveyError):  # A state that is unknown must not pass for PENDING.
                results[0].ready()
        finally:
            node.start()
            (tmp_path / "go").touch()
        assert [value.result() for value in values] == [1, [1, 2], [1, 1]]
        assert repr(failure.exception()) == "ValueError('broken')"


@pytest.mark.parametrize("size", [30_000, 300_000])
def test_a_result_that_waits_under_a_small_quota_is_an_error_of_the_doctor(app, node, request, size):
    """The registry is just below the 90% from which its size alone is an error, and so raises `registry-full`."""

    def list_severities():
        findings = node.call("dcm", "doctor", timeout=TIMEOUT_SECONDS)
        return [each["severity"] for each in findings if each["code"] == "doctor.quota"]

    bus = connect(app.conf.broker_url)
    request.addfinalizer(lambda: node.call("dcm", "registry_quota", quota_bytes=2**30))
    bus.registry.delete_prefix("/app/celery/results/")
    bus.registry.put("/app/filler", "x" * 1_000_000)
    node.call("dcm", "registry_quota", quota_bytes=int(bus.call("registry", "status")["size_bytes"] / 0.895))
    block_until(lambda: list_severities() == ["warning"])
    results = [app.tasks["echo"].delay("x" * size) for _ in range(2)]
    block_until(lambda: list_severities() == ["error"])
    bus.registry.delete("/app/filler")
    assert [result.get(TIMEOUT_SECONDS) for result in results] == ["x" * size] * 2
