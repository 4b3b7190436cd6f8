"""The jobs that a release has stored keep their states, data and headers. make_queue_fixtures.py writes them."""

import time
from pathlib import Path

import covey
import pytest
from covey.components.interfaces.queue import Outcome
from covey.components.queue.job_keys import FENCE_KEY, FENCE_VALUES, JOBS_PREFIX, format_key, parse_key
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import decode_state, encode_state
from covey.components.queue.responses import describe
from covey.testing import Node
from support.queues.simulated import as_received
from upgrade.make_queue_fixtures import LARGE_BODY, OFFER_QUEUE, SHARED_BODY, SUBSCRIBERS, WORKER
from upgrade.releases import FIXTURES, V0_7, V0_8, V0_9, V0_10, since
from upgrade.test_released_declarations import is_whole, read_json
from upgrade.test_released_files import contains, node, unpack

__all__ = ["node"]  # a fixture

QUEUE = "shop.mail"
EVENT_QUEUE = "shop.audit"


@pytest.mark.parametrize("version", [V0_7, V0_8, V0_9])
def test_a_job_in_each_state_is_read_whole(version: str) -> None:
    release = FIXTURES / version / "queues"
    stored, jobs = read_json(release / "registry.json"), read_json(release / "jobs.json")
    assert stored[FENCE_KEY] in FENCE_VALUES.values()
    stored = {key: value for key, value in stored.items() if key.startswith(JOBS_PREFIX)}
    records = {parse_key(key): decode_state(value) for key, value in stored.items()}
    assert is_whole(list(map(encode_state, records.values())), list(stored.values()))
    described = {key[1]: describe(record, record.summarize(key), record.data) for key, record in records.items()}
    assert is_whole({job_id: as_received(job) for job_id, job in described.items()}, jobs)
    assert {job["state"] for job in jobs.values()} == {"ready", "delayed", "running", "failed", "done"}


def test_an_offer_of_format_2_is_an_ordinary_claim() -> None:
    stored = read_json(FIXTURES / V0_9 / "queues" / "offer.json")
    job = decode_state(stored)
    assert is_whole(encode_state(job), stored)
    machine = QueueMachine()
    machine.table.load_stored((QUEUE, "offered"), job)
    assert not machine.exchange(QUEUE, "worker-1", 3, outcomes=[Outcome("offered", stored["claim"])]).lost
    assert machine.find(QUEUE, "offered").state == "done"


def restore(node: Node, backup: Path) -> None:
    result = node.covey("registry", "restore", str(backup), "--node", str(node.file), "--no-hold", "--yes")
    assert result.code == 0, result.err


def check_stored_jobs(node: Node, release: Path) -> None:
    """Each job is as the release has left it, unless its delay has passed. One that is done expires after an hour."""
    stored = read_json(release / "registry.json")
    for job_id, released in read_json(release / "jobs.json").items():
        if released["state"] == "done":
            continue
        current = node.wait("the dispatcher", bool, ask=("covey-queue", "job"), queue=QUEUE, id=job_id)
        if released["due"] is not None and released["due"] <= time.time():
            released = {name: value for name, value in released.items() if name not in ("state", "since", "due")}
        value = stored[format_key((QUEUE, job_id))]
        if "at" in value and released["state"] == "ready":  # Format 3 stores only the time of the put.
            released |= {"created": value["at"], "since": value["at"]}
        assert contains(current, released), f"{current} differs from {released}"


def check_jobs_finish(node: Node) -> None:
    """The release's worker still has its claim, and a new worker gets the other jobs with their headers."""
    outcome = {"id": "running", "claim": 1, "result": "late"}
    node.call("covey-queue", "exchange", queue=QUEUE, worker="worker-1", sequence=3, outcomes=[outcome])
    assert not any(node.call("covey-queue", "put", queue=QUEUE, id=each)["created"] for each in ("running", "ready"))
    node.call("covey-queue", "retry", queue=QUEUE, id="failed")

    def echo(body: dict[str, str], job: covey.RunningJob) -> list[object]:
        return [body, dict(job.headers)]

    with covey.connect_sync(node.state) as bus, bus.queue(QUEUE).work(echo):
        assert bus.queue(QUEUE).job("running").result(60) == "late"
        for job_id in ("failed", "ready", "ready/100%"):
            body, headers = bus.queue(QUEUE).job(job_id).result(60)
            assert body == {"to": "grüße, 世界", "job": job_id}
            assert headers == {"tenant": "acme", "job": job_id}


def check_events(node: Node) -> None:
    """The worker that the release has lost can still report its event, and the subscription gets new ones."""
    (job,) = node.call("covey-queue", "jobs", queue=EVENT_QUEUE)["jobs"]
    outcome = {"id": job["id"], "claim": 1, "result": "late"}
    node.call("covey-queue", "exchange", queue=EVENT_QUEUE, worker="lost", sequence=2, outcomes=[outcome])
    done = node.call("covey-queue", "job", queue=EVENT_QUEUE, id=job["id"])
    assert (done["topic"], done["state"], done["result"]) == ("shop.paid", "done", "late")
    assert node.call("covey-queue", "publish", topic="shop.sent", id="order-8")["queues"] == [EVENT_QUEUE]


@pytest.mark.system
@pytest.mark.cluster
@pytest.mark.parametrize(
    ("version", "source"), [(V0_7, "backup"), (V0_8, "state directory"), (V0_9, "backup"), (V0_10, "state directory")]
)
def test_a_node_finishes_the_jobs_of_a_release(version: str, source: str, node: Node) -> None:
    """These releases wrote the formats 1 to 3. A job is stored in the same way in both sources."""
    release = FIXTURES / version / "queues"
    if source == "backup":
        restore(node, release / "registry.backup")
    else:
        unpack(node, release / "state.tar.gz", release / "n1.yaml", inline=True)
    node.start()
    node.wait_online()
    check_stored_jobs(node, release)
    check_jobs_finish(node)
    if version in since(V0_8):
        check_events(node)


@pytest.mark.system
@pytest.mark.cluster
@pytest.mark.parametrize("version", since(V0_10))
def test_priorities_bodies_pauses_and_offers_of_format_3_are_kept(version: str, node: Node) -> None:
    def take(queue: str) -> list[object]:
        report = {"ask": ("covey-queue", "exchange"), "queue": queue, "worker": "new", "sequence": 1, "take": 10}
        return [job["body"] for job in node.wait("the dispatcher", bool, **report)["jobs"]]

    restore(node, FIXTURES / version / "queues" / "format-3.backup")
    node.start()
    node.wait_online()
    assert [take(name) for name in SUBSCRIBERS] == [[SHARED_BODY]] * 2
    offered = node.call("covey-queue", "job", queue=OFFER_QUEUE, id="offered")
    assert (offered["state"], offered["worker"]) == ("running", WORKER)
    assert take(QUEUE) == []
    assert node.covey("queue", "resume", QUEUE).code == 0
    jobs = node.call("covey-queue", "exchange", queue=QUEUE, worker="new", sequence=2, take=10)["jobs"]
    assert [job["body"] for job in jobs] == ["urgent", LARGE_BODY]
