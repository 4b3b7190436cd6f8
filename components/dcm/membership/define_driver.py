"""Runs both sides of the define protocol against the bus, the registry and the disk."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import os
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

from ....bus.rpc.driver import Background
from ....bus.rpc.wakeups import Timer
from ....bus.transport.trust import Refusal, Refusals
from ....errors import (
    BadArguments,
    Busy,
    CompareFailed,
    CoveyError,
    Denied,
    InternalError,
    NoQuorum,
    ReadOnly,
    Refused,
    TokenNeeded,
    Unreachable,
    UsageError,
    from_wire,
)
from ...registry.keys import SERVERS_KEY
from ..definitions import Clusters, IssuedToken, NodeDefinition, PendingDefine
from ..health import checks, probes
from ..lifecycle.driver import Daemon
from ..messages import Prepared, Resolve
from ..model import exclusions, node_transactions
from ..model.endpoints import join_place, join_places, who_knows
from ..model.join_token import NONCE_BYTES, Token
from ..node.cluster_queries import ask_dcm, ask_outcome, decode, online_members, read_global, read_value
from ..node.crash_points import reached
from ..node.state import LocalNode, new_id
from ..settings import ASKED, WRITE_TIME
from . import define_coordinator as member
from . import define_participant
from .admission import AdmissionContext
from .define_validation import Looked, Request
from .definition_resolver import DefinitionResolver

log = logging.getLogger(__name__)

TELL_AGAIN = 1.0
"""Seconds between flushes of rate-limited rejections to the audit log."""

ROUNDS = 5
# after these the registry certainly did nothing
_SURE = (ReadOnly, Refused, UsageError)


class Definer:
    """Defines nodes, and lets this node be defined."""

    def __init__(self, home: LocalNode, daemon: Daemon) -> None:
        self._home = home
        self._daemon = daemon
        self.judge = DefinitionResolver(home)
        self.counters: Counter[str] = Counter()
        self._refusals = Refusals(self.counters)
        self._telling = False
        self._newcomer = define_participant.DefineNewcomer()
        self._background = Background()
        self._orders: asyncio.Queue[define_participant.Effect | asyncio.Event] = asyncio.Queue()
        self._askers: dict[int, asyncio.Future[bytes]] = {}
        self._numbers = itertools.count(1)
        self._timer = Timer(self._feed)
        self._now = asyncio.get_running_loop().time
        self._defining: set[str] = set()
        self._expected: dict[str, IssuedToken] = {}

    # --- the member -------------------------------------------------------------------------------------------

    async def define(self, request: Request) -> tuple[NodeDefinition, tuple[checks.Finding, ...]]:
        """Define a node and return it with the preflight warnings. On failure, roll back and raise."""
        if self._home.curve and (request.token is None or not request.token.key):
            raise TokenNeeded(
                f"a join token is required to define the node at {request.address}, because this cluster is encrypted",
                f"run `covey node prepare` there, then here: covey node define {request.address} --token …",
            )
        if request.address in self._defining:
            raise Busy(f"the node at {request.address} is already being defined", "wait for it to finish")
        self._defining.add(request.address)
        try:
            return await self._define(request)
        finally:
            self._defining.discard(request.address)

    async def _define(self, request: Request) -> tuple[NodeDefinition, tuple[checks.Finding, ...]]:
        here = self._home.here()
        ask = [*join_places(here.node), *who_knows(here.node, here.servers, here.nodes)]
        machine = member.DefineMember(
            request,
            transaction=new_id(),
            definition_id=new_id(),
            cluster=here.cluster,
            ask=tuple(ask[:ASKED]),
            key=self._home.key,
            nonce=os.urandom(NONCE_BYTES),
        )
        inputs: asyncio.Queue[member.Input] = asyncio.Queue()
        background = Background()
        looking = asyncio.Lock()

        async def look(effect: member.Look) -> None:
            async with looking:
                await self._carry_out(machine, effect, inputs)

        effects = machine.step(self._now(), member.Begun())
        try:
            while True:
                for effect in effects:
                    if isinstance(effect, member.Finish):
                        return _finished(effect), effect.findings
                    if isinstance(effect, member.At):
                        reached(effect.step, self._home)
                    elif not isinstance(effect, member.Look):
                        background.start(self._carry_out(machine, effect, inputs), type(effect).__name__)
                    elif not looking.locked():  # repeating a slow read of all nodes would only slow it further
                        background.start(look(effect), "Look")
                effects = machine.step(self._now(), await _next(inputs, machine.deadline, self._now()))
        finally:
            await asyncio.sleep(0)  # a last message to the new node is on its way
            await background.close()

    async def _carry_out(
        self, machine: member.DefineMember, effect: member.Effect, inputs: asyncio.Queue[member.Input]
    ) -> None:
        try:
            if isinstance(effect, member.Tell):
                where = machine.request.address
                if self._home.curve and machine.request.token is not None:
                    where = join_place(where, machine.request.token.key)
                asked = time.time()
                answer = await ask_dcm(self._home.bus, where, effect.message)
                skew = probes.skew(answer.here.clock, asked, time.time()) if isinstance(answer, Prepared) else 0.0
                inputs.put_nowait(member.Heard(answer, skew))
            elif isinstance(effect, member.Begin):
                inputs.put_nowait(await self._begin(machine.transaction, effect))
            elif isinstance(effect, member.Look):
                inputs.put_nowait(await self._look(machine.request.address, effect))
            elif isinstance(effect, member.Write):
                inputs.put_nowait(await self._write(machine, effect))
            elif isinstance(effect, member.Undo):
                await self.undo(effect.definition_id, effect.token)
                inputs.put_nowait(member.Undone())
        except CoveyError as why:
            if isinstance(effect, member.Tell):
                inputs.put_nowait(member.PeerFailed(_in_plain_words(why, machine.request.address)))
            else:
                sure = isinstance(why, _SURE) and not isinstance(why, NoQuorum)
                inputs.put_nowait(member.RegistryFailed(why, sure))

    async def _begin(self, transaction: str, effect: member.Begin) -> member.Began:
        done = await self._home.bus.call(
            "registry",
            "txn",
            **node_transactions.begin(effect.definition_id, effect.key),
            request_id=f"{transaction}-begin",
            timeout=WRITE_TIME,
        )
        if not done["succeeded"]:
            raise CompareFailed("this define has already been started", "try again")
        return member.Began(int(done["revision"]))

    async def _look(self, address: str, effect: member.Look) -> Looked:
        bus, prepared = self._home.bus, effect.prepared
        ways = probes.to_newcomer(bus, address, prepared, self._home.here().cluster.id, effect.definition_id)
        found, here = await asyncio.gather(read_global(bus, self._home.here().cluster.id), probes.here(ways))
        decision, _ = await read_value(bus, node_transactions.decision_key(effect.definition_id))
        online = frozenset(await online_members(bus))
        away = [entry.definition for entry in found.entries if entry.definition.number not in online]
        used = (await read_value(bus, node_transactions.token_key(effect.token)))[0] if effect.token else None
        ours = isinstance(used, dict) and used.get("definition_id") == effect.definition_id
        return Looked(
            found.entries,
            online,
            found.servers,
            used=used is not None and not ours,
            begun=node_transactions.standing(decision) in ("begun", "defined"),
            findings=checks.preflight(
                checks.PreflightFacts(
                    address,
                    here,
                    probes.without(prepared.here, away),
                    effect.skew,
                    prepared.addresses,
                    tuple(each for entry in found.entries for each in entry.definition.addresses),
                )
            ),
        )

    async def _write(self, machine: member.DefineMember, effect: member.Write) -> member.Wrote:
        wanted = node_transactions.define(effect.node, effect.erase, effect.begun, effect.token)
        with_exclusions = exclusions.respecting if machine.request.enrolling else exclusions.lifting
        done = await self._home.bus.call(
            "registry",
            "txn",
            **with_exclusions(wanted, effect.node),
            request_id=f"{machine.transaction}-{effect.attempt}",
            timeout=WRITE_TIME,
        )
        return member.Wrote(bool(done["succeeded"]), int(done["revision"]))

    async def undo(self, definition_id: str, token: str = "") -> None:
        """Abort a define or remove its entry. Raises if the registry does not confirm."""
        for _ in range(ROUNDS):
            _, servers_revision = await read_value(self._home.bus, SERVERS_KEY)
            found = await read_global(self._home.bus, self._home.here().cluster.id)
            entry = next((each for each in found.entries if each.definition.definition_id == definition_id), None)
            value, revision = await read_value(self._home.bus, node_transactions.decision_key(definition_id))
            if entry is not None:
                if entry.definition.number in found.servers.all:
                    return  # only its confirmation was lost: it has joined, and a voter must keep its definition
                wanted = node_transactions.undefine(entry, token)
                wanted["compare"].append({"key": SERVERS_KEY, "mod_revision": servers_revision})
            elif node_transactions.standing(value) == "begun":
                wanted = node_transactions.drop(definition_id, revision)
            else:
                return
            if (await self._home.bus.call("registry", "txn", **wanted, timeout=WRITE_TIME))["succeeded"]:
                return
        raise Busy("too many concurrent changes to roll back the define", "try again")

    # --- the new node -----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Resume pending defines, then perform effects until cancelled."""
        self._feed(
            define_participant.Restarted(tuple(value for _, value in sorted(self._home.clusters.pending.items())))
        )
        while True:
            effect = await self._orders.get()
            if isinstance(effect, asyncio.Event):
                effect.set()
                continue
            if isinstance(effect, define_participant.Ask):
                self._background.start(self._ask(effect.pending), "query the outcome of a define")
                continue
            try:
                await self._perform(effect)
            except (OSError, CoveyError) as why:
                log.exception("%s failed", type(effect).__name__)
                transaction = _transaction(effect)
                self._feed(define_participant.LocalFailed(transaction, str(why)))

    @contextmanager
    def expecting(self, token: Token) -> Iterator[None]:
        """Accept a define with this token, which is never stored, while the block runs."""
        self._expected[token.id] = IssuedToken(token.secret, token.key, -math.inf, math.inf)
        try:
            yield
        finally:
            del self._expected[token.id]

    async def forget(self, cluster_id: str) -> None:
        """Abandon the pending defines for a cluster that no longer exists."""
        self._feed(define_participant.Forgotten(cluster_id))
        done = asyncio.Event()
        self._orders.put_nowait(done)  # behind what was just ordered
        await done.wait()

    async def close(self) -> None:
        self._timer.cancel()
        await self._background.close()

    async def heard(self, body: bytes, by: str) -> bytes:
        """Handle a message from the DCM authenticated as `by` and return the response."""
        try:
            message = decode(body)
            if isinstance(message, Resolve):
                return msgspec.msgpack.encode(await self.judge.resolve(message, by))
        except BadArguments:
            await self.refused("malformed", by)
            raise
        except Denied:
            await self.refused("not_yours", by)
            raise
        myself = await asyncio.to_thread(self._myself, message)
        asker = next(self._numbers)
        future = self._askers[asker] = asyncio.get_running_loop().create_future()
        try:
            # as of now, after the last write: a token that another define used up meanwhile must be seen as used
            tokens = {**self._home.clusters.tokens, **self._expected}
            door = AdmissionContext(self._home.key, self._home.curve, time.time(), tokens)
            myself = msgspec.structs.replace(myself, door=door)
            self._feed(define_participant.Heard(asker, message, myself, by, os.urandom(NONCE_BYTES)))
            answer: bytes = await future
            return answer
        finally:
            del self._askers[asker]

    def _myself(self, message: Any) -> define_participant.NodeFacts:
        home = self._home
        cluster = getattr(message, "cluster", None) or getattr(getattr(message, "replica", None), "cluster", None)
        if home.original is None:
            home.read_original()
        definition = home.definition_in(cluster.id) if cluster else None
        current = cluster is not None and home.replica is not None and home.replica.cluster.id == cluster.id
        busy = self._daemon.machine.state not in ("undefined", "offline", "failed")
        me = home.prepared("")
        return define_participant.NodeFacts(
            id=home.original,
            name=me.name,
            addresses=me.addresses,
            port=me.port,
            key=me.key,
            definition=definition,
            online=current and busy,
            why=home.original_problem,
        )

    def _feed(self, input: define_participant.Input | None = None) -> None:
        for effect in self._newcomer.step(self._now(), input):
            self._orders.put_nowait(effect)
        self._timer.set(self._newcomer.deadline)

    async def _perform(self, effect: define_participant.Effect) -> None:
        home = self._home
        if isinstance(effect, define_participant.At):
            reached(effect.step, home)
        elif isinstance(effect, define_participant.Answer):
            self._background.start(self._answer(effect), "answer a member")
        elif isinstance(effect, define_participant.Keep):
            home.clusters = await asyncio.to_thread(home.store.change, _with(effect.pending))
            self._feed(define_participant.Kept(effect.pending.transaction))
        elif isinstance(effect, define_participant.CommitLocal):
            await asyncio.to_thread(self._commit, effect)
            about: dict[str, Any] = {"cluster": effect.replica.cluster.id, "node": effect.replica.node.number}
            await home.audit("dcm", "defined", "done", **about, token=effect.token or None)
            self._feed(define_participant.CommittedLocal(effect.transaction))
        elif isinstance(effect, define_participant.Drop):
            await asyncio.to_thread(self._drop, effect.transaction, effect.cluster_id)
            self._feed(define_participant.Dropped(effect.transaction))
        elif isinstance(effect, define_participant.Refused):
            await self.refused(f"token_{effect.refusal.reason}", effect.by, effect.refusal.token)
        elif isinstance(effect, define_participant.JoinNow):
            await self._daemon.defined(effect.cluster_id)

    async def _answer(self, effect: define_participant.Answer) -> None:
        """Answer a member; before it may define this node, it is told which of the members this node reaches."""
        message = effect.message
        pending = self._home.clusters.pending.get(getattr(message, "transaction", ""))
        if isinstance(message, Prepared) and pending is not None:
            ways = probes.to_members(self._home.bus, pending)
            message = msgspec.structs.replace(message, here=await probes.here(ways))
        future = self._askers.get(effect.asker)
        if future is not None and not future.done():
            future.set_result(msgspec.msgpack.encode(message))

    async def refused(self, reason: str, by: str, token: str = "", address: str = "") -> None:
        """Audit a rejected join attempt. Frequent rejections are counted and written later."""
        await self._tell(self._count(reason, by, token, address))

    def refused_soon(self, reason: str, by: str, address: str) -> None:
        """Like `refused`, for a caller that cannot wait."""
        if due := self._count(reason, by, "", address):
            self._background.start(self._tell(due), "audit a rejected join")

    def _count(self, reason: str, by: str, token: str, address: str) -> list[Refusal]:
        now = self._now()
        due = [*self._refusals.record(now, reason, address, f"{by} {token[:16]}"), *self._refusals.due(now)]
        if self._refusals.has_pending and not self._telling:
            self._telling = True
            self._background.start(self._tell_later(), "audit rejected joins")
        return due

    async def _tell_later(self) -> None:
        while self._refusals.has_pending:
            await asyncio.sleep(TELL_AGAIN)
            await self._tell(self._refusals.due(self._now()))
        self._telling = False

    async def _tell(self, refusals: list[Refusal]) -> None:
        for each in refusals:
            key, _, token = each.key.partition(" ")
            source = f"from {each.address}" if each.address else f"token {token!r}"
            log.warning("join rejected: %s (%s, key %s)", each.reason, source, key or "unknown")
            about: dict[str, Any] = {"token": token or None, "key": key or None, "count": each.count}
            about |= {"address": each.address} if each.address else {}
            await self._home.audit("dcm", "join_refused", each.reason, **about)

    def _commit(self, effect: define_participant.CommitLocal) -> None:
        store, replica = self._home.store, effect.replica
        if replica.cluster.id in store.clusters().clusters:
            store.erase_cluster(replica.cluster.id)
        store.make_cluster(replica.cluster)
        store.commit_replica(replica)
        self._home.clusters = store.commit_cluster(
            replica.cluster, finished=effect.transaction, point=False, used=effect.token
        )

    def _drop(self, transaction: str, cluster_id: str) -> None:
        store = self._home.store
        now = store.clusters()
        if cluster_id in now.clusters and now.clusters[cluster_id].state == "making":
            store.erase_cluster(cluster_id)
        self._home.clusters = store.change(_without(transaction))

    async def _ask(self, pending: PendingDefine) -> None:
        question = Resolve(pending.transaction, pending.cluster.id, pending.definition_id)
        answer = await ask_outcome(self._home.bus, pending.ask, question)
        if answer is None:
            self._feed(define_participant.Unanswered(pending.transaction))
        else:
            self._feed(define_participant.Answered(pending.transaction, answer.replica))


def _transaction(effect: define_participant.Effect) -> str:
    return (
        effect.pending.transaction
        if isinstance(effect, define_participant.Keep)
        else str(getattr(effect, "transaction", ""))
    )


def _with(pending: PendingDefine) -> Callable[[Clusters], Clusters]:
    return lambda now: msgspec.structs.replace(now, pending={**now.pending, pending.transaction: pending})


def _without(transaction: str) -> Callable[[Clusters], Clusters]:
    def changed(now: Clusters) -> Clusters:
        kept = {key: value for key, value in now.pending.items() if key != transaction}
        return msgspec.structs.replace(now, pending=kept)

    return changed


def _in_plain_words(why: CoveyError, address: str) -> CoveyError:
    """Return an error with the new node named as the person did, not by join port and key."""
    host = re.escape(address.rpartition(":")[0])
    said = re.sub(rf"dcm@{host}:\d+(#[0-9a-f]*)?", f"the new node at {address}", why.message)
    keyed = isinstance(why, Unreachable) and "#" in why.message  # to another key than its own a node says nothing
    hint = f"{why.hint}; the token must come from `covey node prepare` on that node" if keyed else why.hint
    return from_wire(why.code, said, hint, why.details)


def _finished(effect: member.Finish) -> NodeDefinition:
    if effect.node is None:
        raise effect.error or InternalError("the define ended without a reason")
    return effect.node


async def _next(inputs: asyncio.Queue[member.Input], deadline: float | None, now: float) -> member.Input | None:
    """Return the next input; None when the deadline comes first."""
    try:
        async with asyncio.timeout(None if deadline is None else max(0.0, deadline - now)):
            return await inputs.get()
    except TimeoutError:
        return None
