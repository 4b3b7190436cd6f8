"""Finds the *slips* of an apply: the declarations that release their resources, probably against the user's intent.

One is a selector that matches no node. The other is a declaration that a second owner has *claimed*, by listing it
unchanged in its own file, as when an entry is moving between two teams.

To *release* a resource is to stop declaring it. The declarations here have their selectors resolved, so `named_nodes`
has the matching nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from .....bus.messages import Role
from .....bus.rpc.client import Client
from .....config.capabilities import ResourcesCapability
from .....controllers.schema.key_notation import key_text
from ....client.features import has_feature
from ....sections.owners import entry_path
from ....sections.plan import ClusterFile, Plan
from ....sections.service import read_stored
from ..model.declaration import SECTION, Declaration, declared_key
from ..model.selectors import bind_to
from .context import Apply, Classes, Resource, declared_resources
from .review import MAX_WARNINGS

CLAIMS_KEY = "/declared-claims"

Claims = dict[str, list[str]]
"""The owners that have claimed each declaration, by its name."""


def explain_slips(unmatched: Collection[str], claims: Claims) -> dict[str, str]:
    """Return, by the name of each slip's declaration, the reason why its resource must not be removed."""
    claimed = {name: f"the file of {' and '.join(owners)} also lists it" for name, owners in claims.items()}
    return claimed | dict.fromkeys(unmatched, "its selector matches no node")


def warn_of_slips(plan: Plan, slips: Mapping[str, str]) -> None:
    """Add a warning for each slip that releases a resource, up to `MAX_WARNINGS`.

    The plan's rows give the same reasons, but a script that runs the apply might show only the warnings.
    """
    released = sorted({row.name for row in plan.node_changes if row.action == "release"} & slips.keys())
    plan.warnings += [f"resources/{name} is left on its nodes: {slips[name]}" for name in released[:MAX_WARNINGS]]


def find_unmatched(apply: Apply) -> set[str]:
    """Return the names of the declarations whose successor has a selector that matches no node.

    A *successor* is a declaration after the apply with the same name, or for the same resource.
    """
    # Treat each unmatched declaration as if it concerned all nodes, to find the resources that it would have there.
    unmatched = {
        name: bind_to(each, apply.nodes) for name, each in apply.after.items() if each.selector and not each.named_nodes
    }
    if not unmatched:
        return set()
    replaced = {name: each for name, each in apply.before.items() if each != apply.after.get(name)}
    names = replaced.keys() & unmatched.keys()
    for node in apply.nodes:
        earlier = declared_resources(replaced, apply.classes, node)
        later = declared_resources(unmatched, apply.classes, node)
        names.update(earlier[each].name for each in later if each in earlier)
    return names


def _find_renames(apply: Apply) -> dict[str, set[str]]:
    """Map the name of each renamed declaration to its former names.

    A new or changed declaration counts as a rename of each deleted one with the same class and key, on any node.
    """
    deleted = {name: each for name, each in apply.before.items() if name not in apply.after}
    if not deleted:
        return {}
    names_by_resource: dict[Resource, set[str]] = {}
    for name, declaration in deleted.items():
        for resource in list_resources(declaration, apply.classes):
            names_by_resource.setdefault(resource, set()).add(name)
    renames: dict[str, set[str]] = {}
    for name, declaration in apply.after.items():
        if declaration != apply.before.get(name):
            for resource in list_resources(declaration, apply.classes) & names_by_resource.keys():
                renames.setdefault(name, set()).update(names_by_resource[resource])
    return renames


def list_resources(declaration: Declaration, classes: Classes) -> set[Resource]:
    """Return the class and key of a declaration's resources. Its `per_node` values may give nodes different keys."""
    versions = [declaration, *map(declaration.for_node, declaration.per_node)]
    descriptions = classes.get(declaration.cls, ())
    keys = [declared_key(description, each.values) for description in descriptions for each in versions]
    return {(declaration.cls, key_text(key)) for key in keys if key}


async def plan_claims(apply: Apply, listed: Collection[str]) -> Claims:
    """Add the updated claims to the plan. Return the claims of other owners on the declarations that it changes.

    `listed` names the declarations in the file. A claim follows a rename, and ends when the declaration is deleted.
    """
    file = apply.file
    plan = apply.plan
    renames = _find_renames(apply)
    stored = await read_stored(apply.bus, CLAIMS_KEY)
    before: Claims = stored.values.get("", {})  # The key is the whole prefix, which leaves "".
    # A claim prevents a removal, so it takes the same role as changing the entry.
    forbidden_paths = set(plan.admin_entries) if file.role < Role.ADMIN else set()
    after = {}
    for name in apply.after:
        claimants = {owner for each in (name, *renames.get(name, ())) for owner in before.get(each, ())}
        _update_claimants(claimants, file, entry_path(SECTION, name), forbidden_paths, is_listed=name in listed)
        if claimants:
            after[name] = sorted(claimants)
    if file.owners or before:
        plan.rely_on(stored, "")  # The apply is planned again if the claims change before its commit.
    await _plan_storing_claims(apply.bus, plan, file.owner, before, after)
    others = {change.name: set(before.get(change.name, ())) - {file.owner} for change in plan.changes}
    return {name: sorted(owners) for name, owners in others.items() if owners}


def _update_claimants(
    claimants: set[str], file: ClusterFile, path: str, forbidden_paths: Collection[str], *, is_listed: bool
) -> None:
    """Update, in place, the owners that claim the declaration at `path`.

    The file's owner claims a declaration by listing it, and withdraws the claim by omitting it with `--prune`. Neither
    happens in a rollback, or for the `forbidden_paths`, which the caller's role may not change.
    """
    if file.owner and not file.is_rollback and path not in forbidden_paths:
        if is_listed:
            claimants.add(file.owner)
        elif file.prune:
            claimants.discard(file.owner)
    if is_listed:
        owner_after_apply = file.assign_owner(path, file.owners.get(path))
        claimants -= {owner_after_apply}  # An owner needs no claim on its own declaration.


async def _plan_storing_claims(bus: Client, plan: Plan, owner: str | None, before: Claims, after: Claims) -> None:
    """Make the plan store changed claims. If `owner` adds a claim while a node is older than 0.7.0, only warn."""
    has_new_claim = any(owner in after[name] and after[name] != before.get(name) for name in after)
    if has_new_claim and not await has_feature(bus, ResourcesCapability.REMOVAL_TABLE.name):
        plan.warnings.append("until all nodes are upgraded, an owner's --undefine also removes what this file lists")
    elif after != before:
        plan.put[CLAIMS_KEY] = after
        plan.must_commit = True
