"""Messages of the define protocol (steps d1 to d14, which `node/crash_points.py` describes).

All carry the member's transaction id and are idempotent. The member resends unanswered requests, and a new node that
loses contact sends `Resolve`.
"""

import msgspec
from covey.bus.machine import Message
from covey.components.interfaces.health import NodeReport

from .definitions import ClusterDefinition, NodeDefinition, Replica


class Knock(Message, frozen=True):
    """Member to new node: opens the handshake with the member's public key and a proof of the token's secret.

    Every rejection is answered with the same `Declined`.
    """

    transaction: str
    token: str
    cluster_id: str
    key: str
    nonce: bytes
    proof: bytes


class Admitted(Message, frozen=True):
    """New node to member: proves the token's secret in return. Nothing has been stored yet."""

    transaction: str
    nonce: bytes
    proof: bytes


class Prepare(Message, frozen=True):
    """Member to new node (d2): prepare to be defined.

    `resolvers` lists members that can report the outcome, `id` is the expected node id, and `proof` covers both nonces.
    """

    transaction: str
    cluster: ClusterDefinition
    definition_id: str
    resolvers: tuple[str, ...] = msgspec.field(name="ask")
    id: str | None = None
    proof: bytes = b""


class Prepared(Message, frozen=True):
    """New node to member (d3): its id, name and addresses, sent once the pending record is durable.

    `local` is an older definition in the same cluster; `report` reports which members it can reach.
    `is_default_name` means that its node file gives no name.
    """

    transaction: str
    id: str
    name: str
    addresses: tuple[str, ...]
    port: int
    key: str = ""
    local: NodeDefinition | None = None
    report: NodeReport = msgspec.field(default=NodeReport(), name="here")
    is_default_name: bool = False


class Commit(Message, frozen=True):
    """Member to new node (d11): the registry has committed, so store this configuration.

    It lists the registry servers and as many other nodes as fit; the join fetches the rest.
    """

    transaction: str
    replica: Replica


class Committed(Message, frozen=True):
    """New node to member (d12): the configuration is durable."""

    transaction: str


class Abort(Message, frozen=True):
    """Member to new node: the define is aborted."""

    transaction: str


class Aborted(Message, frozen=True):
    """New node to member: the define is discarded or unknown."""

    transaction: str


class Declined(Message, frozen=True):
    """New node to member: the define is rejected with this error."""

    transaction: str
    code: str
    message: str
    hint: str = ""


class Resolve(Message, frozen=True):
    """New node to any member: requests the outcome, which aborts the define if it has not committed."""

    transaction: str
    cluster_id: str
    definition_id: str


class Resolved(Message, frozen=True):
    """Member to new node: the configuration to store, or None if the define was aborted."""

    transaction: str
    replica: Replica | None = None


DefineMessage = (
    Knock | Admitted | Prepare | Prepared | Commit | Committed | Abort | Aborted | Declined | Resolve | Resolved
)
