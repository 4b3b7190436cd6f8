"""The advice for an operator whose cluster has lost its quorum."""

import shlex
from collections.abc import Sequence

from covey.components.interfaces.failover import (
    Service,
)


def describe_way_out(services: Sequence[Service], state_dir: str, *, is_on_etcd: bool) -> str:
    """Return how to run the services again after the loss of the quorum. `state_dir` is empty without a server."""
    if is_on_etcd:
        return "bring a registry server back, or repair etcd"
    text = (
        "bring a registry server back, which after maintenance takes `covey node online` or `covey registry online`. "
        "If the others will not return, make sure that they are off, and on one remaining server run "
        f"`systemctl stop covey`, `covey registry force {shlex.quote(state_dir or 'STATE_DIR')}` and "
        "`systemctl start covey`, and then `covey cluster resume`. That loses the writes that only they had"
    )
    if not state_dir:
        text += ". If no server remains, recover from a backup with `covey registry restore`"
    if services:
        text += ". `covey failover why NAME` then says what a service still waits for"
    if any(service.replication for service in services):
        text += "; a copy that is not in sync needs `covey failover promote NAME --to NODE --accept-data-loss`"
    return text
