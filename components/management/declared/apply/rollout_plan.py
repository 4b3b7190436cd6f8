"""Adds a rollout to the transaction of an apply.

`file.classes` has the classes of the controllers whose settings the same file changes. `rollouts/state.py` defines the
terms of a rollout.
"""

import asyncio
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from contextlib import suppress

from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.rollouts import FAILED_STATES
from covey.components.management.declared.model.declaration import SECTION, Declaration, source_name
from covey.components.management.declared.model.linked_secrets import with_shared_rollouts
from covey.components.management.declared.rollouts.driver import next_rollout, read_cluster
from covey.components.management.declared.rollouts.state import Node, Rollout
from covey.components.management.declared.rollouts.status import describe_rollout
from covey.components.management.declared.rollouts.stored import (
    CHANGES_KEY,
    CLUSTER_PREFIXES,
    MAX_CHANGES_BYTES,
    PROGRESS_KEY,
    decode_changes,
    decode_progress,
    encode_rollout,
)
from covey.components.management.declared.store.actors import with_actors
from covey.components.resources.rpc.class_variants import ClassVariants
from covey.components.sections.owners import entry_path
from covey.components.sections.plan import ClusterFile, Plan, Stored
from covey.config.hints.suggestions import format_some
from covey.controllers.schema.classes import ClassDescription, resource_id
from covey.errors import BadAttribute, CoveyError, TooLarge
from msgspec.structs import replace

from .context import Apply
from .effects import action_effects
from .removal_plan import RemovalUpdate


async def plan_rollout(apply: Apply, removals: RemovalUpdate, halted: Sequence[NodeChange]) -> None:
    """Replace the last rollout by one that leads to the wanted declarations, and carries out the removals.

    `halted` has the plan's rows about halted steps, which say whether each gets another attempt.

    This comes last in planning, because each step of a running rollout makes the apply start over. Raises TooLarge.
    """
    file = apply.file
    plan = apply.plan
    changed = {name: each for name, each in apply.wanted.items() if each != apply.enforced.get(name)}
    replaced = {each.cls for name, each in apply.enforced.items() if each != apply.wanted.get(name)}
    # A declaration can take a resource over only from one of the same class.
    identify = await _make_identifier(apply.variants, replaced & {declaration.cls for declaration in changed.values()})
    values = with_actors(await read_prefix(apply.bus, CLUSTER_PREFIXES), apply.actors)
    stored = Stored(prefix="", items=await read_prefix(apply.bus, (PROGRESS_KEY, CHANGES_KEY)))
    progress = decode_progress(stored.values.get(PROGRESS_KEY))
    changes = decode_changes(stored.values.get(CHANGES_KEY))
    present = Rollout(with_shared_rollouts(apply.enforced) | removals.before.tombstones(), changes, progress)
    cluster = read_cluster(values, apply.variants.table, present, file.classes)
    wanted = with_shared_rollouts(apply.wanted) | removals.after.tombstones()
    for name in apply.wanted.keys() - plan.kept.get(SECTION, ()):
        cluster.owners[name] = file.assign_owner(entry_path(SECTION, name), file.owner_of(SECTION, name))
    cluster.owners.update({item.tombstone_name: item.owner for item in removals.after.items})
    listed = _listed_names(apply, wanted, changed, halted)
    rollout = await asyncio.to_thread(next_rollout, present, wanted, cluster, identify, listed)
    if not progress.is_open and not rollout.progress.is_open:
        return  # No node needs a turn, so the status goes on showing the last rollout.

    # These nodes get a class from this very apply, so they must wait for it instead of reporting it missing.
    arriving = {cls: planned.nodes for cls, planned in file.classes.items()}
    rollout.set_progress(replace(rollout.progress, arriving=arriving))
    _write_rollout(plan, rollout)
    plan.rely_on(stored, PROGRESS_KEY)
    _add_repeated_actions(file, plan, rollout, cluster.nodes)
    state = describe_rollout(present, cluster.nodes).state
    if state in FAILED_STATES:
        carried_over = (rollout.changes.keys() & present.wanted.keys()) - changed.keys()
        own = {name for name in carried_over if file.may_change(rollout.changes[name].owner)}
        # `source_name` gives a removal the name of its former declaration.
        retried = set(map(source_name, own - rollout.parked.keys())) - {row.name for row in halted}
        if retried:
            named = format_some(sorted(retried), limit=1)
            plan.warnings.append(f"this also retries resources/{named} of the {state} rollout")


def _listed_names(
    apply: Apply, wanted: Mapping[str, Declaration], changed: Collection[str], halted: Sequence[NodeChange]
) -> set[str] | None:
    """Return the declarations that the user means with this apply, or None for all. Only these are retried.

    With `--prune`, the file also stands for the pending removals.
    """
    attempted = {row.name for row in halted if row.is_another_attempt}
    # A version has all declarations of its time, but a rollback means only those that it changes. One that repeats a
    # halted step also means those that have failed with that step.
    if apply.file.is_rollback and not attempted:
        return set(changed)
    if apply.file.prune and not apply.left_alone:
        return None
    names = {source_name(name) for name, each in wanted.items() if apply.file.prune or not each.tombstone}
    return names.difference(apply.left_alone) | attempted


def _write_rollout(plan: Plan, rollout: Rollout) -> None:
    """Add the operations that store a rollout. Raises TooLarge."""
    values = encode_rollout(rollout)
    if (size := len(values.get(CHANGES_KEY, ""))) > MAX_CHANGES_BYTES:
        message = f"the versions that nodes keep during the rollout take {size} bytes; the limit is {MAX_CHANGES_BYTES}"
        raise TooLarge(message, "let the present rollout complete first, or apply the file in parts")
    plan.put |= values
    if CHANGES_KEY not in values:  # The rollout is complete already, so it has no changes to keep.
        plan.delete.append(CHANGES_KEY)


def _add_repeated_actions(file: ClusterFile, plan: Plan, rollout: Rollout, nodes: Sequence[Node]) -> None:
    """Add the effects that no preview shows: a node that has tried another version runs `on_change` in any case.

    `doubtful` lists those nodes. A parked change is part of no turn, so it has no effects. Those of another owner's
    change occur with or without this apply.
    """
    for name, change in rollout.changes.items():
        if change.parked or not file.may_change(change.owner):
            continue
        for node in nodes:
            if node.id in change.doubtful:
                effects = action_effects(node.name, rollout.wanted[name])
                plan.effects += [each for each in effects if each not in plan.effects]


async def _make_identifier(variants: ClassVariants, classes: Collection[str]) -> Callable[[Declaration], Hashable]:
    """Return a function that identifies the resource of a declaration of these classes, and otherwise returns None.

    The rollout uses it to see that a new declaration has the same resource as a dropped one, as after a rename.
    """
    descriptions: dict[str, ClassDescription] = {}
    for cls in classes:
        with suppress(CoveyError):
            descriptions[cls] = await variants.describe(cls)
    known: dict[str, Hashable] = {}

    def identify(declaration: Declaration) -> Hashable:
        if (digest := declaration.digest) not in known:
            known[digest] = None
            if description := descriptions.get(declaration.cls):
                with suppress(BadAttribute):  # Invalid values identify nothing.
                    key = declaration.interpret_known(description).key
                    known[digest] = declaration.cls, resource_id(node=0, key=key)  # It is the same for every node.
        return known[digest]

    return identify
