"""`covey.fetch_grant`: how a component learns what `applications` allows its caller."""

from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import Request
from covey.errors import NoService

from .grants import NO_GRANT, UNKNOWN_GRANTS_HINT, Grant
from .interface import call_broker


async def fetch_grant(bus: Client, request: Request, *, reading: bool = False) -> Grant:
    """Return what `applications` grants the caller of a request. Only a component's connection may ask.

    The grant ignores the caller's role, so check that first. Each call asks the caller's node, so that an edit applies
    at once. Raises NoService while that node has not joined. A read-only connection has its user's grant only for
    `reading`, so set that if the request changes nothing.
    """
    grant: Grant | None = NO_GRANT
    if request.uid >= 0:  # An unknown user has the uid -1.
        source = "" if reading else request.source  # The broker uses the source only to find a read-only connection.
        grant = await call_broker(bus, node=request.node or None).grant_of(uid=request.uid, source=source)
    if grant is None:
        # A lease's holder must keep retrying while its node rejoins. It retries after NoService, but not after Denied.
        raise NoService("the caller's node does not know the cluster's grants yet", UNKNOWN_GRANTS_HINT)
    return grant
