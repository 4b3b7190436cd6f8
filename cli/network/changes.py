"""Runs the commands that change networks, subnets and addresses."""

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

from covey.cli.core.output import Block
from covey.cli.core.session import Session, run_query

if TYPE_CHECKING:
    from covey.components.interfaces.networks import (
        ChangedAddress,
        ChangedNetwork,
        ChangedSubnet,
        RemovedAddress,
        RemovedNetwork,
        RemovedSubnet,
    )

CHANGE_TIMEOUT_SECONDS = 30.0
"""The nodes may try the new routes twice before the change is written."""


def run_change[
    Outcome: ChangedAddress | ChangedNetwork | ChangedSubnet | RemovedAddress | RemovedNetwork | RemovedSubnet
](change: Callable[[Session], Awaitable[Outcome]], render: Callable[[Outcome], Iterable[Block]]) -> int:
    """Make a change, and print its result and its warnings about unconfirmed routes."""

    async def request(session: Session) -> Outcome:
        import msgspec

        result = await change(session)
        session.warnings += result.warnings or ()
        return msgspec.structs.replace(result, warnings=msgspec.UNSET)

    return run_query(request, render, timeout=CHANGE_TIMEOUT_SECONDS)
