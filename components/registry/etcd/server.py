"""A registry server on etcd: runs one session after another, and a `Primary` whenever it is elected."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from ....bus.machine import Message, Publish, Send
from ....bus.rpc.client import Client
from ....bus.rpc.component_context import Local
from ....bus.rpc.driver import Outbox, settle
from ....bus.rpc.retry_delay import RetryDelay, jittered
from ....bus.rpc.service import Request
from ....errors import CoveyError, NoQuorum, NotPrimary, Overloaded, Refused
from .. import messages
from ..messages import LEADING_TOPIC, Leading, Question, Together
from ..raft.states import STALE_HINT
from ..requests import queries
from ..requests.announcer import Announcer
from ..settings import FORMAT, Settings
from . import layout, progress, seeding, status
from .connection import Connection, HistoryGone, LeaseGone
from .faults import Fault
from .mirror import Mirror
from .options import Options
from .primary import NOT_OPEN, Primary
from .session import Restart, Session, load

log = logging.getLogger(__name__)

RETRY = (0.5, 2.0)
"""The first and the longest back-off between sessions after a fault, in seconds."""

SAVE = 1.0
"""Seconds between updates of the progress file."""

BRIEFLY = 1.0
"""Seconds that a shutdown waits for etcd, and a stale read for the primary's own writes."""


class EtcdEngine:
    """Implements `Engine` on etcd."""

    name = "etcd"
    format = FORMAT
    needs_request_ids = True
    damage = None

    def __init__(
        self,
        bus: Client,
        folder: Path,
        cluster_id: str,
        node: int,
        options: Options,
        leads: Callable[[Leading], None] = lambda _: None,
        settings: Settings | None = None,
    ) -> None:
        self._bus, self._folder, self._cluster_id, self._node, self._leads = bus, folder, cluster_id, node, leads
        self._settings = settings or Settings()
        self._loop = asyncio.get_running_loop()
        self._etcd = Connection(options, layout.root_of(options.prefix, cluster_id))
        self._seen = self._saved = progress.read(folder)
        self._generation = 0  # the newest that another node reported
        self._mirror: Mirror | None = None  # outlives its session, for stale reads
        self._session: Session | None = None
        self._primary: Primary | None = None
        self._fault: Fault | None = None
        self._group_formed = self._leaving = False
        self._work: set[asyncio.Task[Any]] = set()  # ends with the epoch
        self._others: set[asyncio.Task[Any]] = set()
        self._announcer = Announcer(self._settings.askers, self._settings.asker_seconds)
        self._outbox = Outbox(bus)

    # --- state ---

    @property
    def index(self) -> int:
        """The mirror's revision."""
        return 0 if self._mirror is None else self._mirror.index

    @property
    def leading(self) -> Leading:
        """The primary according to the election key."""
        session, mirror = self._session, self._mirror
        if mirror is None:
            return Leading(0, 0, "offline", False)
        holder = mirror.holder
        if session is None or holder is None or (holder.office.node == self._node and self._primary is None):
            return Leading(0, 0, "stale", False, mirror.index, mirror.gen)
        writable = holder.office.writable and not session.no_space
        phase: messages.Phase = "writes" if writable else "reads"
        return Leading(mirror.epoch, holder.office.node, phase, writable, mirror.index, mirror.gen)

    @property
    def _problem(self) -> Fault | None:
        return self._session.no_space if self._session else self._fault

    @property
    def closed_because(self) -> str:
        """Why user writes are disabled, or an empty string."""
        if self._problem:
            return self._problem.message
        if self._session is None:
            return "connecting to etcd"
        leading = self.leading
        return "" if leading.writable else NOT_OPEN if leading.primary else "no primary has been elected yet"

    def unavailable(self) -> CoveyError:
        """Return why this server knows no primary."""
        if self._problem:
            return self._problem.error()
        why = self.closed_because or f"etcd names node {self.leading.primary}, which does not respond"
        return NoQuorum(f"node {self._node} cannot reach a primary: {why}", STALE_HINT)

    async def status(self, question: messages.Status, request: Request) -> dict[str, Any]:
        """Return this server's status."""
        etcd, problem = self._etcd, self._problem
        about = {"endpoints": list(etcd.options.endpoints), "endpoint": etcd.endpoint, "prefix": etcd.root}
        return status.of(self._node, self._mirror, self.leading, self.closed_because, problem) | {
            "etcd": about | {"problem": problem and problem.plain()}
        }

    # --- sessions ---

    async def run(self) -> None:
        """Serve until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._outbox.run())
            tasks.create_task(self._save_regularly())
            self._changed()
            lease, delay = 0, RetryDelay(*RETRY)
            while True:
                try:
                    if lease:
                        await self._etcd.revoke(lease)
                    lease = 0
                    session = await self._connect()
                    delay.reset()
                    await session.run()
                except (Restart, HistoryGone, LeaseGone, NotPrimary) as reason:
                    log.info("reconnecting to etcd: %r", reason)
                except Fault as fault:
                    if self._fault is None or self._fault.kind != fault.kind:
                        log.error("%s", fault.error())
                    self._fault = fault
                if self._session is not None:
                    lease, self._seen = self._session.lease, max(self._seen, self._session.progress)
                    self._session = None
                self._changed()
                await (delay.wait() if self._fault else asyncio.sleep(jittered(0.02)))

    async def _connect(self) -> Session:
        mirror = await load(self._etcd, self._cluster_id, self._seen, self._settings)
        if mirror.gen < self._generation:
            raise Fault("obsolete", f"the cluster was restored elsewhere; the data under {self._etcd.root} is obsolete")
        if self._fault is not None:
            log.warning("etcd is usable again")
        session = Session(self._etcd, mirror, self._node, self._changed)
        session.writable, session.campaigns = self._group_formed, not self._leaving
        self._mirror, self._session, self._fault = mirror, session, None
        self._changed()
        return session

    def _changed(self) -> None:
        """Start or end this server's epoch as the election key demands, and announce the primary."""
        session, primary = self._session, self._primary
        holder = session.mirror.holder if session and session.leads else None
        if primary is not None and (holder is None or holder.created != primary.fence.created):
            self._primary = None
            primary.fence.close()
            for task in self._work:
                task.cancel()
        if session is not None and holder is not None and self._primary is None:
            primary = self._primary = Primary(session, self._bus)
            session.applied = primary.watches.wake
            log.info("this server is the primary in epoch %d", primary.fence.epoch)
            for duty in (primary.maintain(), primary.answer_challenges(), primary.leases.expire()):
                self._start(self._work, duty, partial(self._duty_ended, session))
        for effect in self._announcer.say(self.leading, self._loop.time()):
            if isinstance(effect, Send):
                self._outbox.put(effect)
            elif isinstance(effect, Publish) and effect.topic == LEADING_TOPIC:
                self._leads(effect.body)

    def _duty_ended(self, session: Session, task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and isinstance(problem := task.exception(), Exception):
            session.end(problem)

    async def _save_regularly(self) -> None:
        while True:
            await asyncio.sleep(SAVE)
            await self._save()

    async def _save(self) -> None:
        seen = max(self._seen, self._session.progress) if self._session else self._seen
        if seen > self._saved:
            try:
                await asyncio.to_thread(progress.write, self._folder, seen)
                self._saved = seen
            except OSError as why:
                log.debug("the progress file cannot be written: %s", why)

    async def leave(self) -> None:
        """Stop campaigning, and give up the election key so that another server takes over at once."""
        self._leaving = True
        if (session := self._session) is not None:
            session.campaigns = False
            with contextlib.suppress(Fault, TimeoutError):
                async with asyncio.timeout(BRIEFLY):
                    await self._etcd.revoke(session.lease)

    async def close(self) -> None:
        """Fail pending requests and disconnect."""
        await self._save()
        self._session = None
        tasks = [*self._work, *self._others]
        self._changed()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._etcd.close()

    # --- requests ---

    def ask(self, question: Any, request: Request) -> asyncio.Future[Any]:
        """Execute a request. Fails with NotPrimary if it requires the primary."""
        answer: asyncio.Future[Any] = self._loop.create_future()
        self.put(question, request.cause, partial(settle, answer))
        return answer

    def put(self, question: Question | Together, cause: str, answered: Callable[[Any], None]) -> None:
        """Like `ask`, but pass the result or CoveyError to `answered`."""
        primary = self._primary
        if isinstance(question, Together):
            self._put_all(question.transactions, cause, answered)
        elif isinstance(question, messages.Get | messages.List) and question.consistency == "stale":
            if self._mirror is None:
                answered(NotPrimary(f"node {self._node} has no data: {self.closed_because}", primary=0))
            else:
                self._start(self._others, self._stale(question), partial(self._done, answered))
        elif primary is None:
            answered(self._not_primary(False))
        elif isinstance(question, messages.HandOver):
            self._start(self._others, self._hand_over(primary, question.to), partial(self._done, answered))
        elif len(self._work) >= self._settings.proposals + self._settings.watches:
            answered(Overloaded(f"{len(self._work)} requests are already waiting for etcd", "try again in a moment"))
        else:
            self._start(self._work, primary.execute(question), partial(self._done, answered))

    def _put_all(self, questions: list[messages.Transact], cause: str, answered: Callable[[Any], None]) -> None:
        results: dict[int, Any] = {}

        def one(place: int, result: Any) -> None:
            results[place] = result
            if len(results) == len(questions):
                answered([results[each] for each in range(len(questions))])

        for place, question in enumerate(questions):
            self.put(question, cause, partial(one, place))

    def _start(
        self, tasks: set[asyncio.Task[Any]], work: Coroutine[Any, Any, Any], done: Callable[[asyncio.Task[Any]], None]
    ) -> None:
        task = self._loop.create_task(work)
        tasks.add(task)
        task.add_done_callback(done)
        task.add_done_callback(tasks.discard)

    def _done(self, answered: Callable[[Any], None], task: asyncio.Task[Any]) -> None:
        result = self._not_primary(True) if task.cancelled() else task.exception() or task.result()
        if isinstance(result, Fault) and result.kind == "no_space":
            result = result.error()
        elif isinstance(result, Fault):
            if self._session is not None:
                self._session.end(result)
            result = self._not_primary(True)
        answered(result)

    def _not_primary(self, in_doubt: bool) -> NotPrimary:
        primary = 0 if self.leading.primary == self._node else self.leading.primary
        who = f"the primary is node {primary}" if primary else self.closed_because or "no primary is known"
        text = f"node {self._node} is not the primary registry server; {who}"
        return NotPrimary(text, primary=primary, in_doubt=in_doubt)

    async def _stale(self, question: messages.Get | messages.List) -> dict[str, Any]:
        if self._primary is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BRIEFLY):
                    await self._primary.fence.caught_up()
        assert self._mirror is not None
        return queries.read(self._mirror, question, self._mirror.epoch, self._settings.list_bytes)

    async def _hand_over(self, primary: Primary, to: int) -> dict[str, Any]:
        if to != self._node:
            with contextlib.suppress(NotPrimary):  # a retry of the very transaction that resigned
                await primary.servers.resign(to)
            try:
                async with asyncio.timeout(self._settings.hand_over):
                    await primary.fence.session.control.until(lambda: self.leading.epoch > primary.fence.epoch)
            except TimeoutError:
                raise Refused(f"no other server took over within {self._settings.hand_over:g} s") from None
        return {"primary": self.leading.primary, "epoch": self.leading.epoch}

    async def accept_rollback(self) -> dict[str, Any]:
        """Start a new generation from the older data that etcd was restored to."""
        if self._fault is None or self._fault.kind != "rolled_back":
            raise Refused("etcd has not been rolled back", "nothing was changed; see `covey registry status`")
        try:
            return await seeding.accept(self._etcd, self._seen, self._node, time.time())
        except Fault as fault:
            raise fault.error() from None

    # --- what the node reports ---

    def asked(self, node: int) -> None:
        """Record that a node polled for the primary."""
        self._announcer.asked(node, self._loop.time())

    def peer_down(self, node: int) -> None:
        """Report a lost link."""
        self._announcer.forget(node)
        if self._session is not None:
            self._session.doubt(node)

    def outlived(self, gen: int) -> None:
        """Report a generation seen on other nodes."""
        self._generation = max(self._generation, gen)
        if self._session is not None and self._session.mirror.gen < gen:
            self._session.end(Restart(f"another node reports generation {gen}"))

    def group_formed(self) -> None:
        """Report that this server joined `sys.registry`."""
        self._group_formed = True
        if self._session is not None:
            self._session.writable = True
            self._session.notify()

    def configure(self, local: Local) -> None:
        """Do nothing: a change of the `registry` section needs a restart."""

    def hear(self, message: Message, request: Request) -> None:
        """Ignore a Raft message, which a former server of the embedded engine may send."""

    def traffic(self) -> list[dict[str, Any]]:
        """Return nothing: there are no direct links."""
        return []
