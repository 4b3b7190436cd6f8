"""Large or invalid bodies, and floods of puts, harm only their own jobs and callers. The node is real."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import covey
import pytest
from covey.components.client.queues.bodies import MAX_WAITING_BYTES, compress
from covey.testing import Cluster, Node
from support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.cluster

BODY = random.Random(0).randbytes(700_000)
INVALID_BODIES = {
    "no LZ4": b"\x09\0\0\0junk",
    "no MessagePack": compress(b"\xc1"),
    "truncated": compress(b"\x92\x01"),
    "two values": compress(b"\x01\x01"),
    "no UTF-8": compress(b"\xa1\xff"),
    "map as a key": compress(b"\x81\x80\x01"),
    "65 levels": compress(b"\x91" * 65 + b"\x01"),
    "100,000 levels": compress(b"\x91" * 100_000 + b"\x01"),
}


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with closing(Cluster(1)) as cluster:
        cluster.up()
        with covey.connect_sync(cluster[1].state) as bus:
            bus.queue("first").put()  # This starts the component.
        yield cluster[1]


def count_items(body: Any) -> int:
    return len(body)


def test_an_invalid_body_fails_only_its_own_job(node: Node) -> None:
    with covey.connect_sync(node.state) as bus:
        queue = bus.queue("invalid")
        for job_id, body in INVALID_BODIES.items():
            bus.call("covey-queue", "put", queue=queue.name, id=job_id, compressed_body=body)
        healthy = queue.put([{"name": "abcdefg", "value": 1}] * 100_000)
        with queue.work(count_items, concurrency=16):
            assert healthy.result(TIMEOUT_SECONDS) == 100_000
            for job_id in INVALID_BODIES:
                with pytest.raises(covey.JobFailed, match=r"attempt 1: .*body"):
                    queue.job(job_id).result(TIMEOUT_SECONDS)
                assert bus.call("covey-queue", "job", queue=queue.name, id=job_id)["body"] is None
        assert queue.remove(state="failed") == len(INVALID_BODIES)


@pytest.mark.parametrize("service", [None, "registry", "covey-queue"])
def test_another_callers_put_overtakes_a_flood(node: Node, service: str | None) -> None:
    """The flood comes from covey's client, or else as plain calls of a service."""
    count = MAX_WAITING_BYTES // len(BODY) // 2
    name = f"flood-{service}"

    async def put(bus: covey.Connection, job_id: str) -> None:
        if service is None:
            await bus.queue(name).put(BODY, id=job_id)
        else:
            method = "add_job" if service == "registry" else "put"
            await bus.call(service, method, queue=name, id=job_id, body=BODY, timeout=TIMEOUT_SECONDS)

    async def main() -> list[str]:
        async with node.connect() as flooder, node.connect() as other:
            flood = [asyncio.create_task(put(flooder, str(number))) for number in range(count)]
            await flood[0]
            await other.queue(name).put(id="tiny")
            await asyncio.gather(*flood)
            return [job.id for job in await other.queue(name).jobs()]

    ids = asyncio.run(main())
    assert ids.index("tiny") < count * 0.75
    assert [job_id for job_id in ids if job_id != "tiny"] == [str(number) for number in range(count)]
