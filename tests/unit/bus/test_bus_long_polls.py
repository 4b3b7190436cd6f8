"""Which long poll is evicted at a limit, and clean-up that outlasts its caller."""

import asyncio

import pytest
from covey.bus.messages import Envelope, Kind, Role
from covey.bus.rpc.calls import long_polls
from covey.bus.rpc.calls.long_polls import LongPolls
from covey.bus.rpc.services.execution import run_cleanup


@pytest.fixture
def polls(monkeypatch: pytest.MonkeyPatch) -> LongPolls:
    monkeypatch.setattr(long_polls, "MAX_LONG_POLLS", 4)
    monkeypatch.setattr(long_polls, "MAX_LONG_POLLS_PER_CALLER", 2)
    return LongPolls()


def add(polls: LongPolls, number: int, source: str, role: Role) -> int | None:
    return polls.add(number, Envelope(Kind.REQUEST, (100 + number,), source, role=role), 0)


def test_a_full_table_evicts_the_oldest_poll_of_the_caller_with_the_most(polls: LongPolls) -> None:
    assert add(polls, 1, "app@1", Role.OPERATOR) is None
    assert [add(polls, number, "registry@2", Role.COMPONENT) for number in (2, 3, 4)] == [None] * 3
    assert add(polls, 5, "other@1", Role.OPERATOR) == 2
    polls.remove(2)
    assert (polls.find("registry@2", 102), polls.find("registry@2", 103)) == (None, 3)


def test_read_only_users_share_the_limit_of_one_caller(polls: LongPolls) -> None:
    assert [add(polls, number, f"reader-{number}@1", Role.LOOK) for number in (1, 2, 3)] == [None, None, 1]


async def test_a_cleanup_finishes_although_its_caller_is_cancelled() -> None:
    started, gate, finished = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def clean_up() -> None:
        started.set()
        await gate.wait()
        finished.set()

    caller = asyncio.create_task(run_cleanup(clean_up()))
    await started.wait()
    caller.cancel()
    await asyncio.wait([caller])
    gate.set()
    await finished.wait()
    assert caller.cancelled()
