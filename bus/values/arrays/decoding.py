"""Decodes an item as a type, whether or not it has arrays."""

from collections.abc import Callable
from typing import Any

import msgspec
from covey.bus.values import json_forms

from .fitting import asks_for_array, fit
from .packing import ArrayFound, decode_plain, stop_at_array

Encoded = bytes | memoryview | msgspec.Raw


def make_decoder(annotation: Any, dec_hook: Callable[[Any, Any], Any]) -> msgspec.msgpack.Decoder[Any]:
    """Return a decoder for `decode_typed`. By itself, it raises for every item that has an array."""
    return msgspec.msgpack.Decoder(annotation, dec_hook=dec_hook, ext_hook=stop_at_array)


def decode_typed(decoder: msgspec.msgpack.Decoder[Any], item: Encoded) -> Any:
    """Decode an item in one pass, or in three if its arrays or JSON forms must be fitted; raises as msgspec does."""
    try:
        return decoder.decode(item)
    except (msgspec.ValidationError, ArrayFound) as error:
        # Plain data can take sixty times the item's size, so an item that is simply invalid is not decoded again.
        has_met_array = isinstance(error, ArrayFound) or "got `ext`" in str(error)
        if not (has_met_array or asks_for_array(decoder.type) or json_forms.may_explain(error, item)):
            raise
    never_text = () if json_forms.is_marked(item) else (bytes, bytearray)
    data = fit(decode_plain(item), decoder.type)
    return msgspec.convert(data, decoder.type, dec_hook=decoder.dec_hook, str_keys=True, builtin_types=never_text)
