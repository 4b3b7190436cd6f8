"""Samples the job queues for `covey top`."""

from typing import TYPE_CHECKING

from covey.cli.core.session import Session
from covey.errors import CoveyError

if TYPE_CHECKING:
    from covey.components.interfaces.queue import QueueStats


async def sample_queues(session: Session, timeout: float, *, has_quorum: bool) -> list[QueueStats] | None:
    """Return the queues, or None if they are in use and cannot be read. This never starts their component."""
    from covey.components.interfaces.queue import PREFIX, call_queue

    try:
        # The component runs only once the registry has keys under its prefix. Check that first, because a call to the
        # absent component would fail, and `top` would display its own failed calls.
        keys = await session.registry(timeout=timeout).ls(prefix=PREFIX, limit=1, consistency="stale")
    except CoveyError:  # The node is offline, and nothing says that queues are used.
        return []
    if not keys.items:
        return []
    if not has_quorum:
        return None
    try:
        return (await call_queue(session, timeout=timeout).stats()).queues
    except CoveyError:
        return None
