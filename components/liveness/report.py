"""Builds the results of the liveness service from the state machine's state."""

from covey.bus.text.timestamps import format_time
from covey.components.interfaces.liveness import (
    CurrentView,
    LivenessStatus,
    ObservedPeer,
    PastView,
    ViewLeader,
    ViewMember,
)

from .failure_detector import FailureDetector
from .topology import Networks
from .views import ViewChain


def format_view(chain: ViewChain) -> CurrentView | None:
    """The newest view; None when the node has none yet."""
    view = chain.last
    if view is None:
        return None
    members = [ViewMember(member.number, member.boot_id, member.state, member.name) for member in view.members]
    return CurrentView(list(view.id), members, view.hash, format_time(view.at) if view.at else None)


def format_views(chain: ViewChain, last: int) -> list[PastView]:
    """Return the last views with their changes, oldest first. The oldest view's changes may be unknown."""
    rows = []
    for view in chain.views[-last:] if last > 0 else []:  # A slice from -0 would be the whole list.
        joined, left = chain.joined_and_left(view)
        rows.append(
            PastView(
                id=list(view.id),
                members=[m.number for m in view.members],
                boot_ids=[m.boot_id for m in view.members],
                joined=[m.number for m in joined],
                left=[m.number for m in left],
                at=format_time(view.at) if view.at else None,
                hash=view.hash,
                names={str(m.number): m.name for m in (*left, *view.members) if m.name},
            )
        )
    return rows


def format_peers(detector: FailureDetector, now: float) -> list[ObservedPeer]:
    """Return the state of each observed node on its best network."""
    states = ("alive", "probed", "suspect")  # The best state comes first. Among equals, the shortest silence wins.
    best: dict[int, tuple[int, float]] = {}
    for peer in detector:
        rank = (states.index(peer.state), now - peer.last_contact_at)
        best[peer.number] = min(best.get(peer.number, rank), rank)
    return [ObservedPeer(n, states[index], round(silence, 3)) for n, (index, silence) in sorted(best.items())]


def format_status(
    now: float,
    *,
    phase: str,
    chain: ViewChain,
    view_applied_at: float,
    quorate: bool,
    leader: tuple[int, int],
    leading: bool,
    detector: FailureDetector,
    failed_checks: tuple[str, ...],
    late_steps: int,
    networks: Networks,
    rejoin_delay: float,
) -> LivenessStatus:
    """Return the response to `liveness.status`. The service fills in its own counters."""
    epoch, node = leader
    return LivenessStatus(
        state=phase,
        # A view that does not include this node may be outdated, so it is not shown.
        view=None if phase == "outside" else format_view(chain),
        quorate=quorate,
        frozen=not quorate,
        leader=ViewLeader(epoch, node or None),
        leading=leading,
        since_s=round(now - view_applied_at, 3),
        suspects=sorted({peer.number for peer in detector if detector.is_suspected(peer.number)}),
        networks={name: len(nodes) for name, nodes in networks.items() if name},
        peers=format_peers(detector, now),
        tasks_failed=list(failed_checks),
        late_steps=late_steps,
        waits_s=round(max(0.0, rejoin_delay), 3),
        probes={},
        not_understood={},
    )
