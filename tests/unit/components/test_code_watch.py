"""`CodeWatch` reports a blocked event loop and dead tasks with their source lines, and nothing that is handled."""

import asyncio
import re
import threading

import covey
import pytest
from covey.components.daemon.hosting import code_watch

HERE = r"\(at .*test_code_watch\.py:\d+\)"


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(code_watch, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(code_watch, "GIVE_UP_SECONDS", 0.01)


async def fail(text: str) -> None:
    raise ValueError(text)


async def test_only_an_unread_failure_is_reported_and_ends_the_watch() -> None:
    problems: list[str] = []
    watch = covey.CodeWatch("it", [__name__], problems.append)
    with watch.adopting():
        with pytest.raises(ValueError, match="awaited"):
            await asyncio.create_task(fail("awaited"))
        await asyncio.gather(fail("gathered"), return_exceptions=True)
        with pytest.raises(ExceptionGroup):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail("in a group"))
        kept = asyncio.create_task(fail("unread"))
    with pytest.raises(ValueError, match="unread"):
        await watch.run()
    (death,) = [problem for problem in problems if "died" in problem]
    assert kept.done() and re.fullmatch(f"a task has died: ValueError: unread {HERE}", death)


async def test_a_task_that_a_callback_starts_is_reported_but_not_vital() -> None:
    problems: asyncio.Queue[str] = asyncio.Queue()
    watch = covey.CodeWatch("it", [__name__], problems.put_nowait)
    with watch.adopting():
        asyncio.get_running_loop().call_soon(lambda: asyncio.create_task(fail("incidental")))
        assert "incidental" in await problems.get()
        vital = asyncio.create_task(fail("vital"))
    with pytest.raises(ValueError, match="vital"):
        await watch.run()
    assert vital.done()


async def test_a_blocked_loop_is_logged_while_it_is_blocked(caplog: pytest.LogCaptureFixture) -> None:
    reported = threading.Event()
    watching = asyncio.create_task(covey.CodeWatch("it", [__name__], lambda _: reported.set()).run())
    await asyncio.sleep(0)
    assert reported.wait(30)
    watching.cancel()
    assert re.search(f"it: its event loop was blocked for over .* s {HERE}", caplog.text)
