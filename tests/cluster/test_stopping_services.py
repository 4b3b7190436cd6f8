"""What becomes of the requests that wait for a thread or a slot when their service stops."""

import asyncio
import threading
import time

import covey
import pytest

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("concurrency", [None, 1])
def test_a_stopping_service_skips_no_request_before_one_that_it_runs(cluster, concurrency):
    ran = []
    is_busy = threading.Event()

    def note(number: int):
        ran.append(number)
        is_busy.set()
        time.sleep(0.0005)

    with covey.connect_sync(cluster(1)[1].state) as bus:
        with bus.serve("notes", {"note": note}, concurrency=concurrency):
            for number in range(500):
                bus.send("notes", "note", number=number)
            bus.call("notes", "ping")
            assert is_busy.wait(60)
        assert ran == list(range(len(ran)))


@pytest.mark.parametrize("concurrency", [None, 1])
def test_only_the_call_that_has_started_may_have_run(cluster, concurrency):
    started, may_end = threading.Event(), threading.Event()

    def hold():
        started.set()
        may_end.wait(60)

    async def call_four_times(connection):
        calls = [asyncio.create_task(connection.call("gate", "hold", timeout=60)) for _ in range(4)]
        await asyncio.to_thread(started.wait, 60)
        await connection.call("gate", "ping")  # The service has read the calls before it responds to this.
        return calls

    with covey.connect_sync(cluster(1)[1].state) as bus:
        with bus.serve("gate", {"hold": hold}, concurrency=concurrency):
            calls = bus.run_async(call_four_times)
        errors = bus.run_async(lambda _: asyncio.gather(*calls, return_exceptions=True))
        may_end.set()
    outcomes = [(type(error), error.may_have_run) for error in errors]
    assert outcomes == [(covey.ServiceDied, True)] + 3 * [(covey.NoService, False)]
