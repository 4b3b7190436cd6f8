"""Refuses manual changes that could give a failover service a second owner or remove one of its resources."""

from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import call_registry
from covey.components.records.failover import SERVICES, STATES
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.messages import ChangeRequest
from covey.controllers.schema.key_notation import UNIT_CLASS, names_resource
from covey.errors import NoQuorum

from .cluster_queries import ClusterQueries
from .failover_rules import affected_units, is_among_units, managed_resources, needs_check


async def check_against_failover(bus: Client, cluster: ClusterQueries, change: ChangeRequest, node: int) -> None:
    """Raise ResourceManaged if failover forbids the change on that node.

    The read is linearizable, because a node that is cut off must not act on an ownership that it has lost.
    """
    if not needs_check(change):
        return
    try:
        items = await read_prefix(bus, (SERVICES, STATES))
    except NoQuorum as error:
        message = f"cannot check whether failover manages this resource: {error.message}"
        raise NoQuorum(message, "nothing was done; see `covey registry status`") from None
    candidates = managed_resources(change.cls, items)
    if not candidates:
        return

    if change.cls == UNIT_CLASS:
        row = await cluster.show(change.cls, change.id, node, fresh=True)
        units = affected_units(row.attributes)
    else:
        row, units = await cluster.find_existing(change.cls, change.id, node), []
    node_name = (await call_registry(bus).get(key=f"{NODES_PREFIX}{node}")).value["name"]
    for resource in candidates:
        if names_resource(resource.key, row.id, row.key) or is_among_units(resource.key, units):
            resource.check(change, node_name)
