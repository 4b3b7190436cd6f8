"""The join port: the port above the peer port, where nodes outside the cluster can call the join methods."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from covey.bus import codec
from covey.bus.messages import HELLO, Envelope, Kind
from covey.bus.transport.listener import Incoming
from covey.errors import CoveyError, Malformed

from .authorization import Authorizer
from .endpoints import count_malformed
from .inbound import InboundLinks, PortLimits

LIMITS = PortLimits(
    body_bytes=4096,
    queued_bytes=1024 * 1024,
    sessions=256,
    connections=64,
    rate=50.0,
    burst=200.0,
    read_ahead=16,
    may_pace=False,
)
"""Defining a node takes about ten messages."""


class JoinPort:
    """Accepts any key within `LIMITS`. `on_request(session, envelope, body)` receives what passes the filter."""

    def __init__(
        self,
        authorizer: Authorizer,
        on_request: Callable[[bytes, Envelope, bytes], None],
        on_gone: Callable[[bytes], None],
        on_drained: Callable[[], None],
        counters: Counter[str],
    ) -> None:
        self._authorizer = authorizer
        self._counters = counters
        self._on_request = on_request
        self._loop = asyncio.get_running_loop()
        self._inbound = InboundLinks(
            self._on_message,
            lambda key, _: on_gone(key),
            on_gone,
            counters,
            on_drained,
            authorizer.join_policy,
            LIMITS,
        )

    def listen(self, endpoints: Sequence[str]) -> None:
        """Listen; raises CoveyError if an address cannot be bound."""
        self._inbound.listen(endpoints)

    def close(self) -> None:
        """Close the port and its connections."""
        self._inbound.close()

    def send(self, session: bytes, kind: Kind, frame: bytes, body: Any) -> None:
        """Send a reply under the caller's own name; raises Overloaded, Unreachable."""
        reply = codec.decode_envelope(frame)
        route = self._authorizer.join_filter.route_reply(reply)
        if route is None:  # The filter has evicted this caller.
            self._counters["answers_unsent"] += reply.count
            return
        envelope = route[1]
        # The broker's own errors can list this node's services, which an untrusted caller must not learn.
        if envelope.kind is Kind.ERROR and envelope.source.startswith("bus@"):
            generic_error = codec.encode_error(CoveyError("the node is not available", "try again later"))
            body = codec.join_items([generic_error] * envelope.count)
        self._inbound.send(session, kind, [codec.encode_envelope(envelope), body])

    @property
    def connection_count(self) -> int:
        """The number of open connections."""
        return self._inbound.connection_count

    @property
    def session_count(self) -> int:
        """The number of sessions."""
        return len(self._inbound.public_keys())

    def _on_message(self, session: bytes, frames: list[bytes], sender: Incoming) -> None:
        """Pass on a request that the join filter allows. The filter returns a string as the reason for a refusal."""
        address = sender.host
        try:
            if len(frames) != 2:
                raise Malformed(f"{len(frames)} frames, expected 2", kind="frames")
            envelope = codec.decode_envelope(frames[0])
        except Malformed as error:
            count_malformed(self._counters, error)
            self._authorizer.record_refusal("join_malformed", address, sender.key)
            return
        if envelope.kind is Kind.CONTROL and envelope.topic == HELLO:
            return  # Every broker sends a hello first, but it has no meaning here.
        filtered = self._authorizer.join_filter.filter_request(
            self._loop.time(), session, sender.key, address, envelope
        )
        if isinstance(filtered, str):
            self._authorizer.record_refusal(filtered, address, sender.key)
        else:
            self._on_request(session, filtered, frames[1])
