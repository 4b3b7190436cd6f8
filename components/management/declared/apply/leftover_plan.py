"""Lets a user finish a rollback by repeating it with `--undefine`.

A rollback without `--undefine` drops declarations but leaves their resources on the nodes. Those declarations are its
*leftovers*, which `store/leftovers.py` keeps in the registry.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from .....bus.rpc.client import Client
from .....config.capabilities import ResourcesCapability
from ....client.features import has_feature
from ....sections.owners import entry_path
from ....sections.plan import ClusterFile, Plan
from ..model.declaration import GUARD_KEY, SECTION, Declaration
from ..rollouts.stored import MAX_CHANGES_BYTES
from ..store.leftovers import LEFTOVERS_KEY, Leftovers, pack_declarations, read_leftovers


async def resume_rollback(bus: Client, file: ClusterFile, plan: Plan) -> tuple[ClusterFile, dict[str, Declaration]]:
    """If a request repeats a rollback, return the request as the first run saw it, and that run's leftovers.

    `file` describes the request, which is an apply or a rollback. Unless it repeats the rollback that stored the
    leftovers, return `file` unchanged and {}.

    For a repetition, the returned `file` has the settings version and the entries' owners from before the first run.
    The user must also have the role (operator or admin) that the first run required, so `plan.role` is raised to that.
    """
    if not file.is_repeated:
        return file, {}
    leftovers, revision = await read_leftovers(bus)
    if leftovers is None or (leftovers.version, leftovers.owner) != (file.rollback_to, file.owner):
        return file, {}
    plan.role = max(plan.role, leftovers.role)
    plan.compare[LEFTOVERS_KEY] = revision  # The plan commits only if the stored leftovers still have this revision.
    former_owners = {entry_path(SECTION, name): owner for name, owner in leftovers.owners.items() if owner}
    # The first run created the latest version of the settings, so it started from the version before.
    return replace(file, version=file.version - 1, owners=former_owners | file.owners), leftovers.declarations()


async def plan_leftovers(
    bus: Client, file: ClusterFile, plan: Plan, before: Mapping[str, Declaration], claimed: Collection[str]
) -> None:
    """Make the plan store the leftovers of this rollback. If it stores none, make it delete any earlier leftovers.

    `file` describes the request, which is an apply or a rollback. `plan.node_changes` must be filled in already.
    `before` has the declarations before the request. `claimed` names those that another team's cluster file also lists.
    """
    if file.is_repeated:
        if not file.undefine:
            return  # The stored leftovers stay for another repetition.
        # A repeated rollback changes no declaration, but its removals must be committed. Removals are identified by
        # the revision of `GUARD_KEY`, a registry key that each change of the declarations rewrites. Rewrite it here
        # too, so that later removals get another revision.
        plan.must_commit = True
        plan.put[GUARD_KEY] = {}
    # "release" means that a resource is no longer declared, and "unknown" that the plan cannot tell.
    names = {row.name for row in plan.node_changes if row.action in ("release", "unknown")} & before.keys()
    # A resource that another team lists must stay. After this request covey no longer knows of that listing, so a
    # repeated rollback would remove the resource if it were a leftover.
    names.difference_update(claimed)
    if file.rollback_to is not None and names and not file.undefine:
        packed = pack_declarations({name: before[name] for name in names})
        owners = {name: file.owner_of(SECTION, name) for name in names}
        value = msgspec.to_builtins(Leftovers(file.rollback_to, file.owner, plan.role, owners, packed))
        if len(msgspec.json.encode(value)) > MAX_CHANGES_BYTES:
            plan.warnings.append("this rollback is too large to be finished with --undefine afterwards")
        elif not await has_feature(bus, ResourcesCapability.REMOVAL_TABLE.name):
            plan.warnings.append("until all nodes are upgraded, a rollback cannot be finished with --undefine later")
        else:
            plan.put[LEFTOVERS_KEY] = value
            return
    earlier, _ = await read_leftovers(bus)
    if earlier is not None:
        plan.delete.append(LEFTOVERS_KEY)
