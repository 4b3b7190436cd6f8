"""Client requests to the groups state machine. `outside` lets a non-member address a non-empty group."""

import msgspec
from covey.components.interfaces.groups import (
    AwaitedVote,
    CountedVote,
    GroupDetails,
    GroupPosition,
    GroupSummary,
    JoinResult,
    Op,
    PollResult,
    Vote,
    VoteTranscript,
)

from .messages import VoteRules


class GroupRequest[Result](msgspec.Struct, frozen=True):
    """A request that yields a `Result`."""


class JoinGroup(GroupRequest[JoinResult], frozen=True):
    """Add `client` to the group; idempotent. The first member sets `state` and the `voted` operations."""

    group: str
    client: str
    state: bytes = b""
    component: bool = False
    voted: tuple[Op, ...] = ()


class LeaveGroup(GroupRequest[GroupPosition], frozen=True):
    """End the membership of `client`."""

    group: str
    client: str


class Broadcast(GroupRequest[GroupPosition], frozen=True):
    """Send `body` to all members, durably and in total order. With `fast`, bypass the log."""

    group: str
    client: str
    body: bytes
    outside: bool = False
    fast: bool = False


class SetState(GroupRequest[GroupPosition], frozen=True):
    """Change the group's state value."""

    group: str
    client: str
    value: bytes
    outside: bool = False


class ProposeVote(GroupRequest[GroupPosition], frozen=True):
    """Put `body` to the vote of all members."""

    group: str
    client: str
    body: bytes
    rules: VoteRules
    outside: bool = False


class Expel(GroupRequest[GroupPosition], frozen=True):
    """Expel `target`, given as `CLIENT` or `CLIENT@NODE`."""

    group: str
    client: str
    target: str
    reason: bytes = b""
    outside: bool = False


class AwaitVote(GroupRequest[AwaitedVote], frozen=True):
    """Wait up to `wait` seconds for a proposal to vote on. This registers `client` as a voter."""

    group: str
    client: str
    wait: float


class CastVote(GroupRequest[CountedVote], frozen=True):
    """The vote of `client` in one phase. None selects the default."""

    group: str
    client: str
    protocol: int
    phase: int
    vote: Vote | None
    reason: str = ""


class Poll(GroupRequest[PollResult], frozen=True):
    """Wait up to `wait` seconds for events after `since` and fast messages after `fast`; None means from now.

    Returns immediately if `frozen` is given and differs from the node's state.
    """

    group: str
    since: int | None
    wait: float
    frozen: bool | None = None
    fast: tuple[int, int, int] | None = None


class Show(GroupRequest[GroupDetails], frozen=True):
    """One group as this node knows it."""

    group: str


class ListGroups(GroupRequest[list[GroupSummary]], frozen=True):
    """All groups that have members."""


class Transcript(GroupRequest[list[VoteTranscript]], frozen=True):
    """The latest votes of a group."""

    group: str


WriteRequest = JoinGroup | LeaveGroup | Broadcast | SetState | ProposeVote | Expel
"""A request that changes a group or sends to it."""
