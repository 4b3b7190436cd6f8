"""Writes the router's outputs to their connections.

The outputs of a wake-up are queued and written together at its end, which saves work under load. The first call or
response of a wake-up does not wait for that: the router writes it with `try_send`, and keeps its books afterwards.
"""

import time
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from covey.bus.messages import (
    Kind,
)
from covey.bus.peers.endpoints import (
    Output,
)
from covey.errors import CoveyError

from .capture import Capture
from .routing.router import Router


class PeerPorts(Protocol):
    """What the outlet needs of the connections with other nodes."""

    def try_send(self, output: Output) -> bool:
        """Write an output if its session can take it at once, and return whether it could."""

    def send(self, output: Output) -> None:
        """Write an output, or leave it to its session; raises CoveyError."""

    def has_capacity(self, key: bytes, kind: Kind, size: int) -> bool:
        """Whether an inbound session has room for a message."""

    def count_received(self) -> None:
        """Count the traffic that has arrived since the last call."""


class Outlet:
    """The broker sets `send_local` and `peers`, whose owners need the outlet in turn."""

    send_local: Callable[[int, bytes, Any, bool], None]
    peers: PeerPorts

    def __init__(self, router: Router, capture: Capture) -> None:
        self.queued: list[Output] = []
        self._router = router
        self._capture = capture

    def try_send(self, output: Output) -> bool:
        """Write a call or a response at once, unless it must follow other outputs or wait for its link."""
        if self.queued or len(self._capture.noted) > 1:  # The message that is being routed has been noted already.
            return False
        port, key = output.connection
        if port != "local":
            return self.peers.try_send(output)
        self.send_local(key, output.frame, output.body, False)
        return True

    def flush(self) -> None:
        """Send the results of one wake-up, and record its messages."""
        if self.queued:
            outputs, self.queued = self.queued, []
            self.send(outputs)
        held_responses = self._router.exchange.responses.held
        if held_responses.queues:  # This wake-up may have brought an acknowledgement.
            self.send(held_responses.release(time.monotonic(), self.peers.has_capacity))
        if self._router.fanout.tallies_due:  # Only now is it known which of the events could not be sent.
            self.send(self._router.fanout.report_tallies())
        self._capture.store_noted()
        self.peers.count_received()

    def send(self, outputs: Iterable[Output]) -> None:
        """Write each output to its connection, then send the router's responses to those that were undeliverable."""
        follow_ups: list[Output] = []
        for output in outputs:
            port, key = output.connection
            try:
                if port == "local":
                    self.send_local(key, output.frame, output.body, output.update)
                else:
                    self.peers.send(output)
            except CoveyError as error:
                follow_ups += self._router.handle_undeliverable(output, error)
        if follow_ups:
            self.send(follow_ups)
