"""`bus.cluster` and `bus.nodes` of a blocking connection."""

from covey.components.client.blocking.methods import SyncPart, make_blocking

from .cluster import Cluster
from .nodes import Nodes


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
