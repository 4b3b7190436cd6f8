"""Words that stand for users' data. Each names the place where it was put, so that a failure says what has leaked."""

import base64
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec
from covey import CoveyError
from covey.components.client.queues.bodies import decompress

_MARKER = re.compile(rb"zq7([a-z]+)7")
_BASE64 = re.compile(rb"[A-Za-z0-9+/]{12,}")
_HEX = re.compile(rb"7a7137(?:[0-9a-f]{2})+")
_ZLIB_HEADER = re.compile(rb"\x78[\x01\x5e\x9c\xda]")
_MAX_LAYERS = 3


def marker(place: str) -> str:
    """Return the marker of a place. It is valid in any name, and JSON, MessagePack and URLs leave it as it is."""
    text = f"zq7{place}7"
    assert _MARKER.fullmatch(text.encode()), "a place is named in lowercase letters"
    return text


def find_markers(value: Any) -> set[str]:
    """Return the places whose markers are anywhere in a value, also in base64, hexadecimal or compressed form."""
    data = value if isinstance(value, bytes) else msgspec.msgpack.encode(value, enc_hook=repr)
    return _search(data, _MAX_LAYERS)


def _search(data: bytes, layers: int) -> set[str]:
    places = {place.decode() for place in _MARKER.findall(data)}
    if layers:
        places.update(*(_search_base64(run, layers - 1) for run in set(_BASE64.findall(data))))
        places.update(*(_search(decoded, layers - 1) for decoded in _decodings(data)))
    return places


@lru_cache(10_000)
def _search_base64(run: bytes, layers: int) -> frozenset[str]:
    """Try each alignment, since the characters before an encoded value may look like a part of it."""
    tails = (run[start:] for start in range(4))
    return frozenset().union(*(_search(base64.b64decode(tail + b"A" * (-len(tail) % 4)), layers) for tail in tails))


def _decodings(data: bytes) -> Iterator[bytes]:
    with suppress(CoveyError):
        yield decompress(data)  # A job's body.
    for run in _HEX.findall(data):
        yield bytes.fromhex(run.decode())
    for header in _ZLIB_HEADER.finditer(data):
        with suppress(zlib.error):
            yield zlib.decompressobj().decompress(data[header.start() :])
