"""The driver meets a state machine's deadlines with few timers. The loop is a fake whose clock the test moves."""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Asked, Reply
from covey.bus.rpc.driver import Driver, PeerDecoder
from covey.bus.rpc.services.service import current_cause
from covey.errors import ReadOnly


class Timer:
    def __init__(self, at: float, call: Callable[[], None]) -> None:
        self.at, self.call, self.cancelled = at, call, False

    def cancel(self) -> None:
        self.cancelled = True


class Loop:
    def __init__(self) -> None:
        self.now = 100.0
        self.timers: list[Timer] = []
        self.timer_count = 0
        self.soon: list[Callable[[], None]] = []

    def time(self) -> float:
        return self.now

    def create_future(self) -> None:
        return None

    def call_at(self, at: float, call: Callable[[], None]) -> Timer:
        self.timer_count += 1
        self.timers.append(Timer(at, call))
        return self.timers[-1]

    def call_soon(self, call: Callable[[], None]) -> None:
        self.soon.append(call)

    def advance_to(self, end: float) -> None:
        while due := [timer for timer in self.timers if not timer.cancelled and timer.at <= end]:
            first = min(due, key=lambda timer: timer.at)
            self.timers.remove(first)
            self.now = max(self.now, first.at)
            first.call()
        self.now = end


class Machine:
    """Does nothing, and records its steps."""

    def __init__(self) -> None:
        self.deadline: float | None = None
        self.steps: list[tuple[float, Any]] = []

    def step(self, now: float, input: Any = None) -> list[Any]:
        self.steps.append((now, input))
        if input is None and self.deadline is not None and now >= self.deadline:
            self.deadline = None
        return []

    def check_invariants(self) -> None:
        pass


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Loop:
    fake = Loop()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: fake)
    return fake


def feed_with_deadline(driver: Driver, machine: Machine, deadline: float | None) -> None:
    machine.deadline = deadline
    driver.feed("something")
    machine.steps.clear()


def test_a_machine_is_stepped_once_at_its_deadline(loop: Loop) -> None:
    machine = Machine()
    feed_with_deadline(Driver(machine, lambda effect: None), machine, 101.0)
    loop.advance_to(110.0)
    assert machine.steps == [(101.0, None)]


async def test_work_at_a_deadline_is_not_part_of_the_trace_that_has_set_the_timer() -> None:
    class Poller(Machine):
        def step(self, now: float, input: Any = None) -> list[Any]:
            self.deadline = now if input else None
            return ["effect"]

    causes: asyncio.Queue[str] = asyncio.Queue()
    driver = Driver(Poller(), lambda effect: causes.put_nowait(current_cause.get()))
    with current_cause.set("client-7@1#1"):
        driver.feed("request")
    assert [await causes.get(), await causes.get()] == ["client-7@1#1", ""]


def test_a_postponed_deadline_reuses_the_timer_and_fires_on_time(loop: Loop) -> None:
    machine = Machine()
    driver = Driver(machine, lambda effect: None)
    for number in range(100):
        feed_with_deadline(driver, machine, 101.0 + number)
    assert loop.timer_count == 1
    loop.advance_to(199.0)
    assert machine.steps == []
    loop.advance_to(300.0)
    assert machine.steps == [(200.0, None)]


def test_an_advanced_deadline_fires_on_time(loop: Loop) -> None:
    machine = Machine()
    driver = Driver(machine, lambda effect: None)
    feed_with_deadline(driver, machine, 150.0)
    feed_with_deadline(driver, machine, 102.0)
    loop.advance_to(103.0)
    assert machine.steps == [(102.0, None)]


def test_a_withdrawn_deadline_does_not_fire(loop: Loop) -> None:
    machine = Machine()
    driver = Driver(machine, lambda effect: None)
    feed_with_deadline(driver, machine, 101.0)
    feed_with_deadline(driver, machine, None)
    loop.advance_to(200.0)
    assert machine.steps == []
    feed_with_deadline(driver, machine, 201.0)
    loop.advance_to(300.0)
    assert machine.steps == [(201.0, None)]


def test_more_input_does_not_postpone_an_overdue_deadline(loop: Loop) -> None:
    machine = Machine()
    driver = Driver(machine, lambda effect: None)
    for _ in range(3):
        loop.now += 1
        feed_with_deadline(driver, machine, 99.0)
    assert [timer.at for timer in loop.timers if not timer.cancelled] == [101.0]


def test_a_timer_that_fires_early_causes_no_busy_loop(loop: Loop) -> None:
    machine = Machine()
    driver = Driver(machine, lambda effect: None)
    feed_with_deadline(driver, machine, 101.0004)
    (timer,) = loop.timers
    loop.now = 101.0
    timer.call()
    assert machine.steps == [(101.0004, None)] and loop.timer_count == 1
    driver.feed("something")
    assert machine.steps[-1] == (101.0004, "something"), "time never goes back"


def test_deadline_zero_steps_once_without_a_timer(loop: Loop) -> None:
    machine = Machine()
    driver = Driver(machine, lambda effect: None)
    feed_with_deadline(driver, machine, 150.0)
    for _ in range(3):
        feed_with_deadline(driver, machine, 0.0)
    (soon,) = loop.soon
    soon()
    assert machine.steps == [(100.0, None)] and loop.timer_count == 1
    feed_with_deadline(driver, machine, 0.0)
    assert len(loop.soon) == 2


def test_a_stopped_driver_ignores_input_and_deadlines(loop: Loop) -> None:
    machine = Machine()
    driver = Driver(machine, lambda effect: None)
    feed_with_deadline(driver, machine, 101.0)
    driver.stop()
    loop.advance_to(200.0)
    driver.feed("more")
    assert machine.steps == []


class Responder(Machine):
    """Replies at once to the request "now", and to others when it is fed their reply."""

    def step(self, now: float, input: Any = None) -> list[Any]:
        super().step(now, input)
        if isinstance(input, Asked):
            return [Reply(input.request, "at once")] if input.question == "now" else []
        return [input] if input else []


async def test_each_request_completes_once_with_its_reply_or_error() -> None:
    driver = Driver(Responder(), lambda effect: None)
    assert driver.request("now").result() == "at once"
    first, second, third, fourth = (driver.request(payload) for payload in ("a", "b", "c", "d"))
    assert not first.done()
    second.cancel()
    driver.feed(Reply(2, "a's"))
    driver.feed(Reply(2, "once more"))
    driver.feed(Reply(3, "b's, who has given up"))
    driver.feed(Reply(4, ReadOnly("not now")))
    assert first.result() == "a's" and second.cancelled()
    with pytest.raises(ReadOnly, match="not now"):
        await third
    driver.stop()
    driver.fail_pending(ReadOnly("ended"))
    with pytest.raises(ReadOnly, match="ended"):
        await fourth


def test_undecodable_messages_are_counted_and_logged_with_backoff(caplog: pytest.LogCaptureFixture) -> None:
    decoder = PeerDecoder(int)
    assert decoder.decode(msgspec.msgpack.encode(7), 3) == 7
    for body in [msgspec.msgpack.encode("seven"), b"", b"\xc1", b"\x91" * 100_000, b"\xa1\xff"] * 2:
        assert decoder.decode(body, 3) is None
    assert decoder.undecodable == {3: 10}
    assert [record.args[1] for record in caplog.records if isinstance(record.args, tuple)] == [1, 2, 4, 8]
