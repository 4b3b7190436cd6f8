"""Workers behind a slow line finish large jobs, although they have room for more than the line carries in one call."""

import os
from collections import Counter
from contextlib import ExitStack

import covey
import pytest
from support.network.slow_line import DIRECTIONS, FAR, FAST, LOSSY, NEAR, can_build_line, slow_line_cluster
from support.network.transfers import wait_for_replicas

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not can_build_line(), reason="needs root, iproute2, nftables and tun devices"),
]

JOBS = 16
BODY_BYTES = 250_000


@pytest.mark.parametrize("workers", [1, 8])
def test_each_large_job_runs_once(workers: int) -> None:
    bodies = [os.urandom(BODY_BYTES) for _ in range(JOBS)]
    started = []

    def echo(body: bytes, job: covey.RunningJob) -> bytes:
        started.append(job.id)
        return body

    with slow_line_cluster(FAST, primary=NEAR) as cluster, ExitStack() as stack:
        producer = stack.enter_context(covey.connect_sync(cluster[NEAR].state))
        jobs = [producer.queue("large").put(body, attempts=1) for body in bodies]
        wait_for_replicas(cluster)
        cluster.set_line(LOSSY)
        stack.callback(lambda: print({direction: cluster.count_bytes(direction) for direction in DIRECTIONS}))
        for _ in range(workers):
            bus = stack.enter_context(covey.connect_sync(cluster[FAR].state))
            stack.enter_context(bus.queue("large").work(echo, concurrency=JOBS))

        for job, body in zip(jobs, bodies, strict=True):
            assert job.result(timeout=90) == body
        assert Counter(started) == Counter(job.id for job in jobs)
