"""Pieces form whole messages or none, and a peer cannot tie up unlimited memory with them."""

import pytest
from covey.bus.codec import MAX_BODY_BYTES
from covey.bus.peers.pieces import MAX_INCOMPLETE_BYTES, Assembler, make_piece, make_withdrawal
from covey.errors import Malformed


def test_the_encoding_of_a_piece_is_stable():
    message = [b"head", b"abcde"]
    prefix = bytes.fromhex("0000000000000007 00000005")
    assert make_piece(7, message, 0, 3) == [prefix, b"abc"]
    assert make_piece(7, message, 3, 3) == [prefix + b"head", b"de"]


@pytest.mark.parametrize(
    "piece",
    [
        [b"short", b"body"],
        [bytes(8) + (3).to_bytes(4), b"four"],
        [bytes(8) + (MAX_BODY_BYTES + 1).to_bytes(4), bytes(5000)],
        [bytes(8) + (5000).to_bytes(4), b"tiny"],
    ],
)
def test_an_invalid_piece_is_rejected(piece):
    with pytest.raises(Malformed):
        Assembler().add(piece)


def test_incomplete_messages_are_bounded_and_a_withdrawal_frees_one():
    assembler = Assembler()
    size = 1024 * 1024
    message = [b"head", bytes(size + 1)]
    for number in range(MAX_INCOMPLETE_BYTES // size):
        assert assembler.add(make_piece(number, message, 0, size)) is None
    with pytest.raises(Malformed):
        assembler.add(make_piece(1000, message, 0, size))
    assert assembler.add(make_withdrawal(0)) is None
    assert assembler.add(make_piece(1000, message, 0, size)) is None
    assert assembler.add(make_piece(1000, message, size, size)) == message
