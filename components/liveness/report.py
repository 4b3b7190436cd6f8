"""Formats liveness state as JSON-compatible data."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from .failure_detector import FailureDetector
from .messages import Member
from .topology import Networks
from .views import ViewChain


def format_member(member: Member) -> dict[str, Any]:
    """One member of a view."""
    return {
        "number": member.number,
        "boot_id": member.boot_id,
        "state": member.state,
        "name": member.name,
    }


def format_time(at: float) -> str | None:
    """Format a view's time as RFC 3339, or return None if it is unknown."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z") if at else None


def format_view(chain: ViewChain) -> dict[str, Any] | None:
    """The newest view; None when the node has none yet."""
    view = chain.last
    if view is None:
        return None
    return {
        "id": list(view.id),
        "members": [format_member(m) for m in view.members],
        "hash": view.hash,
        "at": format_time(view.at),
    }


def format_views(chain: ViewChain, last: int) -> list[dict[str, Any]]:
    """Return the last views with their changes, oldest first. The oldest view's changes may be unknown."""
    rows = []
    for view in chain.views[-last:] if last > 0 else []:  # A slice from -0 would be the whole list.
        joined, left = chain.joined_and_left(view)
        rows.append(
            {
                "id": list(view.id),
                "members": [m.number for m in view.members],
                "boot_ids": [m.boot_id for m in view.members],
                "joined": [m.number for m in joined],
                "left": [m.number for m in left],
                "at": format_time(view.at),
                "hash": view.hash,
            }
        )
    return rows


def format_peers(detector: FailureDetector, now: float) -> list[dict[str, Any]]:
    """Return the state of each observed node on its best network."""
    states = ("alive", "probed", "suspect")  # The best state comes first. Among equals, the shortest silence wins.
    best: dict[int, tuple[int, float]] = {}
    for peer in detector:
        rank = (states.index(peer.state), now - peer.last_contact_at)
        best[peer.number] = min(best.get(peer.number, rank), rank)
    return [
        {"number": n, "state": states[index], "silent_s": round(silence, 3)}
        for n, (index, silence) in sorted(best.items())
    ]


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
) -> dict[str, Any]:
    """Return the response to `liveness.status`."""
    epoch, node = leader
    return {
        "state": phase,
        # A view that does not include this node may be outdated, so it is not shown.
        "view": None if phase == "outside" else format_view(chain),
        "quorate": quorate,
        "frozen": not quorate,
        "leader": {"epoch": epoch, "node": node or None},
        "leading": leading,
        "since_s": round(now - view_applied_at, 3),
        "suspects": sorted({peer.number for peer in detector if detector.is_suspected(peer.number)}),
        "networks": {name: len(nodes) for name, nodes in networks.items() if name},
        "peers": format_peers(detector, now),
        "tasks_failed": list(failed_checks),
        "late_steps": late_steps,
        "waits_s": round(max(0.0, rejoin_delay), 3),
    }
