"""Adds a rollout to the transaction of an apply."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Hashable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from ....bus.rpc.client import Client
from ....controllers.schema.classes import ClassDescription, resource_id
from ....errors import BadAttribute, CoveyError, Refused, TooLarge
from ...client.features import require_feature
from ...interfaces.rollouts import FAILED_STATES
from ...registry.client import read_prefix
from ...resources.rpc.class_variants import ClassVariants
from ...sections.plan import ClusterFile, Plan, Stored
from ..model.declaration import FEATURE, SECTION, Declaration, interpret, source_name
from ..model.removals import Removals
from ..rollouts.driver import next_rollout, read_cluster
from ..rollouts.state import Rollout
from ..rollouts.status import describe_rollout
from ..rollouts.stored import (
    CHANGES_KEY,
    CLUSTER_PREFIXES,
    MAX_CHANGES_BYTES,
    PROGRESS_KEY,
    decode_changes,
    decode_progress,
    encode_rollout,
)
from .effects import action_effects


async def plan_rollout(
    bus: Client,
    variants: ClassVariants,
    file: ClusterFile,
    plan: Plan,
    before: dict[str, Declaration],
    after: dict[str, Declaration],
    removals: tuple[Removals, Removals],
) -> None:
    """Replace the last rollout by one that leads to `after`, and from the first `removals` to the second.

    This comes last in planning, because each step of a running rollout makes the apply start over. Raises TooLarge.
    """
    changed = {name: declaration for name, declaration in after.items() if declaration != before.get(name)}
    replaced = {declaration.cls for name, declaration in before.items() if declaration != after.get(name)}
    identify = await _identifier(variants, replaced & {declaration.cls for declaration in changed.values()})
    obstacle = await _find_obstacle(bus) if changed else ""
    entries = await read_prefix(bus, CLUSTER_PREFIXES)
    stored = Stored("", await read_prefix(bus, (PROGRESS_KEY, CHANGES_KEY)))
    progress = decode_progress(stored.values.get(PROGRESS_KEY))
    if obstacle and not progress.is_open:  # An open rollout goes on, or its changes would reach all nodes at once.
        plan.warnings.append(f"all nodes apply these declarations at once: {obstacle}")
        return
    present = Rollout(before | removals[0].tombstones(), decode_changes(stored.values.get(CHANGES_KEY)), progress)
    cluster, omitted = read_cluster(entries, variants.table, present), set(plan.kept.get(SECTION, ()))
    listed = None if file.prune else after.keys() - omitted
    if file.is_rollback:  # A version has all declarations of its time, but a rollback means only those that it changes.
        listed = set(changed)
    wanted = after | removals[1].tombstones()
    rollout = await asyncio.to_thread(next_rollout, present, wanted, cluster, identify, listed)
    nodes = [member.node for member in cluster.members]
    if file.undefine and not all(node.is_upgraded for node in nodes):
        plan.warnings.append("until all nodes are upgraded, removals take no turns, and a file may not be given back")
    if not progress.is_open and not rollout.progress.is_open:
        return
    arriving = {cls: planned.nodes for cls, planned in file.classes.items()}
    rollout.set_progress(replace(rollout.progress, arriving=arriving))
    values = encode_rollout(rollout)
    if (size := len(values.get(CHANGES_KEY, ""))) > MAX_CHANGES_BYTES:
        message = f"the versions that nodes keep during the rollout take {size} bytes; the limit is {MAX_CHANGES_BYTES}"
        raise TooLarge(message, "let the present rollout complete first, or apply the file in parts")
    plan.rely_on(stored, PROGRESS_KEY)
    plan.put |= values
    if CHANGES_KEY not in values:
        plan.delete.append(CHANGES_KEY)
    for name, change in rollout.changes.items():
        for node in (node for node in nodes if node.id in change.doubtful and not change.parked):
            plan.effects += [each for each in action_effects(node.name, wanted[name]) if each not in plan.effects]
    state = describe_rollout(present, cluster.members, 0).state
    unchanged = (rollout.changes.keys() & present.wanted.keys()) - changed.keys() - rollout.parked.keys()
    if state in FAILED_STATES and (retried := sorted(set(map(source_name, unchanged)))):
        others = f" and {len(retried) - 1} more" if retried[1:] else ""
        plan.warnings.append(f"this also retries resources/{retried[0]}{others} of the {state} rollout")
    if obstacle:
        plan.warnings.append(f"a node of an older release applies these declarations at once: {obstacle}")


async def _find_obstacle(bus: Client) -> str:
    """Return why the cluster cannot roll a change out, or ""."""
    try:
        await require_feature(bus, FEATURE, "a rollout")
    except Refused as error:
        return error.message
    return ""


async def _identifier(variants: ClassVariants, classes: Collection[str]) -> Callable[[Declaration], Hashable]:
    """Return a function that identifies the resource of a declaration of these classes, and otherwise returns None."""
    descriptions: dict[str, ClassDescription] = {}
    for cls in classes:
        with suppress(CoveyError):
            descriptions[cls] = await variants.describe(cls)
    known: dict[str, Hashable] = {}

    def identify(declaration: Declaration) -> Hashable:
        if (digest := declaration.digest) not in known:
            known[digest] = _identify(descriptions, declaration)
        return known[digest]

    return identify


def _identify(descriptions: Mapping[str, ClassDescription], declaration: Declaration) -> Hashable:
    if description := descriptions.get(declaration.cls):
        with suppress(BadAttribute):
            return declaration.cls, resource_id(0, interpret(description, declaration.values).key)
    return None
