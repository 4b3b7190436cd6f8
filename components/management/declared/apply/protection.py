"""Refuses an apply or a rollback that would remove a resource whose declaration has `protect: true`.

The declaration from before the apply decides, so lifting the protection takes an apply of its own.
"""

from collections.abc import Collection

from covey.errors import Refused

from .context import Apply, PlacedResource, declared_resources
from .dependants import Dependants
from .removal_plan import is_absent_on

HINT = "nothing was changed; first remove `protect` in an apply of its own"


def refuse_protected_removals(apply: Apply, removals: Collection[PlacedResource]) -> None:
    """Raise Refused if a protected resource is among the `removals`, or is a file that is now declared absent."""
    protected = {name: each for name, each in apply.before.items() if each.protect}
    if not protected:
        return
    for node in sorted({*apply.nodes, *(node for _, _, node in removals)}):
        removed = {(cls, key) for cls, key, place in removals if place == node}
        absences = {name: each for name, each in apply.after.items() if is_absent_on(node, each)}
        removed.update(declared_resources(absences, apply.classes, node))
        if not removed:
            continue
        existing = {name: each for name, each in protected.items() if not is_absent_on(node, each)}
        for (cls, key), declared in declared_resources(existing, apply.classes, node).items():
            if (cls, key) in removed:
                raise Refused(f"resources/{declared.name} protects {cls} {key} on {node} from removal", HINT)


def refuse_protected_dependants(dependants: Dependants) -> None:
    """Raise Refused if a confirmed removal may take a protected resource with it."""
    protected = {name for name, each in dependants.apply.before.items() if each.protect}
    if not protected:
        return
    for cls, key, node in sorted(dependants.confirmed - dependants.list_with_outcome("leave")):
        for each in dependants.find((cls, key, node)):
            if each.name in protected:
                resource = f"{each.cls} {each.key}".strip()
                message = f"resources/{each.name} protects {resource}, which may go with {cls} {key} on {node}"
                raise Refused(message, HINT)
