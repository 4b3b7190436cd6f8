"""Decides which manual changes are safe for a resource that failover manages. Pure: no I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from covey.components.interfaces.registry import RegistryEntry
from covey.components.records.failover import SERVICES, STATES, Definition, State
from covey.components.resources.messages import ChangeRequest
from covey.controllers.schema.key_notation import UNIT_CLASS, UNIT_SUFFIXES
from covey.errors import ResourceManaged

READ_ONLY_ACTIONS = frozenset({"Monitor", "Validate"})
"""Allowed on every node. Any other action might start the resource."""

LIFECYCLE_ACTIONS = frozenset({"Start", "Stop", "Restart", "Promote", "Demote"})
"""Refused on the owner too, where they could undo a stop by the guard or count as a failure."""


@dataclass(frozen=True)
class ManagedResource:
    """A resource as a failover service lists it, with that service's stored state."""

    service: str
    key: str
    start_action: str
    stop_action: str
    state: State

    def check(self, change: ChangeRequest, node_name: str) -> None:
        """Raise ResourceManaged unless an operator may make this change on that node."""
        owner = self.state.owner if self.state.active else None
        if change.what == "undefine":
            hint = f"take it out of the service first, or run `covey failover undefine {self.service}`"
        elif self._allows(change.action or self.start_action, node_name, owner):
            return
        elif owner == node_name:
            hint = f"run `covey failover pause {self.service}` first"
        else:
            hint = f"`covey failover why {self.service}` shows its state, and `covey failover move` moves it"
        location = f"is on {owner}" if owner else "is not running"
        raise ResourceManaged(
            f"{change.action or change.what} on {node_name} is refused: {change.cls} '{self.key}' belongs to the "
            f"failover service {self.service}, which {location}",
            f"{hint}; --force skips this check",
            service=self.service,
        )

    def why_not_running_on(self, node_name: str) -> str:
        """Return what keeps the service from being managed as running on a node, or ""."""
        if self.state.paused:
            return "is paused"
        if self.state.stopped:
            return "is stopped"
        if self.state.blocked:
            return "is blocked"
        if not self.state.active:
            return "is not running"
        return "" if self.state.owner == node_name else f"runs on {self.state.owner}"

    def is_stopped_on(self, node_name: str) -> bool:
        """Return whether the service does not run on a node, or is being stopped there. A pause stops nothing."""
        return not self.state.is_owned_by(node_name) or self.state.stopped or bool(self.state.blocked)

    def _allows(self, action: str, node_name: str, owner: str | None) -> bool:
        blocked_nodes = set(self.state.blocked)
        if node_name in blocked_nodes and action == self.stop_action:
            return True  # The operator has to finish a failed stop by hand.
        if owner != node_name or blocked_nodes - {node_name}:
            return False
        return self.state.paused or action not in {*LIFECYCLE_ACTIONS, self.start_action, self.stop_action}


def needs_check(change: ChangeRequest) -> bool:
    """Return whether a change could be refused if failover manages its resource."""
    may_start_or_stop = change.what == "run" and change.action not in READ_ONLY_ACTIONS
    may_start_or_stop |= change.what == "set" and controls_unit(change.cls, change.values)
    return not change.force and (may_start_or_stop or change.what == "undefine")


def controls_unit(cls: str, values: Mapping[str, Any]) -> bool:
    """Return whether values would start or stop a systemd unit, now or at boot. Only failover may do so for its own."""
    return cls == UNIT_CLASS and ("ShouldRun" in values or values.get("StartAtBoot", False) not in (False, "false"))


def is_unit_class(cls: str) -> bool:
    """Return whether the resources of a class are systemd units, for which failover has rules of their own."""
    return cls == UNIT_CLASS


def unit_conflict(attributes: Mapping[str, Any], values: Mapping[str, Any], managed: Iterable[ManagedResource]) -> str:
    """Return why a declaration may not set `values` on the systemd unit with these attributes, or "".

    An apply refuses the same contradiction, but it knows no aliases, and a node may have an earlier declaration.
    """
    units = affected_units(attributes)
    services = [resource.service for resource in managed if is_among_units(resource.key, units)]
    if services and controls_unit(UNIT_CLASS, values):
        return f"the failover service {services[0]} starts and stops this unit"
    return ""


def managed_resources(cls: str, items: Iterable[RegistryEntry]) -> list[ManagedResource]:
    """Return the resources of a class that failover starts and stops, given the items under both prefixes.

    A state lists the resources that may still be active after the definition was changed or removed. Resources that are
    only checked are stored apart from `resources`, so they are not included.
    """
    stored = _decode(items)
    states = {service: value for service, value in stored if isinstance(value, State)}
    return [
        ManagedResource(service, ref.key, ref.start, ref.stop, states.get(service, State()))
        for service, value in stored
        for ref in value.resources
        if ref.cls == cls
    ]


def used_resources(cls: str, items: Iterable[RegistryEntry]) -> list[tuple[str, str]]:
    """Return (service name, resource key) for each resource of class `cls` that a failover service uses.

    `items` are the services' stored definitions and states. Both list the `resources` that a service starts. Only a
    definition lists the `watched` resources, which the service checks or requires.
    """
    used = []
    for service, value in _decode(items):
        watched = value.watched if isinstance(value, Definition) else ()
        used += [(service, ref.key) for ref in value.resources + watched if ref.cls == cls]
    return used


def _decode(items: Iterable[RegistryEntry]) -> list[tuple[str, Definition | State]]:
    """Return the items under both prefixes, each with the name of its service."""
    decoded: list[tuple[str, Definition | State]] = []
    for item in items:
        if item.key.startswith(STATES):
            decoded.append((item.key.removeprefix(STATES), item.value_as(State)))
        else:
            decoded.append((item.key.removeprefix(SERVICES), item.value_as(Definition)))
    return decoded


def affected_units(attributes: Mapping[str, Any]) -> list[str]:
    """Return what a change of a systemd unit affects: itself under each of its names, and the units that it groups."""
    return [attributes["Name"], *(attributes.get("Aliases") or ()), *(attributes.get("Umbrella") or ())]


def is_among_units(key: str, units: Iterable[str]) -> bool:
    """Return whether a key names one of these systemd units, or an instance of a template. Its suffix is optional."""
    unit = key if key.endswith(UNIT_SUFFIXES) else f"{key}.service"
    prefix, at_sign, _ = unit.partition("@")
    return not {unit, f"{prefix}@.service" if at_sign else unit}.isdisjoint(units)
