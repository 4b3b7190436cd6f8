"""A vote function that hangs, is cancelled or returns invalid Unicode must not keep its member from later votes."""

import asyncio
import logging
from typing import Any

import pytest
from covey.components.client.groups import Group, GroupProposal
from covey.components.interfaces.groups import GroupMember, VoteCall
from msgspec.structs import replace

PROPOSER = GroupMember(1, "b", "client-1", joined=1)
VOTE_CALL = VoteCall(
    protocol=1,
    phase=1,
    phases=1,
    op="message",
    proposer=PROPOSER,
    target=None,
    body="x",
    default="reject",
    deadline=0.01,
)


async def hangs(proposal: GroupProposal) -> str:
    await asyncio.Event().wait()
    return "approve"


async def cancels(proposal: GroupProposal) -> str:
    raise asyncio.CancelledError


def surrogate(proposal: GroupProposal) -> Any:
    return "approve", "\udcff"


async def test_a_faulty_vote_function_yields_a_sendable_vote_and_leaving_cancels_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.CRITICAL)
    group: Any = Group(None, "db")  # type: ignore[arg-type]
    for vote_function, vote, reason in (
        (hangs, None, "TimeoutError: "),
        (cancels, None, "CancelledError: "),
        (surrogate, "approve", "\\udcff"),
    ):
        group._vote_function = vote_function
        assert await group._run_vote_function(VOTE_CALL) == (vote, reason)

    group._vote_function = hangs
    voting = asyncio.ensure_future(group._run_vote_function(replace(VOTE_CALL, deadline=60.0)))
    await asyncio.sleep(0)
    voting.cancel()  # The member leaves.
    with pytest.raises(asyncio.CancelledError):
        await voting
