"""The modules of docs/develop/recipes.md with the real libraries, in the cases that the page only describes."""

import re
import signal
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import covey
import pytest
from covey.testing import Cluster, Node
from support.recipes import COVEY_RUN, read_recipe, running
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = pytest.mark.cluster

UVICORN = ("uvicorn", "recipe:web", "--uds", "web.sock")


@pytest.fixture
def node(cluster: Callable[..., Cluster]) -> Node:
    return cluster(1)[1]


def test_uvicorn_exits_with_an_error_when_its_app_fails(node: Node, tmp_path: Path) -> None:
    code = f"""{read_recipe("front.py")}
import threading
app.job("q", timeout=0.1)(lambda body: threading.Event().wait())
"""
    with running(code, UVICORN, node, tmp_path, "Uvicorn running") as process, covey.connect_sync(node.state) as bus:
        bus.queue("q").put()
        assert process.wait(TIMEOUT_SECONDS) == covey.Failed.exit_code
    assert "hold all slots" in (tmp_path / "log").read_text()


def test_uvicorn_finishes_its_jobs_and_can_be_stopped_while_the_node_is_down(node: Node, tmp_path: Path) -> None:
    code = f"""{read_recipe("front.py")}
import pathlib, time

@app.job("q")
def outlast_the_server() -> None:
    while "Waiting for application shutdown" not in pathlib.Path("log").read_text():
        time.sleep(0.01)
"""
    with running(code, UVICORN, node, tmp_path, "Uvicorn running") as process, covey.connect_sync(node.state) as bus:
        job = bus.queue("q").put()
        block_until(lambda: job.state() == "running")
        process.terminate()
        assert process.wait(TIMEOUT_SECONDS) == -signal.SIGTERM  # uvicorn raises the signal again.
        assert job.state() == "done"
    with running(code, UVICORN, node, tmp_path, "Uvicorn running") as process:
        node.stop()
        process.terminate()
        assert process.wait(TIMEOUT_SECONDS) == -signal.SIGTERM
    for number in (signal.SIGTERM, signal.SIGINT):
        with running(code, UVICORN, node, tmp_path, "waiting for the node") as process:
            process.send_signal(number)
            assert process.wait(TIMEOUT_SECONDS) == 0


@pytest.mark.parametrize("max_age", [0, None])
def test_django_reuses_only_the_connections_that_it_may(node: Node, tmp_path: Path, max_age: int | None) -> None:
    """A temporary table lasts as long as its connection, so its rows count the uses of that connection."""
    handlers = """
def count_uses():
    with connection.cursor() as cursor:
        cursor.execute("create temp table if not exists uses (n)")
        cursor.execute("insert into uses values (1)")
        return cursor.execute("select count(*) from uses").fetchone()[0]

@app.method
@app.job("thread")
@app.job("process", isolate=True)
@database()
def use(spoils: bool) -> int:
    count = count_uses()
    if spoils:
        connection.set_autocommit(False)
    return count

count_uses()
"""
    code = read_recipe("reports.py").replace("# Keep this last", f"{handlers}# Keep this last")
    code = code.replace('"NAME"', f'"CONN_MAX_AGE": {max_age}, "NAME"')
    with running(code, COVEY_RUN, node, tmp_path, "is ready"), covey.connect_sync(node.state) as bus:

        def count_uses(queue: str) -> list[int]:
            return [bus.queue(queue).put(spoils).result(TIMEOUT_SECONDS) for spoils in (False, True, False)]

        assert bus.queue("reports").put().result(TIMEOUT_SECONDS) == 0
        assert count_uses("thread") == ([1, 1, 1] if max_age == 0 else [1, 2, 1])
        assert count_uses("process") == [1, 1, 1]
        assert {bus.call("reports", "use", spoils=True) for _ in range(40)} == {1}


def test_sentry_gets_each_failure_once_with_only_its_own_tags(node: Node, tmp_path: Path) -> None:
    code = f"""{read_recipe("billing.py")}
@app.method
@app.event("news")
@app.job("thread", attempts=1)
@app.job("process", attempts=1, isolate=True)
def fail(tag: str) -> None:
    sentry_sdk.set_tag(tag, "x")
    raise ValueError(tag)
"""
    log = tmp_path / "log"
    with running(code, COVEY_RUN, node, tmp_path, "is ready") as process, covey.connect_sync(node.state) as bus:
        with pytest.raises(covey.CoveyError):
            bus.call("billing", "fail", tag="a")
        for queue, tag in [("thread", "b"), ("thread", "c"), ("process", "d")]:
            with pytest.raises(covey.JobFailed):
                bus.queue(queue).put(tag).result(TIMEOUT_SECONDS)
        bus.publish("news", "e")
        block_until(lambda: "'news'" in log.read_text())
        process.terminate()
        assert process.wait(TIMEOUT_SECONDS) == 0
    assert re.findall(r"^reported (.*)", log.read_text(), re.MULTILINE) == [
        "{'call': 'billing.fail', 'a': 'x'}",
        "{'job': 'thread', 'b': 'x'}",
        "{'job': 'thread', 'c': 'x'}",
        "{'job': 'process'}",
        "{'event': 'news', 'e': 'x'}",
    ]


def test_the_outbox_publishes_an_order_once_although_its_relay_crashes(node: Node, tmp_path: Path) -> None:
    code = read_recipe("orders.py")
    publish = "            bus.publish(topic, json.loads(body), durable=True, id=id)\n"
    crashing = "import os\n" + code.replace(publish, f"{publish}            os._exit(3)\n")
    with covey.connect_sync(node.state) as bus:
        bus.queue("audit").subscribe("order.*")
        with running(crashing, COVEY_RUN, node, tmp_path, "is ready") as process:
            with suppress(covey.ServiceDied):
                bus.call("orders", "order", item="tea", node="any")
            assert process.wait(TIMEOUT_SECONDS) == 3
        with (
            running(code, COVEY_RUN, node, tmp_path, "is ready"),
            closing(sqlite3.connect(tmp_path / "orders.db")) as db,
        ):
            with db:  # A row without a subscriber stays, and holds up no later one.
                db.execute("insert into outbox values ('1', 'typo', '1')")
            bus.call("orders", "order", item="jam", node="any")
            block_until(lambda: db.execute("select topic from outbox").fetchall() == [("typo",)])
        ids = [job["id"] for job in bus.call("covey-queue", "jobs", queue="audit")["jobs"]]
        bodies = [bus.call("covey-queue", "job", queue="audit", id=id)["body"] for id in ids]
        assert bodies == [{"item": "tea"}, {"item": "jam"}]
