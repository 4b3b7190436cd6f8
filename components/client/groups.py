"""The client API for groups: join, broadcast, vote and iterate over events.

Events arrive through resumable long polls, so a restart of Group Services or a reconnect neither loses nor duplicates
them. A connection is one member of a group, regardless of how many `Group` objects it creates.
"""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Self

import msgspec
from covey.bus.rpc.calls.long_polls import PollingIterator
from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import context_without_headers, housekeeping
from covey.bus.rpc.services.execution import remaining_seconds, run_cleanup
from covey.components.interfaces.groups import Cursor, Default, GroupMember, PollResult, Vote, VoteCall, call_groups
from covey.errors import (
    ConnectionLost,
    CoveyError,
    NoService,
    NotFound,
    NotMember,
    Overloaded,
    Refused,
    ServiceDied,
    Timeout,
)
from msgspec import UNSET

log = logging.getLogger(__name__)

TRANSIENT_ERRORS = (ConnectionLost, NoService, Overloaded, ServiceDied, Timeout)
"""Errors after which a poll is retried."""

POLL_SECONDS = 10.0
"""Duration of a long poll in seconds."""

RETRY_SECONDS = 0.2
"""Seconds before a failed poll is retried."""

VOTE_TIMEOUT_SECONDS = 20.0
"""Timeout in seconds for an operation that may involve a vote, in addition to the vote's own deadlines."""

VOTES = ("approve", "reject", "continue")

DEPARTURE_KINDS = ("left", "failed", "expelled")

LEAVE_TIMEOUT_SECONDS = 5.0
"""Timeout in seconds for a graceful leave. Failing that, the membership ends with the connection."""


class GroupEvent(msgspec.Struct, frozen=True):
    """A group event. All members receive the same events in the same order.

    `who` lists the members that joined, left, failed or were expelled, or else the sender or proposer. `members` and
    `view` describe the group after the event. `body` is the message, state value, proposal (`decided`, `rejected`) or
    expulsion reason. `missed` counts earlier events that were no longer available. `fast` marks a fast message, which
    is numbered within its view.
    """

    kind: str
    sequence: int
    view: int
    who: tuple[GroupMember, ...]
    body: Any
    members: tuple[GroupMember, ...]
    missed: int = 0
    fast: bool = False


class GroupProposal(msgspec.Struct, frozen=True):
    """A proposal as presented to a member in one phase of a vote.

    `kind` is `message`, `state`, `join` or `expel`. `body` is the message, value or expulsion reason, and `target` the
    member to expel. After `deadline` seconds, the default vote applies.
    """

    kind: str
    body: Any
    proposer: GroupMember
    target: GroupMember | None
    phase: int
    phases: int
    deadline: float


VoteFunction = Callable[[GroupProposal], Any]
"""A vote function, sync or async. Returns `approve`, `reject` or `continue`, or a `(vote, reason)` pair."""


class GroupEvents(PollingIterator[GroupEvent]):
    """Watches a group without joining it: `async for event in bus.group_events("db")`.

    The watch starts at the first iteration or at `begin`. `members`, `view` and `state` reflect the last event
    returned. The iteration ends with `close`, the end of an `async with` block, or the connection.
    """

    def __init__(self, bus: Client, name: str) -> None:
        super().__init__()
        self.name = name
        self.view = 0
        self.members: tuple[GroupMember, ...] = ()
        self._latest_members: dict[GroupMember, None] = {}  # The members after the last received event, in join order.
        self.state: Any = None
        self.frozen = False
        self._bus = bus
        self._since: int | None = None  # The sequence number of the last event received; None before `begin`.
        self._fast_cursor: Cursor | None = None  # The position in the fast messages, opaque here.
        self._events: deque[GroupEvent] = deque()
        self._missed = 0  # Missed events that have not been reported in a `GroupEvent` yet.

    async def _next_item(self) -> GroupEvent:
        if not self._events:
            await self._unless_closed(self._poll_for_events)
        if self._is_closed or not self._events:
            raise StopAsyncIteration
        event = self._events.popleft()
        self.members, self.view = event.members, event.view
        if event.kind == "state":
            self.state = event.body
        return event

    async def _poll_for_events(self) -> None:
        while not (self._events or self._bus.closed):
            try:
                if self._since is None:
                    await self.begin()
                response = await call_groups(self._bus, timeout=2 * POLL_SECONDS).poll(
                    group=self.name, since=self._since, wait=POLL_SECONDS, frozen=self.frozen, fast=self._fast_cursor
                )
            except TRANSIENT_ERRORS as error:
                log.debug("retrying the poll of group %s: %s", self.name, error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            self._queue_events(response)

    async def begin(self) -> None:
        """Load the group's current state and start watching from there. The group need not exist yet."""
        try:
            response = await call_groups(self._bus).show(name=self.name)
        except NoService:
            raise
        except NotFound:
            # `show` refuses a group without members, but a poll still returns its position.
            position = await call_groups(self._bus).poll(group=self.name, wait=0.0)
            self._since, self._fast_cursor = position.to, position.fast
        else:
            self._since, self._fast_cursor = response.sequence, response.fast
            self.view, self.state = response.view, response.state
            self._set_members(response.members)

    def _queue_events(self, response: PollResult) -> None:
        """Queue the events of a poll response, each with the membership that results from it."""
        gap = response.missed
        # A response may report a gap but have no event to carry the count, so the count is kept for the next event.
        missed = self._missed = self._missed + gap
        if gap:  # Events were lost, so restart from the current state, which already includes the events below.
            assert response.members is not UNSET and response.view is not UNSET
            self._set_members(response.members)
            self.view, self.state = response.view, response.state
        members = self.members
        self._since, self._fast_cursor = response.to, response.fast
        self.frozen = response.frozen
        for raw in response.events:
            if self._update_members(raw.kind, raw.who):
                members = tuple(self._latest_members)
            event = GroupEvent(raw.kind, raw.sequence, raw.view, raw.who, raw.body, members, missed, raw.fast)
            self._events.append(event)
            missed = self._missed = 0

    def _set_members(self, members: tuple[GroupMember, ...]) -> None:
        self.members = members
        self._latest_members = dict.fromkeys(self.members)

    def _update_members(self, kind: str, who: tuple[GroupMember, ...]) -> bool:
        """Apply an event to the membership and return whether that changed it."""
        before = len(self._latest_members)
        if kind == "joined":
            self._latest_members |= dict.fromkeys(who)
        elif kind in DEPARTURE_KINDS:
            for member in who:
                self._latest_members.pop(member, None)
        return len(self._latest_members) != before


class Group(GroupEvents):
    """A group membership, and an async iterator of `GroupEvent`: `async with bus.group("db") as group`.

    The first event is this member's join, unless the connection was already a member. Iteration ends when this member
    leaves, fails or is expelled.
    """

    def __init__(self, bus: Client, name: str, state: Any = b"", voted: Iterable[str] = ()) -> None:
        super().__init__(bus, name)
        self._initial_state = state
        self._voted: tuple[Any, ...] = tuple(voted)  # The service validates them.
        self._me: GroupMember | None = None
        self._vote_function: VoteFunction | None = None
        self._vote_task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        is_sent = remaining_seconds() > 0
        try:
            response = await call_groups(self._bus).join(group=self.name, state=self._initial_state, voted=self._voted)
        except Timeout, asyncio.CancelledError:
            if is_sent:  # The join may still take effect, and a leave is decided after it.
                await run_cleanup(self._request_leave())
            raise
        self._me = response.member
        # A new join is the last event, or is followed only by the initial state. Otherwise this connection was already
        # a member.
        newly_joined = response.sequence <= self._me.joined + 1
        # A new member starts just before its own join. An existing one starts at the present, which for fast messages
        # is what a cursor of None means.
        self._since = self._me.joined - 1 if newly_joined else response.sequence
        self._fast_cursor = response.fast if newly_joined else None
        self.view, self.state = response.view, response.state
        self._set_members(response.members)
        return self

    async def __aexit__(self, *_: object) -> None:
        await run_cleanup(self._leave())

    async def _leave(self) -> None:
        if self._vote_task is not None:
            self._vote_task.cancel()
            await asyncio.gather(self._vote_task, return_exceptions=True)
            self._vote_task = None
        if self._me is not None:
            await self._request_leave()
            self._me = None

    async def _request_leave(self) -> None:
        try:
            await call_groups(self._bus, timeout=LEAVE_TIMEOUT_SECONDS).leave(group=self.name)
        except NotMember:
            pass
        except CoveyError as error:
            log.warning("cannot leave group %s gracefully: %s", self.name, error)

    @property
    def me(self) -> GroupMember | None:
        """This member, or None when not in the group."""
        return self._me

    async def _next_item(self) -> GroupEvent:
        if self._me is None and not self._events:
            raise StopAsyncIteration
        event = await super()._next_item()
        if event.kind in DEPARTURE_KINDS and self._me in event.who:
            self._me = None
            self._events.clear()  # The remaining events happened after this member's departure.
        return event

    def _queue_events(self, response: PollResult) -> None:
        """Queue a response's events, or this member's failure if the group was forgotten before it read its end."""
        super()._queue_events(response)
        is_forgotten = response.view == 0 and not response.missed
        if is_forgotten and self._me is not None:
            self._events.append(GroupEvent("failed", response.to, self.view, (self._me,), None, (), missed=1))

    # --- sending -------------------------------------------------------------------------------------------------

    async def broadcast(self, body: Any, *, fast: bool = False) -> int:
        """Send a message to all members. Return its sequence number once it is durable and applied on this node.

        With `fast`, the message bypasses the log and is not durable. Fast messages are ordered and numbered separately
        within a view, and members that move to the next view together have received the same ones.

        Raises NotMember, Frozen, TooLarge, CoordinatorChanged (not delivered) or Timeout (outcome unknown).
        """
        response = await call_groups(self._bus).broadcast(group=self.name, body=body, fast=fast)
        return response.sequence

    async def set_state(self, value: Any) -> int:
        """Set the group's state value, ordered with its messages, and return the sequence number.

        Raises the same errors as `broadcast`, and Rejected if the group votes against the change.
        """
        response = await call_groups(self._bus, timeout=VOTE_TIMEOUT_SECONDS).set_state(group=self.name, value=value)
        return response.sequence

    async def propose(self, body: Any, *, phases: int = 1, default: Default = "reject", deadline: float = 5.0) -> int:
        """Put `body` to a vote of up to `phases` rounds of `deadline` seconds. Return the sequence number.

        One `reject` ends the vote. If all members approve, or the last round ends without a `reject`, they receive a
        `decided` event. `default` applies to members that do not vote.

        Raises Rejected, with the votes in `error.details["votes"]`, and the same errors as `broadcast`. It is safe to
        propose again after CoordinatorChanged.
        """
        groups = call_groups(self._bus, timeout=phases * deadline + VOTE_TIMEOUT_SECONDS)
        response = await groups.propose(
            group=self.name, body=body, phases=phases, default=default, deadline=float(deadline)
        )
        return response.sequence

    async def expel(self, member: str | GroupMember, *, reason: str = "") -> int:
        """Expel a member, given as `PARTY`, `PARTY@NODE` or an item of `members`. Return the sequence number.

        The member receives an `expelled` event with the reason, and its iteration ends. Raises NotFound or Rejected.
        """
        name = member if isinstance(member, str) else f"{member.member}@{member.node}"
        groups = call_groups(self._bus, timeout=VOTE_TIMEOUT_SECONDS)
        response = await groups.expel(group=self.name, member=name, reason=reason)
        return response.sequence

    # --- voting --------------------------------------------------------------------------------------------------

    def vote(self, judge: VoteFunction) -> VoteFunction:
        """Register this member's vote function. It is called in every phase, whether or not events are read.

        It runs on the event loop, so a slow function should be async. If it raises, or is cancelled at the deadline,
        the default vote applies.
        """
        self._vote_function = judge
        if self._vote_task is None:
            with housekeeping():
                self._vote_task = asyncio.get_running_loop().create_task(
                    self._vote_loop(), name=f"votes in {self.name}"
                )
        return judge

    async def _vote_loop(self) -> None:
        """Wait for each round of a vote and cast this member's vote, until it is no longer a member."""
        while True:
            try:
                groups = call_groups(self._bus, timeout=2 * POLL_SECONDS)
                call = (await groups.await_vote(group=self.name, wait=POLL_SECONDS)).vote
                if call is None:
                    continue
                # A task gives each vote its own copy of the context variables. Its calls are the program's own.
                vote, reason = await asyncio.create_task(
                    self._run_vote_function(call), context=context_without_headers()
                )
                await call_groups(self._bus).vote(
                    group=self.name, protocol=call.protocol, phase=call.phase, vote=vote, why=reason
                )
            except NotMember:
                return
            except Refused as error:  # The round ended before the vote arrived.
                log.info("%s", error)
            except CoveyError as error:
                log.debug("retrying the vote poll of group %s: %s", self.name, error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _run_vote_function(self, call: VoteCall) -> tuple[Vote | None, str]:
        """Return this member's vote and reason. If the vote function fails, the vote is None, the default."""
        assert self._vote_function is not None
        proposal = GroupProposal(call.op, call.body, call.proposer, call.target, call.phase, call.phases, call.deadline)
        try:
            result = self._vote_function(proposal)
            if inspect.isawaitable(result):
                # A function that hangs would otherwise keep this member from all later votes.
                async with asyncio.timeout(proposal.deadline):
                    result = await result
            vote, reason = result if isinstance(result, tuple) else (result, "")
            if vote not in VOTES:
                raise ValueError(f"invalid vote {vote!r}; expected one of {', '.join(VOTES)}")
            return vote, _escape_surrogates(str(reason))
        except (Exception, asyncio.CancelledError) as error:
            # The vote function can raise CancelledError too, for example by awaiting a cancelled task. Only the
            # cancellation of this task may end the vote loop.
            task = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise  # The member is leaving.
            log.exception("the vote function of group %s failed", self.name)
            return None, _escape_surrogates(f"{type(error).__name__}: {error}")


def _escape_surrogates(text: str) -> str:
    """Return text that can be encoded as UTF-8. A vote function's reason may contain lone surrogates."""
    return text.encode(errors="backslashreplace").decode()
