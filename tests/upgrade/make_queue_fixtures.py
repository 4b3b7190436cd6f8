"""Record a node that has a job in each state, with headers, a durable event, and an offer. See make_fixtures.py."""

import shutil
from contextlib import closing
from pathlib import Path

import covey
from covey.testing import Cluster, Node
from upgrade.recording import archive_stopped_node, check_anonymous, record_keys, run, write_json, write_node_file

QUEUE = "shop.mail"
EVENT_QUEUE = "shop.audit"
WORKER = "worker-1"
YEAR_SECONDS = 365 * 86_400

OFFER_QUEUE = "shop.idle"
SUBSCRIBERS = ("shop.audit", "shop.stock")
LARGE_BODY = "grüße " * 50_000
SHARED_BODY = "世界 " * 2_000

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


def record_format_3(file: Path) -> None:
    """Save a backup with priorities, a large body, a body that two queues share, a pause and an offer."""
    with closing(Cluster(1)) as cluster:
        node = cluster[1]
        write_node_file(node)
        node.start()
        node.wait_ready()
        with covey.connect_sync(node.state) as bus:
            bus.queue(QUEUE).put(LARGE_BODY, id="large")
            bus.queue(QUEUE).put("urgent", id="urgent", priority=9)
            run(node, "queue", "pause", QUEUE)
            for name in SUBSCRIBERS:
                bus.queue(name).subscribe("shop.*")
            bus.publish("shop.paid", SHARED_BODY, durable=True, id="order-7")
            report = {"queue": OFFER_QUEUE, "worker": WORKER, "sequence": 1, "take": 1}
            bus.call("covey-queue", "exchange", report | {"defaults": {"starts_early": True}})
            bus.queue(OFFER_QUEUE).put("offered", id="offered")
            kinds = {entry.key.split("/")[2] for entry in bus.registry.ls("/queues/")}
        run(node, "registry", "backup", file)
        assert node.stop() == 0
        assert {"bodies", "offers", "paused"} <= kinds, kinds
        check_anonymous(node, file)
