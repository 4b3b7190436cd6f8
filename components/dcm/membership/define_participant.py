"""The participant of the define protocol: one state machine for all defines of this node.

After `Prepared` the node is durably in doubt, and asks the cluster for the outcome until it gets one. Mode curve
requires a join token, which the commit consumes atomically.

Invariants: 1. `Prepared` is sent only after the pending record is durable. 2. Only a pending define that the registry
has committed is committed locally. 3. A transaction ends once, and later messages get the same outcome. 4. If a token
is required, nothing is written or disclosed before it is proved, and no two pending defines share one.

`node/crash_points.py` defines the labels d3 and d12, which are logged steps and crash-injection points.
"""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import msgspec
from covey.bus.backoff import backoff
from covey.bus.machine import Message
from covey.components.dcm.definitions import NodeDefinition, PendingDefine, Replica
from covey.components.dcm.messages import Abort, Aborted, Commit, Committed, Declined, Knock, Prepare, Prepared
from covey.components.dcm.settings import (
    CONTENDED_IN_DOUBT_SECONDS,
    IN_DOUBT_SECONDS,
    MAX_CACHED_OUTCOMES,
    MAX_PENDING_DEFINES,
    OUTCOME_QUERY_BACKOFF_SECONDS,
)

from .admission import Admission, AdmissionContext, Refusal

State = Literal["storing", "ready", "querying", "committing", "dropping"]


class _DeclineReason(NamedTuple):
    """The error that a `Declined` response carries."""

    code: str
    message: str
    hint: str = ""


ADMISSION_DENIED = _DeclineReason(
    "dcm.token_refused",
    "the new node does not accept this define",
    "create a token with `covey node prepare`",
)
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
    id_problem: str = ""
    admission: AdmissionContext = AdmissionContext()
    is_default_name: bool = False

    def as_prepared(self, transaction: str) -> Prepared:
        """Return the response to a `Prepare`, which is sent only if the id is known."""
        assert self.id is not None
        identity = (self.id, self.name, self.addresses, self.port, self.key, self.definition)
        return Prepared(transaction, *identity, is_default_name=self.is_default_name)


# --- inputs ---------------------------------------------------------------------------------------------------


class MessageReceived(msgspec.Struct, frozen=True):
    """A message arrived from a caller authenticated as `caller_key` (empty in mode open). `nonce` must be random."""

    request_id: int
    message: Message
    facts: NodeFacts
    caller_key: str = ""
    nonce: bytes = b""


class Restarted(msgspec.Struct, frozen=True):
    """The daemon started and found these defines pending."""

    pending: tuple[PendingDefine, ...]


class PendingStored(msgspec.Struct, frozen=True):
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


class OutcomeReceived(msgspec.Struct, frozen=True):
    """The cluster reported the outcome: a configuration, or None if aborted."""

    transaction: str
    replica: Replica | None


class OutcomeUnavailable(msgspec.Struct, frozen=True):
    """No member reported the outcome."""

    transaction: str


class Forgotten(msgspec.Struct, frozen=True):
    """An operator declared the cluster lost, so its defines will never resolve."""

    cluster_id: str


Input = (
    MessageReceived
    | Restarted
    | PendingStored
    | CommittedLocal
    | Dropped
    | LocalFailed
    | OutcomeReceived
    | OutcomeUnavailable
    | Forgotten
)

# --- effects --------------------------------------------------------------------------------------------------


class Respond(msgspec.Struct, frozen=True):
    """Respond to the member's request."""

    request_id: int
    message: Message


class StorePending(msgspec.Struct, frozen=True):
    """Write the pending record. Yields `PendingStored`."""

    pending: PendingDefine


class CommitLocal(msgspec.Struct, frozen=True):
    """Store the definition, replacing any older one and consuming `token`. Yields `CommittedLocal`."""

    transaction: str
    replica: Replica
    token: str = ""


class Drop(msgspec.Struct, frozen=True):
    """Remove the pending record and any incomplete cluster directory. Yields `Dropped`."""

    transaction: str
    cluster_id: str


class QueryOutcome(msgspec.Struct, frozen=True):
    """Ask any member for the outcome. Yields `OutcomeReceived` or `OutcomeUnavailable`."""

    pending: PendingDefine


class JoinNow(msgspec.Struct, frozen=True):
    """The node is defined and may join."""

    cluster_id: str


class StepReached(msgspec.Struct, frozen=True):
    """A step of the protocol was reached."""

    step: str


class AuditRejection(msgspec.Struct, frozen=True):
    """Count and audit a rejection. The caller does not learn the reason."""

    refusal: Refusal
    caller_key: str


Effect = Respond | StorePending | CommitLocal | Drop | QueryOutcome | JoinNow | StepReached | AuditRejection


class _Define:
    """A define in progress."""

    def __init__(self, pending: PendingDefine, state: State) -> None:
        self.pending = pending
        self.state: State = state
        self.prepared: Prepared | None = None
        self.waiting_requests: list[int] = []  # the requests that have no response yet
        self.query_at: float | None = None  # when to ask the cluster for the outcome
        self.failed_queries = 0


class DefineParticipant:
    """Tracks all defines of this node."""

    def __init__(self) -> None:
        self.defines: dict[str, _Define] = {}
        self.admission = Admission()
        self._outcomes: dict[str, Message] = {}

    @property
    def deadline(self) -> float | None:
        """When to call `step` without an input."""
        return min((define.query_at for define in self.defines.values() if define.query_at is not None), default=None)

    def step(self, now: float, input: Input | None = None) -> list[Effect]:
        """Process one input (None: a deadline passed) and return its effects in order."""
        if input is None:
            due = [define for define in self.defines.values() if define.query_at is not None and define.query_at <= now]
            return [effect for define in due for effect in self._query_outcome(define)]
        if isinstance(input, Restarted):
            resumed = [_Define(pending, "querying") for pending in input.pending]
            self.defines.update({define.pending.transaction: define for define in resumed})
            return [effect for define in resumed for effect in self._query_outcome(define)]
        if isinstance(input, MessageReceived):
            return self._on_message(now, input)
        if isinstance(input, Forgotten):
            in_doubt = [define for define in self.defines.values() if define.state in ("ready", "querying")]
            abandoned = [define for define in in_doubt if define.pending.cluster.id == input.cluster_id]
            return [effect for define in abandoned for effect in self._drop(define)]
        define = self.defines.get(input.transaction)
        if define is None:
            # The define has already ended.
            return []
        handler = _TRANSITIONS.get((define.state, type(input)))
        return handler(self, define, now, input) if handler else []

    # --- messages from the member -----------------------------------------------------------------------------

    def _on_message(self, now: float, received: MessageReceived) -> list[Effect]:
        """Answer a duplicate as before, refuse a foreign caller, and pass any other message to its handler."""
        message = received.message
        transaction: str = getattr(message, "transaction", "")
        if isinstance(message, Knock):
            return self._on_knock(message, received)
        if transaction in self._outcomes:
            return [Respond(received.request_id, self._outcomes[transaction])]
        define = self.defines.get(transaction)
        # Only the member that proved the token may continue or abort its define.
        if define is not None and received.facts.admission.curve and received.caller_key != define.pending.key:
            return self._deny_admission(received, Refusal("key", define.pending.token))
        if define is None and (response := _response_if_committed(message, received.facts)):
            return [Respond(received.request_id, response)]
        if isinstance(message, Prepare):
            return (
                self._on_repeated_prepare(define, received.request_id)
                if define
                else self._on_prepare(now, message, received)
            )
        if define is None:
            if isinstance(message, Abort):
                return [Respond(received.request_id, Aborted(transaction))]
            return [self._decline(received.request_id, transaction, "dcm.not_defined", "unknown or expired define")]
        if isinstance(message, Commit):
            return self._on_commit(define, message, received)
        if isinstance(message, Abort):
            define.waiting_requests.append(received.request_id)
            # A commit or drop that has begun is not interrupted, and its outcome answers this request.
            return self._drop(define) if define.state in ("storing", "ready", "querying") else []
        return []

    def _on_knock(self, message: Knock, received: MessageReceived) -> list[Effect]:
        result = self.admission.verify_knock(message, received.facts.admission, received.caller_key, received.nonce)
        if isinstance(result, Refusal):
            return self._deny_admission(received, result)
        return [Respond(received.request_id, result)]

    def _on_prepare(self, now: float, message: Prepare, received: MessageReceived) -> list[Effect]:
        """Admit and validate a new define, then store it as pending. The response waits for that write."""
        reserved_tokens = [define.pending.token for define in self.defines.values()]
        handshake = self.admission.verify_prepare(
            message, received.facts.admission, received.caller_key, reserved_tokens
        )
        if isinstance(handshake, Refusal):
            return self._deny_admission(received, handshake)
        refusal = _check_node_id(message, received.facts)
        if refusal is None:
            self._query_competing_defines_sooner(now, message.cluster.id)
            refusal = self._check_pending_defines(message.cluster.id)
        if refusal:
            return [StepReached("d3"), self._decline(received.request_id, message.transaction, *refusal)]
        facts = received.facts
        assert facts.id is not None
        token = handshake.knock.token if handshake else ""
        pending = PendingDefine(
            message.transaction, message.cluster, message.definition_id, message.resolvers, token, received.caller_key
        )
        define = _Define(pending, "storing")
        define.prepared = facts.as_prepared(message.transaction)
        define.waiting_requests.append(received.request_id)
        self.defines[message.transaction] = define
        return [StepReached("d3"), StorePending(pending)]

    def _deny_admission(self, received: MessageReceived, refusal: Refusal) -> list[Effect]:
        transaction: str = getattr(received.message, "transaction", "")
        return [
            AuditRejection(refusal, received.caller_key),
            self._decline(received.request_id, transaction, *ADMISSION_DENIED),
        ]

    def _query_competing_defines_sooner(self, now: float, cluster_id: str) -> None:
        """Bring forward the outcome query of a pending define to this cluster, because it blocks a new one."""
        for define in self.defines.values():
            if define.pending.cluster.id == cluster_id and define.query_at is not None:
                define.query_at = min(define.query_at, now + CONTENDED_IN_DOUBT_SECONDS)

    def _check_pending_defines(self, cluster_id: str) -> _DeclineReason | None:
        """Return why the pending defines rule out a new one to this cluster, or None."""
        if any(define.pending.cluster.id == cluster_id for define in self.defines.values()):
            return _DeclineReason(
                "dcm.busy",
                "another define of this node to this cluster is in progress",
                "wait for it to finish, then try again",
            )
        if len(self.defines) >= MAX_PENDING_DEFINES:
            return _DeclineReason(
                "dcm.busy",
                f"this node already has {MAX_PENDING_DEFINES} pending defines",
                "start one of their clusters first",
            )
        return None

    def _on_repeated_prepare(self, define: _Define, request_id: int) -> list[Effect]:
        if define.state in ("ready", "querying") and define.prepared is not None:
            return [Respond(request_id, define.prepared)]
        # It was prepared before a restart, so only the registry's outcome can end it.
        if define.prepared is None:
            return [
                self._decline(
                    request_id, define.pending.transaction, "dcm.busy", "this define is in doubt", "try again soon"
                )
            ]
        define.waiting_requests.append(request_id)
        return []

    def _on_commit(self, define: _Define, message: Commit, received: MessageReceived) -> list[Effect]:
        """Commit a matching definition. The response waits for that write, also if it has begun already."""
        replica = message.replica
        if (replica.cluster.id, replica.node.definition_id, replica.node.key) != (
            define.pending.cluster.id,
            define.pending.definition_id,
            received.facts.key,
        ):
            reason = "the commit does not match the prepared cluster, definition or key"
            return [self._decline(received.request_id, message.transaction, "dcm.not_defined", reason)]
        if received.facts.online:
            reason = "this node is online in that cluster under an older definition"
            return [
                self._decline(
                    received.request_id, message.transaction, "dcm.node_online", reason, "take it offline first"
                )
            ]
        define.waiting_requests.append(received.request_id)
        if define.state in ("ready", "querying"):
            return self._commit_locally(define, replica)
        return []

    # --- results from the disk and the cluster ----------------------------------------------------------------

    def _on_pending_stored(self, define: _Define, now: float, _input: PendingStored) -> list[Effect]:
        assert define.prepared is not None
        define.state = "ready"
        define.query_at = now + IN_DOUBT_SECONDS
        return self._respond_to_waiting(define, define.prepared)

    def _on_committed(self, define: _Define, _now: float, _input: CommittedLocal) -> list[Effect]:
        outcome = Committed(define.pending.transaction)
        return [*self._finish(define, outcome), JoinNow(define.pending.cluster.id)]

    def _on_dropped(self, define: _Define, _now: float, _input: Dropped) -> list[Effect]:
        return self._finish(define, Aborted(define.pending.transaction))

    def _on_disk_failed(self, define: _Define, now: float, input: LocalFailed) -> list[Effect]:
        """Decline, so that the member rolls back. A stored pending record is resolved later by a query."""
        stored = define.state != "storing"
        define.state = "ready"
        define.query_at = now + OUTCOME_QUERY_BACKOFF_SECONDS[0]
        transaction = define.pending.transaction
        if not stored:
            del self.defines[transaction]
        reason = f"the new node cannot write its local storage: {input.reason}"
        request_ids, define.waiting_requests = define.waiting_requests, []
        return [self._decline(request_id, transaction, "core.error", reason) for request_id in request_ids]

    def _on_outcome(self, define: _Define, _now: float, input: OutcomeReceived) -> list[Effect]:
        return self._drop(define) if input.replica is None else self._commit_locally(define, input.replica)

    def _on_outcome_unavailable(self, define: _Define, now: float, _input: OutcomeUnavailable) -> list[Effect]:
        define.state = "ready"
        define.query_at = now + backoff(*OUTCOME_QUERY_BACKOFF_SECONDS, define.failed_queries)
        define.failed_queries += 1
        return []

    # --- helpers ----------------------------------------------------------------------------------------------

    def _query_outcome(self, define: _Define) -> list[Effect]:
        define.state = "querying"
        define.query_at = None
        return [QueryOutcome(define.pending)]

    def _commit_locally(self, define: _Define, replica: Replica) -> list[Effect]:
        define.state = "committing"
        define.query_at = None
        return [StepReached("d12"), CommitLocal(define.pending.transaction, replica, define.pending.token)]

    def _drop(self, define: _Define) -> list[Effect]:
        define.state = "dropping"
        define.query_at = None
        return [Drop(define.pending.transaction, define.pending.cluster.id)]

    def _finish(self, define: _Define, outcome: Message) -> list[Effect]:
        transaction = define.pending.transaction
        del self.defines[transaction]
        self._outcomes[transaction] = outcome
        while len(self._outcomes) > MAX_CACHED_OUTCOMES:
            del self._outcomes[next(iter(self._outcomes))]
        return self._respond_to_waiting(define, outcome)

    @staticmethod
    def _respond_to_waiting(define: _Define, message: Message) -> list[Effect]:
        request_ids, define.waiting_requests = define.waiting_requests, []
        return [Respond(request_id, message) for request_id in request_ids]

    @staticmethod
    def _decline(request_id: int, transaction: str, code: str, message: str, hint: str = "") -> Respond:
        return Respond(request_id, Declined(transaction, code, message, hint))


def _check_node_id(message: Prepare, facts: NodeFacts) -> _DeclineReason | None:
    """Return why this node's id rules out the define, or None."""
    if facts.id is None:
        return _DeclineReason("identity.unreadable", f"the new node cannot read its own id: {facts.id_problem}")
    if message.id is not None and message.id != facts.id:
        return _DeclineReason(
            "identity.conflict", f"this node's id is {facts.id!r}, not {message.id!r}", "check the address and the id"
        )
    return None


def _response_if_committed(message: Message, facts: NodeFacts) -> Message | None:
    """Return the response to a late duplicate of a define that is already committed here, or None."""
    if facts.definition is None or facts.id is None:
        return None
    # Mode curve discloses nothing without a proof, and a `Prepare` for a finished define has no valid one.
    mode_open = not facts.admission.curve
    if mode_open and isinstance(message, Prepare) and message.definition_id == facts.definition.definition_id:
        return facts.as_prepared(message.transaction)
    if isinstance(message, Commit) and message.replica.node.definition_id == facts.definition.definition_id:
        return Committed(message.transaction)
    return None


_Handler = Callable[[DefineParticipant, _Define, float, Any], list[Effect]]
_TRANSITIONS: dict[tuple[State, type[Any]], _Handler] = {
    ("storing", PendingStored): DefineParticipant._on_pending_stored,
    ("storing", LocalFailed): DefineParticipant._on_disk_failed,
    ("querying", OutcomeReceived): DefineParticipant._on_outcome,
    ("querying", OutcomeUnavailable): DefineParticipant._on_outcome_unavailable,
    ("committing", CommittedLocal): DefineParticipant._on_committed,
    ("committing", LocalFailed): DefineParticipant._on_disk_failed,
    ("dropping", Dropped): DefineParticipant._on_dropped,
    ("dropping", LocalFailed): DefineParticipant._on_disk_failed,
}
