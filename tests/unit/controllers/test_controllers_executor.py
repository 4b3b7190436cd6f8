"""The executor gives its caller a result or a located error, whatever a controller's method does."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from covey.controllers.runtime import executor as executor_module
from covey.controllers.runtime.executor import MAX_ABANDONED_CALLS, Executor
from covey.errors import Failed, Overloaded, PluginError, Retry, Timeout
from covey.plugins.tracebacks import PluginRoot
from support.waiting import once_hung, wait_until

THIS_FILE = Path(__file__)
PLUGIN_ROOT = PluginRoot(THIS_FILE.name, (THIS_FILE,), (THIS_FILE,))
SHORT_DEADLINE_SECONDS = 0.2  # Calls with this deadline are expected to time out.
LONG_DEADLINE_SECONDS = 30.0


@pytest.fixture
def release() -> Iterator[threading.Event]:
    """An event that hung methods wait for. It is set after the test."""
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
async def executor() -> AsyncIterator[Executor]:
    with closing(Executor("gpu", PLUGIN_ROOT)) as executor:
        yield executor


def line_of(text: str) -> int:
    """Return the number of the only line of this file that ends with the comment `text`."""
    (line,) = [
        number
        for number, source_line in enumerate(THIS_FILE.read_text().splitlines(), 1)
        if source_line.endswith("# " + text)
    ]
    return line


def plain(x: int, *, y: int = 0) -> int:
    return x + y


async def coroutine(x: int, *, y: int = 0) -> int:
    await asyncio.sleep(0)
    return x + y


def generator(x: int) -> Iterator[int]:
    yield from range(x)


async def async_generator(x: int) -> AsyncIterator[int]:
    for number in range(x):
        await asyncio.sleep(0)
        yield number


async def test_each_kind_of_method_returns_its_result(executor: Executor) -> None:
    results = [
        await executor.call(plain, 1, y=2, deadline=LONG_DEADLINE_SECONDS),
        await executor.call(coroutine, 1, y=2, deadline=LONG_DEADLINE_SECONDS),
        await executor.call(generator, 3, deadline=LONG_DEADLINE_SECONDS),
        await executor.call(async_generator, 3, deadline=LONG_DEADLINE_SECONDS),
        await executor.call(lambda: map(str, [1]), deadline=LONG_DEADLINE_SECONDS),
        await executor.call(lambda: {"a": 1}, deadline=LONG_DEADLINE_SECONDS),
    ]
    assert results == [3, 3, [0, 1, 2], [0, 1, 2], ["1"], {"a": 1}]


async def test_methods_never_run_on_the_callers_loop(executor: Executor) -> None:
    async def thread_id() -> int:
        return threading.get_ident()

    first = await executor.call(thread_id, deadline=LONG_DEADLINE_SECONDS)
    assert first == await executor.call(thread_id, deadline=LONG_DEADLINE_SECONDS), (
        "async methods share the controller's loop"
    )
    threads = {first, await executor.call(threading.get_ident, deadline=LONG_DEADLINE_SECONDS), threading.get_ident()}
    assert len(threads) == 3


def raising(error: BaseException) -> None:
    raise error  # raised here


async def raising_async(error: BaseException) -> None:
    raise error


async def raising_generator(error: BaseException) -> AsyncIterator[int]:
    yield 1
    raise error


@pytest.mark.parametrize("method", [raising, raising_async, raising_generator])
async def test_failed_and_retry_propagate(method: Any, executor: Executor) -> None:
    for error in (Retry("busy"), Failed("broken")):
        with pytest.raises(type(error)) as caught:
            await executor.call(method, error, deadline=LONG_DEADLINE_SECONDS)
        assert caught.value is error


@pytest.mark.parametrize("method", [raising, raising_async, raising_generator])
@pytest.mark.parametrize(
    "error",
    [
        ValueError("no"),
        KeyError("k"),
        SystemExit(2),
        KeyboardInterrupt(),
        StopIteration(),
        GeneratorExit(),
        asyncio.CancelledError(),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_other_exceptions_become_plugin_errors_with_their_line(
    method: Any, error: BaseException, executor: Executor
) -> None:
    with pytest.raises(PluginError) as caught:
        await executor.call(method, error, deadline=LONG_DEADLINE_SECONDS)
    assert caught.value.message.startswith(f"{method.__name__}: ")
    assert f"({THIS_FILE.name}:" in caught.value.message
    assert caught.value.hint == "this is a bug in the controller gpu"


async def test_error_from_a_nested_call_has_the_plugin_line(executor: Executor) -> None:
    with pytest.raises(Overloaded) as caught:
        await executor.call(raising, Overloaded("too much", "say less"), deadline=LONG_DEADLINE_SECONDS)
    assert (caught.value.message, caught.value.hint) == (
        f"too much (at {THIS_FILE.name}:{line_of('raised here')})",
        "say less",
    )


async def test_reported_line_is_the_one_that_raised(executor: Executor) -> None:
    with pytest.raises(PluginError) as caught:
        await executor.call(raising, ValueError("no"), deadline=LONG_DEADLINE_SECONDS)
    assert caught.value.message == f"raising: ValueError: no ({THIS_FILE.name}:{line_of('raised here')})"


async def test_hung_sync_method_times_out(release: threading.Event, executor: Executor) -> None:
    hung = threading.Event()

    def hang() -> None:
        hung.set() or release.wait()  # hangs here

    with pytest.raises(Timeout) as caught:
        await once_hung(executor.call(hang, deadline=SHORT_DEADLINE_SECONDS), hung.is_set)
    assert caught.value.message == f"hang: timed out after 0.2 s (at {THIS_FILE.name}:{line_of('hangs here')})"


async def test_coroutine_that_waits_forever_is_cancelled(executor: Executor) -> None:
    hung, cancelled = threading.Event(), threading.Event()

    async def inner() -> None:
        asyncio.get_running_loop().call_soon(hung.set)
        try:
            await asyncio.Event().wait()  # waits here
        finally:
            cancelled.set()

    async def discover() -> AsyncIterator[int]:
        yield 1
        await inner()

    with pytest.raises(Timeout) as caught:
        await once_hung(executor.call(discover, deadline=SHORT_DEADLINE_SECONDS), hung.is_set)
    assert caught.value.message == f"discover: timed out after 0.2 s (at {THIS_FILE.name}:{line_of('waits here')})"
    assert await executor.call(coroutine, 1, deadline=LONG_DEADLINE_SECONDS) == 1, "the loop still runs other calls"
    assert await asyncio.to_thread(cancelled.wait, LONG_DEADLINE_SECONDS)


async def test_coroutine_that_blocks_its_loop_times_out(release: threading.Event, executor: Executor) -> None:
    hung = threading.Event()

    async def discover() -> None:
        hung.set() or release.wait()  # blocks here

    with pytest.raises(Timeout) as caught:
        await once_hung(executor.call(discover, deadline=SHORT_DEADLINE_SECONDS), hung.is_set)
    assert f"(its event loop is blocked at {THIS_FILE.name}:{line_of('blocks here')})" in caught.value.message
    with pytest.raises(Timeout) as caught:
        await executor.call(coroutine, 1, deadline=SHORT_DEADLINE_SECONDS)
    assert f"blocked at {THIS_FILE.name}:{line_of('blocks here')})" in caught.value.message, (
        "the error names the call that blocks the loop"
    )
    assert await executor.call(plain, 1, deadline=LONG_DEADLINE_SECONDS) == 1, "sync methods still run"
    release.set()
    assert await executor.call(coroutine, 1, deadline=LONG_DEADLINE_SECONDS) == 1


async def test_too_many_hung_calls_block_only_their_method_until_one_returns(
    release: threading.Event, executor: Executor
) -> None:
    entered = threading.Semaphore(0)

    def hang() -> None:
        entered.release() or release.wait()

    for _ in range(MAX_ABANDONED_CALLS):
        with pytest.raises(Timeout):
            await once_hung(executor.call(hang, deadline=0.01), lambda: entered.acquire(blocking=False))
    with pytest.raises(Failed, match="4 calls to the controller gpu are hung, the oldest is hang") as caught:
        await executor.call(hang, deadline=LONG_DEADLINE_SECONDS)
    assert await executor.call(plain, 1, deadline=LONG_DEADLINE_SECONDS) == 1
    assert f"({THIS_FILE.name}:" in caught.value.message.replace("at ", "")
    release.set()
    async with asyncio.timeout(LONG_DEADLINE_SECONDS):
        while True:
            try:
                assert await executor.call(hang, deadline=LONG_DEADLINE_SECONDS) is None
                break
            except Failed:
                await asyncio.sleep(0)


async def test_cancelling_the_caller_cancels_the_method(executor: Executor) -> None:
    started, finished = threading.Event(), threading.Event()

    async def method() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            finished.set()

    task = asyncio.get_running_loop().create_task(executor.call(method, deadline=LONG_DEADLINE_SECONDS))
    await asyncio.to_thread(started.wait, LONG_DEADLINE_SECONDS)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await asyncio.to_thread(finished.wait, LONG_DEADLINE_SECONDS)


async def test_too_many_yielded_items_fail_the_call(monkeypatch: pytest.MonkeyPatch, executor: Executor) -> None:
    monkeypatch.setattr(executor_module, "MAX_RESOURCES", 100)

    def flood() -> Iterator[int]:
        while True:
            yield 1

    async def async_flood() -> AsyncIterator[int]:
        while True:
            yield 1

    for method in (flood, async_flood):
        with pytest.raises(Failed, match="yielded more than 100 items"):
            await executor.call(method, deadline=LONG_DEADLINE_SECONDS)


async def test_sync_method_that_returns_an_awaitable_is_rejected(executor: Executor) -> None:
    for method in (lambda: coroutine(1), lambda: async_generator(1)):
        with pytest.raises(PluginError, match="declare it with async def"):
            await executor.call(method, deadline=LONG_DEADLINE_SECONDS)


# --- faults that need a process restart -----------------------------------------------------------------------------


async def test_memory_exhaustion_is_reported(executor: Executor) -> None:
    with pytest.raises(PluginError, match="raising: MemoryError"):
        await executor.call(raising, MemoryError(), deadline=LONG_DEADLINE_SECONDS)
    reason = await asyncio.wait_for(executor.wait_until_broken(), LONG_DEADLINE_SECONDS)
    assert reason.startswith(f"memory limit exceeded: raising: MemoryError ({THIS_FILE.name}:")


async def test_busy_loop_is_distinguished_from_a_blocked_call(
    release: threading.Event, monkeypatch: pytest.MonkeyPatch, executor: Executor
) -> None:
    monkeypatch.setattr(executor_module, "BUSY_LOOP_SECONDS", 0.2)
    monkeypatch.setattr(executor_module, "BUSY_LOOP_CPU_SHARE", 0.02)  # A loaded host grants little CPU time.
    monkeypatch.setattr(executor_module, "ABANDONED_CHECK_INTERVAL_SECONDS", 0.01)

    def waits() -> None:
        release.wait()

    stop_events: list[threading.Event] = []
    entered = threading.Semaphore(0)

    def spins() -> None:
        stop = stop_events[-1]
        entered.release()
        while not (release.is_set() or stop.is_set()):
            pass  # spinning

    async def spins_on_the_loop() -> None:
        spins()

    broken = asyncio.ensure_future(executor.wait_until_broken())
    with pytest.raises(Timeout):
        await executor.call(waits, deadline=0.3)
    for _ in range(5):
        await asyncio.sleep(0.01)
    assert not broken.done()
    for method in (spins, spins_on_the_loop):
        stop_events.append(threading.Event())
        other = Executor("gpu", PLUGIN_ROOT)
        with pytest.raises(Timeout):
            await once_hung(other.call(method, deadline=0.05), lambda: entered.acquire(blocking=False))
        if method is spins:  # Several busy threads share one CPU.
            with pytest.raises(Timeout):
                await once_hung(other.call(method, deadline=0.05), lambda: entered.acquire(blocking=False))
        reason = await asyncio.wait_for(other.wait_until_broken(), 20)
        assert reason.startswith(f"{method.__name__} is stuck in a busy loop") and THIS_FILE.name in reason
        stop_events[-1].set()  # They would take CPU time from the next round.
    broken.cancel()


@pytest.mark.slow
async def test_a_blocked_event_loop_needs_a_restart_only_after_the_deadline_of_its_call(
    release: threading.Event, monkeypatch: pytest.MonkeyPatch, executor: Executor
) -> None:
    monkeypatch.setattr(executor_module, "LOOP_CHECK_INTERVAL_SECONDS", 0.01)
    blocked = threading.Event()

    async def blocks() -> None:
        blocked.set()
        release.wait()  # blocks the loop

    call = asyncio.ensure_future(executor.call(blocks, deadline=1.0))
    await asyncio.sleep(0)
    assert blocked.wait(LONG_DEADLINE_SECONDS)  # A call that timed out first would never begin.
    reason = await executor.wait_until_broken()
    assert call.done() and isinstance(call.exception(), Timeout)
    assert "event loop has been blocked" in reason and f":{line_of('blocks the loop')})" in reason


async def test_each_call_gets_a_new_thread_by_default(executor: Executor) -> None:
    threads = [await executor.call(threading.current_thread, deadline=LONG_DEADLINE_SECONDS) for _ in range(20)]
    assert len(set(threads)) == 20


async def test_lingering_threads_are_reused_and_then_end(executor: Executor) -> None:
    executor.threads.linger_seconds = LONG_DEADLINE_SECONDS
    threads = [await executor.call(threading.current_thread, deadline=LONG_DEADLINE_SECONDS) for _ in range(50)]
    assert len(set(threads)) < 50

    # The barrier needs a thread for each call, so every lingering one gets a call and then the shorter timeout.
    executor.threads.linger_seconds = 0.3
    barrier = threading.Barrier(len(set(threads)) + 2)
    calls = [executor.call(barrier.wait, deadline=LONG_DEADLINE_SECONDS) for _ in range(barrier.parties)]
    await asyncio.gather(*calls)
    await wait_until(lambda: not any(thread.is_alive() for thread in threads))


async def test_a_reused_thread_keeps_no_context_variable(executor: Executor) -> None:
    executor.threads.linger_seconds = 0.3
    user = ContextVar("user", default="")
    for _ in range(5):
        await executor.call(lambda: user.set("earlier"), deadline=LONG_DEADLINE_SECONDS)
        assert await executor.call(lambda: user.get() == "", deadline=LONG_DEADLINE_SECONDS)


async def test_a_result_does_not_wait_for_a_later_call_that_hangs(executor: Executor) -> None:
    executor.threads.linger_seconds = 0.3
    are_queued = threading.Event()
    release = threading.Event()
    quick = asyncio.create_task(executor.call(are_queued.wait, deadline=LONG_DEADLINE_SECONDS))
    hung = asyncio.create_task(executor.call(release.wait, deadline=LONG_DEADLINE_SECONDS))
    asyncio.get_running_loop().call_soon(are_queued.set)
    assert await quick
    release.set()
    assert await hung


async def test_a_call_for_which_no_thread_can_be_started_fails_and_never_runs(executor, monkeypatch) -> None:
    executor.threads.linger_seconds = 0.3
    release = threading.Event()
    threads = []

    def hang():
        threads.append(threading.current_thread())
        release.wait()

    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    hung = asyncio.create_task(executor.call(hang, deadline=LONG_DEADLINE_SECONDS))
    await wait_until(lambda: threads)
    with monkeypatch.context() as patch, pytest.raises(Failed, match="cannot start a thread"):
        patch.setattr(threading.Thread, "start", refuse)
        await executor.call(hang, deadline=LONG_DEADLINE_SECONDS)
    release.set()
    await hung
    await wait_until(lambda: not threads[0].is_alive())
    assert len(threads) == 1
