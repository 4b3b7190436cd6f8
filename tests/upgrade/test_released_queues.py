"""The jobs that a release has stored keep their states, data and headers. make_queue_fixtures.py writes them."""

from __future__ import annotations

import time
from pathlib import Path

import covey
import pytest
from covey.plugins.builtin.queue.records import decode_record
from covey.plugins.builtin.queue.storage import FENCE_KEY, FENCE_VALUES, _parse_key
from covey.testing import Node
from upgrade.releases import FIXTURES, V0_7, since
from upgrade.test_released_declarations import is_whole, read_json
from upgrade.test_released_files import contains, node, unpack

__all__ = ["node"]  # a fixture

pytestmark = pytest.mark.parametrize("release", [FIXTURES / name / "queues" for name in since(V0_7)], ids=since(V0_7))

QUEUE = "shop.mail"


def test_a_job_in_each_state_is_read_whole(release: Path) -> None:
    stored, jobs = read_json(release / "registry.json"), read_json(release / "jobs.json")
    assert stored.pop(FENCE_KEY) in FENCE_VALUES.values()
    records = {_parse_key(key): decode_record(value) for key, value in stored.items()}
    assert is_whole(list(records.values()), list(stored.values()))
    assert is_whole({key[1]: record.describe(key) for key, record in records.items()}, jobs)
    assert {job["state"] for job in jobs.values()} == {"ready", "delayed", "running", "failed", "done"}


def check_stored_jobs(node: Node, release: Path) -> None:
    """Each job is as the release has left it, unless its delay has passed. One that is done expires after an hour."""
    for job_id, released in read_json(release / "jobs.json").items():
        if released["state"] == "done":
            continue
        current = node.wait("the dispatcher", bool, ask=("covey-queue", "job"), queue=QUEUE, id=job_id)
        if released["due"] is not None and released["due"] <= time.time():
            released = {name: value for name, value in released.items() if name not in ("state", "since", "due")}
        assert contains(current, released), current


def check_jobs_finish(node: Node) -> None:
    """The release's worker still has its claim, and a new worker gets the other jobs with their headers."""
    outcome = {"id": "running", "claim": 1, "result": "late"}
    node.call("covey-queue", "exchange", queue=QUEUE, worker="worker-1", sequence=3, outcomes=[outcome])
    node.call("covey-queue", "retry", queue=QUEUE, id="failed")

    def echo(body: dict[str, str], job: covey.RunningJob) -> list[object]:
        return [body, dict(job.headers)]

    with covey.connect_sync(node.state) as bus, bus.queue(QUEUE).work(echo):
        assert bus.queue(QUEUE).job("running").result(60) == "late"
        for job_id in ("failed", "ready", "ready/100%"):
            body, headers = bus.queue(QUEUE).job(job_id).result(60)
            assert body == {"to": "grüße, 世界", "job": job_id}
            assert headers == {"tenant": "acme", "job": job_id}


@pytest.mark.system
@pytest.mark.cluster
@pytest.mark.parametrize("source", ["state directory", "backup"])
def test_a_node_finishes_the_jobs_of_a_release(release: Path, source: str, node: Node) -> None:
    if source == "backup":
        result = node.covey("registry", "restore", str(release / "registry.backup"), "--node", str(node.file), "--yes")
        assert result.code == 0, result.err
    else:
        unpack(node, release / "state.tar.gz", release / "n1.yaml", inline=True)
    node.start()
    node.wait_online()
    check_stored_jobs(node, release)
    check_jobs_finish(node)
