"""Decodes an item as a type, whether or not it has arrays."""

from collections.abc import Callable
from typing import Any

import msgspec

from .fitting import asks_for_array, fit
from .packing import ArrayFound, decode_plain, has_packed_array, stop_at_array

Encoded = bytes | memoryview | msgspec.Raw


def make_decoder(annotation: Any, dec_hook: Callable[[Any, Any], Any]) -> msgspec.msgpack.Decoder[Any]:
    """Return a decoder for `decode_typed`. By itself, it raises for every item that has an array."""
    return msgspec.msgpack.Decoder(annotation, dec_hook=dec_hook, ext_hook=stop_at_array)


def decode_typed(decoder: msgspec.msgpack.Decoder[Any], item: Encoded) -> Any:
    """Decode an item in one pass, or in three if its arrays or lists must be fitted; raises as msgspec does."""
    try:
        return decoder.decode(item)
    except msgspec.ValidationError, ArrayFound:
        if not (asks_for_array(decoder.type) or has_packed_array(item)):
            raise
    return msgspec.convert(fit(decode_plain(item), decoder.type), decoder.type, dec_hook=decoder.dec_hook)
