"""Which declarations of the failover services are not in place on a node. Pure: no I/O.

Those declarations are the node's *backlog*. Failover avoids moving a service to a node that has a backlog for it.

covey does not know which files a service reads. So a service is assumed to need every declaration that has no owner in
the cluster file, or the same owner as the service. `Prerequisites` follows the same rule.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from covey.components.management.declared.node.state.workload import Workload
from covey.components.records.catch_up import Backlog

MAX_LISTED = 20
"""The declarations that a backlog names for each service."""


class BacklogBasis(NamedTuple):
    """What the registry had when the node got its assignment."""

    revision: int = 0
    service_owners: Mapping[str, str | None] = {}
    withheld: Collection[str] = ()
    """The declarations whose newest version the node does not enforce."""


def find_backlog(basis: BacklogBasis, workload: Workload) -> Backlog:
    """Return, for each failover service, up to `MAX_LISTED` declarations that this node has yet to apply.

    `basis.revision` is the registry revision of the last change to the declarations, or 0 if there has been none. If it
    is 0, or there are no services, return an empty backlog with revision 0, so that the node has no change to store.
    """
    if not basis.revision or not basis.service_owners:
        return Backlog()
    unapplied = {name for name in workload.entries if _is_unapplied(workload, name)}
    names = sorted(unapplied.union(basis.withheld))  # The node does not enforce the newest version of a withheld one.
    owners = workload.assignment.owners
    services = {}
    for service, owner in basis.service_owners.items():
        services[service] = [name for name in names if owners.get(name) in (None, owner)][:MAX_LISTED]
    return Backlog(basis.revision, services)


def _is_unapplied(workload: Workload, name: str) -> bool:
    """Return whether a declaration belongs in the backlog, because applying it is in progress or has failed.

    Removals and resources in an unknown state do not count. They may be unable to finish until the service runs on this
    node, so they must not keep the service away.
    """
    entry = workload.entries[name]
    if entry.declaration.tombstone:
        return False  # A removal may wait for a check of the running service.
    if not workload.record_of(name).has_passed:
        return True
    # A declaration that waits for another one is judged by the progress (`standing`) of that other one.
    standing = entry.wait.standing if entry.wait else entry.standing
    # An *unknown* resource may be inside the service, like a role in a database that is stopped here.
    return standing in ("busy", "failed")
