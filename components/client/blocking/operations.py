"""`bus.cluster` and `bus.nodes` of a blocking connection."""

from covey.components.client.operations.cluster import Cluster
from covey.components.client.operations.nodes import Nodes

from .methods import SyncPart, make_blocking


class SyncCluster(SyncPart):
    """The blocking form of `covey.Cluster`."""

    status = make_blocking(Cluster.status)
    plan = make_blocking(Cluster.plan)
    apply = make_blocking(Cluster.apply)
    rollback = make_blocking(Cluster.rollback)


class SyncNodes(SyncPart):
    """The blocking form of `covey.Nodes`."""

    offline = make_blocking(Nodes.offline)
    online = make_blocking(Nodes.online)
    restart = make_blocking(Nodes.restart)
    undefine = make_blocking(Nodes.undefine)
