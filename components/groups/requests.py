"""Client requests to the groups state machine. `outside` lets a non-member address a non-empty group."""

from __future__ import annotations

import msgspec

from .messages import Op, Vote, VoteRules


class JoinGroup(msgspec.Struct, frozen=True):
    """Add `client` to the group; idempotent. The first member sets `state` and the `voted` operations."""

    group: str
    client: str
    state: bytes = b""
    component: bool = False
    voted: tuple[Op, ...] = ()


class LeaveGroup(msgspec.Struct, frozen=True):
    """End the membership of `client`."""

    group: str
    client: str


class Broadcast(msgspec.Struct, frozen=True):
    """Send `body` to all members, durably and in total order. With `fast`, bypass the log."""

    group: str
    client: str
    body: bytes
    outside: bool = False
    fast: bool = False


class SetState(msgspec.Struct, frozen=True):
    """Change the group's state value."""

    group: str
    client: str
    value: bytes
    outside: bool = False


class ProposeVote(msgspec.Struct, frozen=True):
    """Put `body` to the vote of all members."""

    group: str
    client: str
    body: bytes
    rules: VoteRules
    outside: bool = False


class Expel(msgspec.Struct, frozen=True):
    """Expel `target`, given as `CLIENT` or `CLIENT@NODE`."""

    group: str
    client: str
    target: str
    reason: bytes = b""
    outside: bool = False


class AwaitVote(msgspec.Struct, frozen=True):
    """Wait up to `wait` seconds for a proposal to vote on. This registers `client` as a voter."""

    group: str
    client: str
    wait: float


class CastVote(msgspec.Struct, frozen=True):
    """The vote of `client` in one phase. None selects the default."""

    group: str
    client: str
    protocol: int
    phase: int
    vote: Vote | None
    reason: str = ""


class Poll(msgspec.Struct, frozen=True):
    """Wait up to `wait` seconds for events after `since` and fast messages after `fast`; None means from now.

    Returns immediately if `frozen` is given and differs from the node's state.
    """

    group: str
    since: int | None
    wait: float
    frozen: bool | None = None
    fast: tuple[int, int, int] | None = None


class Show(msgspec.Struct, frozen=True):
    """One group as this node knows it."""

    group: str


class ListGroups(msgspec.Struct, frozen=True):
    """All groups that have members."""


class Transcript(msgspec.Struct, frozen=True):
    """The latest votes of a group."""

    group: str


WriteRequest = JoinGroup | LeaveGroup | Broadcast | SetState | ProposeVote | Expel
"""A request that changes a group or sends to it."""
