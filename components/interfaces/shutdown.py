"""What remains of a shutdown: the part of `covey cluster offline` in which failover stops its services."""

from typing import Annotated

from covey.bus.rpc.typed.results import Result, one_of


class Remainder(Result, frozen=True):
    """A service that may still be active on a node during a shutdown.

    The node's guard is at work on a *stopping* one, and has yet to begin or to confirm that for a *pending* one. The
    other states last: an operator has *paused* it, it is *blocked* by a failed stop, or the node is *silent*.
    """

    service: str
    node: str
    state: Annotated[str, one_of("stopping", "pending", "paused", "blocked", "silent")]
    message: str
