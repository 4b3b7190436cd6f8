"""A message between brokers: framing, the session frame, the envelope, compression, batches, bodies and errors.

An input is the session frame, the envelope without its version, the body, and whether to compress the body. Any other
input is a single frame from the network.
"""

from collections.abc import Iterator
from pathlib import Path

import lz4.block
from covey.bus import codec
from covey.bus.capture.record import CapturedMessage
from covey.bus.capture.redaction import Redaction
from covey.bus.messages import PROTOCOL, Envelope, Kind
from covey.bus.peers import framing, session
from covey.components.dcm.join_token import TOKEN_PATTERN
from covey.errors import NotFound
from fuzz.harness import pack, unpack

DATA = session.encode_frame(session.DATA, 1, 1)
redact = Redaction(TOKEN_PATTERN)


def seeds() -> Iterator[bytes]:
    item = codec.encode_item({"cls": "Host", "values": {"a": [1.5, None]}, "result": {"b": "covey1" + "a" * 30}})
    error = codec.encode_error(NotFound("no key", "list them", key="/a"))
    variants = ((Kind.REPLY, "resources.act", "", 1.0), (Kind.ERROR, "a.c", "lab", 0.0))
    messages = [
        (Envelope(Kind.REQUEST, (1,), "a@1", "b@2", "b.get", budget=5.0, causes=("c",), request_ids=("r",)), [item]),
        (Envelope(Kind.ERROR, (1,), "b@2", "a@1", "b.get"), [error]),
        (Envelope(Kind.EVENT, topic="a.b", count=20, sequence=3, run=1), [b"\x01"] * 20),
        (Envelope(Kind.REQUEST, (1, 2), count=2, headers=({"tenant": "a"}, {})), [item, item]),
        (Envelope(Kind.CONTROL, (1, 2, 3), topic="ack"), [b"\xc0"]),
        (Envelope(Kind.ERROR, (1, 2), count=2, abouts=variants, which=b"\0\1"), [item, error]),
    ]
    for envelope, items in messages:
        yield pack((DATA, pack(envelope), codec.join_items(items), False))
        yield framing.pack([DATA, codec.encode_envelope(envelope), codec.join_items(items)], encrypted=True)[0]
    compressed = pack(Envelope(Kind.REPLY, (1, 2), count=2, compressed=True))
    yield pack((DATA, compressed, codec.join_items([item, item]), True))
    yield pack((DATA, compressed, lz4.block.compress(codec.join_items([item, item])), False))
    yield pack((DATA, pack(Envelope(Kind.REPLY, (1,))), pack(bytes(framing.PIECE_BYTES)), False))


def parse(data: bytes, _directory: Path) -> bool:
    frames = [data]
    if parts := unpack(data, tuple[bytes, bytes, bytes, bool]):
        session_frame, envelope_fields, body, compress = parts
        message = [session_frame, bytes([PROTOCOL]) + envelope_fields, lz4.block.compress(body) if compress else body]
        frames = framing.pack(message, encrypted=True)
    frames = framing.unpack(frames, codec.MAX_BODY_BYTES)
    if session.parse_frame(frames[0], len(frames))[0] != session.DATA:
        return True
    envelope, body = codec.decode_envelope(frames[1]), frames[2]
    # A tap also sees the messages that the broker refuses.
    for record in CapturedMessage(0.0, 1, "in", envelope, envelope.source, body).records:
        redact(record.body, record.compressed, record.topic)
    if not codec.is_valid_envelope(envelope):
        return False
    for index, (item_envelope, item) in enumerate(codec.split_message(envelope, body)):
        envelope.cause(index)
        assert item_envelope.item_headers() == envelope.item_headers(index)
        codec.encode_envelope(item_envelope)
        codec.check_body(item)
        codec.decode_body(item)
        if item_envelope.kind is Kind.ERROR:
            codec.encode_error(codec.decode_error(item))
    return True
