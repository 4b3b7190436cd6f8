"""Routes each request to the local replica or to the primary, and retries across failovers.

All attempts of a write share one request id, so it is applied at most once. Retries continue until the timeout, or
until no primary has been known for `PATIENCE` seconds. A request forwarded by another node is never forwarded again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, cast

import msgspec

from ....bus.machine import Address, Effect, Message, Notify, Publish, Received, Send
from ....bus.messages import PEER_TOPIC
from ....bus.rpc.client import Client
from ....bus.rpc.driver import Background, Driver, Outbox, settle
from ....bus.rpc.retry_delay import jittered
from ....bus.rpc.service import Request, current_cause
from ....bus.rpc.wakeups import Signal
from ....errors import (
    BadArguments,
    Busy,
    ConnectionLost,
    CoveyError,
    Damaged,
    NoQuorum,
    NoService,
    NotPrimary,
    NoVerb,
    Refused,
    RequestExpired,
    ServiceDied,
    Timeout,
    Unreachable,
)
from .. import messages
from ..messages import SERVICE, AnyMessage, FindPrimary, Leading, Question
from ..raft.peer_messages import PeerMessage, Reach
from ..requests import status
from ..settings import LEASE_FORMAT, Settings
from . import older_nodes
from .engine import Engine
from .leader_discovery import AgentMachine, AskNow, OthersKnown, ReplicaClosed, ReplicaOpened, ReplicaReported
from .remote_call import Call, RequestIds

log = logging.getLogger(__name__)
_messages = msgspec.msgpack.Decoder(AnyMessage | PeerMessage | Reach)

PATIENCE = 2.0
"""Seconds without a primary after which requests fail immediately. A failover takes less."""

FIND_TIME = 5.0
"""Timeout in seconds for a `FindPrimary` poll. A node gets one at a time, so polls do not pile up at a slow one."""

TABLE_TIME = 0.5
"""Timeout in seconds for a peer's status when the local replica's status is available."""

TURN = 2.0
"""Seconds to wait for one server before trying the next."""

DOUBT = 0.25
"""Seconds a request may be outstanding before the primary is polled."""

PAUSE = 0.05
"""Longest pause between attempts, in seconds."""

GONE = (Unreachable, ServiceDied, NoService, ConnectionLost, NotPrimary)
"""Errors that mean the primary has moved."""

AGAIN = (*GONE, Busy)
"""Errors that are retried."""

CHANGES = (
    messages.Transact,
    messages.LeasedTransact,
    messages.GrantLease,
    messages.RevokeLease,
    messages.ChangeServers,
)

READS = (messages.Get, messages.List)

IN_DOUBT = (ServiceDied, ConnectionLost, Unreachable)
"""Errors after which a write may have been applied."""


class ForwardEngine:
    """The registry as seen by one node's clients. `own` is the local replica, if there is one."""

    def __init__(
        self, bus: Client, node: int, servers: Iterable[int], cluster_id: str, settings: Settings | None = None
    ) -> None:
        servers = tuple(servers)
        self.machine = AgentMachine(node, servers, settings)
        self.own: Engine | None = None
        self.engine_name = "embedded"  # as last reported by a server, or else as configured
        self._loop = asyncio.get_running_loop()
        self._bus = bus
        self._cluster_id = cluster_id
        self._driver = Driver(self.machine, self._perform)
        self._background = Background()
        self._outbox = Outbox(bus)
        self._changed = Signal()
        self._ids = RequestIds()
        self._order = servers
        self._asking: dict[asyncio.Timeout, int] = {}  # calls at a primary, and at which
        self._polled: set[int] = set()
        self._expected = 0  # how many of these are to be answered at once: all but watches
        self._doubt: asyncio.TimerHandle | None = None
        self._told: dict[int, str] = {}  # by server: the code of the problem that was logged last

    async def run(self) -> None:
        """Follow the primary until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._driver.failed())
                tasks.create_task(self._outbox.run())
                tasks.create_task(self._hear_peers())
                self._driver.feed()
        finally:
            self._driver.stop()
            if self._doubt:
                self._doubt.cancel()
            await self._background.close()

    @property
    def known(self) -> Leading:
        """The primary as known to this node."""
        return self.machine.known

    @property
    def index(self) -> int:
        """The highest index this node knows to be committed, or 0."""
        return max(self.machine.index, self.own.index if self.own else 0)

    async def accept_rollback(self) -> dict[str, Any]:
        """Have this node's server continue from data that was restored to an older state."""
        if self.own is None:
            raise Refused(f"node {self.machine.node} is not a registry server", f"run this on one of: {self._asked()}")
        return await self.own.accept_rollback()

    def traffic(self) -> list[dict[str, Any]]:
        """Return direct-link traffic by network."""
        return self.own.traffic() if self.own else []

    def ask(self, question: Question, request: Request) -> Awaitable[Any]:
        """Route a request. Raises CoveyError. Local requests create no task, which would double the cost of a read."""
        defines = type(question) is messages.ChangeServers and question.change == "define"
        if defines and self.own is not None and self.own.format >= LEASE_FORMAT:
            return self._define(question, request)
        return self._route(question, request)

    async def _define(self, question: Any, request: Request) -> Any:
        await older_nodes.check_new_server(self._bus, question.server)
        return await self._route(question, request)

    def _route(self, question: Question, request: Request) -> Awaitable[Any]:
        own, node = self.own, self.machine.node
        if (request.service == SERVICE and request.node != node) or isinstance(question, messages.AppendSystem):
            if own is None:
                raise NotPrimary(
                    f"node {node} is not a registry server",
                    f"the primary is node {self.known.primary}" if self.known.primary else "no primary is known",
                    primary=self.known.primary,
                )
            if isinstance(question, messages.Status):
                return own.status(question, request)
            return own.ask(cast(Any, question), request)
        if isinstance(question, messages.Status):
            return self._status(question, request)
        if isinstance(question, READS) and question.consistency == "stale":
            found = own.ask(question, request) if own is not None else None
            if found is not None and not (found.done() and isinstance(found.exception(), Damaged | NotPrimary)):
                return found
            return self._stale(question, request, found)
        if own is not None and self.known.primary == node:
            return self._here(own, question, request)
        return self._linear(Call(self._bus, self._cluster_id, question, request))

    def hear(self, body: bytes, request: Request) -> bytes | None:
        """Handle a message from another node's registry. Only `FindPrimary` gets a response."""
        message = _messages.decode(body)
        if isinstance(message, Leading):
            self._driver.feed(Received(Address(request.service, request.node), message, request.cause))
        elif isinstance(message, FindPrimary):
            if self.own is not None:
                self.own.asked(request.node)
            return msgspec.msgpack.encode(self._said())
        elif self.own is not None:
            self.own.hear(message, request)
        return None

    def _said(self) -> Leading:
        """What this node tells others of who leads; a server says it of itself while it leads."""
        said = self.own.leading if self.own is not None else self.known
        return said if said.primary else self.known

    async def reach(self, *phases: str) -> None:
        """Wait until the primary is in one of these phases."""
        while self.known.phase not in phases or not self.known.primary:
            await self._changed.wait()

    def listed(self, servers: Iterable[int], others: Iterable[int] = (), order: Iterable[int] = ()) -> None:
        """Update the known servers and nodes. `order` is this node's server preference, which spreads stale reads."""
        self._order = tuple(dict.fromkeys((*order, *servers)))
        if tuple(servers) != self.machine.servers:
            self._driver.feed(messages.ServersChanged(tuple(servers)))
        self._driver.feed(OthersKnown(tuple(others)))

    # --- the own copy ---

    def copy_said(self, leading: Leading) -> None:
        """Record the primary reported by the local replica."""
        self._driver.feed(ReplicaReported(leading))

    def copy_opened(self, own: Engine) -> None:
        """Start routing to a local replica."""
        self.own = own
        self._driver.feed(ReplicaOpened())

    def copy_closed(self) -> None:
        """Stop routing to the local replica."""
        self.own = None
        self._driver.feed(ReplicaClosed())

    # --- one call ---

    def _here(self, own: Engine, question: Any, request: Request) -> asyncio.Future[Any]:
        """Execute a request locally, and forward it if leadership is lost."""
        question = self._stamped(question)
        answer = self._loop.create_future()
        own.put(question, request.cause, partial(self._answered_here, answer, question, request, self._loop.time()))
        return answer

    def write(
        self, questions: list[messages.Transact], request: Callable[[int], Request]
    ) -> asyncio.Future[Any] | None:
        """Execute a batch of transactions locally, or return None if this node is not the primary."""
        own = self.own
        if own is None or self.known.primary != self.machine.node:
            return None
        if len(self.machine.servers) > 1 or own.needs_request_ids:  # what `_stamped` does, for all at once
            new, since = self._ids.new, self.index
            questions = [msgspec.structs.replace(each, id=each.id or new(), since=since) for each in questions]
        answer = self._loop.create_future()
        written = partial(self._written, answer, questions, request, self._loop.time())
        own.put(messages.Together(questions), current_cause.get(), written)
        return answer

    def _written(
        self,
        answer: asyncio.Future[Any],
        questions: list[messages.Transact],
        request: Callable[[int], Request],
        began: float,
        found: list[Any] | CoveyError,
    ) -> None:
        if isinstance(found, CoveyError):
            found = [found] * len(questions)
        again = [place for place, one in enumerate(found) if isinstance(one, Exception) and isinstance(one, AGAIN)]
        if not again or answer.done():
            settle(answer, found)
            return
        calls = {place: Call(self._bus, self._cluster_id, questions[place], request(place), began) for place in again}
        task = self._background.start(self._go_on_with(answer, calls, found), "retry writes")
        answer.add_done_callback(lambda _: task.cancel())

    async def _go_on_with(self, answer: asyncio.Future[Any], calls: dict[int, Call], found: list[Any]) -> None:
        """Retry the failed writes of a batch, then resolve `answer`."""
        later = await asyncio.gather(*(self._finished(call, found[place]) for place, call in calls.items()))
        for place, one in zip(calls, later, strict=True):
            found[place] = one
        settle(answer, found)

    def _answered_here(
        self, answer: asyncio.Future[Any], question: Any, request: Request, began: float, found: Any
    ) -> None:
        if not isinstance(found, Exception) or not isinstance(found, AGAIN) or answer.done():
            settle(answer, found)
            return
        call = Call(self._bus, self._cluster_id, question, request, began)
        task = self._background.start(self._go_on(answer, call, found), "retry a request")
        answer.add_done_callback(lambda _: task.cancel())  # whoever asked may have given up

    async def _go_on(self, answer: asyncio.Future[Any], call: Call, problem: CoveyError) -> None:
        """Retry a request that failed locally, then resolve `answer`."""
        settle(answer, await self._finished(call, problem))

    async def _finished(self, call: Call, problem: CoveyError) -> Any:
        """Retry a request that failed locally, and return its result or error."""
        current_cause.set(call.request.cause)
        try:
            return await self._turned_away(call, self.machine.node, problem) or await self._linear(call)
        except Exception as error:
            return error

    async def _linear(self, call: Call) -> Any:
        """Send a request to the primary, retrying until the deadline."""
        own_id = False
        if not call.turned_away and isinstance(call.question, CHANGES):
            own_id = not call.question.id
            if not self.known.primary:
                await self._primary(call)  # whoever leads says how far the log is: that is what the id is stamped with
            call.question = self._stamped(call.question)
        while True:
            primary = (not call.turned_away and self.known.primary) or await self._primary(call)
            try:
                if primary == self.machine.node and self.own is not None:
                    return await self.own.ask(call.question, call.request)
                return await self._at(call, primary)
            except AGAIN as problem:
                if done := await self._turned_away(call, primary, problem):
                    return done
            except RequestExpired as problem:
                if call.doubt or not own_id:
                    raise
                # nobody has done it before: the log has grown much since this node heard last how far it is
                own_id = False
                question = msgspec.structs.replace(call.question, id=self._ids.new())
                call.question = msgspec.structs.replace(question, since=problem.details["index"])

    async def _turned_away(self, call: Call, primary: int, problem: CoveyError) -> dict[str, Any] | None:
        """Back off after a failed attempt. Return a result if a leadership transfer succeeded regardless."""
        call.turned_away = True
        if isinstance(problem, Busy):  # the change before is not committed yet, or the primary hands over first
            if call.left <= PAUSE:
                raise problem
            await self._try_again(call, primary, problem)
            return None
        if isinstance(problem, IN_DOUBT) or problem.details.get("in_doubt"):
            call.doubt = problem
        await self._try_again(call, primary, problem)
        moved = call.doubt is not None and self.known.primary not in (0, primary)
        if moved and isinstance(call.question, messages.HandOver):
            return {"primary": self.known.primary, "epoch": self.known.epoch}
        return None

    async def _at(self, call: Call, primary: int) -> Any:
        """Ask a primary; when another one is known meanwhile, do not wait for the end of the link to the old one."""
        expected = not isinstance(call.question, messages.Watch)
        self._expected += expected
        if expected and self._doubt is None:
            self._doubt = self._loop.call_later(DOUBT, self._in_doubt)
        try:
            async with asyncio.timeout(None) as limit:
                self._asking[limit] = primary
                return await call.to(primary)
        except TimeoutError:
            raise NotPrimary(
                f"node {primary} did not respond; the primary is now node {self.known.primary}", in_doubt=True
            ) from None
        except (NoVerb, BadArguments) as problem:
            raise older_nodes.explained(call.question, primary, problem) from None
        finally:
            self._asking.pop(limit, None)
            self._expected -= expected

    def _in_doubt(self) -> None:
        """Calls wait for their answers: is the primary there?"""
        self._doubt = None
        if self._expected and not self._driver.stopped:
            self._doubt = self._loop.call_later(self.machine.settings.find_interval, self._in_doubt)
            if self.machine.answered:
                self._driver.feed(AskNow())

    def _stamped(self, question: Any) -> Any:
        """Add the request id and commit index that deduplicate retries."""
        certain = len(self.machine.servers) < 2 and self.own is not None and not self.own.needs_request_ids
        if certain or type(question) not in CHANGES:
            return question
        id = question.id or self._ids.new()
        if isinstance(question, messages.Transact):
            return msgspec.structs.replace(question, id=id, since=self.index)
        return msgspec.structs.replace(question, id=id)

    async def _try_again(self, call: Call, primary: int, problem: CoveyError) -> None:
        self._unanswered(primary, problem)
        if isinstance(problem, NotPrimary | Busy):
            self._driver.feed(AskNow())
        elif self.known.primary == primary != self.machine.node and not isinstance(problem, ServiceDied | NoService):
            self._driver.feed(messages.PeerDown(primary))
        await asyncio.sleep(min(jittered(PAUSE), max(call.left, 0.0)))

    async def _primary(self, call: Call) -> int:
        """Wait for a primary; raise when none comes, or when the call's time is over."""
        while call.left > 0:
            if self.machine.following:
                return self.known.primary
            if self._hopeless:
                break
            waited = asyncio.get_running_loop().time() - (self.machine.searching_since or 0.0)
            if waited >= PATIENCE:
                break
            await self._changed.wait(min(PATIENCE - waited, call.left))
        if call.doubt and call.changing:
            why = call.doubt.message if isinstance(call.doubt, CoveyError) else str(call.doubt)
            raise Timeout(f"'{call.verb}' got no response: {why}", "it may have been applied; check before retrying")
        raise self._nobody()

    @property
    def _hopeless(self) -> bool:
        """The own copy is damaged, and there is no other server from which it could be filled."""
        alone = not set(self.machine.servers) - {self.machine.node}
        return self.own is not None and self.own.damage is not None and alone

    def _nobody(self) -> CoveyError:
        """Why no primary answers, as an error."""
        if self.own is None:
            return NoQuorum(
                f"no primary registry server is reachable; tried: {self._asked()}",
                "run `covey registry status` for details",
            )
        return (self._hopeless and self.own.damage) or self.own.unavailable()

    # --- what any server can answer ---

    async def _stale(self, question: Any, request: Request, found: asyncio.Future[Any] | None) -> Any:
        """Ask the others what the own copy could not answer; `found`: what it said."""
        call = Call(self._bus, self._cluster_id, question, request)
        answer = await self._of_anyone(call, self._order)
        if answer is not None:
            return answer
        said = found.exception() if found is not None else None
        raise said or NoQuorum(
            f"no registry server is reachable and this node has no replica; tried: {self._asked()}",
            "stale reads need a replica; retry on a registry server",
        )

    async def _status(self, question: Any, request: Request) -> Any:
        """Answer how the registry stands: the primary knows how all servers are; without one each is asked itself."""
        call = Call(self._bus, self._cluster_id, question, request)
        own = await self.own.status(question, request) if self.own is not None else None
        known, node = self.known, self.machine.node
        primary = known.primary
        if own is not None and primary == node:
            return own
        most = min(TURN, call.left / 2) if own is None else TABLE_TIME
        told = await self._said_by(call, primary, most) if primary else None
        if told is not None and told["primary"] != primary:  # it leads no more
            self._driver.feed(AskNow())
            told, primary = None, 0
        if told is None:
            servers = [server for server in self.machine.servers if server != node]
            answers = await asyncio.gather(*(self._said_by(call, server, most) for server in servers))
            said = {server: answer for server, answer in zip(servers, answers, strict=True) if answer is not None}
            if own is not None:
                said[node] = own
            told = (status.newest_of(said.values()) or self._silence()) | status.gathered(self.machine.servers, said)
        if own is None:
            self.engine_name = told.get("engine", "embedded")  # older releases have no other
            return {"engine": self.engine_name, **told}
        names = ["servers", "tolerates"]
        if primary:
            own |= {"primary": primary, "epoch": known.epoch, "phase": known.phase, "writable": known.writable}
            names.append("closed_because")
        return own | {name: told[name] for name in names}

    async def _said_by(self, call: Call, server: int, most: float) -> dict[str, Any] | None:
        """Return what a server says of how it stands, None when it does not."""
        try:
            answer: dict[str, Any] = await call.to(server, most)
        except CoveyError as problem:
            self._unanswered(server, problem)
            return None
        return answer

    async def _of_anyone(self, call: Call, order: Iterable[int]) -> Any:
        """Return what the first other server that answers says, asked in this order; None when none does."""
        asked = [server for server in dict.fromkeys(order) if server not in (0, self.machine.node)]
        for server in asked:
            try:
                return await call.to(server, float("inf") if server == asked[-1] else TURN)
            except (*GONE, Timeout, Damaged) as problem:
                self._unanswered(server, problem)
        return None

    def _silence(self) -> dict[str, Any]:
        """Return the status when no server answers, but for the servers: what nobody said is null."""
        return {
            "engine": self.engine_name,
            "phase": "offline",
            "writable": False,
            "closed_because": f"no registry server is reachable; tried: {self._asked()}",
            "incarnation": None,
            "epoch": self.known.epoch,
            "revision": None,
            "primary": None,
            "damaged": [],
            "repaired": [],
        }

    def _unanswered(self, node: int, problem: CoveyError) -> None:
        """Log why a server did not answer, once: callers may ask a hundred times a second."""
        level = logging.INFO if self._told.get(node) != problem.code else logging.DEBUG
        self._told[node] = problem.code
        log.log(level, "node %d did not respond: %s", node, problem)

    def _asked(self) -> str:
        return ", ".join(f"node {number}" for number in self.machine.servers) or "none (the server list is empty)"

    # --- the machine's orders ---

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Notify):
            if self.own is not None:
                self.own.outlived(effect.body)
        elif isinstance(effect, Send) and isinstance(effect.message, FindPrimary):
            self._background.start(self._find(effect), "find the primary")
        elif isinstance(effect, Send | Publish):
            self._outbox.put(effect)
        if isinstance(effect, Publish):
            if self.machine.following:  # not when one is lost: what was told of it still holds
                self._told.clear()
                for limit, primary in self._asking.items():
                    if primary != self.known.primary and not limit.expired():  # the call may be leaving already
                        limit.reschedule(asyncio.get_running_loop().time())
            self._changed.notify()

    async def _find(self, effect: Send) -> None:
        """Ask a node who leads. As a call: its answer comes back on the way of the question, also to a node that the
        others do not know at these addresses (a new place, or a copy of another node that must be told so)."""
        body = msgspec.msgpack.encode(effect.message)
        node = effect.to.node
        if node in self._polled:
            return
        self._polled.add(node)
        try:
            answer = await self._bus.call(SERVICE, "message", node=node, timeout=FIND_TIME, body=body)
        except CoveyError as problem:
            log.debug("polling node %d for the primary failed: %s", node, problem)  # the machine asks again
            return
        finally:
            self._polled.discard(node)
        if answer is not None:
            found: Message = _messages.decode(answer)
            self._driver.feed(Received(Address(SERVICE, node), found))

    async def _hear_peers(self) -> None:
        async with self._bus.subscribe(PEER_TOPIC) as events:
            async for event in events:
                if event.body["state"] == "down" and not event.welcome:
                    node = event.body["node"]
                    self._driver.feed(messages.PeerDown(node))
                    if self.own is not None:
                        self.own.peer_down(node)
