"""Reads and amends the stored *endings*.

Each apply that changes the settings makes a new version of them. An ending is the final state of one version's rollout,
such as "complete" or "halted".
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from .....bus.rpc.client import Client
from ....interfaces.registry import Comparison, Operation, call_registry
from ....sections.service import read_stored
from ..model.endings import ENDINGS_KEY, Endings
from ..model.removals import Removal


async def read_endings(bus: Client) -> tuple[Endings, int]:
    """Return the endings and the revision of their key, which is 0 if there is no such key."""
    stored = await read_stored(bus, ENDINGS_KEY)
    # `stored` has each key without the prefix that was read, which leaves "" here.
    return msgspec.convert(stored.values.get("", {}), Endings), stored.revisions.get("", 0)


async def note_skipped(bus: Client, removals: Collection[Removal], *, is_final: bool) -> None:
    """Store that these removals were skipped: declined by a controller, or cancelled by a user. Raises CoveyError.

    Each is listed under the version of the settings that ordered it. With `is_final`, the rollouts of those versions
    also get the ending "skipped".
    """
    while True:
        endings, revision = await read_endings(bus)
        if not revision:
            return  # The key does not exist. An apply creates it once no node runs 0.6.0 or older.
        amended = endings.with_skipped(removals, is_final)
        if amended == endings:
            return
        put = Operation("put", ENDINGS_KEY, msgspec.to_builtins(amended))
        if (await call_registry(bus).txn(compare=(Comparison(ENDINGS_KEY, revision),), then=(put,))).succeeded:
            return
