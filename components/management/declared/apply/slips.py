"""Finds the *slips* of an apply: the declarations that release their resources, probably against the user's intent.

One is a selector that matches no node. The other is a declaration that a second owner has *claimed*, by listing it
unchanged in its own file, as when an entry is moving between two teams.

To *release* a resource is to stop declaring it. The declarations here have their selectors resolved, so `named_nodes`
has the matching nodes.
"""

from collections.abc import Collection, Mapping

from covey.bus.messages import Role
from covey.components.management.declared.model.declaration import SECTION, Classes, Declaration, declared_key
from covey.components.management.declared.model.selectors import bind_to
from covey.components.sections.owners import entry_path
from covey.components.sections.plan import Plan
from covey.components.sections.service import read_stored
from covey.controllers.schema.key_notation import key_text

from .context import Apply, Resource, declared_resources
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

    `listed` names the declarations in the file. Its owner claims one by listing it, and withdraws the claim by omitting
    it with `--prune`, but not in a rollback. A claim follows a rename, and ends when the declaration is deleted.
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
        path = entry_path(SECTION, name)
        if file.owner and not file.is_rollback and path not in forbidden_paths:
            if name in listed:
                claimants.add(file.owner)
            elif file.prune:
                claimants.discard(file.owner)
        if name in listed:  # An owner needs no claim on its own declaration.
            claimants -= {file.assign_owner(path, file.owners.get(path))}
        if claimants:
            after[name] = sorted(claimants)
    if file.owners or before:
        plan.rely_on(stored, "")  # The apply is planned again if the claims change before its commit.
    if after != before:
        plan.put[CLAIMS_KEY] = after
        plan.must_commit = True
    others = {change.name: set(before.get(change.name, ())) - {file.owner} for change in plan.changes}
    return {name: sorted(owners) for name, owners in others.items() if owners}
