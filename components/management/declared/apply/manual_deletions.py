"""Gives a deletion by hand the safeguards of an apply.

The resource's node plans it as an apply that changes no declaration, and confirms this one removal. The declarations
come from a linearizable read, since `protect` counts as soon as it is stored, whichever version the node enforces.
"""

import asyncio
from contextlib import suppress

from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.management.declared.model.actors import actor_name
from covey.components.management.declared.model.declaration import PREFIX, SECTION, is_built_in_file
from covey.components.management.declared.model.fate import decide_direct_deletion
from covey.components.management.declared.model.packages import is_package_class
from covey.components.management.declared.store.actors import fetch_actors, with_present_scopes
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.host import ResourcesHost
from covey.components.resources.messages import ChangeRequest, DescribeClass
from covey.components.sections.plan import ClusterFile, Plan
from covey.components.sections.service import read_stored
from covey.controllers.runtime.interface import call_controller
from covey.controllers.schema.file_declarations import is_absence
from covey.controllers.schema.key_notation import key_text
from covey.errors import CoveyError, NoQuorum, Refused

from .context import Apply, PlacedResource, declared_resources
from .dependants import Dependants
from .parsing import Entries
from .protection import refuse_protected_dependants, refuse_protected_removals

CONSENT_HINT = "to accept that, pass --allow-irreversible (in Python, if_reversible=False)"


async def check_manual_deletion(host: ResourcesHost, change: ChangeRequest) -> None:
    """Raise Refused if a change deletes a protected resource, or deletes data for good without the caller's consent."""
    makes_absent = change.what == "set" and is_absence(change.cls, change.values)
    if change.what != "undefine" and not makes_absent:
        return
    try:
        entries = (await read_stored(host.context.bus, PREFIX)).values
    except NoQuorum as error:
        message = f"cannot check whether this resource is declared: {error.message}"
        raise NoQuorum(message, "nothing was done; see `covey registry status`") from None
    if not entries:
        return

    apply = await _load_unchanged_apply(host, entries)
    description = await host.runner.request(DescribeClass(change.cls))
    apply.classes[change.cls] = [description]
    resource = await _locate(host, apply, change)
    await asyncio.to_thread(refuse_protected_removals, apply, [resource])
    if makes_absent:
        return  # An apply does not look for the dependants of an absent file either.

    row = await asyncio.to_thread(_plan_deletion, apply, resource, is_file=is_built_in_file(description))
    assert row.fate
    if not (change.if_reversible and row.fate.is_irreversible):
        return
    with suppress(CoveyError):
        controller = call_controller(host.context.bus, service=f"controller.{description.controller}")
        if not await controller.can_undefine(cls=change.cls):
            return  # Consent would not help, and the controller says so.
    step = f"{row.cls} {row.key} on {row.nodes[0]}"
    message = f"deleting {step} is irreversible: {row.fate.describe()}; nothing was changed"
    raise Refused(message, CONSENT_HINT, irreversible=[step])


async def _load_unchanged_apply(host: ResourcesHost, entries: Entries) -> Apply:
    """Return an apply of the stored declarations."""
    bus, variants = host.context.bus, host.cluster.variants
    nodes = [entry.value for entry in await read_prefix(bus, NODES_PREFIX)]
    stored_actors = await fetch_actors(bus)
    actors = with_present_scopes(stored_actors, variants.table)
    apply = Apply(bus, variants, ClusterFile(""), Plan(), {}, nodes, stored_actors, actors, entries, entries)
    await apply.add_classes({each.cls for each in apply.stored.values()})
    return apply


async def _locate(host: ResourcesHost, apply: Apply, change: ChangeRequest) -> PlacedResource:
    """Return the resource of a change, as a plan names it."""
    number = host.context.local.node
    key = key_text((await host.cluster.find_existing(change.cls, change.id, number)).key)
    if change.cls in apply.actors:
        return change.cls, key, actor_name(apply.actors[change.cls])
    return change.cls, key, next(name for name, each in apply.nodes.items() if each == number)


def _plan_deletion(apply: Apply, resource: PlacedResource, *, is_file: bool) -> NodeChange:
    """Return the row of a deletion with its fate. Raises Refused if it may take a protected resource with it."""
    cls, key, node = resource
    declared = declared_resources(apply.before, {cls: apply.classes[cls]}, node)
    is_package = any(map(is_package_class, apply.classes[cls]))
    fate = decide_direct_deletion(is_declared=(cls, key) in declared, is_file=is_file, is_package=is_package)
    apply.plan.node_changes = [NodeChange(SECTION, "", [node], cls, key, "release", "", fate=fate)]
    dependants = Dependants(apply, (), {resource})
    refuse_protected_dependants(dependants)
    (row,) = dependants.mark_rows()
    return row
