"""The `groups` bus service: RPC methods, and the I/O of the state machine.

The member is always the calling client on this node; no client can act for another. Bodies and state values are plain
data in the API and bytes internally.
"""

import asyncio
import logging
import time
from collections import deque
from functools import partial
from typing import Any

import msgspec
from covey.bus.codec import encode
from covey.bus.machine import Address, Effect, Notify, Publish, Received, Send
from covey.bus.messages import CLIENT_TOPIC, Role
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.driver import Background, Driver, Outbox, PeerDecoder
from covey.bus.rpc.services.service import Request, Seconds, verb
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.typed.interface import ping
from covey.bus.server.interface import call_broker
from covey.components.interfaces.groups import (
    AwaitedVote,
    CountedVote,
    Default,
    GroupDetails,
    GroupMember,
    GroupPosition,
    GroupSummary,
    JoinResult,
    Op,
    PollResult,
    Vote,
    VoteTranscript,
)
from covey.components.interfaces.liveness import call_liveness
from covey.components.liveness.messages import VIEW_TOPIC, ViewChanged
from covey.components.registry.messages import LEADING_TOPIC, AppendSystem, Leading, ReadSystem
from covey.components.registry.system_log import SystemLog, fetch_leading, parse_leading, read_nodes
from covey.errors import CoveyError, Denied, Refused

from .machine import MISSED, SYNCED, GroupsMachine
from .messages import SERVICE, ClientGone, GroupsMessage, VoteRules
from .requests import (
    AwaitVote,
    Broadcast,
    CastVote,
    Expel,
    GroupRequest,
    JoinGroup,
    LeaveGroup,
    ListGroups,
    Poll,
    ProposeVote,
    SetState,
    Show,
    Transcript,
)
from .send_window import SendWindow
from .settings import Settings

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
"""Seconds between retries."""

REFRESH_SECONDS = 5.0
"""Seconds between checks for missed primary or view events."""

PING_TIMEOUT_SECONDS = 20.0
"""Seconds after which unconfirmed messages to a node count as lost."""

MAX_QUEUED_MESSAGES = 20_000
"""Maximum messages queued for the local broker. Further ones are dropped and retried."""

MAX_GONE_CLIENTS = 1000
"""Disconnected clients that are remembered, since the event of a disconnection can overtake the client's join."""


class GroupsEngine:
    """Feeds bus events to the state machine and performs its effects."""

    def __init__(self, context: ComponentContext, settings: Settings | None = None) -> None:
        self._bus = context.bus
        self.node = context.local.node
        self._machine = GroupsMachine(self.node, context.local.boot_id, session=time.time_ns(), settings=settings)
        self._driver = Driver(self._machine, self._perform)
        self._background = Background()
        self._outbox = Outbox(context.bus, MAX_QUEUED_MESSAGES)
        self._windows: dict[int, SendWindow] = {}  # By node.
        self._decoder = PeerDecoder(GroupsMessage)
        self._log = SystemLog(context.bus)
        self._primary = 0  # The node of the registry primary, or 0 while it is unknown.
        self._view: tuple[int, int] = (0, 0)  # The id of the membership view, or (0, 0) while it is unknown.
        self._gone_clients: deque[str] = deque(maxlen=MAX_GONE_CLIENTS)
        self._late_join_ended = asyncio.Event()
        self.synced = asyncio.Event()

    async def run(self) -> None:
        """Run until cancelled or until the state machine fails."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._driver.failed())
                tasks.create_task(self._outbox.run())
                tasks.create_task(self._watch_primary())
                tasks.create_task(self._watch_views())
                tasks.create_task(self._watch_clients())
                tasks.create_task(self._fail_disconnected_after_late_joins())
                tasks.create_task(self._poll_missed_events())
                self._driver.feed()
        finally:
            self._driver.stop()
            await self._background.close()

    async def submit[T](self, operation: GroupRequest[T], cause: str) -> T:
        """Submit a request and return its result, or raise its error."""
        submit = self._driver.long_poll if isinstance(operation, Poll) else self._driver.request
        result: T = await submit(operation, cause)
        return result

    async def join(self, operation: JoinGroup, cause: str) -> JoinResult:
        """Submit a join. If a client of that name has disconnected, make sure that this is a new one."""
        try:
            return await self.submit(operation, cause)
        finally:
            if operation.client in self._gone_clients:
                self._late_join_ended.set()

    @property
    def group_count(self) -> int:
        """The number of groups in the local replica."""
        return len(self._machine.replica.groups)

    def receive(self, body: bytes, node: int, cause: str) -> None:
        """Handle a message from another node."""
        message = self._decoder.decode(body, node)
        if message is not None:
            self._driver.feed(Received(Address(SERVICE, node), message, cause))

    # --- effects of the state machine ---------------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Notify):
            self._handle_notification(effect)
        elif isinstance(effect, Send) and isinstance(effect.message, AppendSystem | ReadSystem):
            self._background.start(self._call_log(effect.message, effect.cause), "access the decision log")
        elif isinstance(effect, Send) and effect.to.node in (0, self.node):
            # A message to this node skips the bus. It is fed in later, after the current step's other effects.
            received = Received(Address(SERVICE, self.node), effect.message, effect.cause)
            asyncio.get_running_loop().call_soon(self._driver.feed, received)
        elif isinstance(effect, Send):
            self._window_for(effect.to.node).put(effect)
        elif isinstance(effect, Publish):
            self._outbox.put(effect)

    def _window_for(self, node: int) -> SendWindow:
        if node not in self._windows:
            ping_node = partial(ping, self._bus, SERVICE, node=node, timeout=PING_TIMEOUT_SECONDS)
            self._windows[node] = SendWindow(self._outbox.put, ping_node, self._background)
        return self._windows[node]

    def _handle_notification(self, notify: Notify) -> None:
        if notify.what == MISSED:
            log.warning("this node fell behind in group %s, and its members missed %d events", *notify.body)
        elif notify.what == SYNCED:
            self.synced.set()
            # The groups may list local members whose clients disconnected while this process was not running.
            self._background.start(self._fail_disconnected_members(), "look for dead members")

    async def _call_log(self, message: AppendSystem | ReadSystem, cause: str) -> None:
        response = await self._log.execute(message, cause)
        if response is not None:
            self._driver.feed(Received(Address("registry", self.node), response, cause))

    # --- inputs of the state machine ----------------------------------------------------------------------------------

    async def _watch_primary(self) -> None:
        async with self._bus.subscribe(LEADING_TOPIC) as events:
            async for event in events:
                self._feed_primary(parse_leading(event.body), event.cause)

    async def _watch_views(self) -> None:
        async with self._bus.subscribe(VIEW_TOPIC) as events:
            async for event in events:
                self._feed_view(msgspec.convert(event.body, ViewChanged), event.cause)

    async def _watch_clients(self) -> None:
        async with self._bus.subscribe(CLIENT_TOPIC) as events:
            async for event in events:
                # A retained event (`welcome`) repeats an old state. `party` is the released name for the client.
                if event.body["state"] == "gone" and not event.welcome:
                    self._gone_clients.append(event.body["party"])
                    self._driver.feed(ClientGone(event.body["party"]))
                if event.missed:  # A disconnection may be among the missed events.
                    await self._fail_disconnected_members()

    async def _fail_disconnected_after_late_joins(self) -> None:
        """After each late join, report the group members whose clients have disconnected as failed.

        A join is *late* if it ends after its client has disconnected. It may have added a member that will never leave.
        """
        while True:
            await self._late_join_ended.wait()
            self._late_join_ended.clear()
            await self._fail_disconnected_members()
            await asyncio.sleep(RETRY_SECONDS)  # Limit the rate, since each check lists the broker's clients.

    async def _poll_missed_events(self) -> None:
        """Query the primary and the view while they are unknown or the groups are frozen: events can be missed."""
        retry = RetryDelay(RETRY_SECONDS, 2 * REFRESH_SECONDS)
        while True:
            if not self._primary or self._machine.frozen or self._view == (0, 0):
                await retry.wait()
            else:
                retry.reset()
                await asyncio.sleep(REFRESH_SECONDS)
            try:
                if not self._primary or self._machine.frozen:
                    self._feed_primary(await fetch_leading(self._bus, RETRY_SECONDS), "")
                if self._view == (0, 0) or self._machine.frozen:
                    await self._query_view()
            except CoveyError as error:
                log.debug("cannot get the primary or the membership view: %s", error)

    async def _query_view(self) -> None:
        """Ask liveness for its view, and feed it in as the event that may have been missed."""
        status = await call_liveness(self._bus, timeout=RETRY_SECONDS).status()
        if view := status.view:
            fields = {"type": "ViewChanged", "id": view.id, "members": view.members, "quorate": status.quorate}
            self._feed_view(msgspec.convert(fields, ViewChanged, from_attributes=True), "")

    def _feed_primary(self, leading: Leading, cause: str) -> None:
        self._primary = leading.primary
        self._driver.feed(Received(Address("registry", self.node), leading, cause))

    def _feed_view(self, view: ViewChanged, cause: str) -> None:
        self._view = view.id
        self._driver.feed(Received(Address("liveness", self.node), view, cause))

    async def _fail_disconnected_members(self) -> None:
        """Fail the local members that are no longer on the bus, in case their disconnection was missed."""
        # The members are listed before the clients, so a member that is absent from the bus has really disconnected.
        while members := self._machine.local_members():
            try:
                status = await call_broker(self._bus).status()
            except CoveyError as error:
                log.info("cannot list the broker's clients: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            for client in sorted(members - {client.name for client in status.parties}):
                self._driver.feed(ClientGone(client))
            return


class GroupsService:
    """Process groups with ordered membership changes, messages and votes."""

    def __init__(self, engine: GroupsEngine) -> None:
        self._engine = engine

    # --- RPC methods for members ------------------------------------------------------------------------------------

    @verb(Role.OPERATOR)
    async def join(self, request: Request, *, group: str, state: Any = None, voted: tuple[Op, ...] = ()) -> JoinResult:
        """Add the caller to a group. The first member sets `state` and the operations that need a vote.

        `voted` may contain `join`, `expel` and `state`. Returns `{group, view, sequence, joined, member, members,
        state, fast}`. Poll from `joined - 1` and `fast` to receive this join first.
        """
        operation = JoinGroup(
            group, self._local_client(request), _encode_value(state), request.role >= Role.COMPONENT, voted
        )
        return await self._engine.join(operation, request.cause)

    @verb(Role.OPERATOR)
    async def leave(self, request: Request, *, group: str) -> GroupPosition:
        """Remove the caller from a group."""
        return await self._engine.submit(LeaveGroup(group, self._local_client(request)), request.cause)

    @verb(Role.OPERATOR)
    async def broadcast(
        self, request: Request, *, group: str, body: Any, fast: bool = False, outside: bool = False
    ) -> GroupPosition:
        """Send a message to all members; returns `{group, view, sequence}` once it is committed.

        With `fast`, the message bypasses the log, is not durable, and is numbered within the view. With `outside`, here
        and in other methods, a non-member can address a non-empty group.
        """
        operation = Broadcast(group, self._local_client(request), encode(body), outside, fast)
        return await self._engine.submit(operation, request.cause)

    @verb(Role.OPERATOR)
    async def set_state(self, request: Request, *, group: str, value: Any, outside: bool = False) -> GroupPosition:
        """Set the group's state value; returns `{group, view, sequence}` once it is committed."""
        operation = SetState(group, self._local_client(request), _encode_value(value), outside)
        return await self._engine.submit(operation, request.cause)

    @verb(Role.OPERATOR)
    async def propose(
        self,
        request: Request,
        *,
        group: str,
        body: Any,
        phases: int = 1,
        default: Default = "reject",
        deadline: Seconds = 5.0,
        outside: bool = False,
    ) -> GroupPosition:
        """Put a proposal to a vote; returns `{group, view, sequence}` once it is accepted.

        The vote has up to `phases` rounds of `deadline` seconds. `default` applies to members that do not vote.
        """
        rules = VoteRules(phases, default, deadline)
        operation = ProposeVote(group, self._local_client(request), encode(body), rules, outside)
        return await self._engine.submit(operation, request.cause)

    @verb(Role.OPERATOR)
    async def expel(
        self, request: Request, *, group: str, member: str, reason: str = "", outside: bool = False
    ) -> GroupPosition:
        """Expel a member (`PARTY` or `PARTY@NODE`); returns `{group, view, sequence}`."""
        operation = Expel(group, self._local_client(request), member, _encode_value(reason or None), outside)
        return await self._engine.submit(operation, request.cause)

    @verb(Role.OPERATOR, long_poll=True)
    async def await_vote(self, request: Request, *, group: str, wait: Seconds = 10.0) -> AwaitedVote:
        """Register the caller as a voter and wait up to `wait` seconds for a proposal.

        Returns `{vote}`: None, or `{protocol, phase, phases, op, proposer, target, body, default, deadline}`.
        """
        return await self._engine.submit(AwaitVote(group, self._local_client(request), wait), request.cause)

    @verb(Role.OPERATOR)
    async def vote(
        self, request: Request, *, group: str, protocol: int, phase: int, vote: Vote | None, why: str = ""
    ) -> CountedVote:
        """Vote in one phase; returns `{group, vote}`. The first vote counts, and None selects the default."""
        operation = CastVote(group, self._local_client(request), protocol, phase, vote, why)
        return await self._engine.submit(operation, request.cause)

    # --- RPC methods for observers ----------------------------------------------------------------------------------

    @verb(Role.OPERATOR, long_poll=True, read_only=True)
    async def poll(
        self,
        request: Request,
        *,
        group: str,
        since: int | None = None,
        wait: Seconds = 10.0,
        frozen: bool | None = None,
        fast: tuple[int, int, int] | None = None,
    ) -> PollResult:
        """Wait up to `wait` seconds for events after sequence `since` (default: now). Membership is not required.

        Returns `{group, from, to, fast, missed, events, frozen}`; continue with `since=to` and `fast=fast`. `missed`
        counts events that are no longer available; if any are, `members`, `view` and `state` are included. If `frozen`
        differs from the node's state, a `frozen` or `thawed` event is returned immediately.
        """
        return await self._engine.submit(Poll(group, since, wait, frozen, fast), request.cause)

    @verb(Role.LOOK, read_only=True)
    async def ls(self, request: Request) -> list[GroupSummary]:
        """List non-empty groups as `{name, view, members, sequence, phase}`, where `members` is a count."""
        return await self._engine.submit(ListGroups(), request.cause)

    @verb(Role.COMPONENT)
    def count(self) -> int:
        """Return the number of groups, including the empty ones that are not forgotten."""
        return self._engine.group_count

    @verb(Role.OPERATOR, read_only=True)
    async def show(self, request: Request, *, name: str) -> GroupDetails:
        """Return one group: `{name, view, sequence, members, state, voted, fast, phase}`."""
        return await self._engine.submit(Show(name), request.cause)

    @verb(Role.OPERATOR, read_only=True)
    async def members(self, request: Request, *, group: str) -> tuple[GroupMember, ...]:
        """List the members of a group in the order in which they joined: `{node, boot_id, member, joined}`."""
        return (await self.show(request, name=group)).members

    @verb(Role.OPERATOR, read_only=True)
    async def transcript(self, request: Request, *, name: str) -> list[VoteTranscript]:
        """List a group's recent votes, oldest first.

        Each entry is `{protocol, op, proposer, target, body, phases, default, outcome, votes}`, and each item of
        `votes` is `{phase, node, member, vote, why, how}`.
        """
        return await self._engine.submit(Transcript(name), request.cause)

    # --- RPC methods between nodes ------------------------------------------------------------------------------------

    @verb(Role.COMPONENT)
    def message(self, request: Request, *, body: bytes) -> None:
        """Deliver a message from another node's groups service."""
        if request.service != SERVICE:
            raise Denied(f"'{request.source}' may not call this method: it is reserved for the groups service")
        self._engine.receive(body, request.node, request.cause)

    def _local_client(self, request: Request) -> str:
        """Return the caller's client name, or raise Refused if it is on another node.

        A member fails when its client disconnects, and this service watches only the clients of its own broker.
        """
        if request.node != self._engine.node:
            raise Refused(
                f"the groups service of node {self._engine.node} accepts only local members, not {request.source}",
                "call the groups service on your own node",
            )
        return request.service


def _encode_value(value: Any) -> bytes:
    """Encode a state value. None and empty bytes both mean that there is no value."""
    return b"" if value is None or value == b"" else encode(value)


async def main(context: ComponentContext) -> None:
    """Start up, recording steps 9 and 12 to 14 of `covey node boot-log`, then run until cancelled."""
    await context.need("dcm.local")
    await context.refresh()
    await context.step(9, "loaded the local configuration")
    await context.need("registry.reads")
    await context.step(12, f"loaded the global configuration: {len(await read_nodes(context.bus))} nodes")
    await context.need("liveness")
    await context.step(13, "connected to liveness")
    engine = GroupsEngine(context)

    async def announce() -> None:
        await engine.synced.wait()
        await context.step(14, "ready: all groups are up to date")
        await context.ready("groups")

    async with context.bus.serve(SERVICE, GroupsService(engine)) as served, asyncio.TaskGroup() as tasks:
        served.cluster_id = context.local.cluster_id
        tasks.create_task(announce())
        await engine.run()
