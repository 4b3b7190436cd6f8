"""The queue component on in-process nodes, through its wire interface."""

import random

import covey
import pytest
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]

pytestmark = pytest.mark.slow


def test_a_job_is_added_taken_and_completed_through_different_nodes(cluster, clock) -> None:
    nodes = cluster(3)
    nodes[2].call("dcm", "component_wake", name="covey-queue")
    clock.advance(1)

    def call(node, verb, **arguments):
        return nodes[node].call("covey-queue", verb, queue="q", **arguments)

    assert call(2, "put", id="a/b", body={1: b"\xff"})["created"]
    clock.advance(1)
    assert not call(1, "put", id="a/b")["created"]
    assert call(3, "wait_ready", wait=1)
    (job,) = call(3, "exchange", worker="w", sequence=1, take=2)["jobs"]
    assert job["body"] == {1: b"\xff"}
    nodes[1].call("dcm", "plugin_restart", name="covey-queue")
    clock.advance(2)
    outcome = {"id": "a/b", "claim": 1, "result": 7}
    assert call(3, "exchange", worker="w", sequence=2, outcomes=[outcome]) == {"jobs": [], "lost": []}
    assert call(2, "job", id="a/b", wait=1)["result"] == 7
    cutoff = call(2, "jobs")["cutoff"]
    assert call(2, "remove", cutoff=cutoff) == {"count": 1, "remaining": 0}
    nodes[1].call("dcm", "plugin_restart", name="covey-queue")
    clock.advance(2)
    call(2, "put", id="later")
    assert call(2, "remove", cutoff=cutoff) == {"count": 0, "remaining": 1}
    with pytest.raises(covey.JobNotFound):
        call(2, "job", id="a/b")
    with pytest.raises(covey.TooLarge):
        call(2, "put", id="large", body=random.Random(0).randbytes(800_000))
    for job_id in ("", "a\n", "x" * 129):
        with pytest.raises(covey.BadArguments):
            call(2, "put", id=job_id)
