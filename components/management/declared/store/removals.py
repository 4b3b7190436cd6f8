"""Reads the pending removals, drops those that are done or given up, and notes the skipped ones in the endings.

Each apply that changes the settings makes a new version of them. An *ending* is the final state of one version's
rollout, such as "complete" or "halted".
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.interfaces.cluster_file import VersionSummary
from covey.components.interfaces.registry import Comparison, Operation, call_registry
from covey.components.interfaces.resources import DeclaredDifference, KeptResource, call_resources
from covey.components.management.declared.model.endings import ENDINGS_KEY, Endings
from covey.components.management.declared.model.removals import Removal, Removals
from covey.components.records.declarations import controller_of
from covey.components.records.hold import REMOVALS_KEY
from covey.components.sections.service import read_stored
from covey.components.sections.versions import SUMMARIES_PREFIX
from covey.controllers.schema.classes import CLUSTER_SCOPE, resource_id
from covey.controllers.schema.key_notation import names_resource
from covey.errors import CoveyError, Denied, KeyNotFound, ResourceNotFound

from .halts import read_halted, store_verdicts

STATUS_TIMEOUT_SECONDS = 3.0
"""How long a cancellation waits for a node to tell whether it comes too late."""


async def read_removals(bus: Client) -> tuple[Removals, int]:
    """Return the pending removals and the revision of their key, which is 0 if there is no such key."""
    return await _read(bus, REMOVALS_KEY, Removals)


async def read_endings(bus: Client) -> tuple[Endings, int]:
    """Return the endings and the revision of their key, which is 0 if there is no such key."""
    return await _read(bus, ENDINGS_KEY, Endings)


async def _read[T](bus: Client, key: str, kind: type[T]) -> tuple[T, int]:
    stored = await read_stored(bus, key)
    # The values are listed by what follows the prefix, and here the prefix is the whole key.
    return msgspec.convert(stored.values.get("", {}), kind), stored.revisions.get("", 0)


async def _amend[T](bus: Client, key: str, kind: type[T], amended: Callable[[T], T]) -> None:
    """Replace the value of a key, if it exists. This starts over if another node writes it meanwhile."""
    while True:
        before, revision = await _read(bus, key, kind)
        if not revision or (after := amended(before)) == before:
            return
        put = Operation("put", key, msgspec.to_builtins(after))
        if (await call_registry(bus).txn(compare=(Comparison(key, revision),), then=(put,))).succeeded:
            return


async def is_from_rollback(bus: Client, removal: Removal) -> bool:
    """Return whether a removal was ordered by a rollback, according to the settings' history. Raises CoveyError.

    This completes a stored removal of 0.4.0 to 0.6.0, whose `restores` marks a rollback only for a restorable class.
    Decoding cannot set that flag, because journals have a digest of it. The result is False if the removal's version
    is unknown or is not in the history.
    """
    if removal.follows is None:
        return False
    try:
        # `follows` is the version just before the one that has ordered the removal.
        stored = await call_registry(bus).get(key=f"{SUMMARIES_PREFIX}{removal.follows + 1}")
    except KeyNotFound:
        return False
    return msgspec.convert(stored.value, VersionSummary).rollback_to is not None


async def drop_removals(bus: Client, is_over: Callable[[Removal, int], bool]) -> None:
    """Drop each stored removal from the nodes for which `is_over(removal, node)` holds. Raises CoveyError."""
    await _amend(bus, REMOVALS_KEY, Removals, lambda removals: removals.without(is_over))


async def note_skipped(bus: Client, removals: Collection[Removal], *, is_final: bool) -> None:
    """Store that these removals were skipped, as `Endings.with_skipped` describes. Raises CoveyError.

    Nothing is stored until an apply has created the key.
    """
    await _amend(bus, ENDINGS_KEY, Endings, lambda endings: endings.with_skipped(removals, is_final))


async def find_in_flight(bus: Client, removals: Collection[Removal]) -> set[tuple[str, str]]:
    """Return the class and key of each of these removals that has a call which may still take effect.

    A node that does not respond is left out, so that it cannot prevent a cancellation.
    """
    if not removals:
        return set()
    stored, _ = await read_removals(bus)

    async def ask(node: int) -> list[DeclaredDifference]:
        actor = controller_of(stored.definitions.get(str(node), ""))
        with suppress(CoveyError):
            if actor:
                return (await call_resources(bus, timeout=STATUS_TIMEOUT_SECONDS).declared(actor=actor)).items
            return (await call_resources(bus, node=node, timeout=STATUS_TIMEOUT_SECONDS).declared()).items
        return []

    responses = await asyncio.gather(*map(ask, {node for each in removals for node in each.nodes}))
    in_flight = {(item.cls, item.key) for items in responses for item in items if item.is_in_flight}
    return in_flight & {each.resource for each in removals}


async def give_up_removal(
    bus: Client, cls: str, key: str, of_node: int | None, may_cancel: Callable[[Removal], bool]
) -> KeptResource:
    """Give up the pending removal or the halted restoration of a resource, on one node or on all.

    The resource then stays. `key` is as the user has written it: the key's value, `NAME=VALUE,…`, or the resource's id.
    Raises ResourceNotFound and Denied.
    """

    def is_meant(item: Removal, node: int) -> bool:
        # An actor has a negative number here, but users and resource ids know it as `CLUSTER_SCOPE`, which is 0.
        node = max(node, CLUSTER_SCOPE)
        if item.cls != cls or of_node not in (None, node):
            return False
        return item.key == key or names_resource(key, resource_id(node, item.values), item.values)

    def is_given_up(item: Removal, node: int) -> bool:
        """Return whether the user has asked to cancel this removal. Raise Denied if the role is too low for that."""
        if not is_meant(item, node):
            return False
        if not may_cancel(item):
            raise Denied(f"cancelling the removal of {cls} {item.key} requires the role admin", "nothing was changed")
        return True

    stored, _ = await read_removals(bus)
    # A halted restoration is named and authorized like a removal that an admin has confirmed.
    restorations = {
        step.id: Removal(
            name=step.name, cls=step.cls, key=step.key, values=step.values, token=0, nodes=[node], role=Role.ADMIN
        )
        for node, step in await read_halted(bus)
        if step.is_restoring
    }
    items = [*stored.items, *restorations.values()]
    nodes = sorted({max(node, CLUSTER_SCOPE) for item in items for node in item.nodes if is_meant(item, node)})
    if not nodes:
        raise ResourceNotFound(f"no removal of {cls} '{key}' is pending", "`covey cluster drift` lists those that are")
    given_up = stored.without(lambda item, node: not is_given_up(item, node)).items
    kept = [step_id for step_id, item in restorations.items() if is_given_up(item, *item.nodes)]
    in_flight = await find_in_flight(bus, given_up)
    await note_skipped(bus, given_up, is_final=True)  # Dropping them may end the rollout, and with it a `--wait`.
    await drop_removals(bus, is_given_up)
    await store_verdicts(bus, dict.fromkeys(kept, "keep"))  # Only now, or the removal would no longer be halted.
    return KeptResource(cls, key, nodes, is_in_flight=bool(in_flight) or msgspec.UNSET)


async def note_declined(bus: Client, tombstone_name: str) -> None:
    """Store that a node leaves the resource of a pending removal in place. Raises CoveyError."""
    stored, _ = await read_removals(bus)
    await note_skipped(bus, [item for item in stored.items if item.tombstone_name == tombstone_name], is_final=False)
