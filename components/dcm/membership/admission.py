"""Admission control on the new node: verifies join tokens and their proofs. Pure: no I/O.

A member first proves the token's secret over both keys and the cluster id, then again over the new node's nonce.
Nothing is stored before that. All rejections look alike to the caller, and unknown tokens are checked against a dummy
secret so that timing reveals nothing either.
"""

from collections.abc import Collection, Mapping

import msgspec
from covey.components.dcm.definitions import IssuedToken
from covey.components.dcm.join_token import (
    NONCE_BYTES,
    SECRET_BYTES,
    RejectionReason,
    Transcript,
    make_proof,
    rejection_reason,
    verify_proof,
)
from covey.components.dcm.messages import Admitted, Knock, Prepare
from covey.components.dcm.settings import MAX_HANDSHAKES

DUMMY_SECRET = bytes(SECRET_BYTES)


class AdmissionContext(msgspec.Struct, frozen=True):
    """This node's key, security mode, Unix time and issued tokens."""

    key: str = ""
    curve: bool = False
    clock: float = 0.0
    tokens: Mapping[str, IssuedToken] = {}


class Handshake(msgspec.Struct, frozen=True):
    """The handshake with an admitted member."""

    knock: Knock
    transcript: Transcript
    admitted: Admitted


class Refusal(msgspec.Struct, frozen=True):
    """Why a message was refused; `token` is the id of the token it named, if any."""

    reason: RejectionReason
    token: str = ""


class Admission:
    """Tracks up to `MAX_HANDSHAKES` handshakes by transaction, evicting the oldest."""

    def __init__(self) -> None:
        self.handshakes: dict[str, Handshake] = {}

    def verify_knock(
        self, message: Knock, context: AdmissionContext, caller_key: str, nonce: bytes
    ) -> Admitted | Refusal:
        """Verify a `Knock` from the connection authenticated as `caller_key`. `nonce` must be random."""
        existing = self.handshakes.get(message.transaction)
        # A resent `Knock` must get the same nonce again, but only if it comes from the same key.
        if existing is not None and not (context.curve and caller_key != existing.knock.key):
            return existing.admitted if existing.knock == message else Refusal("replayed", message.token)
        issued = context.tokens.get(message.token)
        reason = rejection_reason(context.tokens, message.token, context.clock, context.key)
        secret = issued.secret if issued is not None and issued.secret else DUMMY_SECRET
        transcript = Transcript(
            message.transaction,
            message.cluster_id,
            message.token,
            message.key,
            context.key,
            message.nonce[:NONCE_BYTES],
        )
        valid = verify_proof(message.proof, secret, "knock", transcript)
        if reason or not valid:
            return Refusal(reason or "secret", message.token)
        if context.curve and message.key != caller_key:
            return Refusal("key", message.token)
        full_transcript = msgspec.structs.replace(transcript, node_nonce=nonce)
        admitted = Admitted(message.transaction, nonce, make_proof(secret, "node", full_transcript))
        self.handshakes[message.transaction] = Handshake(message, full_transcript, admitted)
        while len(self.handshakes) > MAX_HANDSHAKES:
            del self.handshakes[next(iter(self.handshakes))]
        return admitted

    def verify_prepare(
        self, message: Prepare, context: AdmissionContext, caller_key: str, reserved_tokens: Collection[str]
    ) -> Handshake | Refusal | None:
        """Verify a first `Prepare`. Return its handshake, a refusal, or None in mode open without a token.

        `reserved_tokens` holds the tokens of other pending defines.
        """
        handshake = self.handshakes.get(message.transaction)
        if handshake is None:
            # Only mode open allows a define without a handshake, and only if it claims no proof.
            return Refusal("missing") if context.curve or message.proof else None
        token = handshake.knock.token
        if context.curve and caller_key != handshake.knock.key:
            return Refusal("key", token)
        reason = rejection_reason(context.tokens, token, context.clock, context.key)
        if reason or token in reserved_tokens:
            return Refusal(reason or "used", token)
        valid = verify_proof(message.proof, context.tokens[token].secret, "member", handshake.transcript)
        if not valid or message.cluster.id != handshake.knock.cluster_id:
            return Refusal("secret", token)
        return handshake
