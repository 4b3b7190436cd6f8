"""The network table in the form of the cluster file."""

from typing import Any

from covey.components.dcm.definitions import NetworkTable
from covey.components.interfaces.cluster_file import Change
from covey.components.sections.plan import Plan

from .topology import DEFAULT_NETWORK


def table_as_sections(table: NetworkTable) -> dict[str, dict[str, Any]]:
    """Return a table as the two sections. The network `default` always exists, so it appears only with priorities."""
    names = {subnet.prefix: subnet.name for subnet in table.subnets.values()}
    subnets: dict[str, Any] = {}
    for subnet in sorted(table.subnets.values(), key=lambda subnet: subnet.name):
        subnets[subnet.name] = {"prefix": subnet.prefix, "network": subnet.network}
        if subnet.hops:
            subnets[subnet.name]["hops"] = {names.get(prefix, prefix): count for prefix, count in subnet.hops.items()}
    return {
        "networks": {
            name: {"priorities": dict(sorted(network.priorities.items()))} if network.priorities else {}
            for name, network in sorted(table.networks.items())
            if name != DEFAULT_NETWORK or network.priorities
        },
        "subnets": subnets,
    }


def table_changes(old: NetworkTable, new: NetworkTable) -> list[Change]:
    """Return the differences between two tables, as changes of the two sections."""
    plan, before = Plan(), table_as_sections(old)
    for section, after in table_as_sections(new).items():
        plan.describe(section, before[section], after, None)
    return plan.changes
