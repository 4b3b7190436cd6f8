"""Encodes a job's result, and checks its limits. The dispatcher stores it without decoding it."""

from collections.abc import Callable

import msgspec
from covey.bus.codec import encode_with_secrets
from covey.components.interfaces.queue import MAX_VALUE_BYTES
from covey.errors import Failed, TooLarge

from .bodies import check_value


def encode_result(result: object, limit: Callable[[object], object] | None = None) -> msgspec.Raw | None:
    """Return a handler's result as it is stored, which `limit` reduces to what its annotation declares.

    Raises Failed, which rules out a retry. That would repeat the job's effects and end in the same way.
    """
    if result is None:
        return None
    try:
        data = encode_with_secrets(limit(result) if limit else result)
        if len(data) > MAX_VALUE_BYTES:
            raise TooLarge(f"it has {len(data)} bytes, and at most {MAX_VALUE_BYTES} are allowed")
        check_value(data)
    except Exception as problem:  # A registered encoder can raise anything.
        raise Failed(f"the job ran, but its result cannot be stored: {problem}") from None
    return msgspec.Raw(data)
