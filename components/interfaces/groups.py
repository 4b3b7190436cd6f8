"""The methods and results of the service `groups`."""

from typing import Annotated, Any, Literal, Protocol

from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Maybe, Number, Result, one_of
from msgspec import UNSET

Op = Literal["join", "leave", "failed", "expel", "message", "state", "propose", "void"]
Vote = Literal["approve", "reject", "continue"]
Default = Literal["approve", "reject"]
Cursor = tuple[int, int, int]
"""A position in a group's fast messages, which is opaque to clients."""


class GroupMember(Result, frozen=True):
    """A member: the bus client `member` on `node`. `joined` is the sequence number of its join event."""

    node: int
    boot_id: str
    member: str
    joined: int


class NamedMember(GroupMember, frozen=True):
    """A member as commands print it, with the name of its node if that is known."""

    node_name: Maybe[str] = UNSET


class GroupPosition(Result, frozen=True):
    """The view and the sequence number at which a request took effect."""

    group: str
    view: int
    sequence: int


class JoinResult(GroupPosition, frozen=True):
    """A group after a join. Poll from `joined - 1` and `fast` to receive this join first."""

    joined: int
    member: GroupMember
    members: tuple[GroupMember, ...]
    state: Any
    fast: Cursor


class PolledEvent(Result, frozen=True):
    """An event of a group. `GroupEvent` describes the fields."""

    fast: bool
    kind: str
    sequence: int
    view: int
    who: tuple[GroupMember, ...]
    body: Any


class PollResult(Result, frozen=True, rename={"from_": "from"}):
    """The events after a position. Continue with `since=to` and `fast=fast`.

    `missed` counts events that are no longer available. If there are any, `members`, `view` and `state` are included.
    """

    group: str
    from_: int
    to: int
    fast: Cursor
    missed: int
    events: list[PolledEvent]
    frozen: bool
    members: Maybe[tuple[GroupMember, ...]] = UNSET
    view: Maybe[int] = UNSET
    state: Any = UNSET


class GroupSummary(Result, frozen=True):
    """A group that has members. `phase` is `idle`, `frozen` or the progress of its vote."""

    name: str
    view: int
    members: int
    sequence: int
    phase: str


class GroupDetails(Result, frozen=True):
    """A group with its members in join order. `voted` lists the operations that need a vote."""

    name: str
    view: int
    sequence: int
    members: tuple[GroupMember, ...]
    state: Any
    voted: list[str]
    fast: Cursor
    phase: str


class VoteCall(Result, frozen=True):
    """One round of a vote. A member returns `protocol`, the vote's id, and `phase`, so that a late vote is refused."""

    protocol: int
    phase: int
    phases: int
    op: str
    proposer: GroupMember
    target: GroupMember | None
    body: Any
    default: str
    deadline: Number


class AwaitedVote(Result, frozen=True):
    """The round to vote in, or None if the wait has expired."""

    vote: VoteCall | None


class CountedVote(Result, frozen=True):
    """A member's first vote in a round. None selects the default."""

    group: str
    vote: str | None


class RecordedVote(Result, frozen=True):
    """A member's vote in one round. `how` tells whether the member cast it, or why the default applied."""

    phase: int
    node: int
    member: str
    vote: Annotated[str, one_of("approve", "reject", "continue")]
    why: str
    how: str
    node_name: Maybe[str] = UNSET


class VoteTranscript(Result, frozen=True):
    """A vote that has ended."""

    protocol: int
    op: str
    proposer: GroupMember
    target: GroupMember | None
    body: Any
    phases: int
    default: Annotated[str, one_of("approve", "reject")]
    outcome: Annotated[str, one_of("decided", "rejected", "withdrawn")]
    votes: list[RecordedVote]


class GroupsMethods(Protocol):
    """The handlers are in `components/groups/service.py`."""

    # For members
    async def join(self, *, group: str, state: Any = ..., voted: tuple[Op, ...] = ...) -> JoinResult: ...
    async def leave(self, *, group: str) -> GroupPosition: ...
    async def broadcast(self, *, group: str, body: Any, fast: bool = ..., outside: bool = ...) -> GroupPosition: ...
    async def set_state(self, *, group: str, value: Any, outside: bool = ...) -> GroupPosition: ...
    async def propose(
        self,
        *,
        group: str,
        body: Any,
        phases: int = ...,
        default: Default = ...,
        deadline: float = ...,
        outside: bool = ...,
    ) -> GroupPosition: ...
    async def expel(self, *, group: str, member: str, reason: str = ..., outside: bool = ...) -> GroupPosition: ...
    async def await_vote(self, *, group: str, wait: float = ...) -> AwaitedVote: ...
    async def vote(
        self, *, group: str, protocol: int, phase: int, vote: Vote | None, why: str = ...
    ) -> CountedVote: ...

    # For observers
    async def poll(
        self,
        *,
        group: str,
        since: int | None = ...,
        wait: float = ...,
        frozen: bool | None = ...,
        fast: Cursor | None = ...,
    ) -> PollResult: ...
    async def ls(self) -> list[GroupSummary]: ...
    async def count(self) -> int: ...
    async def show(self, *, name: str) -> GroupDetails: ...
    async def transcript(self, *, name: str) -> list[VoteTranscript]: ...


call_groups = Interface("groups", GroupsMethods)
