"""Join tokens are single shell words with a checksum, and their proofs do not reveal the secret."""

import random
import shlex
import string

import msgspec
import pytest
from covey.components.dcm.definitions import IssuedToken
from covey.components.dcm.join_token import (
    MAX_CLOCK_STEP_SECONDS,
    TOKEN_PREFIX,
    Token,
    Transcript,
    make_proof,
    mark_used,
    parse_token,
    rejection_reason,
    verify_proof,
)
from covey.errors import TokenInvalid
from hypothesis import given
from hypothesis import strategies as st

KEY = "0a" * 32
TOKEN = Token("0123456789abcdef", bytes(range(16)), KEY, 1_800_000_000)
TRANSCRIPT = Transcript("t", "c" * 32, TOKEN.id, "a" * 64, KEY, b"m" * 16)


@pytest.mark.slow
@given(
    st.binary(min_size=8, max_size=8),
    st.binary(min_size=16, max_size=16),
    st.one_of(st.just(b""), st.binary(min_size=32, max_size=32).filter(any)),
    st.integers(0, 2**40 - 1),
)
def test_a_token_survives_encoding_and_is_one_shell_word(id: bytes, secret: bytes, key: bytes, expires: int) -> None:
    token = Token(id.hex(), secret, key.hex(), expires)
    assert parse_token(token.text()) == token
    assert shlex.quote(token.text()) == token.text()
    assert token.text().isalnum()


def test_whitespace_and_case_are_ignored() -> None:
    assert parse_token(f"  {TOKEN.text().upper()}\n") == TOKEN


def test_every_mistyped_character_is_detected() -> None:
    text = TOKEN.text()
    for position in range(len(text)):
        for letter in string.ascii_lowercase + string.digits + "-_é ":
            if letter != text[position]:
                with pytest.raises(TokenInvalid):
                    parse_token(text[:position] + letter + text[position + 1 :])


@pytest.mark.parametrize("seed", range(50))
def test_omitted_repeated_and_swapped_characters_are_detected(seed: int) -> None:
    rng, text = random.Random(seed), TOKEN.text()
    position = rng.randrange(len(TOKEN_PREFIX), len(text) - 1)
    changed = [text[:position] + text[position + 1 :], text[:position] + text[position] + text[position:]]
    if text[position] != text[position + 1]:
        changed.append(text[:position] + text[position + 1] + text[position] + text[position + 2 :])
    for variant in changed:
        with pytest.raises(TokenInvalid):
            parse_token(variant)


@pytest.mark.parametrize("text", ["", TOKEN_PREFIX, "covey2" + "a" * 104, "x" * 10_000, "\0", TOKEN_PREFIX + "1" * 104])
def test_an_invalid_token_is_refused_without_being_echoed(text: str) -> None:
    with pytest.raises(TokenInvalid) as refused:
        parse_token(text)
    assert len(str(refused.value)) < 300


def test_no_error_shows_a_secret() -> None:
    text = TOKEN.text()
    with pytest.raises(TokenInvalid) as refused:
        parse_token(text[:-1] + ("a" if text[-1] != "a" else "b"))
    assert text[20:40] not in str(refused.value)


def test_a_proof_is_for_one_side_one_transcript_and_one_secret() -> None:
    proof = make_proof(TOKEN.secret, "knock", TRANSCRIPT)
    assert verify_proof(proof, TOKEN.secret, "knock", TRANSCRIPT)
    assert not verify_proof(proof, TOKEN.secret, "node", TRANSCRIPT)
    assert not verify_proof(proof, bytes(16), "knock", TRANSCRIPT)
    assert not verify_proof(proof[:-1], TOKEN.secret, "knock", TRANSCRIPT)
    assert not verify_proof(b"", TOKEN.secret, "knock", TRANSCRIPT)
    for field in Transcript.__struct_fields__:
        old = getattr(TRANSCRIPT, field)
        other = msgspec.structs.replace(TRANSCRIPT, **{field: old + ("x" if isinstance(old, str) else b"x")})
        assert not verify_proof(proof, TOKEN.secret, "knock", other), field


def test_transcript_fields_have_unambiguous_boundaries() -> None:
    first = msgspec.structs.replace(TRANSCRIPT, transaction="ab", cluster_id="c")
    second = msgspec.structs.replace(TRANSCRIPT, transaction="a", cluster_id="bc")
    assert make_proof(TOKEN.secret, "knock", first) != make_proof(TOKEN.secret, "knock", second)


def test_a_token_is_valid_only_while_unused_unexpired_and_for_the_current_key() -> None:
    issued = IssuedToken(TOKEN.secret, KEY, issued_at=1000.0, expires=4600.0)
    tokens = {TOKEN.id: issued}
    assert rejection_reason(tokens, TOKEN.id, 1000.0, KEY) is None
    assert rejection_reason(tokens, TOKEN.id, 4599.9, KEY) is None
    assert rejection_reason(tokens, TOKEN.id, 4600.0, KEY) == "expired"
    assert rejection_reason(tokens, TOKEN.id, 1000.0 - MAX_CLOCK_STEP_SECONDS / 2, KEY) is None
    assert rejection_reason(tokens, TOKEN.id, 1000.0 - 2 * MAX_CLOCK_STEP_SECONDS, KEY) == "expired", (
        "setting the clock back does not extend a token"
    )
    assert rejection_reason(tokens, TOKEN.id, 2000.0, "0b" * 32) == "key"
    assert rejection_reason(tokens, "fedcba9876543210", 2000.0, KEY) == "unknown"
    spent = mark_used(issued)
    assert rejection_reason({TOKEN.id: spent}, TOKEN.id, 2000.0, KEY) == "used"
    assert spent.secret == b""
