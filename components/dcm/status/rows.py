"""Builds the results of `cluster status` and `node ls`. Pure: no I/O."""

from covey.components.dcm.definitions import Replica
from covey.components.dcm.node.lifecycle_events import State
from covey.components.interfaces.health import ClusterStatus, NodeStatus, ViewSummary
from covey.components.interfaces.liveness import CurrentView, LivenessStatus
from covey.components.interfaces.registry import RegistrySummary, ServerStatus
from msgspec import UNSET

TRANSITIONAL_STATES: dict[State, str] = {
    "checking": "pending online",
    "starting": "pending online",
    "configuring": "pending online",
    "leaving": "pending offline",
}

PHASES_WITH_PRIMARY = ("reads", "writes")
"""The registry phases that require a majority. The registry notices its loss seconds before liveness does."""


def node_list(
    replica: Replica | None, view: CurrentView | None, state: State, boot_id: str, quorate: bool = True
) -> list[NodeStatus]:
    """Return the rows of `node ls`. This node's own state overrides the view while it joins or leaves."""
    if replica is None:
        return []
    members = {member.number: member for member in view.members} if view else {}
    nodes = []
    for number, node in sorted({**replica.nodes.nodes, replica.node.number: replica.node}.items()):
        member = members.get(number)
        shown_state, boot = (member.state, member.boot_id) if member else ("offline", None)
        is_own = number == replica.node.number
        if is_own:
            active = state not in ("undefined", "offline", "failed", "new")
            boot = boot_id if active else None
            is_in_view = member is not None and member.boot_id == boot_id
            if state == "leaving" or not active or not is_in_view:
                shown_state = TRANSITIONAL_STATES.get(state, "offline")
        nodes.append(
            NodeStatus(
                number=number,
                name=node.name,
                id=node.id,
                boot_id=boot,
                state=shown_state,
                addresses=list(node.addresses),
                port=node.port,
                definition_id=node.definition_id,
                labels=node.labels,
                health=UNSET if quorate or is_own else "unknown",
            )
        )
    return nodes


def cluster_status(
    replica: Replica | None,
    liveness: LivenessStatus | None,
    registry: RegistrySummary | None,
    state: State,
    reason: str,
    boot_id: str,
    enrolling: bool = False,
) -> ClusterStatus:
    """Return `cluster status` as seen from this node. Pass None for a component that did not respond."""
    view = liveness.view if liveness else None
    registry = registry or _unreachable_registry(replica)
    quorate = liveness is not None and liveness.quorate and registry.phase in PHASES_WITH_PRIMARY
    return ClusterStatus(
        name=replica.cluster.name if replica else None,
        id=replica.cluster.id if replica else None,
        quorate=quorate,
        nodes=node_list(replica, view, state, boot_id, quorate),
        registry=registry,
        view=ViewSummary(view.id, [member.number for member in view.members]) if view else ViewSummary(None, []),
        node_state=state,
        reason=reason,
        enrolling=enrolling,
    )


def _unreachable_registry(replica: Replica | None) -> RegistrySummary:
    """Return the status of a registry that does not respond. Unknown numbers are null, not 0."""
    servers = []
    if replica is not None:
        for number in replica.servers.all:
            node = replica.nodes.nodes.get(number)
            voter = number in replica.servers.servers
            servers.append(ServerStatus(number, "offline", voter, None, None, name=node.name if node else UNSET))
    return RegistrySummary(
        writable=False, phase="offline", incarnation=None, revision=None, primary=None, servers=servers
    )
