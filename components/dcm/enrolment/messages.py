"""The messages of enrolment and their proofs of the shared secret. Pure: no I/O.

A CURVE client must know the server's key before it connects. An applicant therefore starts with a `Hello` datagram,
and the `Greeting` in response carries that key. Its `Application` then goes to the join port. Members also send an
`Announcement` unasked, so that a wiped server learns of them.

Every proof is HMAC-SHA256 (RFC 2104) of a label and the messages it covers. The secret itself is never sent.
"""

import hmac
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from covey.components.dcm.join_token import ID_BYTES, NONCE_BYTES, SECRET_BYTES, Token
from covey.config.cluster_secret import MAX_SECRETS

MAX_ENDPOINTS = 16

INACTIVE_MEMBER = "is a member, but is not online in the cluster"
"""`Status.holds` of a defined node that is not online. Every release sends these words, and a restore compares them.

They stand in for a field, because a node that dropped a new field of `Status` would find the greeting's proof wrong.
"""

Key = Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{64})?\Z")]
"""A public key; empty in mode open."""
Nonce = Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Proof = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
Text = Annotated[str, msgspec.Meta(max_length=255)]


class Hello(msgspec.Struct, frozen=True, tag="hello1"):
    """Asks a server for its `Status`. It has one proof for each secret in the sender's file."""

    key: Key
    nonce: Nonce
    proofs: Annotated[tuple[Proof, ...], msgspec.Meta(min_length=1, max_length=MAX_SECRETS)]


class Status(msgspec.Struct, frozen=True):
    """What a server reports to those who know the secret.

    `instance` is random for each run of its daemon, and `name` is the cluster that its file names. `holds` describes
    any cluster state that it has. `cluster_id` is set while it can admit nodes. `consent` is the instance that it
    agrees may bootstrap the cluster.
    """

    key: Key
    instance: Text
    name: Text
    holds: Text = ""
    cluster_id: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{32})?\Z")] = ""
    consent: Text = ""


class Greeting(msgspec.Struct, frozen=True, tag="greeting1"):
    """The response to a valid `Hello`. The proof covers both keys and the nonce."""

    status: Status
    proof: Proof


class Rejection(msgspec.Struct, frozen=True, tag="rejection1"):
    """The response to any other `Hello`. It cannot be authenticated, so it only explains a wait."""

    nonce: Nonce
    reason: Literal["wrong_secret", "closed", "no_secret"]


class Announcement(msgspec.Struct, frozen=True, tag="announcement1"):
    """Says that its sender is a member of the cluster that its file calls `name`. It has no response.

    It can be replayed, and a member without a secret sends no proofs, so it only ever delays a bootstrap.
    """

    name: Text
    cluster_id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    proofs: Annotated[tuple[Proof, ...], msgspec.Meta(max_length=MAX_SECRETS)]


class Application(msgspec.Struct, frozen=True):
    """Asks the member with `server_key` to define the node that listens at `endpoints`, by calling the first."""

    cluster_id: Text
    server_key: Key
    key: Key
    nonce: Nonce
    id: Text
    name: Text
    endpoints: Annotated[tuple[Text, ...], msgspec.Meta(min_length=1, max_length=MAX_ENDPOINTS)]

    @property
    def endpoint(self) -> str:
        return self.endpoints[0]


class Intent(msgspec.Struct, frozen=True):
    """Fields that travel in the same map as an `Application`. No proof covers them.

    `server` says that the applicant will make itself a registry server.
    """

    server: bool = False


def encode_application(application: Application, intent: Intent) -> bytes:
    """Return the body of an application, from which each of the two structs can be decoded."""
    return msgspec.msgpack.encode(msgspec.structs.asdict(application) | msgspec.structs.asdict(intent))


def make_hello(secrets: Sequence[str], key: str, nonce: bytes) -> Hello:
    """Return a `Hello`. `nonce` must be random."""
    return Hello(key, nonce, tuple(_mac(secret, "hello", key, nonce) for secret in secrets))


def respond_to_hello(secrets: Sequence[str], request: Hello, status: Status) -> Greeting | Rejection:
    """Answer a `Hello` with a secret that both sides know."""
    for secret in secrets:
        expected = _mac(secret, "hello", request.key, request.nonce)
        if any(hmac.compare_digest(proof, expected) for proof in request.proofs):
            return Greeting(status, _mac(secret, "greeting", request.key, request.nonce, status))
    return Rejection(request.nonce, "wrong_secret")


def verify_greeting(secrets: Sequence[str], request: Hello, greeting: Greeting) -> str | None:
    """Return the secret that proves this response to `request`, if any."""
    return _find_secret(secrets, greeting.proof, "greeting", request.key, request.nonce, greeting.status)


def make_announcement(secrets: Sequence[str], name: str, cluster_id: str) -> Announcement:
    """Return an `Announcement` with one proof for each secret."""
    return Announcement(name, cluster_id, tuple(_mac(secret, "announcement", name, cluster_id) for secret in secrets))


def verify_announcement(secrets: Sequence[str], announcement: Announcement) -> bool:
    """Return whether an announcement proves one of the secrets."""
    covered = (announcement.name, announcement.cluster_id)
    return any(_find_secret(secrets, proof, "announcement", *covered) for proof in announcement.proofs)


def sign_application(secret: str, application: Application) -> bytes:
    """Return the proof of an application."""
    return _mac(secret, "application", application)


def verify_application(secrets: Sequence[str], application: Application, proof: bytes) -> str | None:
    """Return the secret that proves an application, if any."""
    return _find_secret(secrets, proof, "application", application)


def derive_token(secret: str, application: Application) -> Token:
    """Derive the join token for an application's define. Each side computes it, so it is never sent."""
    # The expiry is 0 because it is not used: the applicant accepts the token only while it applies.
    return Token(
        application.nonce[:ID_BYTES].hex(), _mac(secret, "token", application)[:SECRET_BYTES], application.key, 0
    )


def _find_secret(secrets: Sequence[str], proof: bytes, label: str, *covered: object) -> str | None:
    return next((secret for secret in secrets if hmac.compare_digest(proof, _mac(secret, label, *covered))), None)


def _mac(secret: str, label: str, *covered: object) -> bytes:
    return hmac.digest(secret.encode(), msgspec.msgpack.encode(("covey enrol 1", label, *covered)), "sha256")
