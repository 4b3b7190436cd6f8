"""The resources that `--undefine` has confirmed, and that their nodes have yet to remove."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec

from ....bus.messages import Role
from ....bus.rpc.client import Client
from ....controllers.schema.classes import ClassDescription, resource_id
from ....controllers.schema.key_notation import key_text, names_resource
from ....errors import ChangedMeanwhile, Refused, ResourceNotFound, Unsupported
from ...client.features import require_feature
from ...interfaces.hold import REMOVALS_KEY
from ...interfaces.registry import Comparison, Operation, call_registry
from ...interfaces.resources import KeptResource
from ...registry.client import NODES_PREFIX, read_prefix
from ...sections.plan import ClusterFile, Plan
from ...sections.service import read_stored
from ..model.declaration import FEATURE, GUARD_KEY, MAX_DECLARATIONS, Declaration, Trigger, declared_key

CONTROLLERS_PREFIX = "/cluster/controllers/"

Classes = Mapping[str, Sequence[ClassDescription]]


class Removal(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A resource of the former declaration `name`, and the nodes that still have to remove it.

    `settings` is the revision of the controller's settings, since with other ones the key may name another resource.
    `values` has the attributes of the key. `role` is that of the user who confirmed it, and `token` tells it from an
    earlier removal of the same key.
    """

    name: str
    cls: str = msgspec.field(name="class")
    key: str
    values: dict[str, Any]
    token: int
    nodes: list[int]
    role: Role
    settings: int = 0
    after: tuple[str, ...] = ()
    on_change: tuple[Trigger, ...] = ()

    @property
    def resource(self) -> tuple[str, str]:
        """The class, and the key as text."""
        return self.cls, self.key


class Removals(msgspec.Struct, frozen=True):
    """All pending removals. `definitions` has the nodes' definition ids, because a number can be reused."""

    items: list[Removal] = []
    definitions: dict[str, str] = {}

    def without(self, is_over: Callable[[Removal, int], bool]) -> Removals:
        """Drop the removals for which `is_over(removal, node)` holds."""
        items = [
            msgspec.structs.replace(item, nodes=[node for node in item.nodes if not is_over(item, node)])
            for item in self.items
        ]
        return Removals([item for item in items if item.nodes], self.definitions)


async def read_removals(bus: Client) -> tuple[Removals, int]:
    """Return the removals and their revision."""
    stored = await read_stored(bus, REMOVALS_KEY)
    return msgspec.convert(stored.values.get("", {}), Removals), stored.revisions.get("", 0)


async def drop_removals(bus: Client, is_over: Callable[[Removal, int], bool]) -> None:
    """Drop stored removals, whatever other nodes write meanwhile. Raises CoveyError."""
    while True:
        before, revision = await read_removals(bus)
        if (after := before.without(is_over)) == before:
            return
        put = Operation("put", REMOVALS_KEY, msgspec.to_builtins(after))
        written = await call_registry(bus).txn(compare=(Comparison(REMOVALS_KEY, revision),), then=(put,))
        if written.succeeded:
            return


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
) -> None:
    """Add the confirmed removals to a plan, and cancel those of resources that it declares again."""
    stored, revision = await read_removals(bus)
    if not (file.undefine or (stored.items and before != after)):
        return
    nodes = {entry.value["number"]: entry.value for entry in await read_prefix(bus, NODES_PREFIX)}
    definitions = {str(number): node["definition_id"] for number, node in nodes.items()}
    relevant = {item.cls for item in stored.items} | {cls for cls, _, _ in file.undefine}
    classes = {cls: descriptions for cls, descriptions in classes.items() if cls in relevant}
    declared = {number: declared_resources(after, classes, node["name"]) for number, node in nodes.items()}
    current = stored.without(lambda _, node: stored.definitions[str(node)] != definitions.get(str(node)))
    kept = current.without(lambda item, node: item.resource in declared[node])
    for cls, key in sorted({item.resource for item in current.items if item not in kept.items}):
        plan.warnings.append(f"{cls} {key} is declared again, which cancels its pending removal")

    added: dict[tuple[str, tuple[str, str]], Removal] = {}
    settings = (await read_stored(bus, CONTROLLERS_PREFIX)).revisions
    for number, node in nodes.items() if file.undefine else ():
        earlier = declared_resources(before, classes, node["name"])
        for resource in {(cls, key) for cls, key, place in file.undefine if place == node["name"]}:
            if resource not in earlier or resource in declared[number]:
                raise ChangedMeanwhile(f"the declaration of {' '.join(resource)} has changed; nothing was changed")
            (name, values), cls = earlier[resource], resource[0]
            removal = Removal(
                name=name,
                cls=cls,
                key=resource[1],
                values=values,
                token=plan.compare[GUARD_KEY],
                nodes=[],
                role=file.role,
                settings=settings.get(classes[cls][0].controller, 0),
                after=before[name].after,
                on_change=before[name].triggers,
            )
            added.setdefault((name, resource), removal).nodes.append(number)
    if added:
        await _require_support(bus, [*kept.items, *added.values()])
    if added or kept != stored:
        plan.compare[REMOVALS_KEY] = revision
        plan.put[REMOVALS_KEY] = msgspec.to_builtins(Removals([*kept.items, *added.values()], definitions))


async def _require_support(bus: Client, items: Collection[Removal]) -> None:
    if len(items) > MAX_DECLARATIONS:
        message = f"{len(items)} removals would be pending; the limit is {MAX_DECLARATIONS}"
        raise Refused(message, "nothing was changed; `covey cluster drift` lists the earlier ones")
    try:
        await require_feature(bus, FEATURE, "a pending removal")
    except Refused as error:
        raise Unsupported(error.message, error.hint) from None


async def give_up_removal(bus: Client, cls: str, key: str, of_node: int | None) -> KeptResource:
    """Drop the pending removal of a resource, on one node or on all. Raises ResourceNotFound."""

    def is_meant(item: Removal, node: int) -> bool:
        is_named = item.cls == cls and names_resource(key, resource_id(node, item.values), item.values)
        return (is_named or item.resource == (cls, key)) and of_node in (None, node)

    stored, _ = await read_removals(bus)
    if not (nodes := sorted({node for item in stored.items for node in item.nodes if is_meant(item, node)})):
        raise ResourceNotFound(f"no removal of {cls} '{key}' is pending", "`covey cluster drift` lists those that are")
    await drop_removals(bus, is_meant)
    return KeptResource(cls, key, nodes)
