"""The participant of the define protocol: one state machine for all defines of this node.

After `Prepared` the node is durably in doubt, and asks the cluster for the outcome until it gets one. Mode curve
requires a join token, which the commit consumes atomically.

Invariants: 1. `Prepared` is sent only after the pending record is durable. 2. Only a pending define that the registry
has committed is committed locally. 3. A transaction ends once, and later messages get the same outcome. 4. If a token
is required, nothing is written or disclosed before it is proved, and no two pending defines share one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import msgspec

from ....bus.backoff import backoff
from ....bus.machine import Message
from ..definitions import NodeDefinition, PendingDefine, Replica
from ..messages import Abort, Aborted, Commit, Committed, Declined, Knock, Prepare, Prepared
from ..settings import ASK_AGAIN, DOUBT, IMPATIENT, MOST_PENDING, REMEMBERED
from .admission import Admission, AdmissionContext, Refusal

State = Literal["keeping", "ready", "asking", "committing", "dropping"]

NO_ENTRY = ("dcm.token_refused", "the new node does not accept this define", "create a token with `covey node prepare`")
"""The uniform response to every failed admission."""


class NodeFacts(msgspec.Struct, frozen=True):
    """This node's identity. `definition` and `online` refer to the cluster that is defining it."""

    id: str | None
    name: str
    addresses: tuple[str, ...]
    port: int
    key: str = ""
    definition: NodeDefinition | None = None
    online: bool = False
    why: str = ""
    door: AdmissionContext = AdmissionContext()


# --- inputs ---------------------------------------------------------------------------------------------------


class Heard(msgspec.Struct, frozen=True):
    """A message arrived from `asker`, authenticated as `by` (empty in mode open). `nonce` must be random."""

    asker: int
    message: Message
    myself: NodeFacts
    by: str = ""
    nonce: bytes = b""


class Restarted(msgspec.Struct, frozen=True):
    """The daemon started and found these defines pending."""

    pending: tuple[PendingDefine, ...]


class Kept(msgspec.Struct, frozen=True):
    """The pending record is on the disk."""

    transaction: str


class CommittedLocal(msgspec.Struct, frozen=True):
    """Local storage holds the definition, and the pending record is gone, in one write."""

    transaction: str


class Dropped(msgspec.Struct, frozen=True):
    """The pending record and any partial data are removed."""

    transaction: str


class LocalFailed(msgspec.Struct, frozen=True):
    """The last disk operation of this transaction failed."""

    transaction: str
    reason: str


class Answered(msgspec.Struct, frozen=True):
    """The cluster reported the outcome: a configuration, or None if aborted."""

    transaction: str
    replica: Replica | None


class Unanswered(msgspec.Struct, frozen=True):
    """No member reported the outcome."""

    transaction: str


class Forgotten(msgspec.Struct, frozen=True):
    """An operator declared the cluster lost, so its defines will never resolve."""

    cluster_id: str


Input = Heard | Restarted | Kept | CommittedLocal | Dropped | LocalFailed | Answered | Unanswered | Forgotten

# --- effects --------------------------------------------------------------------------------------------------


class Answer(msgspec.Struct, frozen=True):
    """Answer the member's message."""

    asker: int
    message: Message


class Keep(msgspec.Struct, frozen=True):
    """Write the pending record: `Kept`."""

    pending: PendingDefine


class CommitLocal(msgspec.Struct, frozen=True):
    """Store the definition, replacing any older one and consuming `token`. Yields `CommittedLocal`."""

    transaction: str
    replica: Replica
    token: str = ""


class Drop(msgspec.Struct, frozen=True):
    """Remove the pending record and any incomplete cluster folder. Yields `Dropped`."""

    transaction: str
    cluster_id: str


class Ask(msgspec.Struct, frozen=True):
    """Ask any member for the outcome. Yields `Answered` or `Unanswered`."""

    pending: PendingDefine


class JoinNow(msgspec.Struct, frozen=True):
    """The node is defined and may join."""

    cluster_id: str


class At(msgspec.Struct, frozen=True):
    """A step of the protocol was reached."""

    step: str


class Refused(msgspec.Struct, frozen=True):
    """Count and audit a rejection. The caller does not learn the reason."""

    refusal: Refusal
    by: str


Effect = Answer | Keep | CommitLocal | Drop | Ask | JoinNow | At | Refused


class _Define:
    """A define in progress."""

    def __init__(self, pending: PendingDefine, state: State) -> None:
        self.pending = pending
        self.state: State = state
        self.prepared: Prepared | None = None
        self.waiting: list[int] = []  # who asked and was not answered yet
        self.doubt: float | None = None
        self.failed_queries = 0


class DefineNewcomer:
    """Tracks all defines of this node."""

    def __init__(self) -> None:
        self.open: dict[str, _Define] = {}
        self.keeper = Admission()
        self._ended: dict[str, Message] = {}

    @property
    def deadline(self) -> float | None:
        """When to call `step` without an input."""
        return min((define.doubt for define in self.open.values() if define.doubt is not None), default=None)

    def step(self, now: float, input: Input | None = None) -> list[Effect]:
        """Process one input (None: a deadline passed) and return its effects in order."""
        if input is None:
            due = [define for define in self.open.values() if define.doubt is not None and define.doubt <= now]
            return [effect for define in due for effect in self._ask(define)]
        if isinstance(input, Restarted):
            opened = [_Define(pending, "asking") for pending in input.pending]
            self.open.update({define.pending.transaction: define for define in opened})
            return [effect for define in opened for effect in self._ask(define)]
        if isinstance(input, Heard):
            return self._heard(now, input)
        if isinstance(input, Forgotten):
            doubtful = [define for define in self.open.values() if define.state in ("ready", "asking")]
            gone = [define for define in doubtful if define.pending.cluster.id == input.cluster_id]
            return [effect for define in gone for effect in self._drop(define)]
        define = self.open.get(input.transaction)
        if define is None:
            return []  # an answer to a question that no longer stands
        found = _TABLE.get((define.state, type(input)))
        return found(self, define, now, input) if found else []

    # --- what the member says ---------------------------------------------------------------------------------

    def _heard(self, now: float, heard: Heard) -> list[Effect]:
        message = heard.message
        transaction: str = getattr(message, "transaction", "")
        if isinstance(message, Knock):
            return self._knock(message, heard)
        if transaction in self._ended:
            return [Answer(heard.asker, self._ended[transaction])]
        define = self.open.get(transaction)
        if define is not None and heard.myself.door.curve and heard.by != define.pending.key:
            return self._no_entry(heard, Refusal("key", define.pending.token))
        if define is None and (done := _done_already(message, heard.myself)):
            return [Answer(heard.asker, done)]
        if isinstance(message, Prepare):
            return self._again(define, heard.asker) if define else self._prepare(now, message, heard)
        if define is None:
            if isinstance(message, Abort):
                return [Answer(heard.asker, Aborted(transaction))]
            return [self._decline(heard.asker, transaction, "dcm.not_defined", "unknown or expired define")]
        if isinstance(message, Commit):
            return self._commit(define, message, heard)
        if isinstance(message, Abort):
            define.waiting.append(heard.asker)
            return self._drop(define) if define.state in ("keeping", "ready", "asking") else []
        return []

    def _knock(self, message: Knock, heard: Heard) -> list[Effect]:
        found = self.keeper.knock(message, heard.myself.door, heard.by, heard.nonce)
        if isinstance(found, Refusal):
            return self._no_entry(heard, found)
        return [Answer(heard.asker, found)]

    def _prepare(self, now: float, message: Prepare, heard: Heard) -> list[Effect]:
        taken = [define.pending.token for define in self.open.values()]
        visit = self.keeper.prepare(message, heard.myself.door, heard.by, taken)
        if isinstance(visit, Refusal):
            return self._no_entry(heard, visit)
        refusal = self._refusal(now, message, heard.myself)
        if refusal:
            return [At("d3"), self._decline(heard.asker, message.transaction, *refusal)]
        me = heard.myself
        assert me.id is not None
        token = visit.knock.token if visit else ""
        pending = PendingDefine(
            message.transaction, message.cluster, message.definition_id, message.ask, token, heard.by
        )
        define = _Define(pending, "keeping")
        define.prepared = Prepared(message.transaction, me.id, me.name, me.addresses, me.port, me.key, me.definition)
        define.waiting.append(heard.asker)
        self.open[message.transaction] = define
        return [At("d3"), Keep(pending)]

    def _no_entry(self, heard: Heard, refusal: Refusal) -> list[Effect]:
        transaction: str = getattr(heard.message, "transaction", "")
        return [Refused(refusal, heard.by), self._decline(heard.asker, transaction, *NO_ENTRY)]

    def _refusal(self, now: float, message: Prepare, me: NodeFacts) -> tuple[str, str, str] | None:
        if me.id is None:
            return ("identity.unreadable", f"the new node cannot read its own id: {me.why}", "")
        if message.id is not None and message.id != me.id:
            return (
                "identity.conflict",
                f"this node's id is {me.id!r}, not {message.id!r}",
                "check the address and the id",
            )
        same = [define for define in self.open.values() if define.pending.cluster.id == message.cluster.id]
        for define in same:
            if define.doubt is not None:
                define.doubt = min(define.doubt, now + IMPATIENT)
        if same:
            return (
                "dcm.busy",
                "another define of this node to this cluster is in progress",
                "wait for it to finish, then try again",
            )
        if len(self.open) >= MOST_PENDING:
            return (
                "dcm.busy",
                f"this node already has {MOST_PENDING} pending defines",
                "start one of their clusters first",
            )
        return None

    def _again(self, define: _Define, asker: int) -> list[Effect]:
        if define.state in ("ready", "asking") and define.prepared is not None:
            return [Answer(asker, define.prepared)]
        if define.prepared is None:  # prepared before a restart: the cluster decides now, not this member
            return [
                self._decline(
                    asker, define.pending.transaction, "dcm.busy", "this define is in doubt", "try again soon"
                )
            ]
        define.waiting.append(asker)
        return []

    def _commit(self, define: _Define, message: Commit, heard: Heard) -> list[Effect]:
        replica = message.replica
        if (replica.cluster.id, replica.node.definition_id, replica.node.key) != (
            define.pending.cluster.id,
            define.pending.definition_id,
            heard.myself.key,
        ):
            why = "the commit does not match the prepared cluster, definition or key"
            return [self._decline(heard.asker, message.transaction, "dcm.not_defined", why)]
        if heard.myself.online:
            why = "this node is online in that cluster under an older definition"
            return [self._decline(heard.asker, message.transaction, "dcm.node_online", why, "take it offline first")]
        define.waiting.append(heard.asker)
        if define.state in ("ready", "asking"):
            return self._write(define, replica)
        return []

    # --- what the disk and the cluster say --------------------------------------------------------------------

    def _kept(self, define: _Define, now: float, _input: Kept) -> list[Effect]:
        assert define.prepared is not None
        define.state = "ready"
        define.doubt = now + DOUBT
        return self._answer(define, define.prepared)

    def _committed(self, define: _Define, _now: float, _input: CommittedLocal) -> list[Effect]:
        ended = Committed(define.pending.transaction)
        return [*self._end(define, ended), JoinNow(define.pending.cluster.id)]

    def _dropped(self, define: _Define, _now: float, _input: Dropped) -> list[Effect]:
        return self._end(define, Aborted(define.pending.transaction))

    def _disk_failed(self, define: _Define, now: float, input: LocalFailed) -> list[Effect]:
        """The disk refuses: tell the member, who undoes it; what is pending is resolved later by asking."""
        kept = define.state != "keeping"
        define.state = "ready"
        define.doubt = now + ASK_AGAIN[0]
        transaction = define.pending.transaction
        if not kept:
            del self.open[transaction]
        why = f"the new node cannot write its local storage: {input.reason}"
        askers, define.waiting = define.waiting, []
        return [self._decline(asker, transaction, "core.error", why) for asker in askers]

    def _answered(self, define: _Define, _now: float, input: Answered) -> list[Effect]:
        return self._drop(define) if input.replica is None else self._write(define, input.replica)

    def _unanswered(self, define: _Define, now: float, _input: Unanswered) -> list[Effect]:
        define.state = "ready"
        define.doubt = now + backoff(*ASK_AGAIN, define.failed_queries)
        define.failed_queries += 1
        return []

    # --- helpers ----------------------------------------------------------------------------------------------

    def _ask(self, define: _Define) -> list[Effect]:
        define.state = "asking"
        define.doubt = None
        return [Ask(define.pending)]

    def _write(self, define: _Define, replica: Replica) -> list[Effect]:
        define.state = "committing"
        define.doubt = None
        return [At("d12"), CommitLocal(define.pending.transaction, replica, define.pending.token)]

    def _drop(self, define: _Define) -> list[Effect]:
        define.state = "dropping"
        define.doubt = None
        return [Drop(define.pending.transaction, define.pending.cluster.id)]

    def _end(self, define: _Define, ended: Message) -> list[Effect]:
        transaction = define.pending.transaction
        del self.open[transaction]
        self._ended[transaction] = ended
        while len(self._ended) > REMEMBERED:
            del self._ended[next(iter(self._ended))]
        return self._answer(define, ended)

    @staticmethod
    def _answer(define: _Define, message: Message) -> list[Effect]:
        askers, define.waiting = define.waiting, []
        return [Answer(asker, message) for asker in askers]

    @staticmethod
    def _decline(asker: int, transaction: str, code: str, message: str, hint: str = "") -> Answer:
        return Answer(asker, Declined(transaction, code, message, hint))


def _done_already(message: Message, me: NodeFacts) -> Message | None:
    """Answer a message of a define that was committed here before a restart, or that comes once more much later."""
    if me.definition is None or me.id is None:
        return None
    # in mode curve nothing is said of this node without a proof, and a Prepare after its define has none
    open_ = not me.door.curve
    if open_ and isinstance(message, Prepare) and message.definition_id == me.definition.definition_id:
        return Prepared(message.transaction, me.id, me.name, me.addresses, me.port, me.key, me.definition)
    if isinstance(message, Commit) and message.replica.node.definition_id == me.definition.definition_id:
        return Committed(message.transaction)
    return None


_Do = Callable[[DefineNewcomer, _Define, float, Any], list[Effect]]
_TABLE: dict[tuple[State, type[Any]], _Do] = {
    ("keeping", Kept): DefineNewcomer._kept,
    ("keeping", LocalFailed): DefineNewcomer._disk_failed,
    ("asking", Answered): DefineNewcomer._answered,
    ("asking", Unanswered): DefineNewcomer._unanswered,
    ("committing", CommittedLocal): DefineNewcomer._committed,
    ("committing", LocalFailed): DefineNewcomer._disk_failed,
    ("dropping", Dropped): DefineNewcomer._dropped,
    ("dropping", LocalFailed): DefineNewcomer._disk_failed,
}
