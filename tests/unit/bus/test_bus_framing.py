"""The frame layout between nodes."""

import pytest
from covey.bus.peers.framing import MAX_SINGLE_FRAME_BYTES, PIECE_BYTES, pack, unpack
from covey.bus.peers.session import DATA, PING, encode_frame

LIMIT = 4 * PIECE_BYTES
SESSION = encode_frame(DATA, 7, 1)


@pytest.mark.parametrize(
    ("size", "count"),
    [
        (0, 1),
        (MAX_SINGLE_FRAME_BYTES - 1, 1),
        (MAX_SINGLE_FRAME_BYTES, 3),
        (PIECE_BYTES, 3),
        (PIECE_BYTES + 1, 5),
        (LIMIT, 7),
    ],
)
def test_a_message_round_trips_in_the_expected_number_of_frames(size, count):
    message = [SESSION, b"h", (bytes(range(251)) * 2000)[:size]]
    encrypted, plain = pack(message, True), pack(message, False)
    assert (len(encrypted), len(plain)) == (count, min(count, 3))
    assert max(map(len, encrypted)) <= PIECE_BYTES
    assert unpack(encrypted, LIMIT) == unpack(plain, LIMIT) == message


def test_a_session_frame_travels_alone():
    ping = [encode_frame(PING, 7, 1)]
    assert unpack(pack(ping, True), LIMIT) == ping


def test_a_header_length_beyond_the_frame_leaves_no_body():
    assert unpack([SESSION + b"\xff\xffheader"], LIMIT) == [SESSION, b"header", b""]


@pytest.mark.parametrize(
    ("claimed", "pieces"), [(2 * PIECE_BYTES - 1, 2), (2 * PIECE_BYTES + 1, 2), (5 * PIECE_BYTES, 5)]
)
def test_pieces_of_a_wrong_or_excessive_size_are_not_joined(claimed, pieces):
    frames = [SESSION, b"h", claimed.to_bytes(8, "big"), *[bytes(PIECE_BYTES)] * pieces]
    assert unpack(frames, LIMIT) == frames
