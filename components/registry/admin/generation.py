"""Starts a new registry generation after a restore or a forced recovery. Pure: no I/O.

The recovered state may lack indexes, revisions and epochs that clients have already seen. The generation and these
counters therefore jump past any value that can have been issued. Watchers then get `registry.compacted`, comparisons
with lost revisions fail, and replicas of the old generation are never merged.

The new values derive from the wall clock, so a later restore supersedes an earlier one, even from the same backup. The
generation's last three digits are the server number, which breaks ties within a second. If the clock is behind the
counters, they jump by a fixed amount.
"""

from collections.abc import Iterable

import msgspec
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.records.registry_keys import SERVERS_KEY, check_key, pack_value
from covey.components.registry.raft.replay import encode_snapshot
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store

EPOCH_JUMP = 1_000_000
"""Fixed epoch jump: one per second for 11 days."""

INDEX_JUMP = 1_000_000_000
"""Fixed index and revision jump: 1,000 per second for 11 days."""

GENERATIONS_PER_SECOND = 1000
"""Generation numbers per second, one for each node number modulo this value."""

INDEXES_PER_GENERATION = 1000
"""Indexes per generation number, which gives a million per second."""


class NewReplica(msgspec.Struct, frozen=True):
    """The first replica of a new generation: its state and its two initial records."""

    store: Store
    hard_state: bytes
    snapshot: bytes


class Conflict(ValueError):
    """A precondition failed for `keys`."""

    def __init__(self, keys: list[str]) -> None:
        super().__init__("comparison failed: " + ", ".join(keys))
        self.keys = keys


def next_generation(
    store: Store,
    last_digest: bytes,
    server: int,
    *,
    now: float,
    current_term: int = 0,
    compare: Iterable[Comparison] = (),
    then: Iterable[Operation] = (),
) -> NewReplica:
    """Return the next generation of `store`, with node `server` as its only server and `then` applied.

    `current_term` is the highest known term, and `now` is the Unix time. Raises `Conflict` if a comparison fails.
    """
    comparisons = [(check_key(item.key), item.mod_revision) for item in compare]
    failed = [key for key, revision in comparisons if store.mod_revision(key) != revision]
    if failed:
        raise Conflict(failed)
    server_list = {"servers": [server], "learners": [], "stopped": [], "primary": server}
    changes = [(check_key(item.key), pack_value(item.key, item.value) if item.op == "put" else None) for item in then]
    changes.append((SERVERS_KEY, pack_value(SERVERS_KEY, server_list)))
    image = store.to_image()
    generation, index, epoch = next_counters(image.generation, image.index, max(store.epoch, current_term), server, now)
    jump = index - image.index
    advanced = msgspec.structs.replace(
        image, generation=generation, index=image.index + jump, revision=image.revision + jump
    )
    new_store = Store.from_image(advanced, store.settings)
    body = entries.Transaction("", (), tuple(changes), (), system=True)
    entry = entries.Entry(epoch, new_store.index + 1, new_store.time, body)
    new_store.apply(entry)
    last_digest = records.digest_of(entries.encode(entry, last_digest))
    return NewReplica(new_store, records.encode_hard_state(epoch), encode_snapshot(new_store, last_digest))


def next_counters(generation: int, index: int, epoch: int, server: int, now: float) -> tuple[int, int, int]:
    """Return the generation, index and epoch that follow the highest known ones."""
    created_at = generation // GENERATIONS_PER_SECOND
    generation = _advance(created_at, int(now), 1) * GENERATIONS_PER_SECOND + server % GENERATIONS_PER_SECOND
    clock = generation if now > created_at else 0
    return generation, _advance(index, clock * INDEXES_PER_GENERATION, INDEX_JUMP), _advance(epoch, clock, EPOCH_JUMP)


def _advance(highest: int, clock: int, jump: int) -> int:
    return clock if clock > highest else highest + jump
