"""A signal can raise in the calling thread after the connection's thread has done what was asked of it."""

import asyncio
import itertools
import sys
import threading
from contextlib import closing, contextmanager, suppress

import covey
import pytest
from covey.components.client.blocking.jobs import LoopJob
from covey.components.client.blocking.loop_thread import LoopThread, SyncIterator

pytestmark = pytest.mark.cluster


@contextmanager
def interrupted_after(owner, name, wait=lambda: True):
    """Make this thread's next call of a function take effect, and then raise as Ctrl-C does."""
    original, caller = getattr(owner, name), threading.current_thread()

    def interrupt(*arguments, **keywords):
        result = original(*arguments, **keywords)
        if threading.current_thread() is not caller:
            return result
        patch.undo()
        assert wait()
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt) as raised:
        patch.setattr(owner, name, interrupt)
        yield raised  # Whoever keeps the traceback prevents the garbage collector from cleaning up instead.


@pytest.fixture
def bus(cluster):
    with covey.connect_sync(cluster(1)[1].state) as bus:
        yield bus


def test_a_worker_that_is_interrupted_on_entry_gives_its_job_back(bus):
    started = threading.Event()

    def handle(body):
        started.set()
        covey.cancelled(wait=60)

    job = bus.queue("mail").put(attempts=2)
    worker = bus.queue("mail").work(handle, drain=0)
    with interrupted_after(LoopJob, "wait", lambda: started.wait(60)) as _kept, worker:
        pass
    assert bus.call("covey-queue", "job", queue="mail", id=job.id)["state"] == "ready"


def test_a_service_that_is_interrupted_on_entry_frees_its_name(bus):
    with interrupted_after(LoopJob, "wait") as _kept, bus.serve("shop", {}):
        pass
    with bus.serve("shop", {"price": lambda: 3}):
        assert bus.call("shop", "price") == 3


def test_a_member_that_is_interrupted_on_entry_leaves_its_group(bus):
    group = bus.group("team")
    with interrupted_after(LoopJob, "wait"), group:
        pass
    assert not any(each["members"] for each in bus.call("groups", "ls") if each["name"] == "team")


def test_a_lock_that_is_interrupted_on_entry_is_released(bus):
    lock = bus.lock("report")
    with interrupted_after(LoopJob, "wait", lambda: lock.held), lock:
        pass
    assert bus.lock_holder("report") is None


class Numbers:
    def __init__(self):
        self._numbers = itertools.count()

    async def __anext__(self):
        return next(self._numbers)


def test_an_iterator_loses_nothing_wherever_it_is_interrupted():
    """Python runs signal handlers when a function starts, and when a built-in one returns."""
    received = []
    with closing(LoopThread()) as loop:
        numbers = SyncIterator(loop, Numbers())
        for step in range(80):
            steps = itertools.count()

            def interrupt(frame, event, argument, step=step, steps=steps):
                if event in ("call", "c_return") and next(steps) == step:
                    raise KeyboardInterrupt

            with suppress(KeyboardInterrupt):
                sys.setprofile(interrupt)
                try:
                    received += [numbers.get(20)]
                finally:
                    sys.setprofile(None)
            received.append(numbers.get(20))
    assert received == list(range(len(received))) and 80 < len(received) < 160


@pytest.mark.parametrize("method", ["run", "run_call", "submit"])
def test_a_function_is_cancelled_if_its_caller_is_interrupted_while_submitting_it(method):
    started, ended = threading.Event(), threading.Event()
    never = asyncio.Event()

    async def wait():
        started.set()
        try:
            await never.wait()
        finally:
            ended.set()

    with closing(LoopThread()) as loop:
        with interrupted_after(loop._loop, "call_soon_threadsafe", lambda: started.wait(60)):
            getattr(loop, method)(wait)
        assert ended.wait(20)
