"""Lets a user finish a rollback by repeating it with `--undefine`.

A rollback without `--undefine` drops declarations but leaves their resources on the nodes. Those declarations are its
*leftovers*, which `store/leftovers.py` keeps in the registry.
"""

from collections.abc import Collection

import msgspec
from covey.components.management.declared.model.declaration import GUARD_KEY, SECTION
from covey.components.management.declared.rollouts.stored import MAX_CHANGES_BYTES
from covey.components.management.declared.store.leftovers import (
    LEFTOVERS_KEY,
    Leftovers,
    pack_declarations,
    read_leftovers,
)
from covey.components.sections.owners import entry_path
from msgspec.structs import replace

from .context import Apply, PlacedResource


async def resume_rollback(apply: Apply) -> None:
    """If an apply repeats the rollback that stored the leftovers, have it planned as if it dropped them once more.

    Its file then gets the settings version and the entries' owners from before the first run. The user must also have
    the role (operator or admin) that the first run required, so the plan's role is raised to that.
    """
    file = apply.file
    if not file.is_repeated:
        return
    leftovers, revision = await read_leftovers(apply.bus)
    if leftovers is None or (leftovers.version, leftovers.owner) != (file.rollback_to, file.owner):
        return
    apply.plan.role = max(apply.plan.role, leftovers.role)
    apply.plan.compare[LEFTOVERS_KEY] = revision  # The plan commits only if the leftovers still have this revision.
    former_owners = {entry_path(SECTION, name): owner for name, owner in leftovers.owners.items() if owner}
    # The first run created the latest version of the settings, so it started from the version before.
    apply.file = replace(file, version=file.version - 1, owners=former_owners | file.owners)
    declarations = leftovers.declarations()
    apply.before |= declarations
    apply.changed.update(declarations)
    await apply.add_classes({each.cls for each in declarations.values()})


async def plan_leftovers(apply: Apply, claimed: Collection[str], allowed: Collection[PlacedResource]) -> None:
    """Make the plan store the leftovers of this rollback. If it stores none, make it delete any earlier leftovers.

    The plan must have its rows already. `claimed` names the declarations that another team's cluster file also lists,
    and `allowed` has the removals that the apply adds.
    """
    file = apply.file
    plan = apply.plan
    if file.is_repeated:
        if not allowed:
            return  # The stored leftovers stay for another repetition.
        # A repeated rollback changes no declaration, but its removals must be committed. Removals are identified by
        # the revision of `GUARD_KEY`, a registry key that each change of the declarations rewrites. Rewrite it here
        # too, so that later removals get another revision.
        plan.must_commit = True
        plan.put[GUARD_KEY] = {}
    # "release" means that a resource is no longer declared, and "unknown" that the plan cannot tell.
    names = {row.name for row in plan.node_changes if row.action in ("release", "unknown")} & apply.before.keys()
    # A resource that another team lists must stay. After this request covey no longer knows of that listing, so a
    # repeated rollback would remove the resource if it were a leftover.
    names.difference_update(claimed)
    if file.rollback_to is not None and names and not allowed:
        packed = pack_declarations({name: apply.before[name] for name in names})
        owners = {name: file.owner_of(SECTION, name) for name in names}
        value = msgspec.to_builtins(Leftovers(file.rollback_to, file.owner, plan.role, owners, packed))
        if len(msgspec.json.encode(value)) > MAX_CHANGES_BYTES:
            plan.warnings.append("this rollback is too large to be finished with --undefine afterwards")
        else:
            plan.put[LEFTOVERS_KEY] = value
            return
    earlier, _ = await read_leftovers(apply.bus)
    if earlier is not None:
        plan.delete.append(LEFTOVERS_KEY)
