"""Makes the stored resources of cluster-scoped classes those of a new actor."""

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import Comparison, Operation, RegistryEntry, call_registry
from covey.components.resources.local.registry_cache import MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS
from covey.components.resources.messages import PREFIX, Term
from covey.controllers.schema.classes import CLUSTER_SCOPE, resource_id, resource_path
from covey.errors import ChangedMeanwhile

Replacement = tuple[RegistryEntry, Sequence[Operation]]
"""An entry as it was read, and the operations that replace it."""


async def adopt_resources(bus: Client, term: Term, node: int) -> list[RegistryEntry]:
    """Name `node` in each stored resource of a term's classes, and return them. Raises CoveyError."""
    prefixes = tuple(f"{PREFIX}{cls}/" for cls in sorted(term.classes))
    await replace_entries(bus, term, _plan_adoption(await read_prefix(bus, prefixes), node))
    return await read_prefix(bus, prefixes)


def _plan_adoption(entries: Sequence[RegistryEntry], node: int) -> Iterator[Replacement]:
    """Yield what changes. The nodes' own entries, from before the class had this scope, merge into one for each key."""
    adopted_paths = set()
    for entry in sorted(entries, key=_merge_order):
        identity = resource_id(CLUSTER_SCOPE, entry.value["key"])
        path = resource_path(entry.value["class"], identity)
        value = entry.value | {"id": identity, "node": node}
        operations = []
        if path != entry.key:
            operations.append(Operation("delete", entry.key))
        if path not in adopted_paths and value != entry.value:
            operations.append(Operation("put", path, value))
        adopted_paths.add(path)
        if operations:
            yield entry, operations


def _merge_order(entry: RegistryEntry) -> tuple[bool, bool, int]:
    """Prefer an entry that is not gone, then one with values that an operator has set, and then the newest."""
    return bool(entry.value.get("gone")), not entry.value.get("set"), -entry.mod_revision


async def replace_entries(bus: Client, term: Term, replacements: Iterable[Replacement]) -> None:
    """Make replacements in as many transactions as they need. Raises ChangedMeanwhile, also if the term is over."""
    for batch in _split(replacements):
        compare = [Comparison(*term.guard), *(Comparison(entry.key, entry.mod_revision) for entry, _ in batch)]
        then = [operation for _, operations in batch for operation in operations]
        if not (await call_registry(bus).txn(compare=tuple(compare), then=tuple(then))).succeeded:
            raise ChangedMeanwhile(f"the entries of the controller {term.controller} changed during their adoption")


def _split(replacements: Iterable[Replacement]) -> Iterator[list[Replacement]]:
    """Group replacements, each of which has up to two operations, by what fits in a transaction."""
    batch: list[Replacement] = []
    size = 0
    for replacement in replacements:
        batch.append(replacement)
        size += len(msgspec.msgpack.encode(replacement[0].value))
        if 2 * len(batch) >= MAX_TRANSACTION_KEYS or size >= MAX_TRANSACTION_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
