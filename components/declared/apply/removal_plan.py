"""Adds the confirmed removals to the transaction of an apply."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....controllers.schema.classes import ClassDescription
from ....controllers.schema.key_notation import key_text
from ....errors import ChangedMeanwhile, Refused, Unsupported
from ...client.features import require_feature
from ...interfaces.hold import REMOVALS_KEY
from ...registry.client import NODES_PREFIX, read_prefix
from ...sections.plan import ClusterFile, Plan
from ...sections.service import read_stored
from ..model.declaration import FEATURE, GUARD_KEY, MAX_DECLARATIONS, Declaration, can_undo, declared_key
from ..model.removals import CONTROLLERS_PREFIX, Removal, Removals
from ..store.removals import read_removals

Classes = Mapping[str, Sequence[ClassDescription]]


def declared_resources(
    declarations: Mapping[str, Declaration], classes: Classes, node: str
) -> dict[tuple[str, str], tuple[str, dict[str, Any]]]:
    """Return the declaration's name and the key of each resource on a node, by its class and its key as text."""
    return {
        (declaration.cls, key_text(key)): (name, key)
        for name, declaration in declarations.items()
        if declaration.concerns(node)
        for description in classes.get(declaration.cls, ())
        if (key := declared_key(description, declaration.for_node(node).values))
    }


async def plan_removals(
    bus: Client,
    file: ClusterFile,
    plan: Plan,
    before: Mapping[str, Declaration],
    after: Mapping[str, Declaration],
    classes: Classes,
    online: Collection[int],
    unfinished: Collection[str],
) -> tuple[Removals, Removals]:
    """Add the confirmed removals to a plan, and cancel those of resources that it declares again.

    A rollback also cancels those that a rollout has left `unfinished`, if it takes their apply back.
    Return the pending removals before and after the apply.
    """
    stored, revision = await read_removals(bus)
    ended = {name: each for name, each in before.items() if _is_absence(each) and each != after.get(name)}
    if not (file.undefine or ended or (stored.items and before != after)):
        return stored, stored
    nodes = {entry.value["number"]: entry.value for entry in await read_prefix(bus, NODES_PREFIX)}
    definitions = {str(number): node["definition_id"] for number, node in nodes.items()}
    relevant = {each.cls for each in stored.items} | {each.cls for each in ended.values()}
    relevant |= {cls for cls, _, _ in file.undefine}
    classes = {cls: descriptions for cls, descriptions in classes.items() if cls in relevant}
    declared = {number: declared_resources(after, classes, node["name"]) for number, node in nodes.items()}
    current = stored.without(lambda _, node: stored.definitions[str(node)] != definitions.get(str(node)))
    kept = current.without(lambda item, node: item.resource in declared[node])
    for cls, key in sorted({item.resource for item in current.items if item not in kept.items}):
        plan.warnings.append(f"{cls} {key} is declared again, which cancels its pending removal")
    if (version := file.rollback_to) is not None:
        plan.warnings += kept.describe_taken_back(version, unfinished)
        kept = kept.without(lambda item, _: item.is_taken_back(version, unfinished))

    added: dict[tuple[str, tuple[str, str]], Removal] = {}
    settings = (await read_stored(bus, CONTROLLERS_PREFIX)).revisions
    for number, node in nodes.items() if file.undefine or ended else ():
        earlier = declared_resources(before, classes, node["name"])
        resources = {(cls, key) for cls, key, place in file.undefine if place == node["name"]}
        if number not in online and not file.is_rollback:  # The node may never have seen `Type: absent`.
            resources |= declared_resources(ended, classes, node["name"]).keys() - declared[number].keys()
        for resource in sorted(resources):
            if resource not in earlier or resource in declared[number]:
                raise ChangedMeanwhile(f"the declaration of {' '.join(resource)} has changed; nothing was changed")
            (name, values), description = earlier[resource], classes[resource[0]][0]
            policy = before[name].rollout
            removal = Removal(
                name=name,
                cls=description.name,
                key=resource[1],
                values=values,
                token=plan.compare[GUARD_KEY],
                nodes=[],
                role=file.role,
                settings=settings.get(description.controller, 0),
                after=before[name].after,
                on_change=before[name].triggers,
                rollout=policy and msgspec.structs.replace(policy, check=()),  # The check needs the resource.
                restores=file.is_rollback and can_undo(description),
                follows=file.version,
            )
            added.setdefault((name, resource), removal).nodes.append(number)
            if number not in online:
                verb = "removes or gives back" if removal.restores else "removes"
                plan.warnings.append(f"{node['name']} is offline, and {verb} {' '.join(resource)} when it returns")
    if added:
        await _require_support(bus, [*kept.items, *added.values()])
    if not added and kept == stored:
        return stored, stored
    result = Removals([*kept.items, *added.values()], definitions)
    plan.compare[REMOVALS_KEY] = revision
    plan.put[REMOVALS_KEY] = msgspec.to_builtins(result)
    return stored, result


def _is_absence(declaration: Declaration) -> bool:
    return declaration.cls == "File" and declaration.values.get("Type") == "absent"


async def _require_support(bus: Client, items: Collection[Removal]) -> None:
    if len(items) > MAX_DECLARATIONS:
        message = f"{len(items)} removals would be pending; the limit is {MAX_DECLARATIONS}"
        raise Refused(message, "nothing was changed; `covey cluster drift` lists the earlier ones")
    try:
        await require_feature(bus, FEATURE, "a pending removal")
    except Refused as error:
        raise Unsupported(error.message, error.hint) from None
