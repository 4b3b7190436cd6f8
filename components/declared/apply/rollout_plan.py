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
from ..model.declaration import FEATURE, Declaration, interpret
from ..rollouts.driver import fetch_members, next_rollout
from ..rollouts.stored import (
    CHANGES_KEY,
    MAX_CHANGES_BYTES,
    PROGRESS_KEY,
    decode_changes,
    decode_progress,
    describe_rollout,
    encode_rollout,
)
from ..rollouts.turns import Rollout


async def plan_rollout(
    bus: Client,
    variants: ClassVariants,
    file: ClusterFile,
    plan: Plan,
    before: dict[str, Declaration],
    after: dict[str, Declaration],
) -> None:
    """Replace the last rollout by one that leads to `after`. Raises TooLarge.

    This comes last in planning, because each step of a running rollout makes the apply start over.
    """
    changed = {name: declaration for name, declaration in after.items() if declaration != before.get(name)}
    replaced = {declaration.cls for name, declaration in before.items() if declaration != after.get(name)}
    identify = await _identifier(variants, replaced & {declaration.cls for declaration in changed.values()})
    obstacle = await _find_obstacle(bus) if changed else ""
    members = await fetch_members(bus, variants.table)
    stored = Stored("", await read_prefix(bus, (PROGRESS_KEY, CHANGES_KEY)))
    progress = decode_progress(stored.values.get(PROGRESS_KEY))
    if obstacle and not progress.is_open:  # An open rollout goes on, or its changes would reach all nodes at once.
        plan.warnings.append(f"all nodes apply these declarations at once: {obstacle}")
        return
    present = Rollout(before, decode_changes(stored.values.get(CHANGES_KEY)), progress)
    rollout = await asyncio.to_thread(next_rollout, present, after, members, identify)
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
    state = describe_rollout(present, members, 0).state
    if state in FAILED_STATES and (retried := sorted(rollout.changes.keys() - changed.keys())):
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
