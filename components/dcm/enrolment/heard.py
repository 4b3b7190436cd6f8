"""The members of clusters that have announced themselves to this node. Pure: no I/O."""

import msgspec
from covey.components.dcm.settings import ANNOUNCEMENT_TTL_SECONDS, MAX_HEARD_MEMBERS
from covey.config.cluster import Server

from .messages import Status


class HeardMember(msgspec.Struct, frozen=True):
    """The latest announcement from `server`. Without a proof of the secret, anyone may have sent it."""

    server: Server
    cluster_id: str
    proved: bool
    heard_at: float


class HeardMembers:
    """A member that proved the secret is remembered while it is silent, because its cluster may only be down."""

    def __init__(self) -> None:
        self._members: dict[tuple[Server, bool], HeardMember] = {}

    def add(self, member: HeardMember) -> bool:
        """Record an announcement, and return whether its sender is new."""
        # The two kinds are kept apart, so that a forged announcement cannot replace a proved one.
        key = (member.server, member.proved)
        is_new = self._members.pop(key, None) is None
        self._members[key] = member
        if len(self._members) > MAX_HEARD_MEMBERS:
            # Unproved entries are evicted first, so that a flood of them cannot push out a real member.
            del self._members[min(self._members, key=lambda key: (key[1], self._members[key].heard_at))]
        return is_new

    def current(self, now: float) -> list[HeardMember]:
        """Return the members that stand in the way of a bootstrap, by address."""
        members = (self._members[key] for key in sorted(self._members))
        return [member for member in members if member.proved or _is_recent(member, now)]

    def record_response(self, server: Server, status: Status, now: float) -> None:
        """Forget a node that responds, but has lost its state or has stopped announcing itself."""
        member = self._members.get((server, True))
        if member and not (status.holds and _is_recent(member, now)):
            del self._members[server, True]

    def other_clusters(self, cluster_id: str, now: float) -> list[str]:
        """Describe the nodes that have recently proved the secret, but are members of another cluster."""
        return [
            f"{member.server} is in {member.cluster_id}"
            for member in self.current(now)
            if member.proved and member.cluster_id != cluster_id and _is_recent(member, now)
        ]


def _is_recent(member: HeardMember, now: float) -> bool:
    return now < member.heard_at + ANNOUNCEMENT_TTL_SECONDS
