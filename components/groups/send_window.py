"""Paces the messages to one other node, so that users' groups cannot fill a slow line ahead of the system's.

A majority on a fast network commits faster than a far node can receive. Only a *window* of bytes is therefore handed to
the bus. A ping follows every `PING_BYTES`, and its response shows that everything before it has arrived. The remaining
messages wait here, where `sys.*` groups go first, and a retry is dropped while its original is pending.
Heartbeats never wait. The protocol tolerates both reordering and loss.

The coordinator retains few decisions, so a dropped announcement is usually lost to the node's members. Announcements
therefore wait for as long as the node makes progress and memory allows.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from typing import NamedTuple

import msgspec
from covey.bus.machine import Message, Send
from covey.bus.rpc.driver import Background
from covey.errors import CoveyError

from .messages import Announce, CallVote, Fast, FastSend, Fetch, FetchResponse, Heartbeat, Propose, RecoverFastResponse
from .settings import SYSTEM_PREFIX

log = logging.getLogger(__name__)

WINDOW_BYTES = 128 * 1024
"""Half a second at 2 Mbit/s. The last message may exceed it."""

PING_BYTES = WINDOW_BYTES // 4

MAX_WAIT_SECONDS = 10.0
"""The longest wait of a message that its sender retries, and of any message to a node that does not respond."""

MAX_WAITING_BYTES = 64 * 1024 * 1024


class _Pending(NamedTuple):
    effect: Send
    size: int
    retry_key: Hashable
    queued_at: float


def _is_user_data(message: Message) -> bool:
    match message:
        case Announce():
            return not message.decision.group.startswith(SYSTEM_PREFIX)
        case Propose() | FastSend() | Fast() | CallVote():
            return not message.group.startswith(SYSTEM_PREFIX)
    # A snapshot that overtook the waiting announcements would make the receiver miss their events.
    return isinstance(message, FetchResponse)


def _retry_key(message: Message) -> Hashable:
    """Return what a possibly large message has in common with its retries, or None."""
    match message:
        case Propose():
            withdrawn = sum(proposal.op == "void" for proposal in message.proposals)
            return (Propose, message.group, message.session, message.proposals[-1].number, withdrawn)
        case FastSend():
            last_number = message.messages[-1][0]
            return (FastSend, message.group, message.session, last_number)
        case CallVote():
            return (CallVote, message.term, message.group, message.protocol, message.phase)
        case Fetch():
            return (Fetch, message.term, tuple(message.versions.values()), tuple(message.fast_counts.values()))
        case FetchResponse():
            return (FetchResponse, message.term, message.session, message.request_term)
        case RecoverFastResponse():
            return (RecoverFastResponse, message.term, message.group, message.view)
    return None


class SendWindow:
    """The messages to one node. `send` hands one to the bus, and `ping` must travel behind those sent before it."""

    def __init__(
        self, send: Callable[[Send], None], ping: Callable[[], Awaitable[object]], background: Background
    ) -> None:
        self._send = send
        self._ping = ping
        self._background = background
        self._now = asyncio.get_running_loop().time
        self._system_queue: deque[_Pending] = deque()
        self._user_queue: deque[_Pending] = deque()
        self._waiting_bytes = 0
        self._unconfirmed_bytes = 0
        self._bytes_since_ping = 0
        self._pending_keys: set[Hashable] = set()

    def put(self, effect: Send) -> None:
        """Send a message now or when the window has room, unless it repeats a pending one."""
        if isinstance(effect.message, Heartbeat):
            self._send(Send(effect.to, self._adjust_heartbeat(effect.message), effect.cause))
            return
        key = _retry_key(effect.message)
        if key in self._pending_keys:
            return
        if key is not None:
            self._pending_keys.add(key)
        size = len(msgspec.msgpack.encode(effect.message))
        queue = self._user_queue if _is_user_data(effect.message) else self._system_queue
        queue.append(_Pending(effect, size, key, self._now()))
        self._waiting_bytes += size
        self._send_waiting()

    def _adjust_heartbeat(self, heartbeat: Heartbeat) -> Heartbeat:
        """Hide the announcements that a heartbeat may overtake, or the receiver would fetch a second copy of them."""
        if self._unconfirmed_bytes >= PING_BYTES:
            return msgspec.structs.replace(heartbeat, number=0)
        return heartbeat

    def _send_waiting(self) -> None:
        for queue in (self._user_queue, self._system_queue):
            if queue and self._waiting_bytes > MAX_WAITING_BYTES:
                self._drop_all(queue, f"it is more than {MAX_WAITING_BYTES >> 20} MiB behind")
        for queue in (self._system_queue, self._user_queue):
            while queue and self._unconfirmed_bytes < WINDOW_BYTES:
                pending = queue.popleft()
                is_retried = not isinstance(pending.effect.message, Announce | Fast | FetchResponse)
                if is_retried and self._is_old(pending):
                    self._drop(pending)
                else:
                    self._transmit(pending)

    def _is_old(self, pending: _Pending) -> bool:
        return self._now() - pending.queued_at > MAX_WAIT_SECONDS

    def _drop_all(self, queue: deque[_Pending], reason: str) -> None:
        """Empty a queue. The node could not apply what follows a gap, and its catch-up would wait behind that."""
        log.warning("dropped %d group messages for node %d: %s", len(queue), queue[0].effect.to.node, reason)
        while queue:
            pending = queue.popleft()
            if isinstance(pending.effect.message, FetchResponse):
                self._transmit(pending)  # It makes up for the dropped announcements, and only one waits at a time.
            else:
                self._drop(pending)

    def _drop(self, pending: _Pending) -> None:
        self._waiting_bytes -= pending.size
        self._pending_keys.discard(pending.retry_key)

    def _transmit(self, pending: _Pending) -> None:
        self._send(pending.effect)
        self._waiting_bytes -= pending.size
        self._unconfirmed_bytes += pending.size
        self._bytes_since_ping += pending.size
        if self._bytes_since_ping < PING_BYTES:
            self._pending_keys.discard(pending.retry_key)  # No ping follows, and a retry of this size is cheap.
            return
        self._background.start(self._confirm(self._bytes_since_ping, pending.retry_key), "confirm group messages")
        self._bytes_since_ping = 0

    async def _confirm(self, size: int, retry_key: Hashable) -> None:
        try:
            await self._ping()
        except CoveyError as error:  # The messages may be lost, and the protocol retries them.
            for queue in (self._user_queue, self._system_queue):
                if queue and self._is_old(queue[0]):
                    self._drop_all(queue, error.message)
        self._unconfirmed_bytes -= size
        self._pending_keys.discard(retry_key)
        self._send_waiting()
