"""The connection that the transport and the result backend share."""

import os
from collections.abc import Callable

import covey
from kombu.transport import TRANSPORT_ALIASES

from .namespace import parse_url
from .outages import repeat

# `celery report` and `celery inspect conf` parse the URL without `broker_transport`, and kombu has no entry points.
TRANSPORT_ALIASES["covey"] = "covey:CeleryTransport"

_OUTAGES = covey.NoService, covey.NoQuorum, covey.ReadOnly

_connections: dict[str | None, covey.SyncConnection] = {}


def connect(url: str | None) -> covey.SyncConnection:
    """Return this process's connection to the node of a URL; raises NoDaemon.

    It is never closed, and connects again by itself after a fork or a restart of the node.
    """
    state = parse_url(url)[1] or os.environ.get("COVEY_STATE")
    if state not in _connections:
        # A fork could inherit a lock while it is held. Without one, a thread that loses the race drops its connection.
        _connections.setdefault(state, covey.connect_sync(state))
    return _connections[state]


def call_when_online[T](bus: covey.SyncConnection, timeout: float, operation: Callable[[], T]) -> T:
    """Repeat an idempotent operation while the node is not online or has no quorum.

    These errors come at once, and Celery's own retries hardly pause.
    """
    try:
        return repeat(operation, timeout, lambda error: isinstance(error, _OUTAGES))
    except covey.NoService as error:
        raise covey.NotOnline(f"the node in {bus.state_directory} is not online, or still starting") from error
