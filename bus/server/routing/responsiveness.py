"""Finds the programs that provide a service but no longer read their messages. Pure: no I/O.

An unanswered request proves nothing, because its handler may just be slow. So the broker sends a silent provider a
*probe*, which it can answer without a handler. A provider that stays silent is *unresponsive* until its next message.

The probe is `BACKLOG` for a client that accepts it. Other clients are not probed as long as they work. They get a call
of `ping`, which every service has, only if they are silent after a caller has given up on them.

Time is counted in the broker's sweeps, so that a pause of the broker itself is not held against its clients.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from covey.bus import codec
from covey.bus.messages import BACKLOG, FIRST_RECEIPT_ID, Envelope, Kind, Role
from covey.bus.peers.endpoints import LocalClient, Output, broker_message

MAX_PROBE_SWEEPS = 2
"""The sweeps, one a second, for which a probe may stay unanswered."""


@dataclass(slots=True)
class _Silence:
    """The time since a provider's last message, which arrived at `since`."""

    since: float
    has_missed_call: bool = False
    sweeps_since_probe: int | None = None


class Responsiveness:
    """Maintains `is_unresponsive` of the local clients."""

    def __init__(self) -> None:
        self._silences: dict[LocalClient, _Silence] = {}

    def record_missed_call(self, provider: LocalClient) -> None:
        """Record that a caller has timed out or disconnected while waiting for a silent provider."""
        silence = self._silences.get(provider)
        if silence is not None:
            silence.has_missed_call = True

    def sweep(self, clients: Iterable[LocalClient], node: int) -> list[Output]:
        """Reassess the clients of this node, and return the probes to send."""
        outputs: list[Output] = []
        previous = self._silences
        self._silences = {}
        for client in clients:
            client.is_unresponsive = False
            if not client.services or client.role is Role.COMPONENT:  # The daemon supervises its components.
                continue
            silence = previous.get(client)
            if silence is None or silence.since != client.last_message_at:
                silence = _Silence(client.last_message_at)
            elif silence.sweeps_since_probe is not None:
                silence.sweeps_since_probe += 1
                client.is_unresponsive = silence.sweeps_since_probe >= MAX_PROBE_SWEEPS
            elif BACKLOG in client.accepts or silence.has_missed_call:
                silence.sweeps_since_probe = 0
                outputs += _make_probe(client, node)
            self._silences[client] = silence
        return outputs


def _make_probe(client: LocalClient, node: int) -> list[Output]:
    if BACKLOG in client.accepts:
        return broker_message(client, Envelope(Kind.CONTROL, topic=BACKLOG))
    service = client.services[0]
    # This id marks a request whose response is for the broker itself. No client can have the name `bus/probe`.
    envelope = Envelope(Kind.REQUEST, (FIRST_RECEIPT_ID,), f"bus/probe@{node}", service, f"{service}.ping")
    return broker_message(client, envelope, codec.encode({}))
