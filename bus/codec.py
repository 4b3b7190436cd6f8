"""Encoding of envelopes, items and batches. Invalid input raises `errors.Malformed`.

An item is msgpack; a body is one item or an array of them. Large bodies are lz4-compressed between nodes. Input is
untrusted, so envelope size and decompressed size are bounded.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import lz4.block
import msgspec
from covey.bus.routine import CORE_CLIENTS
from covey.config.secrets.known_secrets import scrub, scrub_data
from covey.errors import CoveyError, Malformed, TooLarge, UsageError, custom_attributes, from_wire

from .messages import MAX_NAME_LENGTH, PROTOCOL, RESPONSE_KINDS, Envelope, ErrorBody, ItemVariant, Kind
from .values import models, nesting
from .values.arrays import packing
from .values.arrays.layout import BIN_32, MIN_LONG_BYTES
from .values.arrays.splicing import Parts, SplicingEncoder
from .values.secret_fields import wrap_secrets

MAX_ENVELOPE_BYTES = 16 * 1024
"""Maximum envelope size in bytes."""

MAX_BATCH_ITEMS = 100
"""Items in one message."""

MAX_BATCH_BYTES = 64 * 1024
"""Size at which a batch is full. Larger items are sent alone."""

MAX_BODY_BYTES = models.MAX_ENCODED_BYTES
"""Bytes, after decompression. Registry values hold at most 1 MiB; lists of many resources are the largest bodies."""

SHORTENED_ERROR_CHARACTERS = 1000
"""What is kept of the message and the hint of an error that exceeds `MAX_BODY_BYTES`."""

MAX_COUNTER = 1 << 53
"""Largest counter accepted from a sender, so that sums remain encodable."""

DECODE_ERRORS = (msgspec.MsgspecError, ValueError, TypeError, RecursionError)
"""What msgspec's decoders raise for invalid input.

Invalid UTF-8 is a ValueError, and a map as a key has been a TypeError in some versions.
"""

_EVENT, _CONTROL = Kind.EVENT, Kind.CONTROL  # Looking up an enum member costs as much as a function call.
_VERSION = bytes([PROTOCOL])
_START_WITHOUT_HEADERS = _VERSION + b"\xdc\x00\x16"  # The msgpack marker of an array of 22 fields.
_START_WITH_HEADERS = _VERSION + b"\xdc\x00\x17"
encode = msgspec.msgpack.Encoder(enc_hook=models.encode).encode
"""Like `encode_item`, but without the size check and with msgspec's exceptions."""

_encode_secrets = msgspec.msgpack.Encoder(enc_hook=partial(models.encode, sends_secrets=True)).encode
_encode_with_arrays = SplicingEncoder(models.encode, MAX_BODY_BYTES).encode
_envelope_decoder = msgspec.msgpack.Decoder(Envelope)
_items_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])
_error_decoder = msgspec.msgpack.Decoder(ErrorBody)
_decode_any = msgspec.msgpack.Decoder().decode
_raw_decoder = msgspec.msgpack.Decoder(msgspec.Raw)


def encode_envelope(envelope: Envelope) -> bytes:
    """Return the protocol version and the encoded envelope; raises UsageError for invalid Unicode, or TooLarge."""
    try:
        fields = encode(envelope)
    except UnicodeEncodeError, OverflowError:
        fields = _encode_or_explain(envelope)  # This raises the error as a CoveyError.
    # Clients and brokers recognise the message `sync` by its exact bytes, which lack the last two fields.
    # So omit those if they are empty: drop one byte for each, and replace the array's 3-byte length marker.
    if envelope.reading_role:
        frame = _VERSION + fields
    elif envelope.headers:
        frame = _START_WITH_HEADERS + fields[3:-1]
    else:
        frame = _START_WITHOUT_HEADERS + fields[3:-2]
    if len(frame) > MAX_ENVELOPE_BYTES:
        raise TooLarge(
            f"'{envelope.topic[:40]}' to '{envelope.destination[:40]}': an envelope of {len(frame)} bytes, "
            f"at most {MAX_ENVELOPE_BYTES} are allowed",
            "use shorter service, method and topic names",
        )
    return frame


def decode_envelope(frame: bytes) -> Envelope:
    """Decode an envelope frame; raises Malformed if it is invalid or of another protocol version."""
    if not frame or frame[0] != PROTOCOL:
        version = frame[0] if frame else "none"
        raise Malformed(f"unknown protocol version {version}; this node speaks {PROTOCOL}", kind="version")
    if len(frame) > MAX_ENVELOPE_BYTES:
        raise Malformed(f"an envelope of {len(frame)} bytes, at most {MAX_ENVELOPE_BYTES} are allowed", kind="huge")
    try:
        return _envelope_decoder.decode(frame[1:])
    except DECODE_ERRORS as error:
        kind = "deep" if isinstance(error, RecursionError) else "header"
        raise Malformed(f"invalid envelope: {error}", kind=kind) from None


def is_valid_envelope(envelope: Envelope) -> bool:
    """Whether the counts and ids in an envelope are consistent.

    `ids` and `request_ids` are empty or have one entry per item. `headers` and `causes` may also have one for all.
    """
    count, ids, kind = envelope.count, envelope.ids, envelope.kind
    if envelope.headers and len(envelope.headers) not in (1, count):
        return False
    if envelope.abouts or envelope.which:  # A mixed batch: its items differ in kind, topic, cluster or timeout.
        return _is_valid_mixed_batch(envelope)
    if kind is _CONTROL:
        # A control message carries numbers in `ids`. The longest is an acknowledgement, with five totals.
        return count == 1 and len(ids) <= 5 and (not ids or (min(ids) >= 0 and max(ids) <= MAX_COUNTER))
    if kind is _EVENT:
        # An event's sequence number, its counts of other events and its timestamps must all be in range.
        counters = envelope.sequence, envelope.lost, envelope.run, envelope.earlier, envelope.at
        if min(counters) < 0 or max(counters) > MAX_COUNTER:
            return False
    if count == 1:
        return (
            (not ids or (ids[0] > 0 and len(ids) == 1)) and len(envelope.causes) <= 1 and len(envelope.request_ids) <= 1
        )
    return (
        1 < count <= MAX_BATCH_ITEMS
        and len(envelope.causes) in (0, 1, count)
        and len(envelope.request_ids) in (0, count)
        and (not ids or (len(ids) == count == len(set(ids)) and min(ids) > 0))
    )


def _is_valid_mixed_batch(envelope: Envelope) -> bool:
    """Whether the counts and ids of a mixed batch are consistent. It holds either requests or responses."""
    count, kinds = envelope.count, {kind for kind, _topic, _cluster, _timeout in envelope.abouts}
    ids = [number for number in envelope.ids if number]
    return (
        1 < count <= MAX_BATCH_ITEMS
        and len(envelope.causes) in (0, 1, count)
        and len(envelope.request_ids) in (0, count)
        and len(envelope.ids) == len(envelope.which) == count
        and max(envelope.which) < len(envelope.abouts) <= count
        and len(ids) == len(set(ids))
        and (not ids or min(ids) > 0)
        and max(len(topic) for _kind, topic, _cluster, _timeout in envelope.abouts) <= MAX_NAME_LENGTH
        and (
            (envelope.kind is Kind.REQUEST and kinds == {Kind.REQUEST})
            or (envelope.kind in RESPONSE_KINDS and kinds <= RESPONSE_KINDS and len(ids) in (0, count))
        )
    )


def encode_item(value: Any, encode: Callable[[Any], bytes] = encode) -> bytes:
    """Return the bytes of one item; raises TooLarge, UsageError, TypeError."""
    try:
        data = encode(value)
    except UnicodeEncodeError, OverflowError, RecursionError:
        data = _encode_or_explain(value, encode)  # This raises the error as a CoveyError.
    if len(data) > MAX_BODY_BYTES:
        raise _too_large_error(data)
    return data


def _too_large_error(data: bytes) -> TooLarge:
    return TooLarge(f"a body of {len(data)} bytes, at most {MAX_BODY_BYTES} are allowed", "send it in parts")


def topic_prefixes(built_in: tuple[str, ...]) -> tuple[str, ...]:
    """Return how the topics of these clients of covey's own, and those of the controllers, begin."""
    return tuple(f"{name}." for name in (*built_in, "controller"))


_CORE_TOPICS = topic_prefixes(CORE_CLIENTS)


def encode_with_secrets(
    value: Any, topic: str = "", own_topics: tuple[str, ...] = _CORE_TOPICS, join: Callable[[Parts], Any] = b"".join
) -> bytes:
    """Like `encode_item`, but accept pydantic's secrets, with the marks that hide them from taps.

    covey's own services still refuse them, because they store or pass on what they get, which loses the marks. They
    also take only plain data, so they get arrays as lists. What is already encoded, such as a job's body, is unchanged.
    `own_topics` has their `topic_prefixes`. Large bytes and arrays are copied only by `join`, whose result is returned.
    """
    if "pydantic" in sys.modules:
        value = wrap_secrets(value)
    encode_value: Callable[[Any], Any] = encode
    if type(value) is bytes and MIN_LONG_BYTES <= len(value) <= MAX_BODY_BYTES:
        encode_value = _list_bytes_parts
    elif "numpy" in sys.modules:
        encode_value = _encode_plain_data if topic.startswith(own_topics) else _encode_with_arrays
    try:  # This runs twice for every call, so it does without `encode_item`.
        data: Any = encode_value(value)
    except UnicodeEncodeError, OverflowError, RecursionError:
        data = _encode_or_explain(value, encode_value)  # This raises the error as a CoveyError.
    except TypeError:
        if topic.startswith(own_topics):
            raise
        return encode_item(value, _encode_secrets)
    item: bytes = join(data) if type(data) is list else data
    if len(item) > MAX_BODY_BYTES:
        raise _too_large_error(item)
    return item


def _list_bytes_parts(value: bytes) -> Parts:
    return [BIN_32 + len(value).to_bytes(4, "big"), value]


def _convert_to_plain_data(value: Any) -> Any:
    """An `enc_hook` that also puts lists in place of arrays; raises TypeError."""
    converted = models.encode(value)
    if not isinstance(converted, msgspec.Raw | msgspec.msgpack.Ext):
        return converted
    try:
        return packing.decode_as_lists(encode(converted))
    except ValueError as error:
        raise TypeError(str(error)) from None


_encode_plain_data = msgspec.msgpack.Encoder(enc_hook=_convert_to_plain_data).encode


def join_items(items: list[bytes]) -> bytes:
    """Return the body of a message with these items, at least one."""
    return items[0] if len(items) == 1 else b"".join(list_body_parts(items))


def list_body_parts(items: list[bytes]) -> Parts:
    """Return what `join_items` joins."""
    count = len(items)
    if count == 1:
        return [*items]
    # The items are encoded already, so only a msgpack array header is added: fixarray, or else array 16.
    header = bytes([0x90 | count]) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return [header, *items]


def split_items(body: bytes | memoryview, count: int) -> list[bytes | memoryview | msgspec.Raw]:
    """Return the `count` items of an uncompressed body; raises Malformed if it has a different number."""
    if count == 1:
        return [body]
    if _array_length(body) != count:  # This check comes first, so that no object is built for a huge array.
        raise Malformed(f"the batch does not have the {count} items that its envelope declares")
    try:
        return list(_items_decoder.decode(body))
    except RecursionError:
        # An item that is too deep for this interpreter must fail alone. The size bounds the time of the slow scan.
        if len(body) > 2 * MAX_BATCH_BYTES:
            raise Malformed("invalid batch: it is nested too deeply", kind="deep") from None
        return list(nesting.split_array(body))
    except msgspec.MsgspecError as error:
        raise Malformed(f"invalid batch: {error}") from None


def _array_length(body: bytes | memoryview) -> int | None:
    """Return the declared length of the msgpack array at the start of a body, or None if it is not an array."""
    first = body[0] if len(body) else 0
    if first >> 4 == 0x9:
        return first & 0xF
    sizes = {0xDC: 3, 0xDD: 5}
    return int.from_bytes(body[1 : sizes[first]], "big") if first in sizes else None


def split_message(envelope: Envelope, body: Any, sizes: Sequence[int] = ()) -> Iterator[tuple[Envelope, Any]]:
    """Yield messages with `sizes` items of a batch, and then one for each remaining item; raises Malformed."""
    items: list[Any] = split_items(unpack_body(body, envelope.compressed), envelope.count)
    bounds = [*accumulate(sizes, initial=0), *range(sum(sizes) + 1, envelope.count + 1)]
    for start, end in pairwise(bounds):
        kind, topic, cluster, budget = envelope.kind, envelope.topic, envelope.cluster, envelope.budget
        abouts: tuple[ItemVariant, ...] = ()
        which, ids = b"", envelope.ids[start:end]
        if envelope.abouts and end - start == 1:
            kind, topic, cluster, budget = envelope.item_variant(start)
        elif envelope.abouts:  # This part is a mixed batch too, and lists only its own variants.
            variants = [envelope.item_variant(index) for index in range(start, end)]
            abouts = tuple(dict.fromkeys(variants))
            which = bytes(map(abouts.index, variants))
        yield (
            Envelope(
                kind,
                ids if any(ids) else (),
                envelope.source,
                envelope.destination,
                topic,
                end - start,
                cluster or envelope.cluster,
                envelope.role,
                envelope.uid,
                budget,
                0,
                False,
                False,
                envelope.causes[start:end] if len(envelope.causes) > 1 else envelope.causes,
                envelope.request_ids[start:end],
                envelope.key,
                abouts=abouts,
                which=which,
                headers=envelope.headers[start:end] if len(envelope.headers) > 1 else envelope.headers,
                reading_role=envelope.reading_role,
            ),
            join_items(items[start:end]),
        )


def _encode_or_explain(value: Any, encode: Callable[[Any], bytes] = encode) -> bytes:
    try:
        return encode(value)
    except UnicodeEncodeError as error:
        raise UsageError(f"{error.object!a} is not valid Unicode and cannot be sent") from None
    except OverflowError:
        raise UsageError("an integer is out of range: messages support -2**63 to 2**64 - 1") from None
    except RecursionError:
        raise UsageError("a value is nested too deeply for a message") from None


def uncompressed_size(data: bytes | memoryview, compressed: bool) -> int:
    """Return the declared uncompressed size of a body."""
    # `lz4.block.compress` puts the original size into the first four bytes.
    return int.from_bytes(data[:4], "little") if compressed else len(data)


def unpack_body(data: bytes | memoryview, compressed: bool) -> bytes | memoryview:
    """Return the body's msgpack bytes; raises Malformed for a broken or oversized compressed body."""
    if not compressed:
        return data
    size = uncompressed_size(data, compressed)
    if size > MAX_BODY_BYTES:
        raise Malformed(f"a compressed body declares {size} bytes, at most {MAX_BODY_BYTES} are allowed")
    try:
        return bytes(lz4.block.decompress(data))
    except (lz4.block.LZ4BlockError, ValueError, MemoryError) as error:
        raise Malformed(f"invalid compressed body: {error}") from None


def decode_body(data: bytes | memoryview, compressed: bool = False, decode: Callable[[Any], Any] = _decode_any) -> Any:
    """Read a body into plain data (dict, list, str, bytes, numbers, None); raises Malformed.

    Its arrays stay packed, unless `decode` is one of the decoders in `values/arrays/packing.py`.
    """
    try:
        return decode(unpack_body(data, compressed))
    except DECODE_ERRORS as error:
        raise Malformed(f"invalid body: {error}") from None


def check_body(data: bytes | memoryview | msgspec.Raw) -> None:
    """Raise Malformed unless the data is valid msgpack, without building its possibly many objects."""
    try:
        _raw_decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError) as error:
        kind = "deep" if isinstance(error, RecursionError) else "body"
        raise Malformed(f"invalid body: {error}", kind=kind) from None


def encode_error(error: CoveyError, may_have_run: bool = True) -> bytes:
    """Return the body of an ERROR message, without known secrets. Details that cannot be encoded become strings.

    `may_have_run` is about the request that is answered. The error's own attribute can be about a handler's call.
    """
    # An error must always be delivered, but file names need not be Unicode and a subclass can hold values of any type.
    message = error.message if "message" in vars(error) else error.message or type(error).__name__
    body = ErrorBody(
        str(error.code),
        _printable(message),
        _printable(error.hint or ""),
        _sendable_values(error.details),
        error.class_names or msgspec.UNSET,
        _sendable_values(custom_attributes(error)) or msgspec.UNSET,
        msgspec.UNSET if may_have_run else False,
    )
    data = encode(body)
    return data if len(data) <= MAX_BODY_BYTES else encode(_shorten_error(body, len(data)))


def _shorten_error(body: ErrorBody, size: int) -> ErrorBody:
    """Return a truncated copy of an error whose `size` bytes do not fit in a message.

    The broker would disconnect a client that sent the whole error.
    """
    message = f"{body.message[:SHORTENED_ERROR_CHARACTERS]} (shortened from an error of {size} bytes)"
    hint = body.hint[:SHORTENED_ERROR_CHARACTERS]
    return msgspec.structs.replace(body, message=message, hint=hint, details={}, attributes=msgspec.UNSET)


def _sendable_values(values: object) -> dict[str, Any]:
    """Return a mapping in which each value that the receiver could not decode is replaced by its text."""
    if not isinstance(values, Mapping):
        return {"details": _printable(values)}
    sendable = {}
    for key, value in values.items():
        try:
            value = wrap_secrets(value)  # The text of a record then hides them.
            sendable[_printable(key)] = scrub_data(packing.decode_as_lists(encode(value)))
        except (*DECODE_ERRORS, OverflowError, TooLarge, UsageError):
            sendable[_printable(key)] = _printable(value)
    return sendable


def _printable(value: object) -> str:
    return scrub(str(value)).encode(errors="backslashreplace").decode()


def decode_error(data: bytes | memoryview | msgspec.Raw) -> CoveyError:
    """Decode the body of an ERROR message into an exception; raises Malformed."""
    body = decode_error_body(data)
    return from_wire(
        body.code,
        body.message,
        body.hint,
        body.details,
        class_names=body.classes or (),
        attributes=body.attributes or {},
        may_have_run=body.may_have_run is not False,
    )


def decode_error_body(data: bytes | memoryview | msgspec.Raw) -> ErrorBody:
    """Decode the body of an ERROR message without building an exception; raises Malformed."""
    try:
        return _error_decoder.decode(data)
    except DECODE_ERRORS as error:
        raise Malformed(f"invalid error body: {error}") from None
