"""A define in virtual time, with lost, duplicated and delayed messages and with crashes.

`World.check` verifies that the registry lists the new node if and only if that node's disk does (INV-28), that nothing
is pending, and that a token was consumed if and only if the node is defined.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any

import msgspec
from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import (
    ClusterDefinition,
    IssuedToken,
    NodeDefinition,
    NodeTable,
    PendingDefine,
    Replica,
    ServerList,
)
from covey.components.dcm.join_token import Token, mark_used
from covey.components.dcm.membership import define_coordinator as member
from covey.components.dcm.membership import define_participant
from covey.components.dcm.membership.admission import AdmissionContext
from covey.components.dcm.membership.define_validation import DefineRequest, RegistryState
from covey.components.dcm.node_transactions import NodeEntry
from covey.components.interfaces.health import Finding
from covey.errors import Timeout

CLUSTER = ClusterDefinition("lab", "c" * 32)
ADDRESS = "127.1.0.2:7400"
MEMBER_KEY, NODE_KEY, UNKNOWN_KEY = "a" * 64, "b" * 64, "e" * 64
EPOCH = 1_800_000_000.0
"""The new node's Unix time when the simulation starts."""


def node(number: int, **changes: Any) -> NodeDefinition:
    definition = NodeDefinition(
        number, f"n{number}", f"machine-{number}", f"{number:032}", (f"127.1.0.{number}/16",), 7400
    )
    return msgspec.structs.replace(definition, **changes)


class Registry:
    """A registry that applies transactions to a dict, once per request id."""

    def __init__(self, *nodes: NodeDefinition) -> None:
        self.data: dict[str, tuple[Any, int]] = {}
        self.revision = 0
        self.results: dict[str, tuple[bool, int]] = {}
        self._nodes: tuple[NodeEntry, ...] | None = None
        for definition in nodes:
            self.txn(node_transactions.define(definition))

    def txn(self, transaction: Any, request_id: str = "") -> tuple[bool, int]:
        if request_id in self.results:
            return self.results[request_id]
        succeeded = all(
            self.data.get(comparison["key"], (None, 0))[1] == comparison["mod_revision"]
            for comparison in transaction["compare"]
        )
        if succeeded:
            self.revision += 1
            self._nodes = None
            for operation in transaction["then"]:
                if operation["op"] == "put":
                    self.data[operation["key"]] = (operation["value"], self.revision)
                else:
                    self.data.pop(operation["key"], None)
        if request_id:
            self.results[request_id] = (succeeded, self.revision)
        return succeeded, self.revision

    def nodes(self) -> tuple[NodeEntry, ...]:
        """Return the nodes' entries. Invariants read them at every step, so they are parsed once per transaction."""
        if self._nodes is None:
            entries = (
                node_transactions.parse_entry(key, *stored)
                for key, stored in sorted(self.data.items())
                if key.startswith(node_transactions.NODES_PREFIX)
            )
            self._nodes = tuple(entry for entry in entries if entry)
        return self._nodes

    def entry(self, definition_id: str) -> NodeEntry | None:
        return next((entry for entry in self.nodes() if entry.definition.definition_id == definition_id), None)

    def resolve(self, definition_id: str) -> Replica | None:
        """Do what `DefinitionResolver.resolve` does, in one step."""
        entry = self.entry(definition_id)
        if entry:
            return Replica(CLUSTER, entry.definition, ServerList((1,), 1), NodeTable({}))
        self.drop(definition_id)
        return None

    def drop(self, definition_id: str) -> None:
        value, revision = self.data.get(node_transactions.decision_key(definition_id), (None, 0))
        if node_transactions.definition_state(value) == "begun":
            self.txn(node_transactions.abort_define(definition_id, revision))

    def undo(self, definition_id: str, token: str = "") -> None:
        entry = self.entry(definition_id)
        if entry:
            self.txn(node_transactions.undefine(entry, token))
        else:
            self.drop(definition_id)

    def definition_state(self, definition_id: str) -> str:
        return node_transactions.definition_state(
            self.data.get(node_transactions.decision_key(definition_id), (None, 0))[0]
        )

    def check(self) -> None:
        """Check that every node has exactly its index keys, and that no index key lacks its node."""
        listed = [entry.definition for entry in self.nodes()]
        expected = {key for definition in listed for key in node_transactions.index_keys(definition)}
        other_indexes = ("/index/definition/", "/index/token/", "/index/excluded/", "/index/former-name/")
        assert {
            key for key in self.data if key.startswith(("/index/", "/addresses/")) and not key.startswith(other_indexes)
        } == expected
        for field in ("name", "id", "number"):
            assert len({getattr(definition, field) for definition in listed}) == len(listed)
        for definition in listed:
            assert self.data[node_transactions.decision_key(definition.definition_id)][0] == {
                "number": definition.number
            }


class World:
    """A member, a new node and a registry in virtual time."""

    def __init__(self, seed: int = 0, loss: float = 0.0, double: float = 0.0, late: float = 0.0) -> None:
        self.random = random.Random(seed)
        self.loss, self.double, self.late = loss, double, late
        self.now = 0.0
        self.agenda: list[tuple[float, int, Callable[[], None]]] = []
        self.order = itertools.count()
        self.registry = Registry(node(1))
        self.online = frozenset({1})
        self.servers = ServerList((1,), 1)
        self.registry_up = True
        self.steps: list[str] = []
        self.count = 0
        self.crash_at: dict[int, str] = {}
        self.messages = 0
        self.lose: set[int] = set()
        self.twice: set[int] = set()
        self.cut_until = 0.0  # no message is delivered before this time
        self.on_step: dict[str, Callable[[], None]] = {}
        self.findings: tuple[Finding, ...] = ()
        # The new node's disk and process.
        self.disk: dict[str, PendingDefine] = {}
        self.local: NodeDefinition | None = None
        self.id = "machine-2"
        self.curve = False
        self.tokens: dict[str, IssuedToken] = {}
        self.refused: list[str] = []
        self.written: list[Any] = []
        self.newcomer: define_participant.DefineParticipant | None = define_participant.DefineParticipant()
        self.reply_callbacks: dict[int, Callable[[Any], None]] = {}
        self.request_ids = itertools.count(1)
        # The member has one state machine per request.
        self.members: list[member.DefineCoordinator | None] = []
        self.ended: dict[int, member.Finish] = {}

    # --- time and faults ----------------------------------------------------------------------------------------

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.agenda, (self.now + seconds, next(self.order), action))

    def send(self, action: Callable[[], None]) -> None:
        """Deliver a message, which may be lost, delayed or duplicated."""
        self.messages += 1
        if self.messages in self.lose or self.now < self.cut_until:
            return
        for _ in range(1 + (self.messages in self.twice or self.random.random() < self.double)):
            if self.random.random() >= self.loss:
                self.after(0.01 + self.random.random() * self.late, action)

    def work(self, side: str) -> bool:
        """Count one unit of work on either side, and return whether `side` survives it."""
        self.count += 1
        victim = self.crash_at.get(self.count)
        if victim == "member":
            self.members = [None for _ in self.members]
        if victim == "newcomer":
            self.newcomer = None
            self.reply_callbacks.clear()
            self.after(1.0, self.restart)
        return victim != side

    def run(self, until: float = 400.0) -> World:
        while self.agenda and self.agenda[0][0] <= until:
            self.now, _, action = heapq.heappop(self.agenda)
            action()
        return self

    # --- the member ---------------------------------------------------------------------------------------------

    def prepare(self, number: int = 1, lifetime: float = 3600.0, curve: bool = True) -> Token:
        """Issue a join token on the new node."""
        self.curve = self.curve or curve
        key = NODE_KEY if self.curve else ""
        token = Token(f"{number:016x}", bytes([number]) * 16, key, int(EPOCH + self.now + lifetime))
        self.tokens[token.id] = IssuedToken(token.secret, key, EPOCH + self.now, float(token.expires))
        return token

    def request(self, **options: Any) -> int:
        number = len(self.members)
        machine = member.DefineCoordinator(
            DefineRequest(ADDRESS, **options),
            transaction=f"t{number}",
            definition_id=f"{number:0>31}d",
            cluster=CLUSTER,
            resolvers=("127.1.0.1:7400",),
            key=MEMBER_KEY if self.curve else "",
            nonce=bytes([number]) * 16,
        )
        self.members.append(machine)
        self.to_member(number, member.Requested())
        return number

    def to_member(self, number: int, input: Any) -> None:
        machine = self.members[number]
        if machine is None or number in self.ended:
            return
        for effect in machine.step(self.now, input):
            if self.members[number] is None:
                return
            self.perform_member_effect(number, effect)
        deadline = machine.deadline
        if deadline is not None:
            self.after(max(0.0, deadline - self.now), lambda: self.tick_member(number, deadline))

    def tick_member(self, number: int, deadline: float) -> None:
        machine = self.members[number]
        if machine is not None and machine.deadline == deadline:
            self.to_member(number, None)

    def perform_member_effect(self, number: int, effect: Any) -> None:
        machine = self.members[number]
        assert machine is not None
        if isinstance(effect, member.StepReached):
            self.reach_step(effect.step)
        elif isinstance(effect, member.Finish):
            self.ended[number] = effect
        elif not self.work("member"):
            return
        elif isinstance(effect, member.Send):
            message = effect.message
            reply = lambda response: self.to_member(number, member.ResponseReceived(response))  # noqa: E731
            self.send(lambda: self.to_newcomer(message, reply))
        else:
            self.send(lambda: self.perform_registry_effect(number, machine, effect))

    def reach_step(self, step: str) -> None:
        self.steps.append(step)
        if step in self.on_step:
            self.on_step.pop(step)()

    def perform_registry_effect(self, number: int, machine: member.DefineCoordinator, effect: Any) -> None:
        response: Any
        if not self.registry_up:
            response = member.RegistryFailed(Timeout("the registry did not answer"))
        elif isinstance(effect, member.RecordBegin):
            succeeded, revision = self.registry.txn(
                node_transactions.begin_define(effect.definition_id, effect.key), f"{machine.transaction}-begin"
            )
            assert succeeded
            response = member.BeginRecorded(revision)
        elif isinstance(effect, member.ReadRegistry):
            token_use = (
                self.registry.data.get(node_transactions.token_key(effect.token), (None, 0))[0]
                if effect.token
                else None
            )
            response = RegistryState(
                self.registry.nodes(),
                self.online,
                self.servers,
                token_use is not None and token_use["definition_id"] != effect.definition_id,
                self.registry.definition_state(effect.definition_id) in ("begun", "defined"),
                self.findings,
            )
        elif isinstance(effect, member.Write):
            transaction = node_transactions.define(effect.node, effect.erase, effect.begin_revision, effect.token)
            response = member.WriteFinished(*self.registry.txn(transaction, f"{machine.transaction}-{effect.attempt}"))
        else:
            self.registry.undo(effect.definition_id, effect.token)
            response = member.RolledBack()
        self.send(lambda: self.to_member(number, response))

    # --- the new node -------------------------------------------------------------------------------------------

    def node_facts(self) -> define_participant.NodeFacts:
        key = NODE_KEY if self.curve else ""
        context = AdmissionContext(key, self.curve, EPOCH + self.now, dict(self.tokens))
        return define_participant.NodeFacts(self.id, "n2", ("127.1.0.2/16",), 7400, key, self.local, admission=context)

    def to_newcomer(self, message: Any, reply: Callable[[Any], None], caller_key: str | None = None) -> None:
        """Deliver a message over a connection that is authenticated as `caller_key` (default: the member)."""
        if self.newcomer is None:
            return
        request_id = next(self.request_ids)
        self.reply_callbacks[request_id] = reply
        authenticated_key = (MEMBER_KEY if self.curve else "") if caller_key is None else caller_key
        nonce = self.random.randbytes(16)
        self.feed_newcomer(
            define_participant.MessageReceived(request_id, message, self.node_facts(), authenticated_key, nonce)
        )

    def feed_newcomer(self, input: Any) -> None:
        machine = self.newcomer
        if machine is None:
            return
        effects = machine.step(self.now, input)
        for effect in effects:
            if self.newcomer is not machine:
                return
            self.perform_newcomer_effect(effect)
        deadline = machine.deadline
        if deadline is not None:
            self.after(max(0.0, deadline - self.now), lambda: self.tick_newcomer(machine, deadline))

    def tick_newcomer(self, machine: define_participant.DefineParticipant, deadline: float) -> None:
        if self.newcomer is machine and machine.deadline == deadline:
            self.feed_newcomer(None)

    def perform_newcomer_effect(self, effect: Any) -> None:
        if isinstance(effect, define_participant.StepReached):
            self.reach_step(effect.step)
            return
        if isinstance(effect, define_participant.AuditRejection):
            self.refused.append(effect.refusal.reason)
            return
        if not self.work("newcomer"):
            return
        if not isinstance(effect, define_participant.Respond):
            self.written.append(effect)
        if isinstance(effect, define_participant.Respond):
            reply = self.reply_callbacks.pop(effect.request_id, None)
            if reply is not None:
                self.send(lambda: reply(effect.message))
        elif isinstance(effect, define_participant.StorePending):
            self.disk[effect.pending.transaction] = effect.pending
            self.feed_after_disk_write(define_participant.PendingStored(effect.pending.transaction))
        elif isinstance(effect, define_participant.CommitLocal):
            # This is one atomic write with the pending record and the token.
            self.local = effect.replica.node
            self.disk.pop(effect.transaction, None)
            if effect.token:
                self.tokens[effect.token] = mark_used(self.tokens[effect.token])
            self.feed_after_disk_write(define_participant.CommittedLocal(effect.transaction))
        elif isinstance(effect, define_participant.Drop):
            self.disk.pop(effect.transaction, None)
            self.feed_after_disk_write(define_participant.Dropped(effect.transaction))
        elif isinstance(effect, define_participant.QueryOutcome):
            self.send(lambda: self.resolve_outcome(effect.pending))
            self.after(
                5.0, lambda: self.feed_newcomer(define_participant.OutcomeUnavailable(effect.pending.transaction))
            )
        else:
            self.after(0.5, self.join)

    def feed_after_disk_write(self, input: Any) -> None:
        machine = self.newcomer
        self.after(0.005, lambda: self.feed_newcomer(input) if self.newcomer is machine else None)

    def resolve_outcome(self, pending: PendingDefine) -> None:
        if self.registry_up:
            replica = self.registry.resolve(pending.definition_id)
            self.send(lambda: self.feed_newcomer(define_participant.OutcomeReceived(pending.transaction, replica)))

    def join(self) -> None:
        """Perform the identity check of a join, in which scenario 2 completes an undefine."""
        if self.local is not None and self.registry_up:
            entry = self.registry.entry(self.local.definition_id)
            if entry is None or entry.definition.number != self.local.number:
                assert self.registry.definition_state(self.local.definition_id) == "gone", (
                    "nothing is erased without proof"
                )
                self.local = None

    def restart(self) -> None:
        self.newcomer = define_participant.DefineParticipant()
        self.feed_newcomer(define_participant.Restarted(tuple(self.disk.values())))
        self.after(0.5, self.join)

    # --- invariants ---------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check that the node is defined on both sides or on neither, and that nothing is in doubt."""
        self.join()
        self.registry.check()
        listed = [entry.definition for entry in self.registry.nodes() if entry.definition.id == self.id]
        assert listed == ([self.local] if self.local else [])
        assert self.disk == {}
        assert self.newcomer is not None
        assert not self.newcomer.defines
        used = {key.rpartition("/")[2]: value[0] for key, value in self.registry.data.items() if "/token/" in key}
        assert all(
            self.registry.definition_state(value["definition_id"]) in ("defined", "gone") for value in used.values()
        )
        assert {token for token in used if not self.tokens[token].used} == set()
        for key, (value, _) in self.registry.data.items():
            if key.startswith("/index/definition/") and node_transactions.definition_state(value) == "begun":
                assert key.rpartition("/")[2] not in {pending.definition_id for pending in self.disk.values()}
