"""The inboxes of the result backend `rpc://`. A caller declares its queue on one connection, and reads it on others."""

import os
from typing import Any

import covey

from .inbox import Inbox
from .namespace import Namespace
from .replies import to_reply_exchange
from .routing import Binding


class ReplyInboxes:
    """Keeps each inbox for as long as the process lives. A forked child has none of its parent's."""

    def __init__(self) -> None:
        self._inboxes: dict[tuple[int, str], Inbox] = {}

    def __contains__(self, inbox: Inbox) -> bool:
        return inbox in self._inboxes.values()

    def find(self, queue: str) -> Inbox | None:
        """Return a queue's inbox, if this process has opened it."""
        return self._inboxes.get((os.getpid(), queue))

    def open(self, bus: covey.SyncConnection, names: Namespace, queue: str) -> None:
        """Receive a queue's replies from now on."""

        def accepts(message: dict[str, Any]) -> bool:
            return bool(message["properties"]["delivery_info"].get("routing_key") == queue)

        if not self.find(queue):
            inbox = Inbox(bus, queue, wake=lambda: None, on_overdue=lambda: None)
            binding = Binding(to_reply_exchange(queue), "direct", queue, queue)
            try:
                inbox.listen(binding, names.to_pattern(binding.exchange, queue), accepts=accepts)
            except covey.CoveyError:
                inbox.stop()
                raise
            self._inboxes[os.getpid(), queue] = inbox


reply_inboxes = ReplyInboxes()
