"""The cluster's `applications` section on one node: resolves its users, and keeps the broker informed.

There is no copy on disk. A node that has not joined cannot know whether an entry was removed, so it grants nothing.
"""

import asyncio
from collections import defaultdict
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.server.grants import Grant
from covey.bus.server.interface import call_broker
from covey.config.local_users import uids_of

ApplicationEntries = dict[str, dict[str, Any]]
"""The section as it is stored."""


def grants_by_uid(entries: ApplicationEntries) -> dict[int, Grant]:
    """Return the grants of the users that this host has. Blocks."""
    fields: defaultdict[int, defaultdict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name, entry in sorted(entries.items()):
        for uid in {uid for user in entry["users"] for uid in uids_of(user) or ()}:
            fields[uid]["applications"].append(name)
            for field in entry.keys() & Grant.__struct_fields__:
                fields[uid][field] += entry[field]
    return {uid: msgspec.convert(dict(values), Grant) for uid, values in fields.items()}


class LocalApplications:
    """The section as this node enforces it. `entries` is None while it is unknown."""

    def __init__(self, bus: Client) -> None:
        self.entries: ApplicationEntries | None = None
        self._bus = bus
        self._lock = asyncio.Lock()
        self._sent: dict[int, Grant] | None = None
        self._is_confirmed = True  # Whether the broker is known to have `_sent`.

    async def adopt(self, entries: ApplicationEntries | None) -> None:
        """Enforce this section from now on."""
        if entries != self.entries or not self._is_confirmed:
            self.entries = entries
            await self.configure_broker()

    async def configure_broker(self, force: bool = False) -> None:
        """Look up the users, and send their grants to the broker if they have changed, or if `force` is set."""
        async with self._lock:
            is_current, self._is_confirmed = self._is_confirmed and not force, False
            grants: dict[int, Grant] | None = None
            if self.entries is not None:
                grants = await asyncio.to_thread(grants_by_uid, self.entries) if self.entries else {}
            if grants != self._sent or not is_current:
                await call_broker(self._bus).know_grants(grants=grants)
            self._sent, self._is_confirmed = grants, True
