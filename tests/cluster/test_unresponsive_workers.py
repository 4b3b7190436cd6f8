"""A worker that blocks its event loop, against a real node."""

import threading

import covey
import pytest
from support.waiting import block_until

pytestmark = pytest.mark.cluster


def test_a_blocked_worker_is_avoided_and_reported_until_it_continues(shared):
    node = shared[1]
    may_continue = threading.Event()

    async def block():
        may_continue.wait()
        return "blocked"

    def list_unresponsive():
        return [client["name"] for client in bus.call("bus", "status")["parties"] if client["unresponsive"]]

    def call_workers():
        return {bus.call("resize", "run") for _ in range(6)}

    with (
        covey.connect_sync(node.state) as bus,
        covey.connect_sync(node.state, name="resizer") as worker,
        worker.serve("resize", {"run": block}, shared=True),
    ):
        bus.send("resize", "run")
        try:
            block_until(lambda: "resizer" in list_unresponsive())
            assert "warning[doctor.unresponsive]: resizer (process" in node.covey("doctor").out
            with bus.serve("resize", {"run": lambda: "healthy"}, shared=True):
                assert call_workers() == {"healthy"}
                may_continue.set()
                block_until(lambda: "blocked" in call_workers())
        finally:
            may_continue.set()
