"""The messages of groups to a node that confirms them slowly."""

import asyncio
from collections.abc import Iterator

import pytest
from covey.bus.machine import Address, Message, Send
from covey.bus.rpc.driver import Background
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.groups.messages import Announce, Decision, Event, FetchResponse, Heartbeat, Proposal, Propose
from covey.components.groups.send_window import SendWindow
from covey.errors import Unreachable

BODY = bytes(65_536)


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        yield runner


async def transmit(*bursts: list[Message], ping_fails: bool = False) -> list[Message]:
    """Send bursts a minute apart, with pings that take a second, and return what was handed to the bus."""

    async def ping() -> None:
        await asyncio.sleep(1)
        if ping_fails:
            raise Unreachable("the link is down")

    sent: list[Send] = []
    window = SendWindow(sent.append, ping, Background())
    for burst in bursts:
        for message in burst:
            window.put(Send(Address("groups", 2), message))
        await asyncio.sleep(60)
    return [effect.message for effect in sent]


def broadcasts(group: str, count: int) -> list[Message]:
    events = (Event("message", 1, 1, (), BODY),)
    return [Announce(1, number, Decision(group, number, 1, events)) for number in range(count)]


@pytest.mark.parametrize("ping_fails", [False, True])
def test_system_messages_wait_behind_one_window_only(runner: asyncio.Runner, ping_fails: bool) -> None:
    users = broadcasts("app", 10)
    system = broadcasts("sys.resources", 1)
    assert runner.run(transmit(users + system, ping_fails=ping_fails)) == users[:2] + system + users[2:]


def test_a_heartbeat_overtakes_announcements_without_revealing_them(runner: asyncio.Runner) -> None:
    users = broadcasts("app", 10)
    sent = runner.run(transmit([*users, Heartbeat(1, 10)], [Heartbeat(1, 10)]))
    assert sent == [*users[:2], Heartbeat(1, 0), *users[2:], Heartbeat(1, 10)]


def test_a_retry_is_dropped_only_while_its_original_is_pending(runner: asyncio.Runner) -> None:
    proposal = Propose("app", "b1", 1, (Proposal(1, "message", "me", body=BODY),))
    withdrawal = Propose("app", "b1", 1, (Proposal(1, "void", "me"),))
    assert runner.run(transmit([proposal, proposal, withdrawal], [proposal])) == [proposal, withdrawal, proposal]


def test_a_slow_node_gets_every_announcement_but_no_outdated_request(runner: asyncio.Runner) -> None:
    users = [*broadcasts("app", 100), FetchResponse(1, 1, 1, 100, True)]
    proposal = Propose("app", "b1", 1, (Proposal(1, "message", "me"),))
    assert runner.run(transmit([*users, proposal])) == users


def test_a_silent_node_gets_only_the_catch_up(runner: asyncio.Runner, caplog: pytest.LogCaptureFixture) -> None:
    users = broadcasts("app", 100)
    catch_up = FetchResponse(1, 1, 1, 100, True)
    *announced, last = runner.run(transmit([*users, catch_up, catch_up], ping_fails=True))
    assert announced in (users[:20], users[:22])
    assert last == catch_up
    assert "group messages for node 2: the link is down" in caplog.text


def test_an_overflow_drops_the_whole_queue(runner: asyncio.Runner, caplog: pytest.LogCaptureFixture) -> None:
    users = broadcasts("app", 1030)
    assert len(runner.run(transmit(users))) < 10
    assert "for node 2: it is more than 64 MiB behind" in caplog.text
