"""Suggests the `requires` line that a floating address needs, and finds out which nodes would meet a new one."""

from contextlib import suppress
from ipaddress import ip_address, ip_interface

import covey
import msgspec
from covey.components.interfaces.resources import call_resources
from covey.components.management.failover.model.resources import interpret, is_address
from covey.components.records.failover import Definition, ResourceRef
from covey.controllers.schema.key_notation import names_resource, to_key_text

LIST_TIMEOUT_SECONDS = 3.0
FRESH_TIMEOUT_SECONDS = 8.0


async def suggest_requirement(bus: covey.Connection, name: str, definition: Definition) -> str:
    """Return a warning if nothing moves the service off a node whose interface has lost its carrier, or ""."""
    address = next(filter(is_address, definition.resources), None)
    if address is None or any(ref.cls == "Adapter" for ref in definition.requires):
        return ""
    interface = "INTERFACE"
    with suppress(covey.CoveyError, ValueError):
        interface = await _find_interface(bus, address) or interface
    line = f"requires: [{{class: Adapter, key: {interface}, when: Up}}]"
    return f"{name} stays on a node whose interface has lost its carrier; add `{line}`"


async def read_requirement(bus: covey.Connection, ref: ResourceRef) -> dict[int, bool]:
    """Return whether each node meets a requirement, leaving out those that cannot be read. Its `check` is not run."""
    with suppress(covey.CoveyError):
        description = msgspec.to_builtins(await call_resources(bus).class_(cls=ref.cls))
        listed = await bus.resources.ls(ref.cls, fresh=True, timeout=FRESH_TIMEOUT_SECONDS)
        key = to_key_text(ref.cls, ref.key)
        rows = [row for row in listed if names_resource(key, row.id, row.key) and row.age_s is not None]
        outcomes = {row.node: interpret(ref, description, row.attributes, "require")[0] for row in rows}
        return {node: outcome == "running" for node, outcome in outcomes.items() if outcome != "unknown"}
    return {}


async def _find_interface(bus: covey.Connection, address: ResourceRef) -> str:
    """Return the interface that the agent would choose on the first node that has the resource."""
    rows = await bus.resources.ls(address.cls, timeout=LIST_TIMEOUT_SECONDS)
    row = next((row for row in rows if row.key.get("Name") == address.key), None)
    if row is None or row.attributes.get("nic"):
        return str(row.attributes["nic"]) if row else ""
    floating = ip_address(row.attributes.get("ip") or row.attributes.get("ipv6addr") or "")
    for adapter in await bus.resources.ls("Adapter", node=row.node, timeout=LIST_TIMEOUT_SECONDS):
        if any(floating in ip_interface(each).network for each in adapter.attributes.get("Addresses") or ()):
            return str(adapter.key["Name"])
    return ""
