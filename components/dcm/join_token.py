"""The join token format and proofs of possession. Pure: no I/O.

A token is `covey1` plus 104 base32 characters that encode its id, secret, the node's public key, the expiry and a
checksum. The secret is never sent between nodes: each side proves it with an HMAC of the handshake.
"""

import base64
import binascii
import hashlib
import hmac
from collections.abc import Mapping
from typing import Literal

import msgspec
from covey.errors import TokenInvalid

from .definitions import IssuedToken

TOKEN_PREFIX = "covey1"
TOKEN_PATTERN = f"{TOKEN_PREFIX}[a-z2-7]{{20,}}"
"""Matches a whole or truncated token, for redaction."""
ID_BYTES, SECRET_BYTES, KEY_BYTES, TIME_BYTES, CHECKSUM_BYTES = 8, 16, 32, 5, 4
NONCE_BYTES = 16
# The total is a multiple of five bytes, so base32 needs no padding.
_ENCODED_LENGTH = (ID_BYTES + SECRET_BYTES + KEY_BYTES + TIME_BYTES + CHECKSUM_BYTES) * 8 // 5

MAX_CLOCK_STEP_SECONDS = 300.0
"""Seconds the clock may step back before a token counts as expired."""

RejectionReason = Literal["unknown", "expired", "used", "cancelled", "secret", "key", "missing", "replayed"]
"""Why a token was rejected. Counted and audited locally, never sent to the caller."""


class Token(msgspec.Struct, frozen=True):
    """A join token. `key` is the node's public key in hex, empty in mode open; `expires` is by the node's own clock."""

    id: str
    secret: bytes
    key: str
    expires: int

    def text(self) -> str:
        """Encode the token as a string."""
        key = bytes.fromhex(self.key) if self.key else bytes(KEY_BYTES)
        body = bytes.fromhex(self.id) + self.secret + key + self.expires.to_bytes(TIME_BYTES, "big")
        return TOKEN_PREFIX + base64.b32encode(body + _checksum(body)).decode().lower()


def parse_token(text: str) -> Token:
    """Decode a token. Raises TokenInvalid without revealing its contents."""
    normalized = text.strip().lower()
    hint = "copy the whole token that `covey node prepare` printed on the new node"
    if not normalized.startswith(TOKEN_PREFIX):
        raise TokenInvalid(f"invalid join token: it does not begin with {TOKEN_PREFIX!r}", hint)
    encoded = normalized.removeprefix(TOKEN_PREFIX)
    if len(encoded) != _ENCODED_LENGTH:
        raise TokenInvalid(
            f"a join token has {_ENCODED_LENGTH} characters after {TOKEN_PREFIX!r}, not {len(encoded)}", hint
        )
    try:
        data = base64.b32decode(encoded.upper())
    except binascii.Error, ValueError:
        raise TokenInvalid("a join token has only the letters a to z and the digits 2 to 7", hint) from None
    body, checksum = data[:-CHECKSUM_BYTES], data[-CHECKSUM_BYTES:]
    if checksum != _checksum(body):
        raise TokenInvalid("this join token was mistyped: its checksum is wrong", hint)
    key = body[ID_BYTES + SECRET_BYTES : -TIME_BYTES]
    return Token(
        body[:ID_BYTES].hex(),
        body[ID_BYTES : ID_BYTES + SECRET_BYTES],
        key.hex() if any(key) else "",
        int.from_bytes(body[-TIME_BYTES:], "big"),
    )


def _checksum(body: bytes) -> bytes:
    return hashlib.blake2b(body, digest_size=CHECKSUM_BYTES, person=b"covey token").digest()


def rejection_reason(
    tokens: Mapping[str, IssuedToken], token_id: str, clock: float, key: str
) -> RejectionReason | None:
    """Return why one of this node's tokens is unusable, or None if it is valid. `key` is the node's current key."""
    issued = tokens.get(token_id)
    if issued is None:
        return "unknown"
    if issued.used:
        return "cancelled" if issued.cancelled else "used"
    # The lower bound keeps a clock that was set back from prolonging the token's life.
    if not issued.issued_at - MAX_CLOCK_STEP_SECONDS <= clock < issued.expires:
        return "expired"
    return None if issued.key == key else "key"


def mark_used(issued: IssuedToken, cancelled: bool = False) -> IssuedToken:
    """Return the token marked as used, with its secret erased."""
    return msgspec.structs.replace(issued, used=True, cancelled=cancelled, secret=b"")


class Transcript(msgspec.Struct, frozen=True, array_like=True):
    """The handshake fields that a proof covers."""

    transaction: str
    cluster_id: str
    token: str
    member_key: str
    node_key: str
    member_nonce: bytes
    node_nonce: bytes = b""


ProofLabel = Literal["knock", "node", "member"]
"""The three proofs in order: the member's opening, the node's, and the member's over both nonces."""


def make_proof(secret: bytes, label: ProofLabel, transcript: Transcript) -> bytes:
    """Return the proof of knowing the secret: HMAC-SHA256 (RFC 2104) over the label and the transcript."""
    payload = msgspec.msgpack.encode(("covey join 1", label, transcript))
    return hmac.digest(secret, payload, "sha256")


def verify_proof(proof: bytes, secret: bytes, label: ProofLabel, transcript: Transcript) -> bool:
    """Verify a proof in constant time."""
    return hmac.compare_digest(proof, make_proof(secret, label, transcript))
