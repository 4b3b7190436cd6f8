"""Makes a caller's request id count only for what its write changes. Pure: no I/O.

The caller's node appends a digest of that to the id, so the log and the servers need to know nothing about scopes.
"""

import hashlib
import re
from collections.abc import Callable
from typing import Any

import msgspec
from covey.components.registry import messages
from msgspec.structs import replace

_SEPARATOR = "#scope:"
_DIGEST_BYTES = 12
_SCOPE = re.compile(rf"{_SEPARATOR}[0-9a-f]{{{2 * _DIGEST_BYTES}}}\Z")


def with_scoped_id[W: messages.Write[Any]](write: W, key: str = "") -> W:
    """Return a write with its id scoped. For the lease of a time to live, `key` is the key that will have it."""
    if not write.id:
        return write
    subject = msgspec.msgpack.encode((write.method, key, _find_targets(write)))
    digest = hashlib.blake2b(subject, digest_size=_DIGEST_BYTES).hexdigest()
    return replace(write, id=write.id + _SEPARATOR + digest)


def _find_targets(write: messages.Write[Any]) -> object:
    """Return what a write changes. A retry may have other values and comparisons, such as a newer timestamp."""
    if isinstance(write, messages.Transact):
        return sorted({(operation.op, operation.key) for operation in (*write.then, *write.otherwise)})
    return write.lease if isinstance(write, messages.RevokeLease) else None


def remove_scope(request_id: str) -> str:
    """Return the id that the caller has given."""
    return _SCOPE.sub("", request_id)


def with_first_id[R](request: R, is_known: Callable[[str], bool]) -> R:
    """Return a request with its caller's id, if it retries a write that was made unscoped, as 0.10.0 does."""
    if not isinstance(request, messages.Write) or _SEPARATOR not in request.id:
        return request
    unscoped = remove_scope(request.id)
    return replace(request, id=unscoped) if is_known(unscoped) else request
