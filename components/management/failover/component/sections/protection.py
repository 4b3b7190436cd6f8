"""Refuses a change after which a service could be active on two nodes, because one of them cannot be fenced."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import covey
import msgspec
from covey.components.interfaces.resources import call_resources
from covey.components.management.failover.component.explanations.explain import UNFENCED
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.interface import Inspection
from covey.components.management.failover.model.messages import Device
from covey.components.management.failover.model.placement import Situation
from covey.components.management.failover.model.resources import needs_fencing
from covey.components.records.failover import Definition


def fenceable_nodes(devices: Mapping[str, Any]) -> frozenset[str]:
    """Return the nodes that the registry values of the section `fencing` can fence."""
    return frozenset(node for value in devices.values() for node in msgspec.convert(value, Device).nodes)


class ProtectionCheck:
    """Checks services against the `fenceable` nodes after an apply, and the watchdogs that the `inspections` found."""

    def __init__(
        self,
        bus: covey.Connection,
        draft: covey.SectionDraft,
        mirror: Mirror,
        fenceable: frozenset[str],
        inspections: Mapping[str, Inspection | None],
    ) -> None:
        self._bus = bus
        self._draft = draft
        self._mirror = mirror
        self._fenceable = fenceable
        self._hosts = [node for node, each in inspections.items() if each is None or each.takes_part]
        self._silent = {node for node, each in inspections.items() if each is None}
        self._watched = {node for node, each in inspections.items() if each and each.has_watchdog}

    async def check(self, path: Sequence[str], name: str, definition: Definition) -> None:
        """Refuse the file if it exposes a service on another node. Only warn of what was accepted before."""
        current = self._mirror.situation(name)
        planned = replace(current, definition=definition, fenceable=self._fenceable)
        exposed = await self._find_exposed(planned)
        if not exposed:
            return
        message = f"{name} on {', '.join(exposed)}: {UNFENCED.message}"
        if silent := sorted(self._silent.intersection(exposed)):
            message += f" (a watchdog of {', '.join(silent)} is unknown, for lack of a response)"
        if self._draft.is_rollback or await self._was_accepted(current, exposed):
            self._draft.warn(f"{message}; {UNFENCED.hint}")
        else:
            self._draft.error(path, message, UNFENCED.hint)

    async def _was_accepted(self, current: Situation, exposed: Collection[str]) -> bool:
        """Return whether the stored service is exposed on these nodes already, or has fencing on no node."""
        if not current.defined:
            return False
        before = await self._find_exposed(current)
        is_exposed_everywhere = bool(before) and before == list(filter(current.allows, self._hosts))
        return is_exposed_everywhere or set(exposed) <= set(before)

    async def _find_exposed(self, service: Situation) -> list[str]:
        """Return the nodes on which nothing would end the service if they froze."""
        if not needs_fencing(service.definition, is_synchronous=await self._is_synchronous(service.definition)):
            return []
        nodes = filter(service.allows, self._hosts)
        return [node for node in nodes if not service.can_fence(node) and node not in self._watched]

    async def _is_synchronous(self, definition: Definition) -> bool:
        if (ref := definition.replicated) is None:
            return False
        if planned := self._draft.classes.get(ref.cls):
            return planned.description.get("replication") == "synchronous"
        try:
            return (await call_resources(self._bus).class_(cls=ref.cls)).replication == "synchronous"
        except covey.ResourceNotFound:
            return False
