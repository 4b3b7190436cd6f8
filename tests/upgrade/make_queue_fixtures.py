"""Record a node that has a job in each state, with headers, a durable event, and an offer. See make_fixtures.py."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import covey
from covey.testing import Cluster, Node, running_cluster
from upgrade.recording import archive_stopped_node, check_anonymous, record_keys, run, write_json, write_node_file

QUEUE = "shop.mail"
EVENT_QUEUE = "shop.audit"
WORKER = "worker-1"
YEAR_SECONDS = 365 * 86_400

STATES = {
    "done": "done",
    "failed": "failed",
    "retried": "delayed",
    "running": "running",
    "delayed": "delayed",
    "ready": "ready",
    "ready/100%": "ready",
}
"""The state of each job by its id, in the order of their arrival. The last id must be escaped in a registry key."""


def lose_an_event(node: Node) -> None:
    """Leave a subscription, and the job of an event whose worker has stopped responding."""
    with covey.connect_sync(node.state) as bus:
        bus.queue(EVENT_QUEUE).subscribe("shop.*")
        bus.publish("shop.paid", {"order": 7}, durable=True, id="order-7")
    (job,) = node.call("covey-queue", "exchange", queue=EVENT_QUEUE, worker="lost", sequence=1, take=1)["jobs"]
    asked = {"ask": ("covey-queue", "job"), "queue": EVENT_QUEUE, "id": job["id"]}
    node.wait("the worker's lease to expire", lambda shown: shown["state"] == "ready", **asked)


def add_jobs(node: Node) -> None:
    with covey.connect_sync(node.state) as bus:
        for job_id in STATES:
            body = {"to": "grüße, 世界", "job": job_id}
            delay = YEAR_SECONDS if job_id == "delayed" else 0
            with covey.headers({"tenant": "acme", "job": job_id}):
                bus.queue(QUEUE).put(body, id=job_id, delay=delay, attempts=3, timeout=3600)


def work_on_jobs(node: Node) -> None:
    """Take the first four jobs, and report an outcome for three. Unlike `work`, these calls can leave one running."""
    node.call("covey-queue", "exchange", queue=QUEUE, worker=WORKER, sequence=1, take=4)
    error = {"code": "failed", "message": "the mailbox is full", "classes": ["shop.Full"], "traceback": "line 1\n"}
    outcomes = [
        {"id": "done", "claim": 1, "result": {"sent": [1, 2.5, None]}},
        {"id": "failed", "claim": 1, "error": error, "final": True},
        {"id": "retried", "claim": 1, "error": error, "retry_after": YEAR_SECONDS},
    ]
    running = [{"id": "running", "claim": 1}]
    node.call("covey-queue", "exchange", queue=QUEUE, worker=WORKER, sequence=2, running=running, outcomes=outcomes)


def record_queues(target: Path) -> None:
    target.mkdir()
    with closing(Cluster(1)) as cluster:
        node = cluster[1]
        write_node_file(node)
        node.start()
        node.wait_ready()
        lose_an_event(node)
        add_jobs(node)
        work_on_jobs(node)
        run(node, "registry", "backup", target / "registry.backup")
        record_keys(node, target / "registry.json", "/queues/")
        jobs = {job_id: node.call("covey-queue", "job", queue=QUEUE, id=job_id) for job_id in STATES}
        assert node.stop() == 0
        assert {job_id: job["state"] for job_id, job in jobs.items()} == STATES, "the worker's lease has expired"
        write_json(target / "jobs.json", jobs)
        shutil.copy(node.file, target)
        check_anonymous(node, *target.iterdir())
        archive_stopped_node(node, target / "state.tar.gz")


def record_offer(file: Path) -> None:
    """Save the first value of a job that is put while an idle worker waits. The next value follows in milliseconds."""
    with running_cluster() as (node,), covey.connect_sync(node.state) as bus, ThreadPoolExecutor(1) as thread:
        bus.queue(QUEUE).put("enables the queues", delay=YEAR_SECONDS, id="delayed")
        with bus.registry.watch(f"/queues/jobs/{QUEUE}/") as changes:
            next(changes)  # The watch has begun once it has yielded the present state.
            bus.call("covey-queue", "exchange", queue=QUEUE, worker=WORKER, sequence=1, take=1)
            thread.submit(bus.call, "covey-queue", "wait_ready", queue=QUEUE, worker=WORKER, wait=5)
            time.sleep(2)  # Nothing shows that the poll has arrived.
            bus.queue(QUEUE).put({"to": "grüße, 世界"}, id="offered", attempts=1)
            offer = next(change.value for change in changes if change.key.endswith("/offered"))
    assert offer["state"] == "running", offer
    write_json(file, offer)
