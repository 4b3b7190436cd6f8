"""Runs both sides of the define protocol against the bus, the registry and the disk.

`node/crash_points.py` defines the labels d1 to d14, which are logged steps and crash-injection points.
"""

import asyncio
import itertools
import logging
import math
import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import msgspec
from covey.bus.rpc.driver import Background
from covey.bus.rpc.timing.wakeups import Timer
from covey.bus.transport.trust import Refusal, Refusals
from covey.components.dcm import node_transactions
from covey.components.dcm.compare_and_swap import compare_and_swap
from covey.components.dcm.definitions import Clusters, IssuedToken, NodeDefinition, PendingDefine
from covey.components.dcm.endpoints import join_endpoint, join_endpoints, other_join_endpoints
from covey.components.dcm.join_token import NONCE_BYTES, Token
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.messages import Knock, Prepare, Prepared, Resolve
from covey.components.dcm.node.cluster_queries import (
    decode_define_message,
    online_members,
    query_define_outcome,
    read_global,
    read_value,
    run_transaction,
    send_define_message,
)
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.node.lifecycle_events import IDLE_STATES
from covey.components.dcm.node.state import LocalNode, new_id
from covey.components.dcm.settings import MAX_RESOLVERS
from covey.components.interfaces.health import Finding
from covey.components.records.registry_keys import SERVERS_KEY
from covey.errors import (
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

from . import define_coordinator as coordinator
from . import define_participant, exclusions, preflight, preflight_probes
from .admission import AdmissionContext
from .define_validation import DefineRequest, RegistryState
from .definition_resolver import DefinitionResolver
from .replacement import is_name_reserved

log = logging.getLogger(__name__)

REJECTION_FLUSH_SECONDS = 1.0
"""Seconds between flushes of rate-limited rejections to the audit log."""

# After these errors the registry has definitely not applied the request.
_DEFINITE_ERRORS = (ReadOnly, Refused, UsageError)


class DefineDriver:
    """Defines nodes, and lets this node be defined."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self.resolver = DefinitionResolver(local_node.bus)
        self.counters: Counter[str] = Counter()
        self._refusals = Refusals(self.counters)
        self._flushing = False
        self._participant = define_participant.DefineParticipant()
        self._background = Background()
        self._effects: asyncio.Queue[define_participant.Effect | asyncio.Event] = asyncio.Queue()
        self._responses: dict[int, asyncio.Future[bytes]] = {}
        self._request_ids = itertools.count(1)
        self._timer = Timer(self._feed)
        self._now = asyncio.get_running_loop().time
        self._addresses_in_progress: set[str] = set()
        self._expected_tokens: dict[str, IssuedToken] = {}

    # --- coordinator ------------------------------------------------------------------------------------------

    async def define(self, request: DefineRequest) -> tuple[NodeDefinition, tuple[Finding, ...]]:
        """Define a node and return it with the preflight warnings. On failure, roll back and raise."""
        self._local_node.refuse_if_standalone("it admits no other node")
        if self._local_node.curve and (request.token is None or not request.token.key):
            raise TokenNeeded(
                f"a join token is required to define the node at {request.address}, because this cluster is encrypted",
                f"run `covey node prepare` there, then here: covey node define {request.address} --token …",
            )
        if request.address in self._addresses_in_progress:
            raise Busy(f"the node at {request.address} is already being defined", "wait for it to finish")
        self._addresses_in_progress.add(request.address)
        try:
            return await self._define(request)
        finally:
            self._addresses_in_progress.discard(request.address)

    async def _define(self, request: DefineRequest) -> tuple[NodeDefinition, tuple[Finding, ...]]:
        """Run one define's coordinator to its end. Return the new definition and the preflight findings."""
        replica = self._local_node.require_replica()
        # The new node asks these members for the outcome if it hears no more from this one.
        resolvers = [*join_endpoints(replica.node), *other_join_endpoints(replica.node, replica.servers, replica.nodes)]
        machine = coordinator.DefineCoordinator(
            request,
            transaction=new_id(),
            definition_id=new_id(),
            cluster=replica.cluster,
            resolvers=tuple(resolvers[:MAX_RESOLVERS]),
            key=self._local_node.key,
            nonce=os.urandom(NONCE_BYTES),
        )
        inputs: asyncio.Queue[coordinator.Input] = asyncio.Queue()
        background = Background()
        in_flight: list[coordinator.Effect] = []

        async def perform(effect: coordinator.Effect) -> None:
            try:
                await self._perform_coordinator_effect(machine, effect, inputs)
            finally:
                in_flight.remove(effect)

        effects = machine.step(self._now(), coordinator.Requested())
        try:
            while True:
                for effect in effects:
                    if isinstance(effect, coordinator.Finish):
                        return _node_or_raise(effect), effect.findings
                    # A read covers all nodes, and a `Prepare` makes the new node probe several members. Repeating
                    # either while it is in flight would only slow it further.
                    is_costly = isinstance(effect, coordinator.ReadRegistry | coordinator.Send)
                    if isinstance(effect, coordinator.StepReached):
                        reach_step(effect.step, self._local_node)
                    elif not (is_costly and effect in in_flight):
                        in_flight.append(effect)
                        background.start(perform(effect), type(effect).__name__)
                effects = machine.step(self._now(), await _next_input(inputs, machine.deadline, self._now()))
        finally:
            # Let a final `Abort` be sent before its task is cancelled.
            await asyncio.sleep(0)
            await background.close()

    async def _perform_coordinator_effect(
        self,
        machine: coordinator.DefineCoordinator,
        effect: coordinator.Effect,
        inputs: asyncio.Queue[coordinator.Input],
    ) -> None:
        """Perform one effect, and queue its result or failure as the coordinator's next input."""
        try:
            if isinstance(effect, coordinator.Send):
                target = machine.request.address
                # The new node does not trust this one yet, so only its join port accepts the connection.
                if self._local_node.curve and machine.request.token is not None:
                    target = join_endpoint(target, machine.request.token.key)
                sent_at = time.time()
                response = await send_define_message(self._local_node.bus, target, effect.message)
                skew = 0.0
                if isinstance(response, Prepared):
                    skew = preflight_probes.clock_skew(response.report.clock, sent_at, time.time())
                inputs.put_nowait(coordinator.ResponseReceived(response, skew))
            elif isinstance(effect, coordinator.RecordBegin):
                inputs.put_nowait(await self._record_begin(machine.transaction, effect))
            elif isinstance(effect, coordinator.ReadRegistry):
                inputs.put_nowait(await self._read_registry(machine.request, effect))
            elif isinstance(effect, coordinator.Write):
                inputs.put_nowait(await self._write_entry(machine, effect))
            elif isinstance(effect, coordinator.RollBack):
                await self.roll_back(effect.definition_id, effect.token)
                inputs.put_nowait(coordinator.RolledBack())
        except CoveyError as error:
            if isinstance(effect, coordinator.Send):
                inputs.put_nowait(coordinator.PeerFailed(_reword_peer_error(error, machine.request.address)))
            else:
                definite = isinstance(error, _DEFINITE_ERRORS) and not isinstance(error, NoQuorum)
                inputs.put_nowait(coordinator.RegistryFailed(error, definite))

    async def _record_begin(self, transaction: str, effect: coordinator.RecordBegin) -> coordinator.BeginRecorded:
        begin = node_transactions.begin_define(effect.definition_id, effect.key)
        result = await run_transaction(self._local_node.bus, begin, request_id=f"{transaction}-begin")
        if not result.succeeded:
            raise CompareFailed("this define has already been started", "try again")
        return coordinator.BeginRecorded(result.revision)

    async def _read_registry(self, request: DefineRequest, effect: coordinator.ReadRegistry) -> RegistryState:
        """Read the registry state that decides a define, and run the preflight checks on the new node."""
        bus, prepared, address = self._local_node.bus, effect.prepared, request.address
        path_probes = preflight_probes.probe_new_node(bus, address, prepared)
        config, report = await asyncio.gather(
            read_global(bus, self._local_node.cluster_id), preflight_probes.node_report(path_probes)
        )
        decision, _ = await read_value(bus, node_transactions.decision_key(effect.definition_id))
        online = frozenset(await online_members(bus))
        offline = [entry.definition for entry in config.entries if entry.definition.number not in online]
        token_use = (await read_value(bus, node_transactions.token_key(effect.token)))[0] if effect.token else None
        # An earlier attempt whose response was lost may have consumed the token already.
        used_by_this_define = isinstance(token_use, dict) and token_use.get("definition_id") == effect.definition_id
        # The sponsor of an enrolment has already made this check.
        takes_own_name = request.name is None and not request.enrolling
        namesake = next((entry.definition for entry in config.entries if entry.definition.name == prepared.name), None)
        return RegistryState(
            config.entries,
            online,
            config.servers,
            token_used=token_use is not None and not used_by_this_define,
            is_name_reserved=takes_own_name and namesake is not None and await is_name_reserved(bus, namesake),
            begun=node_transactions.definition_state(decision) in ("begun", "defined"),
            findings=preflight.run_preflight(
                preflight.PreflightFacts(
                    address,
                    report,
                    # It is not the new node's fault if it cannot reach a member that is offline.
                    preflight_probes.without_offline_nodes(prepared.report, offline),
                    effect.skew,
                    prepared.addresses,
                    tuple(node_address for entry in config.entries for node_address in entry.definition.addresses),
                )
            ),
        )

    async def _write_entry(
        self, machine: coordinator.DefineCoordinator, effect: coordinator.Write
    ) -> coordinator.WriteFinished:
        """Write the node's entry. A resent attempt keeps its request id, so the registry applies it only once."""
        transaction = node_transactions.define(effect.node, effect.erase, effect.begin_revision, effect.token)
        for old in effect.erase if machine.request.is_replacement else ():
            transaction = exclusions.excluding_predecessor(transaction, old.definition, effect.node)
        with_exclusions = exclusions.unless_excluded if machine.request.enrolling else exclusions.with_readmission
        request_id = f"{machine.transaction}-{effect.attempt}"
        result = await run_transaction(
            self._local_node.bus, with_exclusions(transaction, effect.node), request_id=request_id
        )
        return coordinator.WriteFinished(result.succeeded, result.revision)

    async def roll_back(self, definition_id: str, token: str = "") -> None:
        """Abort a define or remove its entry. Raises if the registry does not confirm."""
        bus, cluster_id = self._local_node.bus, self._local_node.cluster_id

        async def plan() -> tuple[node_transactions.Transaction | None, None]:
            _, servers_revision = await read_value(bus, SERVERS_KEY)
            config = await read_global(bus, cluster_id)
            entry = config.entry_for_definition(definition_id)
            value, revision = await read_value(bus, node_transactions.decision_key(definition_id))
            if entry is None:
                begun = node_transactions.definition_state(value) == "begun"
                return node_transactions.abort_define(definition_id, revision) if begun else None, None
            if entry.definition.number in config.servers.all:
                # Only `Committed` was lost. The node has become a registry server, which must keep its definition.
                return None, None
            transaction = node_transactions.undefine(entry, token)
            # The node must not become a registry server between the check above and this write.
            transaction["compare"].append({"key": SERVERS_KEY, "mod_revision": servers_revision})
            return transaction, None

        await compare_and_swap(bus, plan, Busy("too many concurrent changes to roll back the define", "try again"))

    # --- participant ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Resume pending defines, then perform effects until cancelled."""
        pending = sorted(self._local_node.clusters.pending.items())
        self._feed(define_participant.Restarted(tuple(define for _, define in pending)))
        while True:
            effect = await self._effects.get()
            if isinstance(effect, asyncio.Event):
                effect.set()
                continue
            if isinstance(effect, define_participant.QueryOutcome):
                self._background.start(self._query_outcome(effect.pending), "query the outcome of a define")
                continue
            try:
                await self._perform_participant_effect(effect)
            except (OSError, CoveyError) as error:
                log.exception("%s failed", type(effect).__name__)
                self._feed(define_participant.LocalFailed(_transaction_of(effect), str(error)))

    @contextmanager
    def expect_token(self, token: Token) -> Iterator[None]:
        """Accept a define with this token, which is never stored, while the block runs."""
        # The block limits the token's life, so no setting of the clock may expire it.
        self._expected_tokens[token.id] = IssuedToken(token.secret, token.key, -math.inf, math.inf)
        try:
            yield
        finally:
            del self._expected_tokens[token.id]

    async def forget(self, cluster_id: str) -> None:
        """Abandon the pending defines for a cluster that no longer exists."""
        self._feed(define_participant.Forgotten(cluster_id))
        drained = asyncio.Event()
        # The event is set after the effects that are already queued.
        self._effects.put_nowait(drained)
        await drained.wait()

    async def close(self) -> None:
        self._timer.cancel()
        await self._background.close()

    async def handle_message(self, body: bytes, caller_key: str) -> bytes:
        """Handle a message from the DCM authenticated as `caller_key` and return the response."""
        try:
            message = decode_define_message(body)
            if isinstance(message, Resolve):
                return msgspec.msgpack.encode(await self.resolver.resolve(message, caller_key))
        except BadArguments:
            await self.audit_rejection("malformed", caller_key)
            raise
        except Denied:
            await self.audit_rejection("not_yours", caller_key)
            raise
        if isinstance(message, Knock | Prepare):
            self._local_node.refuse_if_standalone("it joins no other cluster")
        facts = await asyncio.to_thread(self._node_facts, message)
        request_id = next(self._request_ids)
        self._responses[request_id] = asyncio.get_running_loop().create_future()
        try:
            # Read the tokens after the last await, so that one consumed by a concurrent define is seen as used.
            tokens = {**self._local_node.clusters.tokens, **self._expected_tokens}
            context = AdmissionContext(self._local_node.key, self._local_node.curve, time.time(), tokens)
            facts = msgspec.structs.replace(facts, admission=context)
            self._feed(
                define_participant.MessageReceived(request_id, message, facts, caller_key, os.urandom(NONCE_BYTES))
            )
            return await self._responses[request_id]
        finally:
            del self._responses[request_id]

    def _node_facts(self, message: Any) -> define_participant.NodeFacts:
        """Describe this node with respect to the cluster that a message names, if any. Blocks."""
        local_node = self._local_node
        # `Prepare` names the cluster itself, and `Commit` does so in its configuration.
        cluster = getattr(message, "cluster", None) or getattr(getattr(message, "replica", None), "cluster", None)
        if local_node.host.original_id is None:
            local_node.host.read_original_id()
        definition = local_node.definition_in(cluster.id) if cluster else None
        current = cluster is not None and local_node.replica is not None and local_node.replica.cluster.id == cluster.id
        busy = self._daemon.machine.state not in IDLE_STATES
        return define_participant.NodeFacts(
            id=local_node.host.original_id,
            name=local_node.name,
            addresses=local_node.host.addresses(),
            port=local_node.port,
            key=local_node.key,
            definition=definition,
            online=current and busy,
            id_problem=local_node.host.original_id_problem,
            is_default_name=local_node.is_default_name,
        )

    def _feed(self, input: define_participant.Input | None = None) -> None:
        for effect in self._participant.step(self._now(), input):
            self._effects.put_nowait(effect)
        self._timer.set(self._participant.deadline)

    async def _perform_participant_effect(self, effect: define_participant.Effect) -> None:
        local_node = self._local_node
        if isinstance(effect, define_participant.StepReached):
            reach_step(effect.step, local_node)
        elif isinstance(effect, define_participant.Respond):
            self._background.start(self._respond(effect), "answer a member")
        elif isinstance(effect, define_participant.StorePending):
            await local_node.update_clusters(partial(_add_pending, effect.pending))
            self._feed(define_participant.PendingStored(effect.pending.transaction))
        elif isinstance(effect, define_participant.CommitLocal):
            await asyncio.to_thread(self._commit_local, effect)
            details: dict[str, Any] = {"cluster": effect.replica.cluster.id, "node": effect.replica.node.number}
            await local_node.audit("dcm", "defined", "done", **details, token=effect.token or None)
            self._feed(define_participant.CommittedLocal(effect.transaction))
        elif isinstance(effect, define_participant.Drop):
            await asyncio.to_thread(self._discard_pending, effect.transaction, effect.cluster_id)
            self._feed(define_participant.Dropped(effect.transaction))
        elif isinstance(effect, define_participant.AuditRejection):
            await self.audit_rejection(f"token_{effect.refusal.reason}", effect.caller_key, effect.refusal.token)
        elif isinstance(effect, define_participant.JoinNow):
            await self._daemon.join_if_current(effect.cluster_id)

    async def _respond(self, effect: define_participant.Respond) -> None:
        """Send a response. `Prepared` also reports which members this node can reach."""
        message = effect.message
        pending = self._local_node.clusters.pending.get(getattr(message, "transaction", ""))
        if isinstance(message, Prepared) and pending is not None:
            path_probes = preflight_probes.probe_members(self._local_node.bus, pending)
            message = msgspec.structs.replace(message, report=await preflight_probes.node_report(path_probes))
        future = self._responses.get(effect.request_id)
        if future is not None and not future.done():
            future.set_result(msgspec.msgpack.encode(message))

    async def audit_rejection(self, reason: str, caller_key: str, token: str = "", address: str = "") -> None:
        """Audit a rejected join attempt. Frequent rejections are counted and written later."""
        await self._write_rejections(self._count_rejection(reason, caller_key, token, address))

    def audit_rejection_nowait(self, reason: str, caller_key: str, address: str) -> None:
        """Like `audit_rejection`, for a caller that cannot wait."""
        if due := self._count_rejection(reason, caller_key, "", address):
            self._background.start(self._write_rejections(due), "audit a rejected join")

    def _count_rejection(self, reason: str, caller_key: str, token: str, address: str) -> list[Refusal]:
        """Count a rejection, and return those that the rate limit allows to be written now."""
        now = self._now()
        # `Refusals` has one field for the sender, so key and token share it until they are written.
        due = [*self._refusals.record(now, reason, address, f"{caller_key} {token[:16]}"), *self._refusals.due(now)]
        if self._refusals.has_pending and not self._flushing:
            self._flushing = True
            self._background.start(self._flush_rejections(), "audit rejected joins")
        return due

    async def _flush_rejections(self) -> None:
        while self._refusals.has_pending:
            await asyncio.sleep(REJECTION_FLUSH_SECONDS)
            await self._write_rejections(self._refusals.due(self._now()))
        self._flushing = False

    async def _write_rejections(self, refusals: list[Refusal]) -> None:
        for refusal in refusals:
            key, _, token = refusal.key.partition(" ")
            source = f"from {refusal.address}" if refusal.address else f"token {token!r}"
            log.warning("join rejected: %s (%s, key %s)", refusal.reason, source, key or "unknown")
            details: dict[str, Any] = {"token": token or None, "key": key or None, "count": refusal.count}
            details |= {"address": refusal.address} if refusal.address else {}
            await self._local_node.audit("dcm", "join_refused", refusal.reason, **details)

    def _commit_local(self, effect: define_participant.CommitLocal) -> None:
        store, replica = self._local_node.store, effect.replica
        # Existing data of this cluster belongs to an older definition or an interrupted commit, and must not be reused.
        if replica.cluster.id in store.clusters().clusters:
            store.erase_cluster(replica.cluster.id)
        store.make_cluster(replica.cluster)
        store.commit_replica(replica)
        self._local_node.clusters = store.commit_cluster(
            replica.cluster, finished_define=effect.transaction, make_current=False, used_token=effect.token
        )

    def _discard_pending(self, transaction: str, cluster_id: str) -> None:
        store = self._local_node.store
        clusters = store.clusters()
        # Only an interrupted commit is erased. A complete cluster belongs to an older definition.
        if cluster_id in clusters.clusters and clusters.clusters[cluster_id].state == "making":
            store.erase_cluster(cluster_id)
        self._local_node.clusters = store.update_clusters(partial(_remove_pending, transaction))

    async def _query_outcome(self, pending: PendingDefine) -> None:
        request = Resolve(pending.transaction, pending.cluster.id, pending.definition_id)
        response = await query_define_outcome(self._local_node.bus, pending.resolvers, request)
        if response is None:
            self._feed(define_participant.OutcomeUnavailable(pending.transaction))
        else:
            self._feed(define_participant.OutcomeReceived(pending.transaction, response.replica))


def _transaction_of(effect: define_participant.Effect) -> str:
    if isinstance(effect, define_participant.StorePending):
        return effect.pending.transaction
    return str(getattr(effect, "transaction", ""))


def _add_pending(pending: PendingDefine, clusters: Clusters) -> Clusters:
    return msgspec.structs.replace(clusters, pending={**clusters.pending, pending.transaction: pending})


def _remove_pending(transaction: str, clusters: Clusters) -> Clusters:
    remaining = {key: value for key, value in clusters.pending.items() if key != transaction}
    return msgspec.structs.replace(clusters, pending=remaining)


def _reword_peer_error(error: CoveyError, address: str) -> CoveyError:
    """Return the error with the new node's address as the user gave it, instead of its join port and key."""
    host = re.escape(address.rpartition(":")[0])
    message = re.sub(rf"dcm@{host}:\d+(#[0-9a-f]*)?", f"the new node at {address}", error.message)
    hint = error.hint
    # A node does not respond to a client that expects another key, and "#" shows that the endpoint had a key.
    if isinstance(error, Unreachable) and "#" in error.message:
        hint += "; the token must come from `covey node prepare` on that node"
    return from_wire(error.code, message, hint, error.details)


def _node_or_raise(effect: coordinator.Finish) -> NodeDefinition:
    if effect.node is None:
        raise effect.error or InternalError("the define ended without a reason")
    return effect.node


async def _next_input(
    inputs: asyncio.Queue[coordinator.Input], deadline: float | None, now: float
) -> coordinator.Input | None:
    """Return the next input, or None if the deadline passes first."""
    try:
        async with asyncio.timeout(None if deadline is None else max(0.0, deadline - now)):
            return await inputs.get()
    except TimeoutError:
        # On a busy host, a response and the deadline can fall into one turn of the loop. The response must count.
        return None if inputs.empty() else inputs.get_nowait()
