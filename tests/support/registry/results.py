"""The registry's results as a client receives them."""

from typing import Any

import msgspec
from covey.bus.rpc.typed.results import Result

from support.status import registry_summary


def to_plain(result: Any) -> Any:
    """Return a result, or each result of a batch, as plain data. Errors and snapshots stay as they are."""
    if isinstance(result, list):
        return [to_plain(item) for item in result]
    return msgspec.to_builtins(result, builtin_types=(bytes,)) if isinstance(result, Result) else result


def registry_status(**fields: Any) -> dict[str, Any]:
    """Return a result of `registry.status` with the required fields. Keyword arguments replace fields."""
    return (
        registry_summary(engine="embedded", closed_because=None, tolerates=0, epoch=1, damaged=[], repaired=[]) | fields
    )
