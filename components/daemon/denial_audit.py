"""Rate-limited auditing of denied requests. An entry's `times` is the number of requests it covers."""

import asyncio
from collections import Counter

from covey.bus.messages import Envelope
from covey.bus.rpc.driver import Background
from covey.bus.rpc.services.service import role_of
from covey.bus.transport.trust import RateLimit
from covey.components.dcm.node.state import LocalNode
from covey.errors import Denied

ENTRIES_PER_SECOND, BURST_ENTRIES = 0.2, 20.0
"""Entries per second per user, and the burst size."""

MAX_TRACKED_USERS = 1000
"""Maximum number of users tracked."""


class DenialAuditor:
    """Audits requests that failed the role check."""

    def __init__(self, local_node: LocalNode) -> None:
        self._local_node = local_node
        self._background = Background()
        self._rate_limit = RateLimit(ENTRIES_PER_SECOND, BURST_ENTRIES)
        self._counts: Counter[int] = Counter()

    def record(self, envelope: Envelope, method: str) -> None:
        """Record a denied request."""
        uid, now = envelope.uid, asyncio.get_running_loop().time()
        if len(self._counts) >= MAX_TRACKED_USERS:
            self._counts.clear()
        # One envelope can stand for a batch of requests.
        self._counts[uid] += envelope.count
        if self._rate_limit.allow(now, str(uid)):
            times = self._counts.pop(uid)
            details = {"role": role_of(envelope).name.lower(), "times": times}
            write = self._local_node.audit(envelope.source, method, Denied.code, uid if uid >= 0 else None, **details)
            self._background.start(write, "audit a denied request")

    async def close(self) -> None:
        """Discard the entries that have not been written yet."""
        await self._background.close()
