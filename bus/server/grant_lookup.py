"""`covey.fetch_grant`: how a component learns what `applications` allows its caller."""

from __future__ import annotations

from contextlib import suppress

from ...errors import NoService, NoVerb
from ..rpc.client import Client
from ..rpc.services.service import Request
from .grants import NO_GRANT, UNKNOWN_GRANTS_HINT, Grant
from .interface import call_broker


async def fetch_grant(bus: Client, request: Request) -> Grant:
    """Return what `applications` grants the caller of a request. Only a component's connection may ask.

    The grant ignores the caller's role, so check that first. Each call asks the caller's node, so that an edit applies
    at once. Raises NoService while that node has not joined.
    """
    grant: Grant | None = NO_GRANT
    if request.uid >= 0:  # An unknown user has the uid -1.
        with suppress(NoVerb):  # A node before release 0.4.0 lacks `BusCapability.GRANTS`, and grants nothing.
            broker = call_broker(bus, node=request.node or None)
            grant = await broker.grant_of(uid=request.uid, source=request.source)
    if grant is None:
        # A lease's holder must keep retrying while its node rejoins. It retries after NoService, but not after Denied.
        raise NoService("the caller's node does not know the cluster's applications yet", UNKNOWN_GRANTS_HINT)
    return grant
