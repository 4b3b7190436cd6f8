"""Encoding round-trips, and invalid bytes raise only Malformed."""

import random
from unittest.mock import Mock

import lz4.block
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import PROTOCOL, Envelope, Kind, split_address
from covey.bus.transport.compression import MAX_UNCOMPRESSED_BYTES, compress
from hypothesis import given, settings
from hypothesis import strategies as st

TEXT = st.text(max_size=20)
PLAIN = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**63)
    | st.floats(allow_nan=False)
    | TEXT
    | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT, inner, max_size=4),
    max_leaves=10,
)


@pytest.mark.slow
@given(
    st.builds(
        Envelope,
        kind=st.sampled_from(Kind),
        ids=st.lists(st.integers(0, 2**40), max_size=20).map(tuple),
        source=TEXT,
        destination=TEXT,
        topic=TEXT,
        count=st.integers(1, 100),
        causes=st.lists(TEXT, max_size=5).map(tuple),
    )
)
def test_an_envelope_round_trips(envelope: Envelope) -> None:
    assert codec.decode_envelope(codec.encode_envelope(envelope)) == envelope


@pytest.mark.slow
@given(PLAIN)
def test_a_body_round_trips(value: object) -> None:
    assert codec.decode_body(codec.encode_item(value)) == value


@pytest.mark.slow
@settings(max_examples=30)
@given(st.lists(PLAIN, min_size=1, max_size=20))
def test_a_batch_round_trips(values: list[object]) -> None:
    body = codec.join_items([codec.encode_item(value) for value in values])
    assert [codec.decode_body(bytes(item)) for item in codec.split_items(body, len(values))] == values
    if len(values) > 1:
        assert codec.decode_body(body) == values
        with pytest.raises(errors.Malformed):
            codec.split_items(body, len(values) + 1)


def test_a_large_body_is_compressed_when_that_helps() -> None:
    data, compressed = compress(codec.encode_item("x" * 100_000))
    assert compressed and len(data) < 1000
    assert codec.decode_body(data, True) == "x" * 100_000


def test_an_incompressible_body_is_sent_uncompressed() -> None:
    noise = codec.encode_item(random.Random(1).randbytes(50_000))
    assert compress(noise) == (noise, False)
    assert compress(b"x" * MAX_UNCOMPRESSED_BYTES)[1] is False


def test_only_samples_of_a_large_incompressible_body_are_compressed(monkeypatch: pytest.MonkeyPatch) -> None:
    noise = random.Random(1).randbytes(1_000_000)
    attempts = Mock(wraps=lz4.block.compress)
    monkeypatch.setattr(lz4.block, "compress", attempts)
    assert compress(noise) == (noise, False)
    assert sum(len(call.args[0]) for call in attempts.call_args_list) < len(noise) / 3


def test_too_large_a_body_is_refused_before_it_is_sent() -> None:
    with pytest.raises(errors.TooLarge):
        codec.encode_item(b"x" * (codec.MAX_BODY_BYTES + 1))


@pytest.mark.parametrize(
    ("ids", "source", "destination", "cause"),
    [((7,), "a@1", "b", "a@1#7"), ((), "a@1", "b", "")],
)
def test_a_request_without_a_trace_id_starts_its_own_trace(
    ids: tuple[int, ...], source: str, destination: str, cause: str
) -> None:
    assert Envelope(Kind.REQUEST, ids, source, destination).cause() == cause
    assert Envelope(Kind.REPLY, ids, destination, source).cause() == cause  # The response has the same trace id.
    assert Envelope(Kind.REQUEST, (7, 8), source, destination, count=2, causes=("s",)).cause(1) == "s"
    assert Envelope(Kind.REQUEST, (7, 8), source, destination, count=2, causes=("s", "t")).cause(1) == "t"


def test_a_decompression_bomb_is_rejected() -> None:
    bomb = (2**31 - 1).to_bytes(4, "little") + lz4.block.compress(b"x", store_size=False)
    with pytest.raises(errors.Malformed, match="at most"):
        codec.decode_body(bomb, True)


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_random_bytes_are_malformed_or_an_envelope(frame: bytes) -> None:
    for data in (frame, bytes([PROTOCOL]) + frame):
        try:
            assert isinstance(codec.decode_envelope(data), Envelope)
        except errors.Malformed:
            pass


@pytest.mark.slow
@given(st.binary(max_size=200), st.booleans())
def test_random_bodies_are_malformed_or_data(frame: bytes, compressed: bool) -> None:
    for decode in (
        lambda: codec.decode_body(frame, compressed),
        lambda: codec.decode_error(frame),
        lambda: codec.split_items(frame, 3),
    ):
        try:
            decode()
        except errors.Malformed:
            pass


def test_deep_nesting_is_malformed() -> None:
    with pytest.raises(errors.Malformed):
        codec.decode_body(b"\x91" * 100_000 + b"\xc0")


@pytest.mark.parametrize("frame", [b"", b"\1\x91\1", bytes([PROTOCOL]) + b"\xc4" * 20_000])
def test_other_versions_and_long_envelopes_are_malformed(frame: bytes) -> None:
    with pytest.raises(errors.Malformed):
        codec.decode_envelope(frame)


def test_an_error_is_decoded_as_its_class() -> None:
    decoded = codec.decode_error(codec.encode_error(errors.ReadOnly("asked, found", "do", primary=3)))
    assert (type(decoded), decoded.message, decoded.hint, decoded.details) == (
        errors.ReadOnly,
        "asked, found",
        "do",
        {"primary": 3},
    )


def test_an_unknown_error_code_is_preserved() -> None:
    unknown = errors.CoveyError("from a newer version")
    unknown.code = "future.thing"
    assert codec.decode_error(codec.encode_error(unknown)).code == "future.thing"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a", ("a", None)),
        ("a@2", ("a", 2)),
        ("a@127.1.0.2:7400", ("a", "127.1.0.2:7400")),
        ("a@[::1]:7", ("a", "[::1]:7")),
        ("a@127.1.0.2:7400#ab12", ("a", "127.1.0.2:7400#ab12")),
    ],
)
def test_split_address_returns_the_service_and_the_node(text: str, expected: tuple[str, int | str | None]) -> None:
    assert split_address(text) == expected


@pytest.mark.parametrize("part", ["message", "hint", "detail"])
def test_an_error_that_exceeds_a_message_is_shortened(part: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "MAX_BODY_BYTES", 5000)
    texts = {"message": "no key", "hint": "list them", "detail": "/a"}
    texts[part] += "x" * 5000
    data = codec.encode_error(errors.NotFound(texts["message"], texts["hint"], key=texts["detail"]))
    assert len(data) <= 5000
    decoded = codec.decode_error(data)
    assert type(decoded) is errors.NotFound
    assert decoded.message.startswith("no key") and "shortened" in decoded.message
