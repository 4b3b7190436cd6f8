"""The coordinator of the define protocol (steps d1 to d14): one state machine per request, run by a member.

One registry entry decides the outcome, so the new node can learn it from any member if the coordinator fails. With a
join token, both sides first prove that they know its secret.

Invariants: 1. `Commit` is sent only after the registry has the entry. 2. `Finish` is the last effect and occurs once.
3. A failure after `Write` finishes only after `RollBack`. 4. With a token, no cluster configuration is sent until the
new node has proved the secret. 5. `Abort` is sent only if the registry cannot have the entry.

`node/crash_points.py` defines the labels d1 to d14, which are logged steps and crash-injection points.
"""

from collections.abc import Callable
from typing import Any, Literal

import msgspec
from covey.bus.machine import ImpossibleTransition, Message
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica
from covey.components.dcm.join_token import Transcript, make_proof, verify_proof
from covey.components.dcm.messages import (
    Abort,
    Aborted,
    Admitted,
    Commit,
    Committed,
    Declined,
    Knock,
    Prepare,
    Prepared,
)
from covey.components.dcm.node_transactions import NodeEntry
from covey.components.dcm.settings import (
    DEFINE_PHASE_TIMEOUT_SECONDS,
    DEFINE_PROBE_RETRY_SECONDS,
    DEFINE_RESEND_SECONDS,
    MAX_COMMIT_ADDRESSES,
    MAX_COMMIT_BYTES,
    MAX_DEFINE_ATTEMPTS,
)
from covey.components.interfaces.health import Finding
from covey.errors import CompareFailed, CoveyError, Refused, Timeout, TokenRefused, from_wire

from .define_validation import Decision, DefineRequest, RegistryState, validate_define

State = Literal["new", "knocking", "beginning", "preparing", "reading", "writing", "committing", "rolling_back", "done"]


# --- inputs ---------------------------------------------------------------------------------------------------


class Requested(msgspec.Struct, frozen=True):
    """The request arrived (d1)."""


class ResponseReceived(msgspec.Struct, frozen=True):
    """The new node responded. `skew` is how many seconds its clock is ahead."""

    message: Message
    skew: float = 0.0


class PeerFailed(msgspec.Struct, frozen=True):
    """The last request or its response was lost."""

    error: CoveyError


class BeginRecorded(msgspec.Struct, frozen=True):
    """The registry recorded the start of the define at `revision`."""

    revision: int


class WriteFinished(msgspec.Struct, frozen=True):
    """The entry was written at `revision`, or conflicted (d9, d10)."""

    succeeded: bool
    revision: int = 0


class RolledBack(msgspec.Struct, frozen=True):
    """The define is permanently rolled back."""


class RegistryFailed(msgspec.Struct, frozen=True):
    """A registry operation failed. `definite` means it was definitely not applied."""

    error: CoveyError
    definite: bool = False


Input = (
    Requested
    | ResponseReceived
    | PeerFailed
    | BeginRecorded
    | RegistryState
    | WriteFinished
    | RolledBack
    | RegistryFailed
)

# --- effects --------------------------------------------------------------------------------------------------


class Send(msgspec.Struct, frozen=True):
    """Send a message to the new node. Yields `ResponseReceived` or `PeerFailed`."""

    message: Message


class RecordBegin(msgspec.Struct, frozen=True):
    """Record the start of the define. Yields `BeginRecorded` or `RegistryFailed`."""

    definition_id: str
    key: str


class ReadRegistry(msgspec.Struct, frozen=True):
    """Read the registry linearizably and run the preflight checks. Yields `RegistryState` or `RegistryFailed`."""

    definition_id: str
    prepared: Prepared
    token: str = ""
    skew: float = 0.0


class Write(msgspec.Struct, frozen=True):
    """Write the node and erase old definitions, idempotently per `attempt`.

    Yields `WriteFinished` or `RegistryFailed`.
    """

    node: NodeDefinition
    erase: tuple[NodeEntry, ...]
    attempt: int
    begin_revision: int = 0
    token: str = ""


class RollBack(msgspec.Struct, frozen=True):
    """Abort the define, removing its entry if written. Yields `RolledBack` or `RegistryFailed`."""

    definition_id: str
    token: str = ""


class StepReached(msgspec.Struct, frozen=True):
    """A step of the protocol was reached."""

    step: str


class Finish(msgspec.Struct, frozen=True):
    """The define ended with a defined node or an error (d14)."""

    node: NodeDefinition | None
    error: CoveyError | None = None
    findings: tuple[Finding, ...] = ()


Effect = Send | RecordBegin | ReadRegistry | Write | RollBack | StepReached | Finish

# --- the machine ----------------------------------------------------------------------------------------------


class DefineCoordinator:
    """Coordinates one define, from `Requested` to `Finish`.

    `resolvers` lists members that can report the outcome, `key` is this node's public key, and `nonce` must be random.
    """

    def __init__(
        self,
        request: DefineRequest,
        *,
        transaction: str,
        definition_id: str,
        cluster: ClusterDefinition,
        resolvers: tuple[str, ...],
        key: str = "",
        nonce: bytes = b"",
    ) -> None:
        self.state: State = "new"
        self.request = request
        self.transaction = transaction
        self.definition_id = definition_id
        self._cluster = cluster
        self._prepare = Prepare(transaction, cluster, definition_id, resolvers, request.id)
        self._token_id = request.token.id if request.token else ""
        self._knock: Knock | None = None
        if request.token is not None:
            self._transcript = Transcript(transaction, cluster.id, request.token.id, key, request.token.key, nonce)
            proof = make_proof(request.token.secret, "knock", self._transcript)
            self._knock = Knock(transaction, request.token.id, cluster.id, key, nonce, proof)
        self._begin_revision = 0
        self._prepared: Prepared | None = None
        self._skew = 0.0
        self._registry_state: RegistryState | None = None
        self._decision: Decision | None = None
        self._commit: Commit | None = None
        self._error: CoveyError | None = None
        self._attempt = 0
        self._may_be_written = False  # whether the registry may have the entry
        self._retry_at: float | None = None
        self._phase_deadline: float = 0.0
        self._retry_probes_until = 0.0
        self._history: list[str] = []

    @property
    def deadline(self) -> float | None:
        """When to call `step` without an input."""
        return None if self._retry_at is None else min(self._retry_at, self._phase_deadline)

    def step(self, now: float, input: Input | None = None) -> list[Effect]:
        """Process one input (None: the deadline passed) and return its effects in order."""
        if input is None:
            return self._on_deadline(now) if self.deadline is not None and now >= self.deadline else []
        input_type: type[Any] = type(input.message) if isinstance(input, ResponseReceived) else type(input)
        self._history.append(f"{self.state} + {input_type.__name__}")
        if isinstance(input, ResponseReceived) and getattr(input.message, "transaction", None) != self.transaction:
            return []
        if isinstance(input, ResponseReceived):
            self._skew = input.skew
        if (self.state, input_type) in _IGNORED:
            return []
        handler = _TRANSITIONS.get((self.state, input_type))
        if handler is None:
            raise ImpossibleTransition(f"define {self.transaction}: " + ", ".join(self._history))
        return handler(self, now, input.message if isinstance(input, ResponseReceived) else input)

    # --- transitions ----------------

    def _on_requested(self, now: float, _input: Requested) -> list[Effect]:
        if self._knock is None:
            return [StepReached("d1"), *self._begin(now)]
        self._enter_phase("knocking", now)
        return [StepReached("d1"), Send(self._knock)]

    def _on_admitted(self, now: float, message: Admitted) -> list[Effect]:
        assert self.request.token is not None
        secret = self.request.token.secret
        full_transcript = msgspec.structs.replace(self._transcript, node_nonce=message.nonce)
        if not verify_proof(message.proof, secret, "node", full_transcript):
            # The responder does not know the secret, so disclose nothing more to it.
            address = self.request.address
            return self._fail(TokenRefused(f"the node at {address} cannot prove that it issued the join token"))
        self._prepare = msgspec.structs.replace(self._prepare, proof=make_proof(secret, "member", full_transcript))
        return self._begin(now)

    def _begin(self, now: float) -> list[Effect]:
        self._enter_phase("beginning", now)
        return [self._begin_effect()]

    def _on_begin_recorded(self, now: float, input: BeginRecorded) -> list[Effect]:
        self._begin_revision = input.revision
        self._enter_phase("preparing", now)
        self._retry_probes_until = now + DEFINE_PROBE_RETRY_SECONDS
        return [StepReached("d2"), Send(self._prepare)]

    def _on_prepared(self, now: float, message: Prepared) -> list[Effect]:
        probes = message.report.probes
        if probes and all(probe.problem for probe in probes) and now < self._retry_probes_until:
            # A busy host can miss one timeout. The new node probes the members again for each resent `Prepare`.
            return []
        self._prepared = message
        self._enter_phase("reading", now)
        return [StepReached("d4"), StepReached("d5"), self._read_effect()]

    def _on_registry_read(self, now: float, registry_state: RegistryState) -> list[Effect]:
        assert self._prepared is not None
        self._registry_state = registry_state
        try:
            self._decision = validate_define(self.request, self._prepared, registry_state, self.definition_id)
        except CoveyError as error:
            return [StepReached("d6"), StepReached("d7"), *self._roll_back(now, error)]
        if self._decision.written:
            return [
                StepReached("d6"),
                StepReached("d7"),
                *self._on_write_finished(now, WriteFinished(True, registry_state.servers.revision)),
            ]
        self._attempt += 1
        self._enter_phase("writing", now)
        return [StepReached("d6"), StepReached("d7"), StepReached("d8"), self._write_effect()]

    def _on_write_finished(self, now: float, input: WriteFinished) -> list[Effect]:
        assert self._decision is not None and self._registry_state is not None
        if not input.succeeded:
            if self._attempt >= MAX_DEFINE_ATTEMPTS:
                return self._roll_back(
                    now, CompareFailed("too many concurrent changes to the cluster's nodes", "try again")
                )
            # A concurrent change won. Read again, to find a free number or to report the conflict.
            self._enter_phase("reading", now)
            return [StepReached("d9"), StepReached("d10"), self._read_effect()]
        self._may_be_written = True
        node = self._decision.node
        erased = {entry.definition.number for entry in self._decision.erase}
        existing = {entry.definition.number: entry.definition for entry in self._registry_state.nodes}
        table = NodeTable(
            {**{number: existing[number] for number in sorted(existing) if number not in erased}, node.number: node},
            input.revision,
        )
        replica = trim_replica(Replica(self._cluster, node, self._registry_state.servers, table))
        self._commit = Commit(self.transaction, replica)
        self._enter_phase("committing", now)
        return [StepReached("d9"), StepReached("d10"), StepReached("d11"), Send(self._commit)]

    def _on_committed(self, _now: float, _message: Committed) -> list[Effect]:
        assert self._decision is not None
        self._mark_done()
        return [StepReached("d13"), StepReached("d14"), Finish(self._decision.node, None, self._decision.findings)]

    def _on_declined(self, now: float, message: Declined) -> list[Effect]:
        error = from_wire(message.code, message.message, message.hint)
        if isinstance(error, TokenRefused):
            hint = "it is used, cancelled, expired or from another node; run `covey node prepare` on the new node"
            error = TokenRefused(f"the node at {self.request.address} does not accept the join token", hint)
        return self._fail(error) if self.state == "knocking" else self._roll_back(now, error)

    def _on_aborted(self, now: float, _message: Aborted) -> list[Effect]:
        return self._roll_back(now, Refused("the new node abandoned the define before it was decided", "try again"))

    def _record_error(self, _now: float, input: PeerFailed) -> list[Effect]:
        # The request is retried until the phase times out.
        self._error = input.error
        return []

    def _on_registry_failed(self, now: float, input: RegistryFailed) -> list[Effect]:
        self._error = input.error
        # The request is resent until the phase times out, and a write may have been applied meanwhile.
        if not input.definite:
            self._may_be_written = self._may_be_written or self.state == "writing"
            return []
        return self._roll_back(now, input.error) if self._may_be_written else self._fail(input.error)

    def _on_rolled_back(self, _now: float, _input: RolledBack) -> list[Effect]:
        self._may_be_written = False
        return self._fail(self._error)

    # --- helpers

    def _on_deadline(self, now: float) -> list[Effect]:
        if now < self._phase_deadline:
            self._retry_at = now + DEFINE_RESEND_SECONDS
            return [self._retry_effect()]
        awaiting_node = self.state in ("knocking", "preparing", "committing")
        peer = f"the new node at {self.request.address}" if awaiting_node else "the registry"
        error = self._error or Timeout(
            f"{peer} did not respond within {DEFINE_PHASE_TIMEOUT_SECONDS:g} s", "nothing was defined"
        )
        if self.state in ("knocking", "beginning", "reading") and not self._may_be_written:
            # Nothing has been written that needs a rollback now. A begun define is aborted when the new node asks.
            return self._fail(error)
        if self.state == "rolling_back":
            return self._on_rollback_timeout(error)
        return self._roll_back(now, error)

    def _on_rollback_timeout(self, cause: CoveyError) -> list[Effect]:
        message = f"{cause.message}; the rollback in the registry also timed out"
        if not self._may_be_written:
            return self._fail(Timeout(message, "try again later"))
        # The outcome is unknown. The new node must keep its pending record, so that it asks the cluster.
        self._mark_done()
        hint = "once the registry responds, check `covey node ls` before you try again"
        return [Finish(None, Timeout(f"{message}, so the node may still become defined", hint))]

    def _retry_effect(self) -> Effect:
        if self.state == "knocking":
            assert self._knock is not None
            return Send(self._knock)
        if self.state == "beginning":
            return self._begin_effect()
        if self.state == "preparing":
            return Send(self._prepare)
        if self.state == "committing":
            assert self._commit is not None
            return Send(self._commit)
        if self.state == "writing":
            # The first request is unanswered, so it may be applied even if this one is refused.
            self._may_be_written = True
            return self._write_effect()
        return self._read_effect() if self.state == "reading" else RollBack(self.definition_id, self._token_id)

    def _begin_effect(self) -> RecordBegin:
        return RecordBegin(self.definition_id, self.request.token.key if self.request.token else "")

    def _read_effect(self) -> ReadRegistry:
        assert self._prepared is not None
        return ReadRegistry(self.definition_id, self._prepared, self._token_id, self._skew)

    def _write_effect(self) -> Write:
        assert self._decision is not None
        return Write(self._decision.node, self._decision.erase, self._attempt, self._begin_revision, self._token_id)

    def _roll_back(self, now: float, error: CoveyError) -> list[Effect]:
        self._enter_phase("rolling_back", now)
        self._error = error
        return [RollBack(self.definition_id, self._token_id)]

    def _fail(self, error: CoveyError | None) -> list[Effect]:
        """End with an error. If the new node may hold a pending record, tell it to drop that."""
        prepare_sent = self.state not in ("knocking", "beginning")
        self._mark_done()
        return [*([Send(Abort(self.transaction))] if prepare_sent else []), Finish(None, error)]

    def _enter_phase(self, state: State, now: float) -> None:
        self.state = state
        self._retry_at = now + DEFINE_RESEND_SECONDS
        self._phase_deadline = now + DEFINE_PHASE_TIMEOUT_SECONDS
        self._error = None

    def _mark_done(self) -> None:
        self.state = "done"
        self._retry_at = None


def trim_replica(replica: Replica) -> Replica:
    """Trim a configuration to fit one message, always keeping the servers and the node itself.

    A trimmed node table has revision 0, so the first registry read of the join replaces it.
    """
    if len(msgspec.msgpack.encode(replica)) <= MAX_COMMIT_BYTES:
        return replica
    nodes = {
        number: node
        if node == replica.node
        else msgspec.structs.replace(node, addresses=node.addresses[:MAX_COMMIT_ADDRESSES], labels={})
        for number, node in replica.nodes.nodes.items()
    }
    required = dict.fromkeys([*replica.servers.all, replica.node.number])
    free_bytes = MAX_COMMIT_BYTES - len(msgspec.msgpack.encode(msgspec.structs.replace(replica, nodes=NodeTable({}))))
    included: dict[int, NodeDefinition] = {}
    for number in [*required, *(number for number in sorted(nodes) if number not in required)]:
        # The node's number is its key in the table, and takes up to 5 bytes in msgpack.
        free_bytes -= len(msgspec.msgpack.encode(nodes[number])) + 5 if number in nodes else 0
        if number not in nodes or (free_bytes < 0 and number not in required):
            continue
        included[number] = nodes[number]
    return msgspec.structs.replace(replica, nodes=NodeTable(dict(sorted(included.items())), 0))


_Handler = Callable[[DefineCoordinator, float, Any], list[Effect]]
_TRANSITIONS: dict[tuple[State, type[Any]], _Handler] = {
    ("new", Requested): DefineCoordinator._on_requested,
    ("knocking", Admitted): DefineCoordinator._on_admitted,
    ("knocking", Declined): DefineCoordinator._on_declined,
    ("knocking", PeerFailed): DefineCoordinator._record_error,
    ("beginning", BeginRecorded): DefineCoordinator._on_begin_recorded,
    ("beginning", RegistryFailed): DefineCoordinator._on_registry_failed,
    ("preparing", Prepared): DefineCoordinator._on_prepared,
    ("preparing", Declined): DefineCoordinator._on_declined,
    ("preparing", PeerFailed): DefineCoordinator._record_error,
    ("reading", RegistryState): DefineCoordinator._on_registry_read,
    ("reading", RegistryFailed): DefineCoordinator._on_registry_failed,
    ("writing", WriteFinished): DefineCoordinator._on_write_finished,
    ("writing", RegistryFailed): DefineCoordinator._on_registry_failed,
    ("committing", Committed): DefineCoordinator._on_committed,
    ("committing", Declined): DefineCoordinator._on_declined,
    ("committing", Aborted): DefineCoordinator._on_aborted,
    ("committing", PeerFailed): DefineCoordinator._record_error,
    ("rolling_back", RolledBack): DefineCoordinator._on_rolled_back,
}
# These may arrive in any later state, because they were duplicated or their request had timed out.
# A failed rollback is ignored too: it is retried, and its error must not replace the reason for the rollback.
_RESPONSES: tuple[type[Any], ...] = (
    Admitted,
    Prepared,
    Committed,
    Aborted,
    Declined,
    PeerFailed,
    BeginRecorded,
    RegistryState,
    WriteFinished,
    RolledBack,
    RegistryFailed,
)
_IGNORED: frozenset[tuple[State, type[Any]]] = frozenset(
    (state, response)
    for state in ("knocking", "beginning", "preparing", "reading", "writing", "committing", "rolling_back", "done")
    for response in _RESPONSES
    if (state, response) not in _TRANSITIONS
)
